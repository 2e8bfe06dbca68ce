//! Summarizes the rounds of a measurement.

/// `None`: no samples.
pub(crate) fn median(samples: &[f64]) -> Option<f64> {
    let mut values = samples.to_vec();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        n if n % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

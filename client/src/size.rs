//! Parses sizes (`64G`) and prints them (`64.0 GiB`). All units are powers of 1024.

/// Why this text is not a size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// It is not a number with a known unit.
    #[error("invalid size '{0}'; examples: 512M, 64G, 1.5T")]
    Invalid(String),
    /// Its comma may separate either thousands or a fraction.
    #[error("size '{0}' is ambiguous; write it without a comma")]
    Ambiguous(String),
    /// It exceeds any file offset.
    #[error("size '{0}' is too large")]
    TooLarge(String),
}

/// Parses `4096`, `64K`, `1.5G` and `2T`, in all usual spellings: `10 GB`, `10gib`, `10Gi`, `1,5T`.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let invalid = || SizeError::Invalid(text.to_owned());
    let t = text.trim().to_lowercase();
    let digits = t.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | ','))).unwrap_or(t.len());
    let (number, unit) = t.split_at(digits);
    let mut unit = unit.trim_start().chars();
    let shift = match (unit.next(), unit.as_str()) {
        (None, _) | (Some('b'), "" | "ytes") => 0,
        (Some(letter), "" | "i" | "b" | "ib") => 10 * (1 + "kmgtp".find(letter).ok_or_else(invalid)?),
        _ => return Err(invalid()),
    };
    // 1,500G: some people write the thousands like that, and others the fraction
    if number.split_once(',').is_some_and(|(_, fraction)| fraction.len() == 3) {
        return Err(SizeError::Ambiguous(text.to_owned()));
    }
    let value: f64 = number.replacen(',', ".", 1).parse().map_err(|_| invalid())?;
    let bytes = value * (1u64 << shift) as f64;
    if bytes > 9e18 {
        return Err(SizeError::TooLarge(text.to_owned()));
    }
    Ok(bytes as u64)
}

/// `bytes` with one decimal place and a binary unit.
pub fn human(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_that_rounds_up_gets_the_next_unit() {
        let sizes = [1023, 1024, (1 << 20) - 52, (1 << 20) - 51, (1 << 40) - 1, 1 << 50, u64::MAX];
        assert_eq!(sizes.map(human), ["1023 B", "1.0 KiB", "1023.9 KiB", "1.0 MiB", "1.0 TiB", "1.0 PiB", "16.0 EiB"]);
    }

    #[test]
    fn sizes_are_parsed_and_printed() {
        for (text, bytes, out) in [
            ("0", 0, "0 B"),
            ("4096", 4096, "4.0 KiB"),
            ("64K", 65536, "64.0 KiB"),
            ("1.5G", 3 << 29, "1.5 GiB"),
            ("2TiB", 2 << 40, "2.0 TiB"),
            ("1024m", 1 << 30, "1.0 GiB"),
            ("10gb", 10 << 30, "10.0 GiB"),
            ("10 GB", 10 << 30, "10.0 GiB"),
            ("10Gi", 10 << 30, "10.0 GiB"),
            ("10gib", 10 << 30, "10.0 GiB"),
            ("1,5T", 3 << 39, "1.5 TiB"),
            ("512 bytes", 512, "512 B"),
            ("7B", 7, "7 B"),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
            assert_eq!(human(bytes), out, "{text}");
        }
        for text in ["", "x", "12Q", "G", "1..5G", "-1", "99999P", "1,5,0G", "1,5.0G", "10i", "10Gbit", "10 G B", "5é"] {
            assert!(parse(text).is_err(), "{text}");
        }
        std::assert_matches!(parse("1,500G"), Err(SizeError::Ambiguous(_)));
    }
}

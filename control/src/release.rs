//! Which releases may run beside this one.

/// The oldest release that may share a volume with this one, or pass a mount to it.
pub const PREVIOUS_RELEASE: &str = "0.7.0";

/// Whether `version` precedes `other`. A suffix such as `-rc1` is ignored, and text that is no version precedes nothing.
pub fn is_before(version: &str, other: &str) -> bool {
    let numbers = |version: &str| version.split(['.', '-', '+']).take(3).map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>();
    numbers(version).is_some_and(|version| Some(version) < numbers(other))
}

/// Whether this version precedes [`PREVIOUS_RELEASE`].
pub fn is_unsupported(version: &str) -> bool {
    is_before(version, PREVIOUS_RELEASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert!(is_before("0.9.0", "0.10.0") && is_before("0.6.0-rc1", "0.7.0"));
        assert!(!is_before("0.7.0", "0.7.0") && !is_before("0.10.0", "0.9.1") && !is_before("", "0.7.0"));
    }
}

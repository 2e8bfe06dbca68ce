//! Which releases may run beside this one.

use crate::status::Status;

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

/// How far the members of a cluster have come in an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// All run the release, or a later one.
    Complete,
    /// At least one runs an earlier release.
    Incomplete,
    /// None is known to run an earlier release, but there is no connection to one of them.
    Unknown,
}

impl Upgrade {
    /// For the upgrade to `release`.
    pub fn of(status: &Status, release: &str) -> Self {
        let others = status.members.iter().filter(|member| Some(member.slot) != status.slot);
        let versions = Vec::from_iter(others.map(|member| member.version.as_deref()).chain([Some(status.version.as_str())]));
        if versions.iter().flatten().any(|version| is_before(version, release)) {
            Self::Incomplete
        } else if versions.contains(&None) {
            Self::Unknown
        } else {
            Self::Complete
        }
    }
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

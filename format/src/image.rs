//! Which files count as disk images, as far as both the daemon and the commands must know it.
//!
//! Invariant: the names of temporary files do not change, because each release cleans up after the earlier ones.

/// A smaller file is not taken for a disk image by its size alone. Hosts share some small files on purpose, such as the leases of sanlock.
pub const MIN_IMAGE_BYTES: u64 = 16 << 20;

/// Begins the name of a [`Temporary::WorkingCopy`].
pub const WORKING_COPY_PREFIX: &str = ".luna-temp-";
/// Begins the name of a [`Temporary::NewVersion`].
pub const NEW_VERSION_PREFIX: &str = ".luna-new-";
/// Begins the name of a [`Temporary::Export`].
pub const EXPORT_PREFIX: &str = ".luna-export-";
/// Ends the names of new versions and exports.
pub const PART_SUFFIX: &str = ".part";
/// A [`Temporary::Import`] is named `.IMAGE`, followed by this and eight hexadecimal digits.
pub const IMPORT_INFIX: &str = ".import-";

/// A file that a command fills under a hidden name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Temporary {
    /// An image that replication is receiving. It outlives its process, so that the transfer can resume.
    WorkingCopy,
    /// A snapshot or clone that is not complete yet.
    NewVersion,
    /// A backup that is being written.
    Export,
    /// An image that is being imported.
    Import,
}

impl Temporary {
    /// Recognizes a temporary file by its name, without a directory.
    pub fn of(name: &[u8]) -> Option<Self> {
        let has_prefix = |prefix: &str| name.starts_with(prefix.as_bytes());
        let is_part = name.ends_with(PART_SUFFIX.as_bytes());
        if has_prefix(WORKING_COPY_PREFIX) {
            Some(Self::WorkingCopy)
        } else if has_prefix(NEW_VERSION_PREFIX) {
            Some(Self::NewVersion)
        } else if has_prefix(EXPORT_PREFIX) && is_part {
            Some(Self::Export)
        } else {
            let (stem, digits) = name.strip_prefix(b".")?.split_last_chunk::<8>()?;
            (stem.ends_with(IMPORT_INFIX.as_bytes()) && digits.iter().all(u8::is_ascii_hexdigit)).then_some(Self::Import)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_commands_choose_are_temporary() {
        for (name, kind) in [
            (".luna-temp-web.raw", Temporary::WorkingCopy),
            (".luna-new-0a.part", Temporary::NewVersion),
            (".luna-new-0a", Temporary::NewVersion),
            (".luna-export-0a-0b.part", Temporary::Export),
            (".web.raw.import-0123abcd", Temporary::Import),
        ] {
            assert_eq!(Temporary::of(name.as_bytes()), Some(kind), "{name}");
        }
        for name in ["", ".web.raw", "web.raw.import-0123abcd", ".web.import-2026", ".web.import-original", "a@.luna-new-0a.part"] {
            assert_eq!(Temporary::of(name.as_bytes()), None, "{name}");
        }
    }
}

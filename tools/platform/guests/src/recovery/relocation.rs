//! What the editors of the two platforms are told, and what they return.

use std::path::{Path, PathBuf};

/// What becomes of a file that a definition names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// Its name leads to the restored file.
    Same,
    /// The restored file is here.
    Moved(PathBuf),
    /// The copy does not have it.
    Foreign,
    /// Neither does this host.
    Missing,
}

/// How a definition must change.
pub(super) struct Relocation<'a> {
    /// The name or the ID of the guest.
    pub(super) name: &'a str,
    /// Makes it a new guest, which shares nothing with its original.
    pub(super) new_uuid: Option<&'a str>,
    /// The UUID of a domain that was defined anew since the copy. libvirt would not let it return to the earlier one.
    pub(super) present_uuid: Option<&'a str>,
    /// The new guest keeps the networks to which several guests can be connected.
    pub(super) is_clone: bool,
    /// Takes a file as the definition names it, and its path on this host.
    pub(super) target: &'a dyn Fn(&str, &Path) -> Target,
}

/// The changed definition.
pub(super) struct Edited {
    pub(super) text: Vec<u8>,
    pub(super) removed_devices: Vec<String>,
}

pub(super) fn random_uuid() -> String {
    uuid::Builder::from_random_bytes(fastrand::u128(..).to_be_bytes()).into_uuid().to_string()
}

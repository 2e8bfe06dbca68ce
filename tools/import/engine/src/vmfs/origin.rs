//! The source that an image from a datastore remembers: its disk and its VM.

pub(super) use crate::origin::{read, write};

const SEPARATOR: &str = " of the VM ";

/// The value of the attribute. Both paths have the form `/vmfs/volumes/UUID/...`. The VM is part of it, because VMs can share a disk, and
/// each of them gets its own copy.
pub(super) fn describe(disk_path: &str, vmx_path: &str) -> String {
    format!("{disk_path}{SEPARATOR}{vmx_path}")
}

/// Whether `source`, a value of the attribute, describes any disk of this VM.
pub(super) fn is_of_vm(source: &str, vmx_path: &str) -> bool {
    source.strip_suffix(vmx_path).is_some_and(|rest| rest.ends_with(SEPARATOR))
}

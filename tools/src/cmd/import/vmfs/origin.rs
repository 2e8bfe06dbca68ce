//! The extended attribute in which an imported image remembers its disk and its VM.
//!
//! Invariant: the attribute is set before the image gets its name. Images from earlier releases do not have it.

use anyhow::{Context, Result};
use rustix::{fs::XattrFlags, io::Errno};
use std::{fs::File, path::Path};

const SOURCE_XATTR: &str = "user.luna.import.source";
const XATTR_SIZE_MAX: usize = 64 << 10;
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

pub(super) fn write(image: &File, source: &str) -> Result<()> {
    rustix::fs::fsetxattr(image, SOURCE_XATTR, source.as_bytes(), XattrFlags::empty()).context("cannot record the source of the image")
}

/// Returns `None` if the image does not exist or has no source.
pub(super) fn read(image: &Path) -> Result<Option<String>> {
    let mut value = vec![0; XATTR_SIZE_MAX];
    match rustix::fs::lgetxattr(image, SOURCE_XATTR, &mut value[..]) {
        Ok(len) => Ok(Some(String::from_utf8_lossy(&value[..len]).into_owned())),
        Err(Errno::NODATA | Errno::NOENT | Errno::NOTSUP) => Ok(None),
        Err(e) => Err(e).with_context(|| format!("cannot read the source of {}", image.display())),
    }
}

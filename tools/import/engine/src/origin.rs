//! The extended attribute in which an imported image remembers its source.
//!
//! Invariant: the attribute is set before the image gets its name. Images from earlier releases do not have it.

use anyhow::{Context, Result};
use luna_client::progress::warn;
use luna_format::attribute::IMPORT_SOURCE;
use rustix::{fs::XattrFlags, io::Errno};
use std::{fs::File, path::Path};

/// All attributes of a file share one block, which must keep room for its ACL and its QoS limits.
const MAX_SOURCE_BYTES: usize = 1024;
const XATTR_SIZE_MAX: usize = 64 << 10;

/// The value that is stored for `source`. A very long one loses its middle, because both ends tell sources apart.
pub(super) fn shortened(source: &str) -> String {
    if source.len() <= MAX_SOURCE_BYTES {
        return source.into();
    }
    let boundary = |from: usize| (from..source.len()).find(|at| source.is_char_boundary(*at)).unwrap_or(source.len());
    let kept = MAX_SOURCE_BYTES / 2 - 4;
    format!("{}...{}", &source[..boundary(kept)], &source[boundary(source.len() - kept)..])
}

pub(super) fn write(image: &File, source: &str) -> Result<()> {
    rustix::fs::fsetxattr(image, IMPORT_SOURCE, source.as_bytes(), XattrFlags::empty()).context("cannot record the source of the image")
}

/// Records a source of any length. The image is correct without it, so a failure does not abort the import.
pub(super) fn write_or_warn(image: &File, source: &str) {
    if let Err(error) = write(image, &shortened(source)) {
        warn(format!("{error:#}"));
    }
}

/// Returns `None` if the image does not exist or has no source.
pub(super) fn read(image: &Path) -> Result<Option<String>> {
    let mut value = vec![0; XATTR_SIZE_MAX];
    match rustix::fs::lgetxattr(image, IMPORT_SOURCE, &mut value[..]) {
        Ok(len) => Ok(Some(String::from_utf8_lossy(&value[..len]).into_owned())),
        Err(Errno::NODATA | Errno::NOENT | Errno::NOTSUP) => Ok(None),
        Err(e) => Err(e).with_context(|| format!("cannot read the source of {}", image.display())),
    }
}

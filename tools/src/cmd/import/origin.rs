//! The extended attribute in which an imported image remembers its source.
//!
//! Invariant: the attribute is set before the image gets its name. Images from earlier releases do not have it.

use super::report::warn;
use rustix::{fs::XattrFlags, io::Errno};
use std::{fs::File, path::Path};

pub(super) const SOURCE_XATTR: &str = "user.luna.import.source";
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

/// Records the source. The image is correct without it, so a failure does not abort the import.
pub(super) fn write(image: &File, source: &str) {
    match rustix::fs::fsetxattr(image, SOURCE_XATTR, shortened(source).as_bytes(), XattrFlags::empty()) {
        Ok(()) | Err(Errno::NOTSUP) => {}
        Err(error) => warn(format!("cannot record {source} as the source of the new image: {error}")),
    }
}

/// The recorded source of an image, if it has one that can be read.
pub(super) fn read(image: &Path) -> Option<String> {
    let mut value = vec![0; XATTR_SIZE_MAX];
    let len = rustix::fs::lgetxattr(image, SOURCE_XATTR, &mut value[..]).ok()?;
    Some(String::from_utf8_lossy(&value[..len]).into_owned())
}

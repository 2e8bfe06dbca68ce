//! The backing file of a qcow2 overlay.
//!
//! A guest can write a qcow2 header into its raw disk. The result is therefore only a claim: never copy the named file without knowing that
//! the image is used as qcow2.

use crate::escape::escaped;
use crate::snapshots::chunks::{Chunk, open_direct};
use crate::snapshots::names::dir_of;
use anyhow::{Context, Result, ensure};
use luna_format::BLOCK_U64;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8] = b"QFI\xfb";
/// The magic number, the version, and the offset and length of the name.
const HEADER_BYTES: u64 = 20;
/// The limit in the qcow2 specification.
const MAX_NAME_BYTES: u64 = 1023;

/// The backing file that the header of `image` names, which need not exist. A relative name is resolved as QEMU does it. `None` if the
/// image is not a qcow2 overlay.
pub fn backing_file(image: &Path) -> Result<Option<PathBuf>> {
    read(image).with_context(|| format!("cannot read the header of {}", escaped(image)))
}

fn read(image: &Path) -> Result<Option<PathBuf>> {
    Ok(backing_name(&open_direct(image)?)?.map(|name| dir_of(image).join(name)))
}

/// The name as it stands in the header.
pub(super) fn backing_name(file: &std::fs::File) -> Result<Option<PathBuf>> {
    let size = file.metadata()?.len();
    if size < HEADER_BYTES {
        return Ok(None);
    }
    let header = Chunk::read(file, 0, HEADER_BYTES)?;
    let offset = u64::from_be_bytes(header.bytes()[8..16].try_into()?);
    let length = u64::from(u32::from_be_bytes(header.bytes()[16..20].try_into()?));
    if !header.bytes().starts_with(MAGIC) || offset == 0 || length == 0 {
        return Ok(None);
    }
    ensure!(length <= MAX_NAME_BYTES && offset.saturating_add(length) <= size, "the name of its backing file is out of bounds");
    let padding = offset % BLOCK_U64;
    let name = Chunk::read(file, offset - padding, padding + length)?;
    Ok(Some(PathBuf::from(OsStr::from_bytes(&name.bytes()[padding as usize..]))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn the_name_is_resolved_and_checked() -> Result<()> {
        let scratch = Scratch::create()?;
        let image = scratch.path().join("overlay.qcow2");
        let found = |magic: &[u8], offset: u64, name: &[u8]| {
            std::fs::write(&image, [magic, &[0, 0, 0, 3], &offset.to_be_bytes(), &(name.len() as u32).to_be_bytes(), name].concat())?;
            backing_file(&image)
        };
        assert_eq!(found(MAGIC, 20, b"base.raw")?, Some(scratch.path().join("base.raw")));
        assert_eq!(found(MAGIC, 20, b"/srv/base.raw")?, Some("/srv/base.raw".into()));
        assert_eq!([found(MAGIC, 0, b"")?, found(b"data", 20, b"a")?, found(b"", 0, b"")?], [None, None, None]);
        assert!(found(MAGIC, u64::MAX, b"a").is_err());
        Ok(())
    }
}

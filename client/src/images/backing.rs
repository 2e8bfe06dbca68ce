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
use std::ops::Range;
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
    let Some(range) = backing_name_range(header.bytes()) else { return Ok(None) };
    let offset = range.start as u64;
    let length = range.len() as u64;
    ensure!(
        (1..=MAX_NAME_BYTES).contains(&length) && offset.saturating_add(length) <= size,
        "the name of its backing file is out of bounds"
    );
    let padding = offset % BLOCK_U64;
    let name = Chunk::read(file, offset - padding, padding + length)?;
    Ok(Some(PathBuf::from(OsStr::from_bytes(&name.bytes()[padding as usize..]))))
}

/// Where the name is in an image that begins with `head`.
pub(super) fn backing_name_range(head: &[u8]) -> Option<Range<usize>> {
    let offset = usize::try_from(u64::from_be_bytes(*head.get(8..)?.first_chunk()?)).ok()?;
    let length = u32::from_be_bytes(*head.get(16..)?.first_chunk()?) as usize;
    (head.starts_with(MAGIC) && offset > 0 && length > 0).then_some(offset..offset.saturating_add(length))
}

/// The first bytes of an overlay, with another name for its backing file. `None` if that does not fit into its first cluster and block.
pub fn rebased_header(head: &[u8], backing_file: &Path) -> Option<Vec<u8>> {
    let old = backing_name_range(head)?;
    let name = backing_file.as_os_str().as_bytes();
    let cluster_bytes = 1_u64.checked_shl(u32::from_be_bytes(*head.get(20..)?.first_chunk()?))?;
    let end = old.start.checked_add(name.len())?;
    let fits = name.len() as u64 <= MAX_NAME_BYTES && end as u64 <= cluster_bytes.min(BLOCK_U64);
    let mut header = head.get(..end.max(old.end)).filter(|_| fits && old.start as u64 >= HEADER_BYTES)?.to_vec();
    header[16..20].copy_from_slice(&(name.len() as u32).to_be_bytes());
    header[old.clone()].fill(0);
    header[old.start..end].copy_from_slice(name);
    Some(header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn a_new_name_stays_within_the_first_cluster() {
        let mut head = [MAGIC, &[0, 0, 0, 3], &500_u64.to_be_bytes(), &4_u32.to_be_bytes(), &9_u32.to_be_bytes()].concat();
        head.resize(1024, 7);
        let header = rebased_header(&head, Path::new("/new/base.12")).expect("it fits");
        assert_eq!(backing_name_range(&header).map(|range| &header[range]), Some(&b"/new/base.12"[..]));
        assert_eq!(rebased_header(&head, Path::new("/new/base.123")), None);
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let mut bytes = head[..rng.usize(24..1024)].to_vec();
            (0..3).for_each(|_| bytes[rng.usize(8..24)] = [0, 255, rng.u8(..)][rng.usize(..3)]);
            assert!(rebased_header(&bytes, Path::new("base")).is_none_or(|header| header.len() <= bytes.len()));
        }
    }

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

//! The other files that QEMU opens together with an image: backing files, external data files, and the extents and parents of a VMDK.

use super::backing::backing_name;
use crate::escape::escaped;
use crate::snapshots::chunks::{Chunk, open_direct};
use anyhow::{Context, Result};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// QEMU writes the extensions of a qcow2 header into the first few hundred bytes.
const QCOW2_HEAD_BYTES: u64 = 4096;
/// Holds a VMDK descriptor with thousands of extents.
const VMDK_HEAD_BYTES: u64 = 1 << 20;
const EXTENSION_DATA_FILE: u32 = u32::from_be_bytes(*b"DATA");

/// The names in the header of `image`, as they stand there. They are read from `content`, which is the image or a snapshot of it.
///
/// An image that is named as raw has none, because its first bytes belong to the guest.
pub fn references(image: &Path, content: &Path) -> Result<Vec<PathBuf>> {
    names_in_header(image, content, true)
}

/// Those of the [`references`] to which a guest writes: its external data file, or its extents.
pub fn data_files(image: &Path) -> Result<Vec<PathBuf>> {
    names_in_header(image, image, false)
}

fn names_in_header(image: &Path, content: &Path, includes_backing: bool) -> Result<Vec<PathBuf>> {
    let has_extension = |wanted: &str| image.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(wanted));
    if has_extension("raw") || image.as_os_str().as_bytes().ends_with(b"-flat.vmdk") {
        return Ok(Vec::new());
    }
    let read = || -> Result<Vec<PathBuf>> {
        let file = open_direct(content)?;
        let length = file.metadata()?.len().min(if has_extension("vmdk") { VMDK_HEAD_BYTES } else { QCOW2_HEAD_BYTES });
        if length == 0 {
            return Ok(Vec::new());
        }
        let head = Chunk::read(&file, 0, length)?;
        let mut names = vmdk_descriptor(head.bytes()).map_or_else(Vec::new, |descriptor| vmdk_files(descriptor, includes_backing));
        names.extend(backing_name(&file)?.filter(|_| includes_backing));
        names.extend(qcow2_data_file(head.bytes()));
        Ok(names)
    };
    read().with_context(|| format!("cannot read the header of {}", escaped(image)))
}

fn qcow2_data_file(head: &[u8]) -> Option<PathBuf> {
    let number = |offset: usize| Some(u32::from_be_bytes(*head.get(offset..)?.first_chunk()?));
    let mut offset = head.starts_with(b"QFI\xfb\0\0\0\x03").then(|| number(100))?? as usize;
    loop {
        let length = number(offset + 4)? as usize;
        match number(offset)? {
            0 => return None,
            EXTENSION_DATA_FILE => return Some(OsStr::from_bytes(head.get(offset + 8..)?.get(..length)?).into()),
            _ => offset += 8 + length.next_multiple_of(8),
        }
    }
}

struct Descriptor<'a> {
    text: &'a [u8],
    /// It lies inside its only extent, and names that as it was called at its creation.
    is_embedded: bool,
}

fn vmdk_descriptor(head: &[u8]) -> Option<Descriptor<'_>> {
    let is_embedded = head.starts_with(b"KDMV");
    let text = head.get(if is_embedded { 512 } else { 0 }..)?.split(|byte| *byte == 0).next()?;
    text.starts_with(b"# Disk DescriptorFile").then_some(Descriptor { text, is_embedded })
}

fn vmdk_files(descriptor: Descriptor<'_>, includes_parent: bool) -> Vec<PathBuf> {
    let is_extent = |line: &[u8]| !descriptor.is_embedded && (line.starts_with(b"RW ") || line.starts_with(b"RDONLY "));
    let lines = descriptor
        .text
        .split(|byte| *byte == b'\n')
        .filter(|line| is_extent(line) || includes_parent && line.starts_with(b"parentFileNameHint"));
    let names = lines.filter_map(|line| line.split(|byte| *byte == b'"').nth(1)).filter(|name| !name.is_empty());
    names.map(|name| OsStr::from_bytes(name).into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupted_header_yields_at_most_its_own_bytes() {
        let mut header = b"QFI\xfb\0\0\0\x03".to_vec();
        header.resize(100, 0);
        header.extend(b"\0\0\0\x68OTHR\0\0\0\x03abc\0\0\0\0\0DATA\0\0\0\x08data.raw");
        assert_eq!(qcow2_data_file(&header), Some("data.raw".into()));
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let mut bytes = header.clone();
            (0..3).for_each(|_| bytes[rng.usize(100..header.len())] = [0, 255, rng.u8(..)][rng.usize(..3)]);
            bytes.truncate(rng.usize(90..200));
            assert!(qcow2_data_file(&bytes).is_none_or(|name| name.as_os_str().len() < bytes.len()));
        }
    }
}

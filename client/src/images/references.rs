//! The other files that QEMU opens together with an image: backing files, external data files, and the extents and parents of a VMDK.

use super::backing::{backing_name, backing_name_range};
use crate::escape::escaped;
use crate::snapshots::chunks::{Chunk, open_direct};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// QEMU writes the extensions of a qcow2 header into the first few hundred bytes.
const QCOW2_HEAD_BYTES: u64 = 4096;
/// Holds a VMDK descriptor with thousands of extents.
pub const HEAD_BYTES: u64 = 1 << 20;
const EXTENSION_DATA_FILE: u32 = u32::from_be_bytes(*b"DATA");
const EXTENSION_BACKING_FORMAT: u32 = 0xe279_2aca;
const QCOW2_VERSION_2_HEADER_BYTES: u32 = 72;
/// One of these begins each extent line of a VMDK descriptor.
const VMDK_ACCESS_MODES: [&[u8]; 3] = [b"RW", b"RDONLY", b"NOACCESS"];

/// How QEMU opens an image. It is never derived from the content, because the first bytes of a raw image belong to the guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// It may have a backing file and an external data file.
    Qcow2,
    /// It may have a parent and extents.
    Vmdk,
    /// Also stands for the formats whose headers Luna does not read.
    #[default]
    #[serde(other)]
    Raw,
}

impl Format {
    /// The format that QEMU calls by this name.
    pub fn named(name: &str) -> Self {
        match name {
            "qcow2" | "qcow" => Self::Qcow2,
            "vmdk" => Self::Vmdk,
            _ => Self::Raw,
        }
    }

    /// The format that the extension of an image states, if it states one.
    pub fn of_name(image: &Path) -> Option<Self> {
        let name = image.file_name()?.to_string_lossy().to_ascii_lowercase();
        let (stem, extension) = name.rsplit_once('.')?;
        let is_numbered = |suffix: &str| matches!(suffix.as_bytes(), [b'f', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9']);
        let is_flat_extent = stem.rsplit_once('-').is_some_and(|(_, suffix)| suffix == "flat" || is_numbered(suffix));
        match extension {
            "vmdk" if is_flat_extent => Some(Self::Raw),
            "raw" | "qcow2" | "vmdk" => Some(Self::named(extension)),
            _ => None,
        }
    }
}

/// A file that a header names.
pub struct Reference {
    /// As it stands there.
    pub name: PathBuf,
    /// `None` if the header does not say.
    pub format: Option<Format>,
    /// It is a data file or an extent, rather than a backing file.
    pub is_written: bool,
}

impl Reference {
    fn data_file(name: &[u8]) -> Self {
        Self { name: OsStr::from_bytes(name).into(), format: Some(Format::Raw), is_written: true }
    }
}

/// The names in the header of `image`, as they stand there. They are read from `content`, which is the image or a snapshot of it.
///
/// An image whose name states no format has none.
pub fn references(image: &Path, content: &Path) -> Result<Vec<PathBuf>> {
    let references = references_as(content, Format::of_name(image).unwrap_or_default())?;
    Ok(references.into_iter().map(|reference| reference.name).collect())
}

/// Those of the [`references`] to which a guest writes: its external data file, or its extents.
pub fn data_files(image: &Path) -> Result<Vec<PathBuf>> {
    let references = references_as(image, Format::of_name(image).unwrap_or_default())?;
    Ok(references.into_iter().filter(|reference| reference.is_written).map(|reference| reference.name).collect())
}

/// What the header of an image of this format names.
pub fn references_as(image: &Path, format: Format) -> Result<Vec<Reference>> {
    let head_bytes = match format {
        Format::Raw => return Ok(Vec::new()),
        Format::Qcow2 => QCOW2_HEAD_BYTES,
        Format::Vmdk => HEAD_BYTES,
    };
    let read = || -> Result<Vec<Reference>> {
        let file = open_direct(image)?;
        let length = file.metadata()?.len().min(head_bytes);
        if length == 0 {
            return Ok(Vec::new());
        }
        let head = Chunk::read(&file, 0, length)?;
        let backing_file = if format == Format::Qcow2 { backing_name(&file)? } else { None };
        Ok(parse(head.bytes(), format, backing_file))
    };
    read().with_context(|| format!("cannot read the header of {}", escaped(image)))
}

/// What the first [`HEAD_BYTES`] of an image name.
pub fn references_in(head: &[u8], format: Format) -> Vec<Reference> {
    let backing_file = backing_name_range(head).and_then(|range| head.get(range));
    parse(head, format, backing_file.map(|name| OsStr::from_bytes(name).into()))
}

fn parse(head: &[u8], format: Format, backing_file: Option<PathBuf>) -> Vec<Reference> {
    match format {
        Format::Raw => Vec::new(),
        Format::Vmdk => vmdk_descriptor(head).map_or_default(vmdk_files),
        Format::Qcow2 => {
            let format = qcow2_extension(head, EXTENSION_BACKING_FORMAT).map(|name| Format::named(&String::from_utf8_lossy(name)));
            let backing = backing_file.map(|name| Reference { name, format, is_written: false });
            backing.into_iter().chain(qcow2_extension(head, EXTENSION_DATA_FILE).map(Reference::data_file)).collect()
        }
    }
}

fn qcow2_extension(head: &[u8], wanted: u32) -> Option<&[u8]> {
    let number = |offset: usize| Some(u32::from_be_bytes(*head.get(offset..)?.first_chunk()?));
    let mut offset = match head.strip_prefix(b"QFI\xfb\0\0\0")?.first()? {
        2 => QCOW2_VERSION_2_HEADER_BYTES,
        3 => number(100)?,
        _ => return None,
    } as usize;
    loop {
        let length = number(offset + 4)? as usize;
        match number(offset)? {
            0 => return None,
            kind if kind == wanted => return head.get(offset + 8..)?.get(..length),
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

/// A file name in a VMDK descriptor.
pub struct VmdkName {
    /// Its bytes in the text, without the quotes.
    pub range: Range<usize>,
    /// It names the parent, rather than an extent.
    pub is_parent: bool,
}

/// The file names in the text of a VMDK descriptor, whatever its encoding.
pub fn vmdk_names(text: &[u8]) -> Vec<VmdkName> {
    let mut names = Vec::new();
    let mut start = 0;
    for line in text.split(|byte| matches!(byte, b'\n' | b'\r')) {
        let keyword = line.split(|byte| matches!(byte, b' ' | b'\t' | b'=')).find(|word| !word.is_empty()).unwrap_or_default();
        let is_parent = keyword.eq_ignore_ascii_case(b"parentFileNameHint");
        let is_extent = VMDK_ACCESS_MODES.iter().any(|mode| keyword.eq_ignore_ascii_case(mode));
        let names_file = is_parent || is_extent;
        let mut quotes = (start..).zip(line).filter(|(_, byte)| **byte == b'"').map(|(offset, _)| offset);
        if names_file && let (Some(opening), Some(closing)) = (quotes.next(), quotes.next()) {
            names.push(VmdkName { range: opening + 1..closing, is_parent });
        }
        start += line.len() + 1;
    }
    names
}

fn vmdk_files(descriptor: Descriptor<'_>) -> Vec<Reference> {
    let parse = |VmdkName { range, is_parent }| {
        let name = descriptor.text.get(range).filter(|name| !name.is_empty())?;
        if is_parent {
            return Some(Reference { name: OsStr::from_bytes(name).into(), format: Some(Format::Vmdk), is_written: false });
        }
        (!descriptor.is_embedded).then(|| Reference::data_file(name))
    };
    vmdk_names(descriptor.text).into_iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vmdk_names_its_files_in_any_spelling() {
        let text = b"# Disk DescriptorFile\r parentfilenamehint = \"base.vmdk\"\r\n\tRW 8 FLAT \"a\" 0\nRW 8 ZERO\n# RW 8 FLAT \"b\"\n";
        let found = Vec::from_iter(references_in(text, Format::Vmdk).into_iter().map(|file| (file.name, file.is_written)));
        assert_eq!(found, [("base.vmdk".into(), false), ("a".into(), true)]);
    }

    #[test]
    fn a_corrupted_header_yields_at_most_its_own_bytes() {
        let mut header = b"QFI\xfb\0\0\0\x03".to_vec();
        header.resize(100, 0);
        header.extend(b"\0\0\0\x68OTHR\0\0\0\x03abc\0\0\0\0\0DATA\0\0\0\x08data.raw");
        assert_eq!(qcow2_extension(&header, EXTENSION_DATA_FILE), Some(&b"data.raw"[..]));
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let mut bytes = header.clone();
            (0..3).for_each(|_| bytes[rng.usize(100..header.len())] = [0, 255, rng.u8(..)][rng.usize(..3)]);
            bytes.truncate(rng.usize(90..200));
            assert!(qcow2_extension(&bytes, EXTENSION_DATA_FILE).is_none_or(|name| name.len() < bytes.len()));
        }
    }
}

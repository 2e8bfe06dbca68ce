//! Lists the files of an OVA, which is a tar archive, without unpacking it.

use super::super::member::{Location, Member};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    path::{Component, Path, PathBuf},
};

/// The most files in an archive, or in the listing of a folder.
pub(super) const MAX_FILES: usize = 1 << 16;
/// The tar crate keeps a long name or an extended header in memory, whatever its size.
const MAX_HEADER_BYTES: u64 = 128 << 20;
const MAX_PATH_BYTES: usize = 4096;
const BLOCK_BYTES: u64 = 512;
/// tar pads an archive to whole records, which have this size by default.
const DEFAULT_RECORD_BYTES: u64 = 20 * BLOCK_BYTES;
const MAX_RECORD_BYTES: u64 = 1 << 20;
/// Two grains of a sparse VMDK. Exporters do not store grains that contain only zeros.
const UNWRITTEN_BYTES: u64 = 128 << 10;

/// The files of an archive, in the order in which they are stored.
pub(super) struct Listing {
    pub(super) entries: Vec<Entry>,
    /// Why the archive may have had more files. A listing stops silently at a block of zeros, and at the end of the file.
    pub(super) flaw: Option<&'static str>,
}

/// A file of an archive.
pub(super) struct Entry {
    pub(super) member: Member,
    /// The archive stores the content in one piece. That is not so for a link or a sparse file.
    pub(super) is_plain: bool,
}

/// Fails once more than [`MAX_HEADER_BYTES`] have been read. The content of the files is skipped by seeking.
struct HeaderReader {
    file: File,
    read_bytes: u64,
    is_at_end: bool,
}

impl Read for HeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read_bytes > MAX_HEADER_BYTES {
            return Err(io::Error::other(format!("its tar headers exceed the limit of {} MiB", MAX_HEADER_BYTES >> 20)));
        }
        let len = self.file.read(buffer)?;
        self.read_bytes += len as u64;
        self.is_at_end = len == 0;
        Ok(len)
    }
}

impl Seek for HeaderReader {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// `path` without `.`, `..` and a leading slash.
pub(super) fn normalized(path: &Path) -> PathBuf {
    path.components().filter(|component| matches!(component, Component::Normal(_))).collect()
}

/// Whether `member` is a sparse VMDK whose data ends with grains of zeros.
fn ends_unwritten(member: &Member) -> Result<bool> {
    let head = member.head(BLOCK_BYTES as usize)?;
    // The header gives the size of the metadata, which is mostly zeros in an empty disk.
    let Some(field) = head.get(64..72).filter(|_| head.starts_with(b"KDMV")) else { return Ok(false) };
    let metadata_bytes = u64::from_le_bytes(field.try_into()?).saturating_mul(BLOCK_BYTES);
    if member.len.saturating_sub(metadata_bytes) < UNWRITTEN_BYTES {
        return Ok(false);
    }
    let end = Member { offset: member.offset + member.len - UNWRITTEN_BYTES, len: UNWRITTEN_BYTES, ..member.clone() };
    Ok(end.head(UNWRITTEN_BYTES as usize)?.iter().all(|byte| *byte == 0))
}

/// Judges the end of an archive of `len` bytes, whose listing has just stopped after the file `last`.
fn flaw_of_end(mut reader: HeaderReader, len: u64, last: Option<&Entry>) -> Result<Option<&'static str>> {
    if reader.is_at_end {
        return Ok(Some("it has no end-of-archive marker"));
    }
    // The first of the marker's two blocks has been read.
    let rest_bytes = len.saturating_sub(reader.file.stream_position()?);
    let mut rest = Vec::new();
    reader.file.take(MAX_RECORD_BYTES + BLOCK_BYTES).read_to_end(&mut rest)?;
    if rest.iter().any(|byte| *byte != 0) {
        return Ok(Some("it has zeros in place of a tar header, and more data after them"));
    }
    // A small manifest fits into what looks like padding: it needs a header and one block.
    if let Some(last) = last.filter(|last| last.is_plain && rest_bytes >= 3 * BLOCK_BYTES)
        && ends_unwritten(&last.member)?
    {
        return Ok(Some("it has only zeros from within its last disk on, like a download that stopped"));
    }
    let record_bytes = (1 << len.trailing_zeros().min(MAX_RECORD_BYTES.ilog2())).max(DEFAULT_RECORD_BYTES);
    Ok((rest_bytes > record_bytes).then_some("it ends with more zeros than tar adds as padding"))
}

/// Lists the files of `archive`.
pub(super) fn list(archive: &Member) -> Result<Listing> {
    let mut entries = Vec::new();
    let mut tar = tar::Archive::new(HeaderReader { file: File::open(&archive.file)?, read_bytes: 0, is_at_end: false });
    for entry in tar.entries_with_seek()? {
        let mut entry = entry?;
        ensure!(entry.path_bytes().len() <= MAX_PATH_BYTES, "a file name exceeds the limit of {MAX_PATH_BYTES} bytes");
        let mut name = normalized(&entry.path()?);
        let kind = entry.header().entry_type();
        // macOS adds a small file with attributes for each file.
        if kind.is_dir() || kind.is_pax_global_extensions() || name.file_name().is_none_or(|name| name.as_bytes().starts_with(b"._")) {
            continue;
        }
        ensure!(entries.len() < MAX_FILES, "it exceeds the limit of {MAX_FILES} files");
        ensure!(
            !name.ends_with("ova.xml"),
            "it is an XVA from XenServer or XCP-ng; export its disks with 'xe vdi-export format=vhd', and import those"
        );
        let mut is_plain = kind.is_file();
        for extension in entry.pax_extensions()?.into_iter().flatten().flatten() {
            is_plain &= !extension.key_bytes().starts_with(b"GNU.sparse.");
            if extension.key_bytes() == b"GNU.sparse.name" {
                name = normalized(Path::new(std::ffi::OsStr::from_bytes(extension.value_bytes())));
            }
        }
        let offset = entry.raw_file_position();
        let len = entry.size();
        ensure!(!is_plain || offset.saturating_add(len) <= archive.len, "it is incomplete: {} is truncated; copy it again", escaped(&name));
        let shown = format!("{} in {}", escaped(&name), archive.shown);
        let member = Member { name, shown, file: archive.file.clone(), offset, len, location: Location::Archive };
        entries.push(Entry { member, is_plain });
    }
    let flaw = flaw_of_end(tar.into_inner(), archive.len, entries.last())?;
    Ok(Listing { entries, flaw })
}

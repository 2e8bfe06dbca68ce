//! Lists the files of an OVA, which is a tar archive, without unpacking it.

use super::super::member::{Location, Member};
use crate::escape::escaped;
use anyhow::{Result, ensure};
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
}

impl Read for HeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read_bytes > MAX_HEADER_BYTES {
            return Err(io::Error::other(format!("its tar headers exceed the limit of {} MiB", MAX_HEADER_BYTES >> 20)));
        }
        let len = self.file.read(buffer)?;
        self.read_bytes += len as u64;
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

/// Lists the files of `archive`, in the order in which they are stored.
pub(super) fn entries(archive: &Member) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let reader = HeaderReader { file: File::open(&archive.file)?, read_bytes: 0 };
    for entry in tar::Archive::new(reader).entries_with_seek()? {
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
    Ok(entries)
}

//! The checksum of an export: BLAKE3 of everything after the first 4 KiB, followed by those 4 KiB. That is the order in which they are written.

use super::header::HEADER_BYTES;
use luna_client::progress::Progress;
use luna_client::snapshots::chunks::CHUNK_BYTES;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

/// Computes the checksum while the file is written.
pub(super) struct Summing<W> {
    out: W,
    hasher: blake3::Hasher,
    header_bytes_left: usize,
}

impl<W> Summing<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, hasher: blake3::Hasher::new(), header_bytes_left: HEADER_BYTES }
    }

    pub(super) fn finish(mut self, header: &[u8]) -> String {
        self.hasher.update(header).update(&[0; HEADER_BYTES][header.len()..]).finalize().to_hex().to_string()
    }
}

impl<W: Write> Write for Summing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        let skipped = written.min(self.header_bytes_left);
        self.header_bytes_left -= skipped;
        self.hasher.update(&bytes[skipped..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads a whole export from its storage, and returns its checksum.
pub fn checksum_of(path: &Path, progress: &Progress) -> io::Result<String> {
    let file = File::open(path)?;
    // The page cache would hide damage. Not every file system takes advice.
    let _ = fadvise(&file, 0, None, Advice::DontNeed);
    let mut input = BufReader::with_capacity(CHUNK_BYTES as usize, progress.wrap_read(&file));
    let mut header = [0; HEADER_BYTES];
    input.read_exact(&mut header)?;
    Ok(blake3::Hasher::new().update_reader(input)?.update(&header).finalize().to_hex().to_string())
}

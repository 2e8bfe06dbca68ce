//! The checksum of an export: BLAKE3 of everything after the first 4 KiB, followed by those 4 KiB. That is the order in which they are written.

use super::header::HEADER_BYTES;
use std::io::{self, Write};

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

//! File I/O for the tests: aligned buffers, direct and buffered files, verified patterns.

use crate::Result;
use anyhow::{Context, ensure};
use luna_format::block::is_zero;
use std::{
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

/// A buffer with the alignment that O_DIRECT needs.
#[derive(Debug)]
pub struct Aligned {
    room: Vec<u8>,
    start: usize,
    len: usize,
}

impl Aligned {
    /// `len` zero bytes, aligned to 4096.
    pub fn new(len: usize) -> Self {
        let room = vec![0; len + 4096];
        let start = room.as_ptr().align_offset(4096);
        Self { room, start, len }
    }

    /// `len` pseudo-random bytes from `seed`.
    pub fn pattern(len: usize, seed: u64) -> Self {
        let mut a = Self::new(len);
        fill(a.bytes_mut(), seed);
        a
    }

    /// The aligned bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.room[self.start..self.start + self.len]
    }

    /// The bytes, to fill.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.room[self.start..self.start + self.len]
    }
}

/// Fills `out` with pseudo-random bytes from `seed`.
pub fn fill(out: &mut [u8], seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (words, rest) = out.as_chunks_mut();
    for word in words {
        *word = rng.u64(..).to_le_bytes();
    }
    rest.copy_from_slice(&rng.u64(..).to_le_bytes()[..rest.len()]);
}

/// Opens a file for reading and writing with O_DIRECT. Creates it if necessary.
pub fn direct(path: &Path) -> Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(libc::O_DIRECT).open(path);
    file.with_context(|| format!("cannot open {} with O_DIRECT", path.display()))
}

/// Opens a file for buffered reading and writing. Creates it if necessary.
pub fn buffered(path: &Path) -> Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    file.with_context(|| format!("cannot open {}", path.display()))
}

/// Checks that `file` has the pattern of `seed` at `offset`.
pub fn expect(file: &File, offset: u64, len: usize, seed: u64, what: &str) -> Result {
    let mut got = Aligned::new(len);
    file.read_exact_at(got.bytes_mut(), offset).with_context(|| format!("{what}: cannot read at {offset}"))?;
    let want = Aligned::pattern(len, seed);
    if got.bytes() != want.bytes() {
        let at = got.bytes().iter().zip(want.bytes()).take_while(|(a, b)| a == b).count();
        let zero = is_zero(got.bytes());
        ensure!(false, "{what}: first wrong byte at {}{}", offset + at as u64, if zero { " (all zero)" } else { "" });
    }
    Ok(())
}

/// Checks that a range of `file` reads as zeroes.
pub fn expect_zero(file: &File, offset: u64, len: usize) -> Result {
    let mut got = Aligned::new(len);
    file.read_exact_at(got.bytes_mut(), offset)?;
    ensure!(is_zero(got.bytes()), "bytes that are not zero between {offset} and {}", offset + len as u64);
    Ok(())
}

//! Registers that are blocks of one image. For the kind `attached`, some hosts have attached it; all others use only its file.
//!
//! Groups of four registers lie alternately in holes and in written data, which copy-on-write fragments and `luna defrag` rewrites.
//!
//! Every second block of an attached image is seldom written. After a snapshot it stays inherited for a while, so that the kernel reads it at
//! its old place until a write moves it.

use super::{At, Object, Step};
use crate::{io::Aligned, lin::log::Done};
use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// Name of the kind, and of the file.
pub(in crate::lin) const DISK: &str = "attached";
/// Name of the kind that no host attaches, and of its file.
pub(in crate::lin) const IMAGE: &str = "image";
/// Like that, for registers that begin at the last sector of a block, so that each shares its blocks with two others.
pub(in crate::lin) const SECTORS: &str = "sectors";
/// Variable in the environment of a worker: the device of the disk on its host.
pub(in crate::lin) const DEVICE: &str = "LUNA_LINEAR_DEVICE";

const BLOCK: usize = 4096;
/// Distance of the blocks. Two share a region of the kernel's switch.
const STRIDE: u64 = 512 << 10;

const FILE: &[&str] = &["read-direct", "write-direct"];
const FILE_SELDOM: &[&str] = &["read-direct"];
const BOTH: &[&str] =
    &["read-device", "read-device", "read-device", "write-device", "write-device", "write-device", "read-direct", "write-direct"];
const BOTH_SELDOM: [&[&str]; 2] = [&one_write_in::<12>(), &one_write_in::<48>()];

const fn one_write_in<const N: usize>() -> [&'static str; N] {
    let mut verbs = ["read-device"; N];
    (verbs[0], verbs[1]) = ("write-device", "read-direct");
    verbs
}

pub(super) fn prepare(path: &Path, n: usize) -> io::Result<()> {
    extend(&path.with_file_name(DISK), n, n % 8 >= 4)
}

pub(super) fn prepare_image(path: &Path, n: usize) -> io::Result<()> {
    extend(&path.with_file_name(IMAGE), n, n % 8 < 4)
}

pub(super) fn prepare_sectors(path: &Path, n: usize) -> io::Result<()> {
    extend(&path.with_file_name(SECTORS), n, false)
}

/// The offset of register `n` in the file of a kind.
fn offset_of(kind: &str, n: usize) -> u64 {
    if kind == SECTORS { ((n + 1) * BLOCK - 512) as u64 } else { n as u64 * STRIDE }
}

/// Appends the range of register `n` to an image, as written zeros or as a hole.
fn extend(image: &Path, n: usize, is_written: bool) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(image)?;
    file.set_len((n as u64 + 1) * STRIDE)?;
    if is_written {
        file.write_all_at(&vec![0; STRIDE as usize], n as u64 * STRIDE)?;
    }
    file.sync_all()
}

pub(super) fn open_image(path: &Path, kind: &str, n: usize) -> Box<dyn Object> {
    Box::new(Block {
        paths: [path.with_file_name(kind), PathBuf::new()],
        offset: offset_of(kind, n),
        verbs: FILE,
        files: [None, None],
        last: 0,
    })
}

pub(super) fn open(path: &Path, n: usize) -> Box<dyn Object> {
    let device = std::env::var_os(DEVICE).map(PathBuf::from);
    let verbs = [[FILE, FILE_SELDOM], [BOTH, BOTH_SELDOM[n / 2 % 2]]][usize::from(device.is_some())][n % 2];
    Box::new(Block {
        paths: [path.with_file_name(DISK), device.unwrap_or_default()],
        offset: offset_of(DISK, n),
        verbs,
        files: [None, None],
        last: 0,
    })
}

/// The values of the first `count` blocks of a disk or snapshot.
pub(in crate::lin) fn read_blocks(path: &Path, kind: &str, count: usize) -> io::Result<Vec<u64>> {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    (0..count).map(|n| read(&file, offset_of(kind, n), &mut Aligned::new(BLOCK))).collect()
}

/// Only the first sector counts: the LUN may mix those of requests that run at the same time.
fn read(file: &File, offset: u64, room: &mut Aligned) -> io::Result<u64> {
    file.read_exact_at(room.bytes_mut(), offset)?;
    Ok(room.bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)))
}

struct Block {
    /// The file, and the device.
    paths: [PathBuf; 2],
    files: [Option<File>; 2],
    /// Which of them was used last.
    last: usize,
    offset: u64,
    verbs: &'static [&'static str],
}

impl Object for Block {
    fn verbs(&self) -> &'static [&'static str] {
        self.verbs
    }

    fn run(&mut self, verb: &'static str, value: u64) -> Step {
        self.last = usize::from(verb.ends_with("device"));
        let file = match &mut self.files[self.last] {
            Some(file) => file,
            none => {
                none.insert(File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(&self.paths[self.last]).at("open")?)
            }
        };
        let mut room = Aligned::new(BLOCK);
        if verb.starts_with("read") {
            return Done::timed(|| read(file, self.offset, &mut room)).at("read");
        }
        room.bytes_mut().copy_from_slice(&value.to_le_bytes().repeat(BLOCK / 8));
        Done::timed(|| file.write_all_at(room.bytes(), self.offset).map(|()| value)).at("write")
    }

    fn sync(&mut self) -> Step<()> {
        self.files[self.last].as_ref().map_or(Ok(()), File::sync_data).at("fdatasync")
    }

    fn close(&mut self) {
        self.files = [None, None];
    }
}

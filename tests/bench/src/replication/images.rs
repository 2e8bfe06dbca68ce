//! Whole images, written, read and compared with O_DIRECT in requests of 1 MiB, at the queue depth that replication uses.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, anyhow};
use luna_tests::aging::MIB;
use luna_tests::io::{Aligned, direct};

const QUEUE_DEPTH: usize = 16;

pub(super) fn snapshot_path(image: &Path, name: &str) -> PathBuf {
    let mut path = image.as_os_str().to_owned();
    path.push(format!("@{name}"));
    path.into()
}

/// Opens an image or a snapshot for reading.
pub(super) fn open(path: &Path) -> anyhow::Result<File> {
    let flags = rustix::fs::OFlags::DIRECT.bits() as i32;
    File::options().read(true).custom_flags(flags).open(path).with_context(|| format!("cannot open {}", path.display()))
}

/// Calls `request` with the offset of each MiB below `bytes`, and with a buffer that belongs to the calling thread.
fn for_each_mib(bytes: u64, request: impl Fn(u64, &mut Aligned) -> std::io::Result<()> + Sync) -> anyhow::Result<()> {
    let next = AtomicU64::new(0);
    let work = || -> std::io::Result<()> {
        let mut buffer = Aligned::new(MIB as usize);
        buffer.bytes_mut().fill(fastrand::u8(1..));
        let mut offsets = std::iter::repeat_with(|| next.fetch_add(MIB, Ordering::Relaxed)).take_while(|offset| *offset < bytes);
        offsets.try_for_each(|offset| request(offset, &mut buffer))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..QUEUE_DEPTH).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("an I/O thread panicked"))??))
    })
}

/// Writes new data to the first `bytes` of an image, and flushes it. A missing image is created thin, so that the writes allocate.
pub(super) fn write(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let file = direct(path)?;
    if file.metadata()?.len() < bytes {
        file.set_len(bytes)?;
    }
    for_each_mib(bytes, |offset, buffer| {
        // No two blocks are equal, so a comparison notices a misplaced one.
        for block in buffer.bytes_mut().chunks_mut(luna_format::BLOCK_U64 as usize) {
            block[..8].copy_from_slice(&fastrand::u64(..).to_le_bytes());
        }
        file.write_all_at(buffer.bytes(), offset)
    })
    .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(file.sync_all()?)
}

pub(super) fn read(path: &Path) -> anyhow::Result<()> {
    let file = open(path)?;
    for_each_mib(file.metadata()?.len(), |offset, buffer| file.read_exact_at(buffer.bytes_mut(), offset))
}

/// Whether two images have the same size and content.
pub(super) fn are_equal(original: &Path, copy: &Path) -> anyhow::Result<bool> {
    let original = open(original)?;
    let copy = open(copy)?;
    let bytes = original.metadata()?.len();
    if copy.metadata()?.len() != bytes {
        return Ok(false);
    }
    let differences = AtomicU64::new(0);
    for_each_mib(bytes, |offset, expected| {
        let mut found = Aligned::new(MIB as usize);
        original.read_exact_at(expected.bytes_mut(), offset)?;
        copy.read_exact_at(found.bytes_mut(), offset)?;
        differences.fetch_add(u64::from(expected.bytes() != found.bytes()), Ordering::Relaxed);
        Ok(())
    })?;
    Ok(differences.into_inner() == 0)
}

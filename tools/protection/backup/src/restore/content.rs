//! Gives a new, hidden file the content of a backup.

use crate::manifest::SavedFile;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::mounts;
use luna_client::progress;
use luna_client::rights::PRIVATE_MODE;
use luna_client::snapshots::attribute::{make, path_of};
use luna_client::snapshots::chunks::{Chunk, is_zero};
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use luna_client::snapshots::source::Source;
use luna_client::temporary::{Unfinished, hidden_name};
use luna_export::{Part, Pass, Reader};
use luna_format::attribute::MakeAction;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// What a new file contains before the backup is written to it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Empty,
    Clone,
}

/// An empty file beside `path`.
pub(super) fn hidden_beside(path: &Path, mode: u32) -> Result<Unfinished> {
    Unfinished::create(path.with_file_name(hidden_name()), mode)?.context("another command has removed its temporary file; try again")
}

/// Returns a durable file beside `path`, whose content the caller must judge by the pass. It shares the blocks that `base` has at the same offsets.
pub(super) fn write(export: &Path, saved: &SavedFile, path: &Path, base: Option<&Path>) -> Result<(Unfinished, Pass)> {
    let warn = |error: &anyhow::Error| progress::warn(format!("{} is restored as a full copy: {}", escaped(path), one_line(error)));
    let (new, start) = match base.and_then(|base| clone_of(base, path).inspect_err(warn).ok()) {
        Some(clone) => (clone, Start::Clone),
        None => (hidden_beside(path, PRIVATE_MODE)?, Start::Empty),
    };
    let pass = write_differences(&Reader::open(export)?, saved.size, &new.file, start)?;
    new.file.set_len(saved.size)?;
    new.file.sync_all()?;
    Ok((new, pass))
}

fn clone_of(base: &Path, path: &Path) -> Result<Unfinished> {
    luna_client::images::lost_writes::require_none(base)?;
    let source = Source::open(base)?;
    let new = hidden_beside(path, PRIVATE_MODE)?;
    source.require_mount_of(new.path())?;
    make(&new.file, MakeAction::Clone(&source.token()?)).with_context(|| format!("cannot clone {}", escaped(base)))?;
    Ok(new)
}

/// Makes a range read as zeroes. In an empty file it does already, and that file may be on a file system that cannot punch holes.
fn clear(file: &File, range: Range<u64>, start: Start) -> Result<()> {
    if start == Start::Clone && !range.is_empty() {
        rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)?;
    }
    Ok(())
}

/// Luna runs direct writes concurrently. Other file systems get the data through their page cache.
fn open_for_concurrent_writes(file: &File) -> Result<File> {
    let mount_id = mounts::id_of(file)?;
    if !mounts::table()?.iter().any(|mount| mount.id == mount_id && mount.is_luna()) {
        return Ok(file.try_clone()?);
    }
    Ok(rustix::fs::open(path_of(file), OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// A clone is compared instead of its base, which may change meanwhile.
fn write_differences(reader: &Reader, size: u64, new: &File, start: Start) -> Result<Pass> {
    let size = size.checked_next_multiple_of(BLOCK_U64).context("its size is invalid")?;
    let file = open_for_concurrent_writes(new)?;
    file.set_len(size)?;
    let old_content = (start == Start::Clone).then_some(BaseContent { file: &file, size });
    reader.read_once(size, |part| match part {
        Part::Hole(range) => clear(&file, range, start),
        Part::Data(offset, bytes) => {
            let chunk = Chunk::copy_of(bytes);
            let mut runs = changed_runs(chunk.bytes(), offset, old_content).into_iter();
            runs.try_for_each(|run| write_sparse(&file, &chunk.bytes()[run.clone()], offset + run.start as u64, start))
        }
    })
}

fn write_sparse(file: &File, bytes: &[u8], mut offset: u64, start: Start) -> Result<()> {
    let (blocks, _) = bytes.as_chunks::<BLOCK_BYTES>();
    for run in blocks.chunk_by(|block, next| is_zero(block) == is_zero(next)).map(<[_]>::as_flattened) {
        let end = offset + run.len() as u64;
        if is_zero(run) {
            clear(file, offset..end, start)?;
        } else {
            file.write_all_at(run, offset)?;
        }
        offset = end;
    }
    Ok(())
}

//! Gives a new, hidden file the content of a backup.

use crate::manifest::SavedFile;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::mounts;
use luna_client::progress::{self, Progress};
use luna_client::rights::PRIVATE_MODE;
use luna_client::snapshots::attribute::{make, path_of};
use luna_client::snapshots::chunks::{CHUNK_BYTES, Chunk, is_zero, map_in_order};
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use luna_client::snapshots::source::Source;
use luna_client::temporary::{Unfinished, hidden_name};
use luna_export::Reader;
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

/// Returns a durable file beside `path`. It shares the blocks that `base` has at the same offsets.
pub(super) fn write(export: &Path, saved: &SavedFile, path: &Path, base: Option<&Path>) -> Result<Unfinished> {
    let warn = |error: &anyhow::Error| progress::warn(format!("{} is restored as a full copy: {}", escaped(path), one_line(error)));
    let (new, start) = match base.and_then(|base| clone_of(base, path).inspect_err(warn).ok()) {
        Some(clone) => (clone, Start::Clone),
        None => (hidden_beside(path, PRIVATE_MODE)?, Start::Empty),
    };
    write_differences(&Reader::open(export)?, saved.size, &new.file, start)?;
    new.file.set_len(saved.size)?;
    new.file.sync_all()?;
    Ok(new)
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
fn write_differences(reader: &Reader, size: u64, new: &File, start: Start) -> Result<()> {
    let size = size.checked_next_multiple_of(BLOCK_U64).context("its size is invalid")?;
    let file = open_for_concurrent_writes(new)?;
    file.set_len(size)?;
    let mut areas = Vec::<Range<u64>>::new();
    reader.for_each_data_range(|data| {
        let chunks = (data.start - data.start % CHUNK_BYTES).min(size)..data.end.next_multiple_of(CHUNK_BYTES).min(size);
        match areas.last_mut() {
            Some(last) if last.end >= chunks.start => last.end = chunks.end,
            _ => areas.push(chunks),
        }
    })?;
    let mut hole_start = 0;
    for area in &areas {
        clear(&file, hole_start..area.start, start)?;
        hole_start = area.end;
    }
    clear(&file, hole_start..size, start)?;
    let old_content = (start == Start::Clone).then_some(BaseContent { file: &file, size });
    let progress = Progress::begin("restoring", areas.iter().map(|area| area.end - area.start).sum());
    let update_chunk = |offset: u64| {
        let chunk = Chunk::copy_of(&reader.read(offset..size.min(offset + CHUNK_BYTES))?);
        let bytes = chunk.bytes();
        for run in changed_runs(bytes, offset, old_content) {
            write_sparse(&file, &bytes[run.clone()], offset + run.start as u64, start)?;
        }
        progress.advance(bytes.len() as u64);
        Ok(())
    };
    map_in_order(areas.into_iter().flat_map(|area| area.step_by(CHUNK_BYTES as usize)).map(Ok), update_chunk, Ok)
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

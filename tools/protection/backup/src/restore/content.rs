//! Gives a new, hidden file the content of a backup.

use crate::manifest::SavedFile;
use crate::qemu_img;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress::{self, Progress};
use luna_client::snapshots::attribute::{make, path_of};
use luna_client::snapshots::chunks::{CHUNK_BYTES, is_zero, map_in_order};
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use luna_client::snapshots::source::Source;
use luna_client::temporary::{Unfinished, hidden_name};
use luna_export::{Reader, SECTOR_BYTES};
use luna_format::attribute::MakeAction;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// An empty file beside `path`.
pub(super) fn hidden_beside(path: &Path, mode: u32) -> Result<Unfinished> {
    Unfinished::create(path.with_file_name(hidden_name()), mode)?.context("another command has removed its temporary file; try again")
}

/// Returns a durable file beside `path`. It shares the blocks that `base` has at the same offsets.
pub(super) fn write(export: &Path, saved: &SavedFile, path: &Path, base: Option<&Path>) -> Result<Unfinished> {
    let warn = |error: &anyhow::Error| progress::warn(format!("{} is restored as a full copy: {}", escaped(path), one_line(error)));
    let new = if let Some(clone) = base.and_then(|base| clone_of(base, path).inspect_err(warn).ok()) {
        write_differences(&Reader::open(export)?, saved.size, &clone.file)?;
        clone
    } else {
        let new = hidden_beside(path, 0o600)?;
        new.file.set_len(saved.size.checked_next_multiple_of(SECTOR_BYTES).context("its size is invalid")?)?;
        qemu_img::convert(export, saved.chain.len(), &new.file)?;
        new
    };
    new.file.set_len(saved.size)?;
    new.file.sync_all()?;
    Ok(new)
}

fn clone_of(base: &Path, path: &Path) -> Result<Unfinished> {
    let source = Source::open(base)?;
    let new = hidden_beside(path, 0o600)?;
    source.require_mount_of(new.path())?;
    make(&new.file, MakeAction::Clone(&source.token()?)).with_context(|| format!("cannot clone {}", escaped(base)))?;
    Ok(new)
}

fn punch_hole(file: &File, range: Range<u64>) -> Result<()> {
    if !range.is_empty() {
        rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)?;
    }
    Ok(())
}

/// The clone is compared instead of its base, which may change meanwhile.
fn write_differences(reader: &Reader, size: u64, clone: &File) -> Result<()> {
    let size = size.checked_next_multiple_of(BLOCK_U64).context("its size is invalid")?;
    let file = File::from(rustix::fs::open(path_of(clone), OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?);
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
        punch_hole(&file, hole_start..area.start)?;
        hole_start = area.end;
    }
    punch_hole(&file, hole_start..size)?;
    let progress = Progress::begin("restoring", areas.iter().map(|area| area.end - area.start).sum());
    let update_chunk = |offset: u64| {
        let bytes = reader.read(offset..size.min(offset + CHUNK_BYTES))?;
        for run in changed_runs(&bytes, offset, Some(BaseContent { file: &file, size })) {
            write_sparse(&file, &bytes[run.clone()], offset + run.start as u64)?;
        }
        progress.advance(bytes.len() as u64);
        Ok(())
    };
    map_in_order(areas.into_iter().flat_map(|area| area.step_by(CHUNK_BYTES as usize)).map(Ok), update_chunk, Ok)
}

fn write_sparse(file: &File, bytes: &[u8], mut offset: u64) -> Result<()> {
    let (blocks, _) = bytes.as_chunks::<BLOCK_BYTES>();
    for run in blocks.chunk_by(|block, next| is_zero(block) == is_zero(next)).map(<[_]>::as_flattened) {
        let end = offset + run.len() as u64;
        if is_zero(run) {
            punch_hole(file, offset..end)?;
        } else {
            file.write_all_at(run, offset)?;
        }
        offset = end;
    }
    Ok(())
}

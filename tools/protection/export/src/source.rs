//! The snapshots that an export reads, and the ranges that it needs from them.
//!
//! Invariant: after a snapshot has been opened, it is reached only through its descriptor. A rename, or a new snapshot under the same name,
//! cannot mix the content of two snapshots into one export.

use super::header::{Identity, SECTOR_BYTES};
use anyhow::{Context, Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_client::snapshots::attribute::{is_snapshot, path_of, token, volume_of};
use luna_client::snapshots::changes::{Changes, Range, data_ranges, explain};
use luna_client::snapshots::chunks::open_direct;
use luna_format::BLOCK_U64;
use std::{fs::File, os::unix::fs::MetadataExt, path::Path};

pub(super) type Ranges<'a> = Box<dyn Iterator<Item = Result<Range>> + 'a>;

pub(super) struct Snapshot<'a> {
    /// For messages only.
    pub path: &'a Path,
    pub file: File,
    pub identity: Identity,
    pub mode: u32,
}

impl<'a> Snapshot<'a> {
    /// `advice` says what to do if the file is an image instead of a snapshot.
    fn open(path: &'a Path, advice: &str) -> Result<Self> {
        let shown = escaped(path);
        let context = || format!("cannot read {shown}");
        ensure!(path.metadata().with_context(context)?.is_file(), "{shown} is not a regular file; specify a snapshot of a disk image");
        ensure!(is_snapshot(path)?, "{shown} is not a snapshot, so it can change at any time; {advice}");
        luna_client::images::lost_writes::require_none(path)?;
        let file = open_direct(path).with_context(context)?;
        let opened = path_of(&file);
        ensure!(is_snapshot(&opened).with_context(context)?, "{shown} has just been replaced; run the command again");
        let metadata = file.metadata().with_context(context)?;
        let volume = u128::from_str_radix(&volume_of(&opened).with_context(context)?, 16).context("cannot parse the volume's UUID")?;
        let token = token(&opened).with_context(context)?;
        let mut numbers = token.split(':').map_while(|number| number.parse().ok());
        let (inode, generation) = numbers.next().zip(numbers.next()).context("cannot parse the daemon's reply")?;
        let mtime_ns = metadata.mtime().wrapping_mul(1_000_000_000).wrapping_add(metadata.mtime_nsec());
        let identity = Identity { volume, inode, generation, size: metadata.len(), mtime_ns };
        Ok(Self { path, file, identity, mode: metadata.mode() })
    }

    pub(super) fn to_export(path: &'a Path) -> Result<Self> {
        Self::open(path, &format!("run 'luna snapshot {}', and export the snapshot that it prints", paste::path(path)))
    }

    pub(super) fn as_base(path: &'a Path) -> Result<Self> {
        Self::open(path, "--since takes the snapshot from which the backing file was exported")
    }

    /// The ranges that differ from `base`, or all that hold data.
    pub(super) fn ranges<'s>(&'s self, base: Option<&'s Snapshot<'_>>) -> Result<Ranges<'s>> {
        let size = self.identity.size;
        let Some(base) = base else {
            let context = || format!("cannot find the data in {}", escaped(self.path));
            return Ok(Box::new(data_ranges(&self.file, 0, size).map(move |range| range.with_context(context))));
        };
        let explain = |error: anyhow::Error| {
            // The message of the error names the descriptor.
            let plain = anyhow!("cannot compare {} with {}: {}", escaped(base.path), escaped(self.path), error.root_cause());
            explain(&error, base.path, self.path).unwrap_or(plain)
        };
        let changes = Changes::between(&path_of(&base.file), &path_of(&self.file), size).map_err(explain)?;
        Ok(Box::new(with_partial_sector(changes.map(move |range| range.map_err(explain)), size)))
    }
}

/// Adds the last block if the image ends within a sector. If the image has shrunk, the backing file has old data in the rest of that sector.
fn with_partial_sector(mut ranges: impl Iterator<Item = Result<Range>>, size: u64) -> impl Iterator<Item = Result<Range>> {
    let last_block = Range { offset: size - size % BLOCK_U64, length: size % BLOCK_U64, has_data: true };
    let mut missing = (!size.is_multiple_of(SECTOR_BYTES)).then_some(last_block);
    std::iter::from_fn(move || {
        let Some(range) = ranges.next() else { return missing.take().map(Ok) };
        missing.take_if(|_| range.as_ref().is_ok_and(|range| range.end() == size));
        Some(range)
    })
}

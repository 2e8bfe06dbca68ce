//! Compares a backup with its snapshot, without relying on any list of changes.

use super::ranges::union;
use super::reader::Reader;
use super::source::Snapshot;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::progress::Progress;
use luna_client::snapshots::changes::Range;
use luna_client::snapshots::chunks::{Chunk, in_chunks, map_in_order};
use std::path::Path;

/// Reads all data of a snapshot and of the chain of an export. Returns the offset of the first byte in which they differ, if there is one.
pub fn first_difference(snapshot: &Path, top: &Path) -> Result<Option<u64>> {
    let snapshot = Snapshot::to_export(snapshot)?;
    let size = snapshot.identity.size;
    let reader = Reader::open(top)?;
    let mut lists = Vec::from_iter(reader.stored_ranges(size));
    lists.push(snapshot.ranges(None)?);
    let progress = Progress::begin("comparing", size);
    let compare = |range: Range| {
        luna_client::compression::yield_to_guests();
        let live =
            Chunk::read(&snapshot.file, range.offset, range.length).with_context(|| format!("cannot read {}", escaped(snapshot.path)))?;
        let stored = reader.read(range.offset..range.end())?;
        let index = if stored == live.bytes() { None } else { stored.iter().zip(live.bytes()).position(|(one, other)| one != other) };
        Ok((range, index.map(|index| range.offset + index as u64)))
    };
    let mut first = None;
    map_in_order(in_chunks(union(lists)), compare, |(range, difference)| {
        progress.set_position(range.end());
        first = first.or(difference);
        Ok(())
    })?;
    Ok(first)
}

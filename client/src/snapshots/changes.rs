//! The ranges of an image that a copy needs: those that differ from a snapshot, or all that hold data. The daemon compares
//! (`fs/src/mount/snapshots/sharing.rs`).
//!
//! Invariant: ranges come in ascending order, never overlap, are not empty, and end within the image. They consist of whole blocks, except at its end.

use super::attribute::{UnknownAttribute, path_of, read, token};
use crate::escape::escaped;
use anyhow::{Result, anyhow};
use luna_format::BLOCK_U64;
use luna_format::attribute::{DATA, DIFF};
use rustix::{fs::SeekFrom, io::Errno};
use std::{
    collections::VecDeque,
    fs::File,
    path::{Path, PathBuf},
};

/// A range that comes in parts is split at multiples of this, where a copy would split it anyway.
const PART_ALIGNMENT_BYTES: u64 = 1 << 20;

/// A part of an image, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    /// Where it begins.
    pub offset: u64,
    /// Never zero.
    pub length: u64,
    /// Otherwise it reads as zeros.
    pub has_data: bool,
}

impl Range {
    /// The first offset after it.
    pub fn end(&self) -> u64 {
        self.offset + self.length
    }
}

/// The ranges in which `new` differs from the snapshot `old`. An error has the cause EINVAL if the two do not descend from the same image.
pub struct Changes {
    new: PathBuf,
    size: u64,
    /// The name of the attribute, without the position.
    attribute: String,
    splits_ranges: bool,
    /// Where the daemon's next page begins.
    position: Option<String>,
    ranges: VecDeque<Range>,
}

impl Changes {
    /// `size` is that of `new`. Fetches the first page, so that files that cannot be compared fail here.
    pub fn between(old: &Path, new: &Path, size: u64) -> Result<Self> {
        Self::open(new, format!("{DIFF}{}:", token(old)?), 0, size)
    }

    fn open(new: &Path, attribute: String, first_block: u64, size: u64) -> Result<Self> {
        let position = Some(first_block.to_string());
        let mut changes = Self { new: new.to_owned(), size, attribute, splits_ranges: false, position, ranges: VecDeque::new() };
        changes.fetch_page()?;
        Ok(changes)
    }

    /// Returns a long range in adjacent parts, as they become known. Finding its end could take minutes.
    #[must_use]
    pub fn in_parts(self) -> Self {
        Self { splits_ranges: true, ..self }
    }

    fn take_known_part(&mut self) -> Option<Range> {
        let range = self.ranges.front_mut().filter(|_| self.splits_ranges)?;
        let boundary = Some((range.end() - 1) / PART_ALIGNMENT_BYTES * PART_ALIGNMENT_BYTES).filter(|at| *at > range.offset)?;
        let part = Range { length: boundary - range.offset, ..*range };
        range.offset = boundary;
        range.length -= part.length;
        Some(part)
    }

    fn fetch_page(&mut self) -> Result<()> {
        let Some(position) = self.position.take() else { return Ok(()) };
        let page = read(&self.new, &format!("{}{position}", self.attribute))?;
        for line in std::str::from_utf8(&page)?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [offset, length, kind] = words[..] else {
                self.position = (line != "end").then(|| line.to_owned());
                continue;
            };
            let offset = offset.parse::<u64>()?;
            let length = length.parse::<u64>()?.min(self.size.saturating_sub(offset));
            let has_data = kind == "data";
            match self.ranges.back_mut() {
                _ if length == 0 => {}
                Some(last) if last.end() == offset && last.has_data == has_data => last.length += length,
                _ => self.ranges.push_back(Range { offset, length, has_data }),
            }
        }
        Ok(())
    }
}

impl Iterator for Changes {
    type Item = Result<Range>;

    fn next(&mut self) -> Option<Result<Range>> {
        // The last range of a page can continue on the next one.
        while self.ranges.len() < 2 && self.position.is_some() {
            if let Some(part) = self.take_known_part() {
                return Some(Ok(part));
            }
            if let Err(error) = self.fetch_page() {
                self.ranges.clear();
                return Some(Err(error));
            }
        }
        self.ranges.pop_front().map(Ok)
    }
}

/// The offset of the first data at or after `offset`. `None` if only a hole follows.
pub fn next_data(file: &File, offset: u64) -> Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// The ranges between the offsets `start` and `end` that are not holes. They come [in parts](Changes::in_parts).
pub fn data_ranges(file: &File, start: u64, end: u64) -> Box<dyn Iterator<Item = Result<Range>> + '_> {
    let clip = move |range: Range| Range { offset: range.offset.max(start), length: range.end() - range.offset.max(start), ..range };
    match Changes::open(&path_of(file), DATA.to_owned(), start / BLOCK_U64, end) {
        _ if start >= end => Box::new(std::iter::empty()),
        Ok(pages) => Box::new(pages.in_parts().map(move |range| range.map(clip))),
        // The file is no snapshot.
        Err(error) if error.is::<UnknownAttribute>() => Box::new(seek_data_ranges(file, start, end)),
        Err(error) => Box::new(std::iter::once(Err(error))),
    }
}

/// `SEEK_HOLE` reads the whole extent tree of an image without holes before it returns.
fn seek_data_ranges(file: &File, start: u64, end: u64) -> impl Iterator<Item = Result<Range>> {
    let find = move |from: u64| -> Result<Option<Range>> {
        let Some(offset) = next_data(file, from)?.filter(|offset| *offset < end) else { return Ok(None) };
        let hole = rustix::fs::seek(file, SeekFrom::Hole(offset))?;
        Ok(Some(Range { offset, length: hole.min(end) - offset, has_data: true }))
    };
    let mut position = start;
    std::iter::from_fn(move || {
        let found = if position < end { find(position).transpose()? } else { return None };
        position = found.as_ref().map_or(end, Range::end);
        Some(found)
    })
    // While the file is being written, a long search for data may end in a hole.
    .filter(|found| !matches!(found, Ok(Range { length: 0, .. })))
}

/// Says what an error of the comparison means to the user. `None` if it has no special meaning.
pub fn explain(error: &anyhow::Error, old: &Path, new: &Path) -> Option<anyhow::Error> {
    let old = escaped(old);
    let new = escaped(new);
    Some(match *error.downcast_ref()? {
        Errno::INVAL => anyhow!("{old} is not a snapshot of {new}, or of an image that it was cloned from"),
        Errno::STALE => anyhow!("{old} and {new} are not on the same mount, or the permissions of {old} have changed in the meantime"),
        Errno::NOSPC => anyhow!("recent writes to {new} are waiting for space on a full LUN; see 'luna status'"),
        _ => return None,
    })
}

/// Whether an image shares all its blocks with this snapshot.
pub fn is_unchanged(snapshot: &File, image: &Path) -> Result<bool> {
    if crate::images::lost_writes::is_marked(image) {
        return Ok(false);
    }
    let size = image.metadata()?.len();
    match Changes::between(&path_of(snapshot), image, size) {
        Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(false),
        changes => Ok(changes?.next().transpose()?.is_none() && snapshot.metadata()?.len() == size),
    }
}

//! The ranges of an image that a copy needs: those that differ from a snapshot, or all that hold data. The daemon compares
//! (`fs/src/mount/snapshots/sharing.rs`).
//!
//! Invariant: ranges come in ascending order, never overlap, are not empty, and end within the image. They consist of whole blocks, except at its end.

use super::attribute::{read, token};
use crate::escape::escaped;
use anyhow::{Result, anyhow};
use luna_format::attribute::DIFF;
use rustix::{fs::SeekFrom, io::Errno};
use std::{
    collections::VecDeque,
    fs::File,
    path::{Path, PathBuf},
};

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
    token: String,
    /// Where the daemon's next page begins.
    position: Option<String>,
    ranges: VecDeque<Range>,
}

impl Changes {
    /// `size` is that of `new`. Fetches the first page, so that files that cannot be compared fail here.
    pub fn between(old: &Path, new: &Path, size: u64) -> Result<Self> {
        let token = token(old)?;
        let mut changes = Self { new: new.to_owned(), size, token, position: Some("0".to_owned()), ranges: VecDeque::new() };
        changes.fetch_page()?;
        Ok(changes)
    }

    fn fetch_page(&mut self) -> Result<()> {
        let Some(position) = self.position.take() else { return Ok(()) };
        let page = read(&self.new, &format!("{DIFF}{}:{position}", self.token))?;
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

/// The ranges between the offsets `start` and `end` that are not holes.
pub fn data_ranges(file: &File, start: u64, end: u64) -> impl Iterator<Item = Result<Range>> {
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

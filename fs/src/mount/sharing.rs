//! What the versions of a disk share: the answers for `luna diff` and `luna du`. The commands read extended attributes, so the kernel checks the
//! rights of the caller.
//!
//! Other hosts may change the disk between two transactions. The result is exact if none does.

use super::Fs;
use super::versions::{File, require_same};
use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, SweepCount};
use crate::metadata::{extent, inode, lock_names};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::Mode;
use luna_format::attribute::{self, ExtentReport, Fragmentation};
use luna_format::inode::{FLAG_FROZEN, FLAG_REAPING, FLAG_SWEEP, Inode};
use luna_format::{BLOCK_U64, Ino};
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DIFF: &[u8] = attribute::DIFF.as_bytes();
const EXTENTS: &[u8] = attribute::EXTENTS.as_bytes();
const INHERITED: &[u8] = attribute::INHERITED.as_bytes();
const SPACE: &[u8] = attribute::SPACE.as_bytes();

/// An attribute has at most 64 KiB. One leaf adds up to 14 KiB.
const PAGE: usize = 48 << 10;
/// After this time, the command gets a part of the answer, so that it can be interrupted.
const TIME: Duration = Duration::from_millis(500);
/// Time to wait until the blocks of a deleted snapshot are free.
const SWEEPING: Duration = Duration::from_secs(30);

/// Whether [`Fs::report`] has the value of this extended attribute.
pub(crate) fn is_report(name: &[u8]) -> bool {
    name == SPACE || name.starts_with(DIFF) || name.starts_with(EXTENTS) || name.starts_with(INHERITED)
}

fn position(next: Option<u64>) -> String {
    next.map_or("end".to_owned(), |at| at.to_string())
}

impl Fs {
    /// The value of [`attribute::DIFF`], [`attribute::EXTENTS`], [`attribute::INHERITED`] or [`attribute::SPACE`]. `caller`: the user ID.
    pub fn report(self: &Arc<Self>, ino: Ino, name: &[u8], caller: u32) -> Result<Vec<u8>, FsError> {
        const WRONG: FsError = FsError::Invalid("the name of an attribute");
        let number = |text: &str| text.parse::<u64>().map_err(|_| WRONG);
        let after = |prefix| name.strip_prefix(prefix).and_then(|rest| std::str::from_utf8(rest).ok());
        let text = if let Some(since) = after(DIFF) {
            let (token, from) = since.rsplit_once(':').ok_or(WRONG)?;
            self.changes(self.owner_of(token, caller)?.0, ino, number(from)?)?
        } else if let Some(offset) = after(EXTENTS) {
            self.extent_report(ino, number(offset)?)?.to_string()
        } else if let Some(from) = after(INHERITED) {
            match number(from)? {
                0 => self.search_inherited(ino)?.map_or_else(|proof| format!("end {proof}"), |at| at.to_string()),
                from => position(self.next_inherited(ino, from)?),
            }
        } else {
            let (freed, shared) = self.space(ino)?;
            attribute::Space { exclusive: freed * BLOCK_U64, shared: shared * BLOCK_U64 }.to_string()
        };
        Ok(text.into_bytes())
    }

    /// Runs an operation that only reads these files. Takes no lock from a host that writes them.
    pub(crate) fn run_reading<T, const N: usize>(&self, files: [Ino; N], body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<T, FsError> {
        let mut needs = Needs::from(files.map(|ino| (lock_names::inode(ino), Mode::Cr)));
        match self.volume.run_with(&mut needs, Wait::Yes, body)? {
            RunResult::Done(value, _) => Ok(value),
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    fn extent_report(&self, ino: Ino, offset: u64) -> Result<ExtentReport, FsError> {
        let is_snapshot = self.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.flags & FLAG_FROZEN != 0))?;
        let mut report = ExtentReport { is_snapshot, next: Some(offset), found: Fragmentation::default() };
        let begun = Instant::now();
        while let Some(offset) = report.next {
            let (found, next) = self.fragmentation(ino, offset)?;
            report.found += found;
            report.next = next;
            if begun.elapsed() >= TIME {
                break;
            }
        }
        Ok(report)
    }

    fn changes(&self, old: File, new: Ino, from: u64) -> Result<String, FsError> {
        if from == 0 {
            // the writes that have returned are in the extents then, also appended and mapped data
            let inode = self.inodes.get_or_insert(new, &self.volume.locks);
            self.io.with_ex(&inode, Wait::Yes, |_| Ok(Some(())))?;
        }
        let (begun, mut text, mut next) = (Instant::now(), String::new(), Some(from));
        while let Some(at) = next.filter(|_| text.len() < PAGE && begun.elapsed() < TIME) {
            let (changes, then) = self.run_reading([old.ino, new], |tx| {
                require_same(tx, &[old])?;
                extent::compare(tx, old.ino, new, at)
            })?;
            for c in changes {
                let kind = if c.has_data { "data" } else { "zero" };
                let _ = writeln!(text, "{} {} {kind}", c.start * BLOCK_U64, c.len * BLOCK_U64);
            }
            next = then;
        }
        Ok(text + &position(next))
    }

    /// See [`SPACE`], in blocks.
    fn space(self: &Arc<Self>, ino: Ino) -> Result<(u64, u64), FsError> {
        let begun = Instant::now();
        loop {
            match self.count_space(ino) {
                // Nothing will ever finish the deletion of the snapshot.
                Err(FsError::WouldBlock) if self.volume.is_read_only() => return Err(FsError::ReadOnly),
                Err(FsError::WouldBlock) if begun.elapsed() < SWEEPING => self.volume.sleep(Duration::from_millis(50)),
                other => return other,
            }
        }
    }

    /// `docs/internals/snapshots.md` has the rules for each deletion.
    fn count_space(self: &Arc<Self>, ino: Ino) -> Result<(u64, u64), FsError> {
        let i = self.version(ino)?;
        let attributes = |i: &Inode| u64::from(i.xattr_block != 0);
        match i.children {
            0 => {}
            1 => {
                let given = self.count_dropped(&[(i.successor, self.version(i.successor)?), (ino, i)], i.own_from)?;
                return Ok((given.owned + given.unused + attributes(&i) + 1, i.blocks.saturating_sub(given.owned + attributes(&i))));
            }
            _ => return Ok((0, i.blocks)),
        }
        if i.origin == 0 {
            return Ok((i.blocks + 1, 0));
        }
        let (origin, dropped) = (self.version(i.origin)?, self.count_dropped(&[(ino, i)], i.own_from)?);
        // what it borrows, and what it has dropped, is all that its origin has
        let inherited = (origin.blocks - attributes(&origin)).saturating_sub(dropped.inherited);
        let freed = i.blocks.saturating_sub(inherited) + dropped.list + 1;
        match (origin.nlink, origin.children) {
            // its origin was deleted, and only one other version needs that then
            (0, 2) => {
                let other = origin.successor ^ ino;
                let given = self.count_dropped(&[(other, self.version(other)?), (i.origin, origin)], origin.own_from)?;
                Ok((freed + given.owned + given.unused + 1, inherited.saturating_sub(given.owned)))
            }
            // its origin is being deleted
            (0, 1) => Err(FsError::WouldBlock),
            _ => Ok((freed, inherited)),
        }
    }

    /// Number of blocks that a file owns, and how many it has altogether.
    pub(super) fn own_blocks(self: &Arc<Self>, ino: Ino) -> Result<(u64, u64), FsError> {
        let begun = Instant::now();
        loop {
            let count = || {
                let i = self.version(ino)?;
                if i.origin == 0 {
                    return Ok((i.blocks, i.blocks));
                }
                let (origin, dropped) = (self.version(i.origin)?, self.count_dropped(&[(ino, i)], i.own_from)?);
                let inherited = (origin.blocks - u64::from(origin.xattr_block != 0)).saturating_sub(dropped.inherited);
                Ok((i.blocks.saturating_sub(inherited), i.blocks))
            };
            match count() {
                Err(FsError::WouldBlock) if begun.elapsed() < SWEEPING => self.volume.sleep(Duration::from_millis(50)),
                other => return other,
            }
        }
    }

    /// The inode of a version that has nothing to free. `WouldBlock`: it is being swept or deleted.
    fn version(self: &Arc<Self>, ino: Ino) -> Result<Inode, FsError> {
        let i = self.run_reading([ino], |tx| inode::get(tx, ino))?;
        if i.flags & FLAG_SWEEP != 0 {
            self.sweep_soon(self.inodes.get_or_insert(ino, &self.volume.locks));
        }
        if i.flags & (FLAG_SWEEP | FLAG_REAPING) == 0 { Ok(i) } else { Err(FsError::WouldBlock) }
    }

    /// Counts the entries in the lists of some versions, one after the other.
    fn count_dropped(&self, versions: &[(Ino, Inode)], own_from: u32) -> Result<SweepCount, FsError> {
        let mut count = SweepCount::new(own_from);
        for (ino, before) in versions {
            let state = |i: &Inode| (i.birth, i.own_from, i.origin, i.dropped_first, i.flags & FLAG_SWEEP);
            let mut at = before.dropped_first;
            while at != 0 {
                let (entries, next) = self.run_reading([*ino], |tx| {
                    // The list only grows at its end, until a snapshot is made or deleted. Then its blocks may have another use.
                    if state(&inode::get(tx, *ino)?) != state(before) {
                        return Err(Stop::Error(FsError::WouldBlock));
                    }
                    version::dropped_at(tx, *ino, at)
                })?;
                count.add_block(&entries);
                at = next;
            }
        }
        Ok(count)
    }
}

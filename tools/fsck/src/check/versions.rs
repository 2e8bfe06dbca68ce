//! Checks snapshots and clones (`docs/internals/snapshots.md`): their ancestry, their inherited blocks and their deadlists.
//!
//! Each block has exactly one owner, as on a volume without snapshots. A version claims only the blocks that it owns, not those that it
//! inherits.

use super::family::{Family, cross_check};
use super::{Check, Code, Result};
use luna_format::ag::SegmentType;
use luna_format::dropped::{self, ENTRIES, Entry};
use luna_format::inode::Inode;
use luna_format::{Block, BlockNo, Ino, Kind};
use std::collections::BTreeSet;

impl Check<'_> {
    /// Registers a version with its family, and checks its deadlist. Its extents are checked like those of any other file.
    pub(super) fn check_version(&mut self, ino: Ino, i: &Inode) -> Result<()> {
        if i.family == 0 {
            return Ok(());
        }
        self.summary.versions += 1;
        self.versions.entry(i.family).or_default().push(ino);
        self.check_deadlist(ino, i)
    }

    /// Reads the deadlist. Claims the blocks that store it, and the listed blocks that the version owns.
    fn check_deadlist(&mut self, ino: Ino, i: &Inode) -> Result<()> {
        let mut at = i.dropped_first;
        let mut seen = BTreeSet::new();
        while at != 0 {
            let place = self.place(ino).at_block(at);
            if self.sb.ag_of(at).is_none() || !seen.insert(at) || !self.claim(at, 1, SegmentType::Meta, &|c| c.place(ino)) {
                self.add_finding(Code::V03, place, format!("expected the next block of the list, found {at}"));
                self.incomplete = true;
                return Ok(());
            }
            let fetched = self.reader.read_blocks(&[at])?;
            let Some((b, _)) = fetched.first().and_then(|f| self.open_block(f, Kind::Dropped, at, i.family(ino), place.clone())) else {
                return Ok(());
            };
            let (header, entries) = dropped::read(b);
            if header.count as usize > ENTRIES || header.next == 0 && i.dropped_last != at {
                let text =
                    format!("expected at most {ENTRIES} entries and block {} as the last one, found {}", i.dropped_last, header.count);
                self.add_finding(Code::V03, place, text);
            }
            entries.iter().for_each(|e| self.check_entry(ino, i, at, e));
            at = header.next;
        }
        Ok(())
    }

    fn check_entry(&mut self, ino: Ino, i: &Inode, at: BlockNo, e: &Entry) {
        if e.birth() > i.birth || !self.sb.is_in_groups(e.start, u64::from(e.len)) {
            let place = self.place(ino).at_block(at);
            self.add_finding(Code::V03, place, format!("expected blocks of the groups, found {} at {}", e.len, e.start));
        } else if e.birth() < i.own_from {
            self.check_inherited(ino, e.start, u64::from(e.len));
        } else {
            let kind = if e.is_node() { SegmentType::Meta } else { SegmentType::Data };
            self.claim(e.start, u64::from(e.len), kind, &|c| c.place(ino));
        }
    }

    /// Checks that inherited blocks are marked in use.
    pub(super) fn check_inherited(&mut self, ino: Ino, start: BlockNo, len: u64) {
        let free = self.space.count_free(&self.sb, start, len);
        if free > 0 {
            let text = format!("expected {len} shared blocks from {start} in use, found {free} marked free");
            let place = self.place(ino).at_block(start);
            self.add_finding(Code::V02, place, text);
        }
    }
}

/// Compares the versions of each family with each other.
pub(super) fn compare(c: &mut Check<'_>) -> Result<()> {
    for members in std::mem::take(&mut c.versions).into_values() {
        // Other versions may be in unreadable directories.
        if c.incomplete {
            break;
        }
        let inodes = c.reader.read_blocks(&members)?;
        let family: Family = members.into_iter().zip(inodes).filter_map(|(ino, b)| Some((ino, Block::clone(&*b.ok()?)))).collect();
        let compared = cross_check(&c.reader, c.id, &family)?;
        c.check_inherited_counts(&family, &compared.inherited);
        for (code, ino, text) in compared.findings {
            let place = c.place(ino);
            c.add_finding(code, place, text);
        }
    }
    Ok(())
}

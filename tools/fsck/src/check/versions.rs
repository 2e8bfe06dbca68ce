//! Checks snapshots and clones (`docs/internals/snapshots.md`): their ancestry, their inherited blocks and their deadlists.
//!
//! Each block has exactly one owner, as on a volume without snapshots. A version claims only the blocks that it owns, not those that it
//! inherits.

use super::family::{Comparison, CrossCheck, Family, origins_first, owners_of};
use super::fingerprint::{Fingerprint, KnownBlocks, Owners};
use super::name_state::Reference;
use super::read::Fetched;
use super::{Check, Code, Result};
use luna_format::ag::SegmentType;
use luna_format::dropped::{self, ENTRIES, Entry};
use luna_format::inode::Inode;
use luna_format::{BlockNo, Ino, Kind};
use std::collections::{BTreeMap, BTreeSet};

/// A deadlist must be read block by block, so those of this many versions are read side by side.
const VERSIONS_PER_BATCH: usize = 64;

/// One version during the check of its family.
struct Member<'a> {
    reference: &'a Reference,
    fields: Inode,
    owners: Owners,
    list_blocks: BTreeSet<BlockNo>,
    /// The next block of its deadlist; 0 at the end.
    next: BlockNo,
    /// What the blocks before that one list; `None` if the list is broken.
    dropped: Option<Fingerprint>,
}

impl Check<'_> {
    fn read_family(&mut self, references: &BTreeMap<Ino, Reference>) -> Result<Family> {
        let inodes: Vec<Ino> = references.keys().copied().collect();
        let blocks = self.reader.read_blocks(&inodes)?;
        let open = |(ino, fetched): (Ino, Fetched)| {
            let (block, _) = self.open_block(&fetched, Kind::Inode, ino, ino, self.place(ino))?;
            self.read_fields(ino, block).map(|_| (ino, block.clone()))
        };
        Ok(inodes.into_iter().zip(blocks).filter_map(open).collect())
    }

    /// Claims the blocks of all versions, and compares them. `checked` counts the versions of the whole volume.
    fn check_family(&mut self, family: &Family, references: &BTreeMap<Ino, Reference>, checked: &mut u64) -> Result<Comparison> {
        let mut cross_check = CrossCheck::new(self.id, family);
        let mut known = KnownBlocks::default();
        for batch in origins_first(family).chunks(VERSIONS_PER_BATCH) {
            let member = |&(ino, fields): &(Ino, Inode)| Member {
                reference: &references[&ino],
                fields,
                owners: owners_of(family, &fields),
                list_blocks: BTreeSet::new(),
                next: fields.dropped_first,
                dropped: Some(Fingerprint::default()),
            };
            let mut members: Vec<Member<'_>> = batch.iter().map(member).collect();
            self.check_deadlists(&mut members)?;
            for Member { reference, fields, owners, dropped, .. } in members {
                self.names.select(reference);
                self.known = Some(KnownBlocks { owners, dropped, leaves: BTreeMap::new(), subtrees: known.subtrees });
                let tally = self.check_extents(reference.ino, &fields, &family[&reference.ino])?;
                self.check_block_count(reference.ino, &fields, tally);
                known = self.known.take().unwrap_or_default();
                cross_check.add(&self.reader, &mut known, reference.ino)?;
                *checked += 1;
                self.progress("versions", *checked, self.summary.versions);
            }
        }
        self.names.current = None;
        Ok(cross_check.finish())
    }

    fn check_deadlists(&mut self, members: &mut [Member<'_>]) -> Result<()> {
        loop {
            let unfinished: Vec<&mut Member<'_>> =
                members.iter_mut().filter(|member| member.next != 0 && member.dropped.is_some()).collect();
            let wanted: Vec<BlockNo> = unfinished.iter().map(|member| member.next).collect();
            if wanted.is_empty() {
                return Ok(());
            }
            for (member, fetched) in unfinished.into_iter().zip(self.reader.read_blocks(&wanted)?) {
                self.names.select(member.reference);
                member.dropped = self.check_deadlist_block(member, &fetched);
            }
        }
    }

    /// Claims the next block of a deadlist, and the listed blocks that the version owns. Returns the fingerprint so far.
    fn check_deadlist_block(&mut self, member: &mut Member<'_>, fetched: &Fetched) -> Option<Fingerprint> {
        let ino = member.reference.ino;
        let at = member.next;
        let place = self.place(ino).at_block(at);
        if self.sb.ag_of(at).is_none() || !member.list_blocks.insert(at) || !self.claim(at, 1, SegmentType::Meta, &|c| c.place(ino)) {
            self.add_finding(Code::V03, place, format!("expected the next block of the list, found {at}"));
            self.incomplete = true;
            return None;
        }
        let (block, _) = self.open_block(fetched, Kind::Dropped, at, member.fields.family(ino), place.clone())?;
        let (header, entries) = dropped::read(block);
        let last = member.fields.dropped_last;
        if header.count as usize > ENTRIES || header.next == 0 && last != at {
            let text = format!("expected at most {ENTRIES} entries and block {last} as the last one, found {}", header.count);
            self.add_finding(Code::V03, place, text);
        }
        entries.iter().for_each(|entry| self.check_entry(ino, &member.fields, at, entry));
        member.next = header.next;
        let mut fingerprint = member.dropped?;
        fingerprint += member.owners.dropped(&entries);
        Some(fingerprint)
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

/// Checks the trees and deadlists of each family, and compares its versions with each other.
pub(super) fn compare(c: &mut Check<'_>) -> Result<()> {
    let mut checked = 0;
    for references in std::mem::take(&mut c.versions).into_values() {
        let family = c.read_family(&references)?;
        let compared = c.check_family(&family, &references, &mut checked)?;
        // Other versions may be in unreadable directories.
        if c.incomplete {
            continue;
        }
        c.check_inherited_counts(&family, &compared.inherited);
        for (code, ino, text) in compared.findings {
            let place = c.place(ino);
            c.add_finding(code, place, text);
        }
    }
    Ok(())
}

//! Checks that each inode is charged to a quota that exists, and that the usage of each quota equals the sum of its charges.
//!
//! An inode is charged for the blocks that it owns, but not for those that it inherits.

use super::family::Family;
pub(crate) use super::quota_state::{InodeCharge, QuotaFixes};
use super::{Check, Code, Result};
use luna_format::ag::SegmentType;
use luna_format::inode::{FLAG_QUOTA, FLAG_REAPING, FLAG_SWEEP, Inode, is_dir};
use luna_format::quota::{self, Amount, Quota};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};
use std::collections::BTreeMap;

impl Check<'_> {
    /// Charges an inode to its quota. If it is a directory with its own quota, claims the blocks of that quota.
    pub(super) fn check_quota(&mut self, ino: Ino, i: &Inode) {
        if is_dir(i.mode) && i.flags & FLAG_QUOTA != 0 {
            self.claim_quota(ino, i.quota);
        }
        if i.family == 0 && i.inherited != 0 {
            self.fix_inherited(ino, i, 0);
        }
        if i.quota != 0 {
            let inherited = if i.family == 0 { 0 } else { i.inherited };
            *self.quotas.used.entry(i.quota).or_default() += Amount { blocks: i.blocks as i64 - inherited, files: 1 };
            if !self.quotas.dirs.contains_key(&i.quota) {
                self.quotas.unresolved.push(InodeCharge { ino, quota: i.quota, inherited });
            }
        }
    }

    /// Compares each version's count of inherited blocks with the number found. A file without a quota may never have been counted.
    pub(super) fn check_inherited_counts(&mut self, family: &Family, found: &BTreeMap<Ino, u64>) {
        for (ino, inherited) in found {
            let Some(i) = family.get(ino).and_then(|b| b.view::<Inode>(HEADER_BYTES)).copied() else { continue };
            // Earlier releases did not maintain the count, and only quotas need it.
            let is_needed = i.flags & (FLAG_SWEEP | FLAG_REAPING) == 0 && (i.quota != 0 || i.has_known_inherited());
            if is_needed && (i.inherited != *inherited as i64 || !i.has_known_inherited()) {
                self.fix_inherited(*ino, &i, *inherited as i64);
                if i.quota != 0 {
                    self.quotas.used.entry(i.quota).or_default().blocks += i.inherited - *inherited as i64;
                }
            }
        }
    }

    fn fix_inherited(&mut self, ino: Ino, i: &Inode, inherited: i64) {
        let place = self.place(ino);
        self.add_finding(Code::Q03, place, format!("expected {inherited} blocks that others lend, found {}", i.inherited));
        self.quotas.fixes.inodes.push(InodeCharge { ino, quota: i.quota, inherited });
    }

    fn claim_quota(&mut self, dir: Ino, quota: BlockNo) {
        let blocks = quota::blocks(self.sb.slots);
        let place = self.place(dir);
        if !self.sb.is_in_groups(quota, blocks) || self.quotas.dirs.contains_key(&quota) {
            self.add_finding(Code::Q04, place, format!("expected the address of a quota of its own, found {quota}"));
        } else if self.claim(quota, blocks, SegmentType::Meta, &|c| c.place(dir)) {
            self.quotas.dirs.insert(quota, dir);
        }
    }

    /// The limits of a quota, and its unused amount including all grants. `None` if a block is damaged.
    fn read_quota(&mut self, quota: BlockNo, dir: Ino) -> Result<Option<(Quota, Amount)>> {
        let all: Vec<BlockNo> = (quota..quota + quota::blocks(self.sb.slots)).collect();
        let read = self.reader.read_blocks(&all)?;
        let place = self.place(dir);
        let mut left = Amount::default();
        let mut limits = None;
        for (block, fetched) in all.iter().zip(&read) {
            let kind = if *block == quota { Kind::Quota } else { Kind::Grant };
            let Some((b, _)) = self.open_block(fetched, kind, *block, quota, place.clone()) else { return Ok(None) };
            let number = |b: &Block| {
                if kind == Kind::Quota { quota::read(b).map(|q| (Some(q), q.free)) } else { quota::read_grant(b).map(|a| (None, a)) }
            };
            match number(b) {
                Ok((found, amount)) => {
                    limits = limits.or(found);
                    left += amount;
                }
                Err(e) => {
                    self.add_finding(Code::Q04, place.at_block(*block), e.to_string());
                    return Ok(None);
                }
            }
        }
        Ok(limits.map(|q| (q, left)))
    }
}

/// Compares each quota with the inodes that are charged to it.
pub(super) fn compare(c: &mut Check<'_>) -> Result<()> {
    let dirs = std::mem::take(&mut c.quotas.dirs);
    for InodeCharge { ino, quota, inherited } in std::mem::take(&mut c.quotas.unresolved) {
        // The quota's directory may be unreadable.
        if !dirs.contains_key(&quota) && !c.incomplete {
            let place = c.place(ino);
            c.add_finding(Code::Q02, place, format!("expected a quota at block {quota}, found none"));
            match c.quotas.fixes.inodes.iter_mut().find(|fix| fix.ino == ino) {
                Some(fix) => fix.quota = 0,
                None => c.quotas.fixes.inodes.push(InodeCharge { ino, quota: 0, inherited }),
            }
        }
    }
    for (quota, dir) in dirs {
        let Some((q, left)) = c.read_quota(quota, dir)? else { continue };
        let place = c.place(dir);
        if q.dir != dir {
            c.add_finding(Code::Q04, place, format!("expected the quota of directory {dir}, found that of {}", q.dir));
            continue;
        }
        let counted = q.limit - left;
        let found = c.quotas.used.get(&quota).copied().unwrap_or_default();
        if counted != found && !c.incomplete {
            let text = format!(
                "expected {} blocks and {} files, found {} and {} in the quota",
                found.blocks, found.files, counted.blocks, counted.files
            );
            c.add_finding(Code::Q01, place, text);
            c.quotas.fixes.quotas.push((quota, found));
        }
    }
    Ok(())
}

//! Repairs quotas. Usage is corrected only when everything else is consistent, so the totals of the last check are reliable.
//!
//! Invariant: correcting the usage keeps the limits. It resets all grants to zero, so each host must take a new one from the quota.

use super::block_io::BlockIo;
use super::inodes::{edit, place_of};
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::quotas::{InodeCharge, QuotaFixes};
use crate::check::{Code, Summary};
use luna_format::inode::{FLAG_COUNTED, FLAG_QUOTA, Inode};
use luna_format::quota::{self, Amount};
use luna_format::superblock::Superblock;
use luna_format::{Block, HEADER_BYTES, Ino, Kind};
use zerocopy::IntoBytes;

/// Whether the only findings to repair are errors in quota accounting.
pub(super) fn has_only_accounting_errors(s: &Summary) -> bool {
    let mut bad = s.counts.keys().filter(|c| c.severity() > crate::check::Severity::Note).peekable();
    bad.peek().is_some() && bad.all(|c| matches!(c, Code::Q01 | Code::Q02 | Code::Q03))
}

/// Writes the corrections that the check has computed.
pub(super) fn write(io: &mut BlockIo<'_>, sb: &Superblock, fixes: &QuotaFixes, on_fix: &mut dyn FnMut(Did)) -> Result<(), RepairError> {
    for InodeCharge { ino, quota, inherited } in &fixes.inodes {
        let mut b = io.read_block(*ino)?;
        io.note_version(b.header().version);
        let loses_quota = super::inodes::view(&b).quota != *quota;
        edit(&mut b, |i| {
            i.quota = *quota;
            i.inherited = *inherited;
            i.flags |= if i.family == 0 { 0 } else { FLAG_COUNTED };
        });
        io.seal_and_write(*ino, Kind::Inode, *ino, b)?;
        let (code, text) = if loses_quota {
            (Code::Q02, "no longer charged to a quota".into())
        } else {
            (Code::Q03, format!("{inherited} of its blocks are inherited"))
        };
        on_fix(Did::new(code, place_of(*ino), text));
    }
    io.flush()?;
    for (first, used) in &fixes.quotas {
        let blocks: Vec<_> = (*first..*first + quota::blocks(sb.slots)).collect();
        for (block, mut b) in blocks.iter().zip(io.read_blocks(&blocks)?) {
            io.note_version(b.header().version);
            let kind = if block == first { Kind::Quota } else { Kind::Grant };
            if let Some(q) = b.view_mut::<quota::Quota>(HEADER_BYTES).filter(|_| kind == Kind::Quota) {
                q.free = q.limit - *used;
            }
            if kind == Kind::Grant {
                b.0[HEADER_BYTES..HEADER_BYTES + size_of::<Amount>()].copy_from_slice(Amount::default().as_bytes());
            }
            io.seal_and_write(*block, kind, *first, b)?;
        }
        let text = format!("{} blocks and {} files are used", used.blocks, used.files);
        on_fix(Did::new(Code::Q01, place_of(*first), text));
    }
    io.flush()
}

impl Repair<'_> {
    /// Claims the blocks of the quota of a directory, or removes it from the directory. Returns whether the inode changed.
    pub(super) fn repair_quota(&mut self, dir: Ino, inode: &mut Block) -> Result<bool, RepairError> {
        let Some(i) = inode.view::<Inode>(HEADER_BYTES).copied().filter(|i| i.flags & FLAG_QUOTA != 0) else { return Ok(false) };
        let blocks: Vec<_> = (i.quota..i.quota.saturating_add(quota::blocks(self.sb.slots))).collect();
        let mut is_valid = self.sb.is_in_groups(i.quota, blocks.len() as u64) && blocks.iter().all(|b| self.space.can_be_meta(*b));
        let read = if is_valid { self.io.read_blocks(&blocks)? } else { Vec::new() };
        for (block, b) in blocks.iter().zip(&read) {
            let kind = if *block == i.quota { Kind::Quota } else { Kind::Grant };
            is_valid &= matches!(self.io.classify(b, kind, *block, i.quota), super::block_io::BlockState::Valid);
            is_valid &= if kind == Kind::Quota { quota::read(b).is_ok_and(|q| q.dir == dir) } else { quota::read_grant(b).is_ok() };
        }
        if is_valid && blocks.iter().fold(true, |all, block| self.space.claim_meta(*block) & all) {
            return Ok(false);
        }
        edit(inode, |i| {
            i.quota = 0;
            i.flags &= !FLAG_QUOTA;
        });
        self.report_fix(Did::lost(
            Code::Q04,
            self.place(dir),
            "the directory's quota is removed",
            "its limits; set them again with luna quota",
        ));
        Ok(true)
    }
}

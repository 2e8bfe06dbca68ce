//! Rewrites the unreadable blocks that hold nothing unique, which makes the storage replace their sectors.

use super::report::{Did, RepairError};
use crate::check::{Code, Place};
use crate::raw_blocks::write_durably;
use luna_format::Block;
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK};
use luna_format::superblock::Superblock;
use luna_lun::{Disk, bad_blocks};

/// Clears those of the cluster area, for the reasons in [`super::slots`], and restores a label from its twin. Returns their number.
pub(super) fn rewrite(disk: &dyn Disk, sb: &Superblock, on_fix: &mut dyn FnMut(Did)) -> Result<u64, RepairError> {
    let slots = u64::from(sb.slots);
    let mut count = 0;
    let mut write = |code, address, content: &Block| {
        on_fix(Did::new(code, Place::block(address), "rewritten: it was unreadable"));
        count += 1;
        write_durably(disk, address, content)
    };
    for (code, start, len) in [
        (Code::C01, sb.beat_start, slots),
        (Code::C02, sb.px_start, slots),
        (Code::C03, sb.log_start, sb.log_blocks),
        (Code::C05, sb.mail_start, slots * sb.mail_blocks),
    ] {
        bad_blocks::find(disk, start, len)?.into_iter().try_for_each(|address| write(code, address, &Block::zeroed()))?;
    }
    // Each LUN has its own label, so a volume with a map leaves this to its next mount.
    for (address, twin) in [(LABEL_BLOCK, LABEL_COPY_BLOCK), (LABEL_COPY_BLOCK, LABEL_BLOCK)] {
        if !sb.has_map() && bad_blocks::read_block(disk, address)?.is_unreadable() {
            write(Code::S01, address, &crate::raw_blocks::read_block(disk, twin)?)?;
        }
    }
    Ok(count)
}

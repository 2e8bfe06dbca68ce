//! Refuses to mount a volume whose LUN another program has overwritten or claimed, before this host writes anything to it.

use crate::devices::claim::{MembershipScan, scan_members};
use crate::error::NodeError;
use crate::options::MountOptions;
use luna_format::map::MAX_LUNS;
use luna_format::superblock::Superblock;
use luna_format::{Slot, VolumeId};
use luna_journal::JournalError;
use luna_label::head::Head;
use luna_lun::span::Span;

/// Fails if the volume needs `luna fsck` because of what another program has written.
pub(super) fn reject(
    options: &MountOptions,
    luns: &Span,
    volume: VolumeId,
    sb: &Superblock,
    scan: &MembershipScan,
) -> Result<(), NodeError> {
    for lun in (0..MAX_LUNS).filter_map(|number| luns.lun(number)) {
        // An unreadable first block is only a damaged superblock copy.
        let Ok(head) = Head::read(&*lun.disk) else { continue };
        // A volume that still has members was wiped or labeled by mistake.
        let is_mistake = !head.may_hold_foreign_data() && scan.owners().next().is_some();
        if let Some(change) = head.change().filter(|_| head.is_given_up() && !is_mistake) {
            return Err(NodeError::Overwritten { lun: lun.disk.describe(), change });
        }
    }
    // Scan again, because another host may have just become the first to mount the volume.
    if scan.is_new && has_used_journal(luns, volume, sb) && scan_members(luns, volume, sb, &options.name)?.is_new {
        return Err(NodeError::Overwritten { lun: options.source.clone(), change: "its membership log was overwritten".into() });
    }
    Ok(())
}

/// Whether a journal is no longer as `luna mkfs` has left it.
fn has_used_journal(luns: &Span, volume: VolumeId, sb: &Superblock) -> bool {
    (0..sb.slots as Slot).any(|slot| match luna_journal::inspect(luns, volume, sb.journal_region(slot), slot) {
        Ok(header) => !header.clean || header.incarnation > 1,
        Err(error) => matches!(error, JournalError::Check(_)),
    })
}

//! What `luna fsck` says about a volume that shows signs of an overwrite: warnings and, with `-n`, what a repair would leave.

use luna_client::size::human;
use luna_format::BLOCK_U64;
use luna_fsck::check::{Code, Summary};
use luna_fsck::partitions::ForeignPartitions;
use luna_fsck::repair::{self, Did, Event, Level, Losses, RepairOptions};
use luna_fsck::rescue::scratch_view;
use luna_lun::Disk;
use std::sync::Arc;

/// The result of a repair that was made only in memory.
pub(super) struct Preview {
    pub(super) after: Summary,
    pub(super) losses: Losses,
    /// One line for each repair that loses something.
    pub(super) lines: Vec<String>,
}

/// Whether this finding means that metadata is missing where it must be.
pub(super) fn is_sign(code: Code) -> bool {
    matches!(code, Code::B02 | Code::S01 | Code::S03 | Code::S04)
}

/// Tries the repair without writing to `disk`. The check alone cannot tell what is left, because it sees nothing below a lost directory.
pub(super) fn preview(disk: &Arc<dyn Disk>, partitions: &ForeignPartitions) -> anyhow::Result<Preview> {
    let options = RepairOptions { level: Level::All, now_ns: 0, is_clustered: true, progress: None };
    let mut lines = Vec::new();
    let outcome = repair::run_after_rescue(&scratch_view(Arc::clone(disk)), &options, partitions, &mut |event| {
        if let Event::Did(Did { code, place, text, lost: Some(lost) }) = event {
            lines.push(format!("{code} would be repaired by -y: {place}: {text}; lost: {lost}"));
        }
    })?;
    if let Some(reason) = outcome.refused {
        anyhow::bail!(reason);
    }
    Ok(Preview { after: outcome.after, losses: outcome.losses, lines })
}

/// The warnings for a volume with signs of an overwrite. `is_repaired` tells whether the `losses` have already happened.
pub(super) fn warnings(losses: &Losses, is_repaired: bool) -> Vec<String> {
    let mut warnings = vec![
        "whatever has damaged the metadata may have overwritten file data too. File data has no checksums, so even images that are not \
         listed as possibly damaged may be damaged. Compare all images with a backup, or check the file systems inside them"
            .to_owned(),
    ];
    if !losses.has_lost_metadata {
        return warnings;
    }
    warnings.push("any file whose inode was overwritten is lost, even if its data is intact; it does not appear in lost+found".into());
    if losses.ownerless_blocks > 0 {
        let fate = if is_repaired { "was freed" } else { "would be freed by -y, so take an array snapshot or a copy of the LUN first" };
        warnings
            .push(format!("{} of data without an owner, which may be from such files, {fate}", human(losses.ownerless_blocks * BLOCK_U64)));
    }
    if losses.uncounted_groups > 0 {
        let groups = losses.uncounted_groups;
        warnings.push(format!("data without an owner cannot be counted in {groups} of the groups, because their bitmaps were destroyed"));
    }
    warnings
}

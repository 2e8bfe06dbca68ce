//! Runs the passes of a check in their order.

use super::quota_state::QuotaFixes;
use super::view::View;
use super::{Check, CheckOptions, Finding, Result, Summary, lost, names, quotas, slots, space, versions, volume};
use luna_lun::Disk;

pub(super) struct Pass {
    pub(super) name: &'static str,
    pub(super) run: fn(&mut Check<'_>) -> Result<()>,
}

/// All passes, in their order. Each pass uses results of earlier ones.
pub(super) const PASSES: [Pass; 10] = [
    Pass { name: "superblock", run: volume::check_superblocks },
    Pass { name: "slots", run: slots::check_slots },
    Pass { name: "journals", run: volume::check_journals },
    Pass { name: "groups", run: space::read_groups },
    Pass { name: "files and directories", run: names::walk },
    Pass { name: "links", run: names::check_link_counts },
    Pass { name: "versions", run: versions::compare },
    Pass { name: "lost inodes", run: lost::find_inodes },
    Pass { name: "quotas", run: quotas::compare },
    Pass { name: "free space", run: space::compare_with_owners },
];

/// Checks the volume on `disk`. Calls `report` for each finding immediately.
pub fn run(disk: &dyn Disk, options: &CheckOptions<'_>, report: &mut dyn FnMut(Finding)) -> Result<Summary> {
    run_for_repair(disk, options, report).map(|(summary, _)| summary)
}

/// Like [`run`], and also returns the corrections that the quotas need.
pub(crate) fn run_for_repair(
    disk: &dyn Disk,
    options: &CheckOptions<'_>,
    report: &mut dyn FnMut(Finding),
) -> Result<(Summary, QuotaFixes)> {
    run_passes(Check::new(disk, luna_label::superblock::read_superblock(disk)?, options, report))
}

/// Like [`run`], for a mounted volume.
pub(super) fn run_in_view(
    disk: &dyn Disk,
    view: &View<'_>,
    options: &CheckOptions<'_>,
    report: &mut dyn FnMut(Finding),
) -> Result<Summary> {
    let mut check = Check::new(disk, luna_label::superblock::read_superblock(disk)?, options, report);
    check.reader.view = Some(view);
    run_passes(check).map(|(summary, _)| summary)
}

fn run_passes(mut check: Check<'_>) -> Result<(Summary, QuotaFixes)> {
    for pass in &PASSES {
        check.progress(pass.name, 0, 1);
        (pass.run)(&mut check)?;
        check.progress(pass.name, 1, 1);
    }
    check.summary.has_skipped_metadata = check.incomplete;
    check.summary.counts = check.reporter.counts;
    Ok((check.summary, check.quotas.fixes))
}

//! A run, which sends the present content of the images and tries each target once. The parent module introduces the terms.
//!
//! Invariant: the run succeeds only with a recovery point that is younger than the run. A planned failover relies on that.

use super::attempt::Sender;
use crate::decision::NeedsDecision;
use anyhow::Result;
use luna_client::lun_check::require_lun_of;

pub(super) fn run(sender: &mut Sender<'_>) -> Result<()> {
    let _lun = require_lun_of(&sender.settings.images[0], None)?;
    let store = sender.check_arguments()?;
    let mut other_targets = sender.settings.targets.len() - 1;
    let delivery = loop {
        match sender.attempt(&store) {
            // Its recovery point is older than this run, so another round follows.
            Ok(delivery) if delivery.is_resumed => {}
            Ok(delivery) => break delivery,
            Err(error) if other_targets == 0 || error.is::<NeedsDecision>() => return Err(error),
            Err(error) => {
                sender.report_failure(&error);
                other_targets -= 1;
            }
        }
    };
    // A policy reports this by itself.
    if !delivery.point.manifest.gaps.missing.is_empty() && !sender.follows_directories {
        luna_client::progress::fall_short("the recovery point lacks files that the VM needs");
    }
    Ok(())
}

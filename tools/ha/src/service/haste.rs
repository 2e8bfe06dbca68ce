//! Ends the grace of a host that is silent on both the LUN and the network, by waiting for it as an application would.
//!
//! Invariant: the daemon still decides, and fencing is unchanged. So a path failover and an outage of all hosts keep their time.
//! This has its own thread, because the outage may have caught the worker in an access.

use crate::last_survey::LastSurvey;
use crate::volume::{self, Volume};
use luna_client::progress;
use luna_guests::domains::Domain;
use std::path::Path;
use std::time::Duration;

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const ALERT_INTERVAL: Duration = Duration::from_millis(100);

fn hasten(volume: &Volume) -> Option<()> {
    let last = LastSurvey::read(&volume.marks)?;
    let patience_ms = last.report.quick_restart_ms?;
    let mut due = volume.status.members.iter().filter(|host| volume.peer(host).rest_ms(patience_ms) == Some(0));
    let (silent, uuids) = due.find_map(|host| Some((host, last.replaceable.get(&host.name)?)))?;
    progress::notice(format!(
        "{} has been silent on the LUN and the network for {} s; asking for its VMs",
        silent.name,
        patience_ms / 1000
    ));
    let keeper = volume.keeper().ok()?;
    let first: Option<Domain> = uuids.iter().find_map(|uuid| keeper.stored(uuid).ok());
    volume.demand(silent, first.iter().flat_map(Domain::writable_images));
    Some(())
}

/// Returns when the volume is no longer mounted there.
pub(super) fn run(root: &Path) {
    while volume::roots().is_ok_and(|roots| roots.iter().any(|mounted| mounted == root)) {
        let alerted = Volume::open(root).ok().filter(|volume| volume.is_usable() && volume.status.has_absent_member());
        let is_counting = alerted.is_some_and(|volume| hasten(&volume).is_none());
        std::thread::sleep(if is_counting { ALERT_INTERVAL } else { IDLE_INTERVAL });
    }
}

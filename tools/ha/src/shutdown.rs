//! What systemd runs around the end of the service.

use crate::departure;
use crate::libvirt::{self, QUERY_TIMEOUT};
use crate::marks::{Mark, Marks};
use crate::store::Presence;
use crate::volume::{self, Volume};
use anyhow::Result;
use luna_client::local_time::now_ms;
use luna_client::{concurrent, progress, system};
use luna_ha_core::Priority;
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// For the guests of one priority. `libvirt-guests` then deals with those that are left.
const MAX_SHUTDOWN_TIME: Duration = Duration::from_mins(2);
/// A guest that is still booting misses the request.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn running(priority: Priority) -> Vec<(String, Mark)> {
    let unended =
        |marks: Marks| marks.all().into_iter().filter(move |(uuid, mark)| marks.ending(uuid, mark).is_none() && !marks.is_suspended(uuid));
    Marks::of_all_volumes().flat_map(unended).filter(|(_, mark)| mark.priority == Some(priority)).collect()
}

/// If the host is shutting down, shuts its VMs down. They stay marked to run, so other hosts start them at once.
pub fn stop_vms() -> Result<()> {
    if !system::is_shutting_down() {
        return Ok(());
    }
    departure::begin()?;
    for priority in [Priority::Low, Priority::Normal, Priority::High] {
        let deadline = Instant::now() + MAX_SHUTDOWN_TIME;
        let mut next_request = Instant::now();
        running(priority).iter().for_each(|(_, mark)| progress::notice(format!("shutting down {}", mark.name)));
        while !running(priority).is_empty() && Instant::now() < deadline {
            if Instant::now() >= next_request {
                // A paused guest would ignore the request.
                concurrent::map(running(priority), |(uuid, _)| {
                    ["resume", "shutdown"].map(|command| libvirt::virsh(&[command, &uuid], QUERY_TIMEOUT))
                });
                next_request = Instant::now() + REQUEST_INTERVAL;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        running(priority).iter().for_each(|(_, mark)| progress::warn(format!("{} has not shut down in time", mark.name)));
    }
    Ok(())
}

/// Tells the other hosts that the service has exited. Otherwise, they notice it by the age of its presence.
pub fn withdraw() -> Result<()> {
    // Nothing else would continue them. The marks stay, so the next service stops them again if it must.
    for marks in Marks::of_all_volumes() {
        for (uuid, mark) in marks.all().into_iter().filter(|(uuid, _)| marks.is_suspended(uuid)) {
            libvirt::signal(&mark.name, &uuid, Signal::CONT);
        }
    }
    departure::forget();
    for volume in volume::roots()?.iter().filter_map(|root| Volume::open(root).ok()) {
        if volume.require_settled().is_ok() && volume.has_policy() {
            volume.store.write_presence(volume.membership.slot, &Presence { time_ms: now_ms(), ..Presence::default() })?;
            volume.store.announce_change();
        }
    }
    Ok(())
}

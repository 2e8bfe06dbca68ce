//! Finds out when the records of a volume may no longer say what should run.
//!
//! Invariant: a service marks the records before it writes its first presence. So a presence of any member proves that this was done, or
//! that a host has stayed a member all the time.

use crate::store::{Presence, Survey};
use crate::volume::{Volume, root_of};
use anyhow::Result;
use luna_client::events;
use luna_client::local_time::now_ms;
use luna_client::snapshots::users::openers;
use luna_guests::domains::{Keeper, drive_hashes};
use luna_ha_core::{Doubt, Membership, Record, Site};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Has the last presence that this host has written on each volume.
const MEMORY: &str = "/var/lib/luna/ha";

/// How a volume has come back after all its hosts were gone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Return {
    AsItWas,
    Reverted,
}

fn memory_path(volume: &Volume) -> PathBuf {
    Path::new(MEMORY).join(&volume.status.volume.id)
}

/// Call it once that presence is durable. If this fails, a revert may go unnoticed.
pub(crate) fn remember(volume: &Volume, presence: &Presence) {
    let text = serde_json::json!([volume.membership.slot, presence.incarnation, presence.time_ms]).to_string();
    let _ = fs::create_dir_all(MEMORY).and_then(|()| fs::write(memory_path(volume), text));
}

fn has_lost_own_write(volume: &Volume) -> Option<bool> {
    let (slot, incarnation, time_ms): (u16, u64, i64) = serde_json::from_slice(&fs::read(memory_path(volume)).ok()?).ok()?;
    let found = volume.store.presence(slot)?;
    Some(found.incarnation <= incarnation && (1..time_ms).contains(&found.time_ms))
}

/// Whether `luna resignature --original` has run since any service was last seen.
fn is_declared_original(volume: &Volume) -> Option<bool> {
    let presences = (0..volume.status.volume.slots).filter_map(|slot| volume.store.presence(slot as u16));
    let last_ms = presences.map(|presence| presence.time_ms.unsigned_abs()).max().filter(|time_ms| *time_ms > 0)?;
    let events = events::read(volume.status.volume.first_lun()).ok()?;
    Some(events.iter().any(|event| event.kind == "declared-original" && event.time_ms.is_none_or(|time_ms| time_ms > last_ms)))
}

impl Return {
    /// `None` unless this is a cold start.
    pub(crate) fn of(volume: &Volume) -> Option<Self> {
        let has_service = |member: &luna_control::status::Member| {
            volume.store.presence(member.slot).is_some_and(|presence| presence.incarnation == member.incarnation)
        };
        if volume.status.members.iter().any(has_service) {
            return None;
        }
        let is_reverted = has_lost_own_write(volume) == Some(true) || is_declared_original(volume) == Some(true);
        Some(if is_reverted { Self::Reverted } else { Self::AsItWas })
    }

    /// A VM that turns out to be running loses its doubt again.
    pub(crate) fn apply(self, record: &mut Record, site: &Site) {
        let doubt = match (self, site) {
            (Self::Reverted, _) => Some(Doubt::Reverted),
            (Self::AsItWas, Site::Only | Site::Ended) => None,
            (Self::AsItWas, Site::Primary { confirmed_ms }) => {
                Some(Doubt::ColdStart { confirmed_ms: *confirmed_ms, was_site_unknown: false })
            }
            (Self::AsItWas, Site::Unknown | Site::Standby(_)) => {
                Some(Doubt::ColdStart { confirmed_ms: now_ms(), was_site_unknown: *site == Site::Unknown })
            }
        };
        // No doubt gives way to one that ends more easily.
        if doubt.is_some() && matches!(record.doubt, None | Some(Doubt::ColdStart { .. })) {
            record.doubt = doubt;
        }
    }
}

/// A host whose service was still running, and that has left without a failure, was unmounted under its VMs.
pub(crate) fn note_unmounts(volume: &Volume, earlier: &Survey) -> Result<()> {
    let members = volume.members();
    let has_unmounted = |host: &String| {
        let was_serving = earlier.presences.get(host).is_some_and(|presence| !presence.is_shutting_down);
        was_serving && !members.contains(host) && volume.status.lost.iter().all(|lost| lost.name != *host)
    };
    for (uuid, record) in earlier.cluster.records.iter().filter(|(_, record)| has_unmounted(&record.home)) {
        let host = &record.home;
        if record.lists(host) {
            volume.change(uuid, |record, actor| {
                if record.home == *host && record.lists(host) && !actor.members.contains(host) {
                    record.doubt = Some(Doubt::Unmounted);
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// A host that has mounted the volume anew, and runs no service, cannot say that its VMs are gone. Its daemon can.
pub(crate) fn note_reboots(volume: &Volume, keeper: &Keeper, survey: &Survey) -> Result<()> {
    for member in volume.status.members.iter().filter(|member| !survey.presences.contains_key(&member.name) && member.name != volume.host) {
        let host = member.name.as_str();
        let mount = Membership { slot: member.slot, incarnation: member.incarnation };
        let is_of_earlier_mount = |record: &Record| record.membership_of(host).is_some_and(|listed| listed != mount);
        // A new daemon may have taken the open files over.
        let is_closed = |image: &Path| {
            let users = image.metadata().map_err(anyhow::Error::from).and_then(|file| openers(&volume.root, file.ino()));
            users.is_ok_and(|users| users.unknown_hosts.is_empty() && users.hosts.iter().all(|user| user.host != host))
        };
        for (uuid, record) in survey.cluster.records.iter().filter(|(_, record)| record.is_covered() && is_of_earlier_mount(record)) {
            let Ok(domain) = keeper.stored(uuid) else { continue };
            let has_same_images = record.outdated_drive(&drive_hashes(&domain.defined_disks)).is_none();
            let image = domain.writable_images().find(|image| root_of(image).as_ref() == Some(&volume.root));
            if has_same_images && image.is_some_and(is_closed) {
                volume.change(uuid, |record, actor| {
                    if is_of_earlier_mount(record) {
                        record.note_rebooted(actor, host);
                    }
                    Ok(())
                })?;
            }
        }
    }
    Ok(())
}

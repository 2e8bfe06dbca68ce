//! Starts a VM that is down on this host.

use crate::bookkeeping::Entry;
use crate::checking::image_facts;
use crate::libvirt::{self, QUERY_TIMEOUT};
use crate::volume::Volume;
use anyhow::{Result, ensure};
use luna_client::failure::one_line;
use luna_client::progress;
use luna_control::ha::HaEvent;
use luna_guests::Host;
use luna_guests::domains::{Domain, Keeper, Replace, drive_hashes};
use luna_ha_core::{Cause, Claim, Ending, Record, Starter, check};
use std::time::Duration;

/// Allocating and locking the memory of a large guest takes minutes.
const START_TIMEOUT: Duration = Duration::from_mins(10);
/// What a record or a presence has room for.
const MAX_MESSAGE_BYTES: usize = 500;

pub(crate) fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].replace(char::is_control, " ")
}

/// Returns the record if this host is to [`start`] the VM. `checked` is the one with which it has passed the check.
pub(crate) fn claim(volume: &Volume, keeper: &Keeper, uuid: &str, checked: &Record) -> Result<Option<Record>> {
    let mut entry = Entry::lock(volume, keeper, uuid)?;
    if entry.record() != checked {
        return Ok(None);
    }
    let claim = entry.locked.record.claim(&entry.actor);
    if claim == Claim::Granted {
        volume.marks.set(uuid, &entry.new_mark(None))?;
    }
    entry.locked.commit()?;
    if claim == Claim::Held {
        volume.tell(HaEvent::Held, &entry.record().profile.name);
    }
    Ok((claim == Claim::Granted).then(|| entry.record().clone()))
}

/// Defines a VM that has arrived by migration. If the stored definition names other images than its QEMU has, only the user can tell
/// which are right.
pub(crate) fn install_after_migration(keeper: &Keeper, uuid: &str, record: &Record, present: Option<&Domain>) -> Result<Domain> {
    let other_drive = |domain: &Domain| record.outdated_drive(&drive_hashes(&domain.defined_disks));
    let is_right =
        |own: &Domain| own.defined.is_some() && other_drive(own).is_none() && matches!(keeper.has_later_definition(own), Ok(false));
    let stored = keeper.stored(uuid)?;
    let verdict = check(None, "", Starter::Service, &image_facts(keeper, &stored, &stored.defined_disks, record));
    let Some(drive) = verdict.err().and(other_drive(&stored)) else { return keeper.install(uuid, present, Replace::All) };
    ensure!(
        present.is_some_and(is_right),
        "its drive {drive} last had another image than its saved definition says; define it with the right one"
    );
    keeper.install(uuid, present, Replace::Firmware)
}

fn install_and_start(volume: &Volume, uuid: &str, record: &Record, present: Option<&Domain>) -> Result<()> {
    let keeper = volume.keeper()?;
    let is_current = record.is_current_on(&volume.host) || !record.is_covered();
    let domain = keeper.install(uuid, present, if is_current { Replace::Outdated } else { Replace::All })?;
    keeper.require_restored(&domain)?;
    if record.home != volume.host && domain.saved_memory(&Host::default()).is_some() {
        libvirt::virsh(&["managedsave-remove", uuid], QUERY_TIMEOUT)?;
    }
    ensure!(volume.change(uuid, |record, actor| Ok(record.admit_installed(actor)))?, "another start has come in between");
    libvirt::virsh(&["start", uuid], START_TIMEOUT).map(drop)
}

/// `present` is the domain that libvirt has with this UUID.
pub(crate) fn start(volume: &Volume, uuid: &str, record: &Record, present: Option<&Domain>) {
    let name = &record.profile.name;
    let claimed = volume.marks.get(uuid);
    progress::notice(format!("starting {name}"));
    let Err(error) = install_and_start(volume, uuid, record, present) else {
        progress::notice(format!("started {name}"));
        if record.outage.as_ref().is_none_or(|outage| outage.cause != Cause::Request) {
            volume.tell(HaEvent::Restarted, name);
        }
        return;
    };
    let message = one_line(&error);
    progress::warn(format!("cannot start {name}: {message}"));
    // The history of the volume is short, so repeated failures stay out of it.
    if record.error.is_none() {
        volume.tell(HaEvent::StartFailed, name);
    }
    let noted = volume.change(uuid, |record, actor| {
        record.error = record.is_wanted.then(|| shortened(&format!("{} could not start it: {message}", actor.host)));
        // If libvirt has got as far as its hook, that has made a new mark, and ends it too.
        let unused = volume.marks.get(uuid).filter(|mark| Some(mark.created) == claimed.map(|claimed| claimed.created) && !mark.has_run);
        unused.map_or(Ok(()), |mark| volume.marks.end(uuid, &mark, Ending::FailedStart))
    });
    noted.unwrap_or_else(|error| progress::warn(format!("{name}: {}", one_line(&error))));
}

//! Which hosts run the service, and which of them reports the problems of the cluster.
//!
//! Each service keeps a note on the volume fresh, and the cluster's ledger lies beside those. The volume is often blocked or full just when
//! a message is due, so a host decides by its last copy of both, and by what its daemon knows of the other hosts.
//!
//! Invariant: in doubt, a host sends. A message may then arrive twice, but is not lost.

use super::ledger::Ledger;
use crate::settings::Monitoring;
use crate::verdict::is_silent;
use anyhow::Result;
use luna_control::Status;
use luna_control::state::{Link, MemberState};
use luna_control::status::Member;
use luna_inventory::jobs::JobStore;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::time::{Duration, Instant, SystemTime};

const LEDGER: &str = "notified.json";
const RENEWAL_INTERVAL: Duration = Duration::from_mins(2);
const MAX_NOTE_AGE: Duration = Duration::from_mins(5);
/// A host that cannot read the volume relies on the others for this long.
const MAX_COPY_AGE: Duration = Duration::from_hours(1);

/// The order of the fields is that of preference.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Note {
    cannot_send: bool,
    slot: u16,
    host: String,
}

/// Whether the messages of this host have left it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outbox {
    Empty,
    Stuck,
}

#[derive(Default)]
pub(super) struct Roster {
    /// The preferred host first.
    notes: Vec<Note>,
    read_at: Option<Instant>,
}

fn file_name(slot: u16) -> String {
    format!("notifier.{slot}")
}

fn read_note(store: &JobStore, member: &Member, max_age: Duration) -> Option<Note> {
    let modified = store.path(&file_name(member.slot)).metadata().ok()?.modified().ok()?;
    let age = modified.elapsed().unwrap_or_else(|ahead| ahead.duration());
    store.read::<Note>(&file_name(member.slot)).ok()?.filter(|note| note.host == member.name && age <= max_age)
}

fn renew_note(store: &JobStore, own: &Member, cannot_send: bool) -> Result<()> {
    let note = Note { cannot_send, slot: own.slot, host: own.name.clone() };
    if read_note(store, own, Duration::MAX).as_ref() != Some(&note) {
        store.write(&file_name(own.slot), &note)?;
    } else if read_note(store, own, RENEWAL_INTERVAL).is_none() {
        // This needs no free space.
        File::open(store.path(&file_name(own.slot)))?.set_modified(SystemTime::now())?;
    }
    Ok(())
}

impl Roster {
    /// Exchanges the notes, the settings and the ledger with the volume, and blocks while that does. Returns the later of the two ledgers.
    /// A failure to write is no error, because a full volume and a read-only mount must be reported too.
    pub(super) fn exchange(store: &JobStore, status: &Status, ledger: Ledger, outbox: Outbox) -> (Self, Ledger) {
        let settings = Monitoring::refresh(store).unwrap_or_else(|_| Monitoring::remembered(&status.volume.id));
        if let Some(own) = status.slot.and_then(|slot| status.member(slot)) {
            let _ = renew_note(store, own, outbox == Outbox::Stuck || settings.notify.program().is_err());
        }
        let mut notes = Vec::from_iter(status.members.iter().filter_map(|member| read_note(store, member, MAX_NOTE_AGE)));
        notes.sort();
        let stored: Ledger = store.read(LEDGER).ok().flatten().unwrap_or_default();
        // The other hosts would take a message for sent that has not left this one.
        if ledger.messages > stored.messages && outbox == Outbox::Empty {
            let _ = store.write(LEDGER, &ledger);
        }
        (Self { notes, read_at: Some(Instant::now()) }, if ledger.messages >= stored.messages { ledger } else { stored })
    }

    fn members<'a>(&'a self, status: &'a Status) -> impl Iterator<Item = &'a Member> {
        let notes = if self.read_at.is_some_and(|time| time.elapsed() < MAX_COPY_AGE) { &self.notes[..] } else { &[] };
        notes.iter().filter_map(|note| status.member(note.slot).filter(|host| host.name == note.host && host.state == MemberState::Member))
    }

    fn preferred<'a>(&'a self, status: &'a Status) -> impl Iterator<Item = &'a Member> {
        self.members(status).take_while(|member| Some(member.slot) != status.slot)
    }

    /// Whether this host reports the problems of the cluster, given that it can use the volume.
    pub(super) fn is_reporter(&self, status: &Status) -> bool {
        self.preferred(status).all(|member| is_silent(status, member))
    }

    /// Whether a preferred host has lost the LUN too, and reports that for both.
    pub(super) fn is_outage_reported(&self, status: &Status) -> bool {
        self.preferred(status).any(|member| member.has_lost_lun)
    }

    /// Whether this other host is alive and can send, and thus reports by itself that it has lost the LUN.
    pub(super) fn speaks_for_itself(&self, status: &Status, host: &str) -> bool {
        let can_send = self.notes.iter().any(|note| note.host == host && !note.cannot_send);
        can_send && self.members(status).any(|member| member.name == host && member.link == Link::Tcp)
    }
}

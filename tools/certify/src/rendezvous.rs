//! The rendezvous: how the hosts find each other using only reads and writes of the LUN.
//!
//! Each host claims a random free slot, and moves if another host has claimed the same one. Once enough hosts have joined, it publishes a
//! roster of all live slots. A host starts when everyone on its roster has published the same roster, or when another host has started with
//! a roster that includes it.
//!
//! Invariant: a host that has started keeps its slot and its roster.

use crate::control::{Control, WRITE_LEASE};
use crate::error::{CertifyError, Result};
use crate::finding::counted;
use crate::layout::SLOT_COUNT;
use crate::link::{self, Link};
use crate::mark;
use crate::options::Options;
use crate::registration::Registration;
use crate::rendezvous_area::{self, HEARTBEAT_INTERVAL, STEPS_VERSION, Slot};
use luna_lun::{Disk, Durability};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Without `--hosts`, the run starts when no new host has joined for this long.
const JOIN_WINDOW: Duration = Duration::from_mins(1);
const MAX_WAIT: Duration = Duration::from_mins(15);
const MAX_HOSTS: usize = 64;

/// A host of the run, with its slot as it was at the start.
pub(crate) struct Member {
    pub(crate) index: u32,
    pub(crate) slot: Slot,
}

/// The hosts that start together, sorted by name.
pub(crate) struct Participants {
    pub(crate) members: Vec<Member>,
    /// The index of this host.
    pub(crate) me: usize,
}

struct Rendezvous<'a> {
    disk: &'a dyn Disk,
    index: u32,
    own: Slot,
    /// The other hosts' slots, and when each one last changed.
    seen: BTreeMap<u32, (Slot, Option<Instant>)>,
}

/// Fails if a run has already started on the LUN. Writes nothing.
pub(crate) fn require_no_run(disk: &dyn Disk) -> Result<()> {
    let live = if mark::is_set(disk)? { rendezvous_area::watch(disk, Duration::ZERO)? } else { Vec::new() };
    live.iter().find(|slot| slot.has_started).map_or(Ok(()), |slot| Err(CertifyError::AlreadyStarted { host: slot.name.clone() }))
}

/// Waits for the other hosts. The caller must have set the mark.
pub(crate) fn join(link: &Link, control: &Control, registration: &Registration, options: &Options) -> Result<Participants> {
    let disk = link.disk();
    let name = options.name.clone();
    let time_ms = options.time.as_millis() as u64;
    let expected_hosts = options.hosts;
    let operator = options.operator.as_ref().map(|operator| operator.is_program());
    let own = Slot { version: STEPS_VERSION, id: fastrand::u64(..), name, time_ms, expected_hosts, operator, ..Slot::default() };
    let seen = rendezvous_area::read_all(&*disk)?.into_iter().map(|(index, slot)| (index, (slot, None))).collect();
    let mut rendezvous = Rendezvous { disk: &*disk, index: 0, own, seen };
    rendezvous.choose_slot();
    let participants = rendezvous.wait(control, registration);
    if let (Err(why), Ok(true)) = (&participants, mark::is_set(&*disk)) {
        let _ = rendezvous_area::write(
            &*disk,
            rendezvous.index,
            &Slot { exit_reason: Some(why.to_string()), ..rendezvous.own },
            Durability::Plain,
        );
    }
    participants
}

impl Rendezvous<'_> {
    fn wait(&mut self, control: &Control, registration: &Registration) -> Result<Participants> {
        let begun = Instant::now();
        let mut last_arrival = Instant::now();
        let mut max_joined = 1;
        let mut mismatch_since = None;
        loop {
            self.own.counter += 1;
            if control.renew(|| mark::is_set(self.disk))? {
                match rendezvous_area::write(self.disk, self.index, &self.own, Durability::Plain) {
                    Err(error) if link::is_conflict(&error) && begun.elapsed() < JOIN_WINDOW => registration.repair(self.disk),
                    other => other?,
                }
            }
            control.sleep(HEARTBEAT_INTERVAL)?;
            let live = self.scan()?;
            if let Some(host) = self.host_of_other_version() {
                // That host may notice the mismatch only while this one is alive, and would otherwise go on waiting for it.
                let is_waiting = live.iter().any(|(_, slot)| slot.version != STEPS_VERSION);
                if !is_waiting || mismatch_since.get_or_insert_with(Instant::now).elapsed() > WRITE_LEASE {
                    return Err(CertifyError::VersionMismatch { host });
                }
                self.own.roster.clear();
                continue;
            }
            let roster: Vec<(u32, u64)> = live.iter().map(|(index, slot)| (*index, slot.id)).collect();
            if let Some(participants) = self.agreed(&live)? {
                return Ok(participants);
            }
            if live.len() > max_joined {
                max_joined = live.len();
                last_arrival = Instant::now();
            }
            let expected_hosts = live.iter().filter_map(|(_, slot)| slot.expected_hosts).max();
            let remaining = JOIN_WINDOW.saturating_sub(last_arrival.elapsed());
            let is_peer_ready = live.iter().any(|(_, slot)| slot.id != self.own.id && !slot.roster.is_empty());
            let is_ready = expected_hosts.map_or(remaining.is_zero() || is_peer_ready, |hosts| live.len() >= hosts as usize);
            self.own.roster = if is_ready { roster } else { Vec::new() };
            let joined = live.iter().map(|(_, slot)| slot.name.as_str()).collect::<Vec<_>>().join(", ");
            control.set_status(match expected_hosts {
                _ if is_ready => format!("starting with {joined}"),
                Some(hosts) => {
                    format!("run this command on {}; joined so far: {joined}", counted(hosts as usize - live.len(), "more host"))
                }
                None => {
                    format!("starting in {} s unless more hosts join; joined so far: {joined}", remaining.as_secs().next_multiple_of(10))
                }
            });
            if begun.elapsed() > MAX_WAIT {
                return Err(CertifyError::RendezvousTimeout { minutes: MAX_WAIT.as_secs() / 60, joined });
            }
        }
    }

    /// Reads the rendezvous area. Returns the live slots, including this host's, sorted by host name.
    fn scan(&mut self) -> Result<Vec<(u32, Slot)>> {
        let mut is_taken = false;
        for (index, slot) in rendezvous_area::read_all(self.disk)?.into_iter().filter(|(_, slot)| slot.id != self.own.id) {
            // A host that leaves during the rendezvous does not increment its counter.
            let state = |slot: &Slot| (slot.id, slot.counter, slot.exit_reason.is_some());
            if self.seen.get(&index).is_none_or(|(old, _)| state(old) != state(&slot)) {
                is_taken |= index == self.index;
                self.seen.insert(index, (slot, Some(Instant::now())));
            }
        }
        if is_taken {
            self.choose_slot();
        }
        let mut live: Vec<(u32, Slot)> = self.live().map(|(index, slot)| (index, slot.clone())).collect();
        live.push((self.index, self.own.clone()));
        live.sort_by(|(_, a), (_, b)| (&a.name, a.id).cmp(&(&b.name, b.id)));
        // A host that has moved may have been seen in two slots.
        live.dedup_by_key(|(_, slot)| slot.id);
        if live.len() > MAX_HOSTS {
            return Err(CertifyError::TooManyHosts { max: MAX_HOSTS });
        }
        Ok(live)
    }

    /// A host with other steps that has written during this rendezvous. It may have seen this host first, and have left already.
    fn host_of_other_version(&self) -> Option<String> {
        self.seen.values().find(|(slot, changed)| changed.is_some() && slot.version != STEPS_VERSION).map(|(slot, _)| slot.name.clone())
    }

    fn live(&self) -> impl Iterator<Item = (u32, &Slot)> {
        let is_live =
            |slot: &Slot, changed: &Option<Instant>| slot.exit_reason.is_none() && changed.is_some_and(|at| at.elapsed() < WRITE_LEASE);
        self.seen.iter().filter(move |(_, (slot, changed))| is_live(slot, changed)).map(|(index, (slot, _))| (*index, slot))
    }

    fn choose_slot(&mut self) {
        let free: Vec<u32> = (0..SLOT_COUNT).filter(|index| self.live().all(|(taken, _)| taken != *index)).collect();
        self.index = fastrand::choice(free).unwrap_or(0);
        self.own.roster.clear();
    }

    /// The hosts of the run, if it can start.
    fn agreed(&self, live: &[(u32, Slot)]) -> Result<Option<Participants>> {
        let roster = match live.iter().find(|(_, slot)| slot.has_started) {
            Some((_, first)) if first.roster.contains(&(self.index, self.own.id)) => &first.roster,
            Some((_, first)) => return Err(CertifyError::AlreadyStarted { host: first.name.clone() }),
            None if live.iter().all(|(_, slot)| slot.roster == self.own.roster) && live.len() == self.own.roster.len() => &self.own.roster,
            None => return Ok(None),
        };
        let member = |(index, id): &(u32, u64)| {
            let (_, slot) = live.iter().find(|(_, slot)| slot.id == *id)?;
            Some(Member { index: *index, slot: slot.clone() })
        };
        let Some(mut members) = roster.iter().map(member).collect::<Option<Vec<_>>>() else { return Ok(None) };
        let Some(me) = roster.iter().position(|(_, id)| *id == self.own.id) else { return Ok(None) };
        members[me].slot.roster = roster.clone();
        members[me].slot.has_started = true;
        Ok(Some(Participants { members, me }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::memory::MemoryDisk;

    /// Runs a rendezvous beside a host of version 1, which leaves after it has seen this many heartbeats.
    fn meet_other_version(heartbeats: u64) -> Result<()> {
        let disk = MemoryDisk::new(8 << 20);
        mark::set(&disk)?;
        let other = Slot { version: 1, id: 1, name: "other".into(), ..Slot::default() };
        let seen = BTreeMap::from([(1, (other.clone(), None))]);
        let other = Slot { counter: heartbeats, ..other };
        let left = Slot { exit_reason: Some("a different version".into()), ..other.clone() };
        rendezvous_area::write(&disk, 1, if heartbeats == 0 { &left } else { &other }, Durability::Plain)?;
        let own = Slot { version: STEPS_VERSION, id: 2, expected_hosts: Some(1), ..Slot::default() };
        let mut rendezvous = Rendezvous { disk: &disk, index: 0, own, seen };
        std::thread::scope(|scope| {
            let host = scope.spawn(|| rendezvous.wait(&Control::new(WRITE_LEASE), &Registration::default()));
            while rendezvous_area::read(&disk, 0)?.map_or(0, |slot| slot.counter) < heartbeats {
                assert!(!host.is_finished(), "this host has left before the other one could notice it");
                std::thread::sleep(HEARTBEAT_INTERVAL / 8);
            }
            rendezvous_area::write(&disk, 1, &left, Durability::Plain)?;
            assert!(matches!(host.join(), Ok(Err(CertifyError::VersionMismatch { host })) if host == "other"));
            Ok(())
        })
    }

    #[test]
    fn another_version_is_reported_even_if_its_host_has_left_first() -> Result<()> {
        meet_other_version(0)
    }

    #[test]
    fn a_host_of_another_version_gets_time_to_notice_this_one() -> Result<()> {
        meet_other_version(3)
    }
}

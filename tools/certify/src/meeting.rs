//! How the hosts find each other, with nothing but reads and writes of the LUN.
//!
//! Each host takes a random free seat, and moves if another one has taken the same. When it has enough company, it writes the list of all live
//! seats. A host starts when all of this list have written the same one, or when another host has started with it.
//!
//! Invariant: a host that has started keeps its seat and its list.

use crate::board::{self, BEAT, STEPS_VERSION, Seat};
use crate::control::{Control, QUIET_TIME};
use crate::error::{CertifyError, Result};
use crate::finding::counted;
use crate::layout::SEATS;
use crate::link::{self, Link};
use crate::mark;
use crate::options::Options;
use crate::registration::Registration;
use luna_lun::{Disk, Durability};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Without a number of hosts, the run starts when no host has come for this time.
const GRACE: Duration = Duration::from_secs(60);
const MAX_WAIT: Duration = Duration::from_secs(900);
const MAX_HOSTS: usize = 64;

/// The hosts that start together, sorted by name.
pub(crate) struct Met {
    pub(crate) members: Vec<(u32, Seat)>,
    /// The index of this host.
    pub(crate) me: usize,
}

struct Meeting<'a> {
    disk: &'a dyn Disk,
    place: u32,
    own: Seat,
    /// The other seats, and when each one last changed.
    seen: BTreeMap<u32, (Seat, Option<Instant>)>,
}

/// Fails if a run has started. Writes nothing.
pub(crate) fn require_no_run(disk: &dyn Disk) -> Result<()> {
    let live = if mark::is_set(disk)? { board::watch(disk, Duration::ZERO)? } else { Vec::new() };
    live.iter().find(|seat| seat.has_started).map_or(Ok(()), |seat| Err(CertifyError::AlreadyStarted { host: seat.name.clone() }))
}

/// Waits for the other hosts. The mark is set.
pub(crate) fn meet(link: &Link, control: &Control, registration: &Registration, options: &Options) -> Result<Met> {
    let disk = link.disk();
    let name = options.name.clone();
    let time_ms = options.time.as_millis() as u64;
    let wanted = options.hosts;
    let operator = options.operator.as_ref().map(|operator| operator.is_program());
    let own = Seat { version: STEPS_VERSION, id: fastrand::u64(..), name, time_ms, wanted, operator, ..Seat::default() };
    let seen = board::read_all(&*disk)?.into_iter().map(|(place, seat)| (place, (seat, None))).collect();
    let mut meeting = Meeting { disk: &*disk, place: 0, own, seen };
    meeting.choose_place();
    let met = meeting.wait(control, registration);
    if let (Err(why), Ok(true)) = (&met, mark::is_set(&*disk)) {
        let _ = board::write(&*disk, meeting.place, &Seat { left: Some(why.to_string()), ..meeting.own }, Durability::Plain);
    }
    met
}

impl Meeting<'_> {
    fn wait(&mut self, control: &Control, registration: &Registration) -> Result<Met> {
        let begun = Instant::now();
        let mut last_arrival = Instant::now();
        let mut most = 1;
        loop {
            self.own.counter += 1;
            if control.renew(|| mark::is_set(self.disk))? {
                match board::write(self.disk, self.place, &self.own, Durability::Plain) {
                    Err(error) if link::is_conflict(&error) && begun.elapsed() < GRACE => registration.repair(self.disk),
                    other => other?,
                }
            }
            control.sleep(BEAT)?;
            let live = self.look()?;
            let roster: Vec<(u32, u64)> = live.iter().map(|(place, seat)| (*place, seat.id)).collect();
            if let Some(met) = self.agreed(&live)? {
                return Ok(met);
            }
            if live.len() > most {
                most = live.len();
                last_arrival = Instant::now();
            }
            let wanted = live.iter().filter_map(|(_, seat)| seat.wanted).max();
            let rest = GRACE.saturating_sub(last_arrival.elapsed());
            let is_asked = live.iter().any(|(_, seat)| seat.id != self.own.id && !seat.roster.is_empty());
            let is_willing = wanted.map_or(rest.is_zero() || is_asked, |hosts| live.len() >= hosts as usize);
            self.own.roster = if is_willing { roster } else { Vec::new() };
            let here = live.iter().map(|(_, seat)| seat.name.as_str()).collect::<Vec<_>>().join(", ");
            control.say(match wanted {
                _ if is_willing => format!("starting with {here}"),
                Some(hosts) => format!("run this command on {}; joined so far: {here}", counted(hosts as usize - live.len(), "more host")),
                None => format!("starting in {} s unless more hosts join; joined so far: {here}", rest.as_secs().next_multiple_of(10)),
            });
            if begun.elapsed() > MAX_WAIT {
                return Err(CertifyError::RendezvousTimeout { minutes: MAX_WAIT.as_secs() / 60, joined: here });
            }
        }
    }

    /// Reads the board. Returns the live seats with the own one, sorted by name.
    fn look(&mut self) -> Result<Vec<(u32, Seat)>> {
        let mut is_taken = false;
        for (place, seat) in board::read_all(self.disk)?.into_iter().filter(|(_, seat)| seat.id != self.own.id) {
            if self.seen.get(&place).is_none_or(|(old, _)| (old.id, old.counter) != (seat.id, seat.counter)) {
                is_taken |= place == self.place;
                self.seen.insert(place, (seat, Some(Instant::now())));
            }
        }
        if is_taken {
            self.choose_place();
        }
        let mut live: Vec<(u32, Seat)> = self.live().map(|(place, seat)| (place, seat.clone())).collect();
        live.push((self.place, self.own.clone()));
        live.sort_by(|a, b| (&a.1.name, a.1.id).cmp(&(&b.1.name, b.1.id)));
        // a host that has moved was seen in two seats
        live.dedup_by_key(|(_, seat)| seat.id);
        if let Some((_, other)) = live.iter().find(|(_, seat)| seat.version != STEPS_VERSION) {
            return Err(CertifyError::VersionMismatch { host: other.name.clone() });
        }
        if live.len() > MAX_HOSTS {
            return Err(CertifyError::TooManyHosts { max: MAX_HOSTS });
        }
        Ok(live)
    }

    fn live(&self) -> impl Iterator<Item = (u32, &Seat)> {
        let is_live = |seat: &Seat, changed: &Option<Instant>| seat.left.is_none() && changed.is_some_and(|at| at.elapsed() < QUIET_TIME);
        self.seen.iter().filter(move |(_, (seat, changed))| is_live(seat, changed)).map(|(place, (seat, _))| (*place, seat))
    }

    fn choose_place(&mut self) {
        let free: Vec<u32> = (0..SEATS).filter(|place| self.live().all(|(taken, _)| taken != *place)).collect();
        self.place = fastrand::choice(free).unwrap_or(0);
        self.own.roster.clear();
    }

    /// The hosts of the run, if it can start.
    fn agreed(&self, live: &[(u32, Seat)]) -> Result<Option<Met>> {
        let roster = match live.iter().find(|(_, seat)| seat.has_started) {
            Some((_, first)) if first.roster.contains(&(self.place, self.own.id)) => &first.roster,
            Some((_, first)) => return Err(CertifyError::AlreadyStarted { host: first.name.clone() }),
            None if live.iter().all(|(_, seat)| seat.roster == self.own.roster) && live.len() == self.own.roster.len() => &self.own.roster,
            None => return Ok(None),
        };
        let seat = |(place, id): &(u32, u64)| live.iter().find(|(_, seat)| seat.id == *id).map(|(_, seat)| (*place, seat.clone()));
        let Some(mut members) = roster.iter().map(seat).collect::<Option<Vec<_>>>() else { return Ok(None) };
        let Some(me) = roster.iter().position(|(_, id)| *id == self.own.id) else { return Ok(None) };
        members[me].1.roster = roster.clone();
        members[me].1.has_started = true;
        Ok(Some(Met { members, me }))
    }
}

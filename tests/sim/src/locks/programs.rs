//! The programs in the simulation of locks: they take random locks in random modes, hold them for a while, and read or change the data.
//!
//! The stand-in for the lock cache ([`super::cache`]) decides, and this file does what it decides: requests and releases go to the
//! router; write-back takes time and needs a lease; a hold under PW or EX reads its block and writes it plus one; a hold under PR reads
//! twice. The checkers are told about every lock that a cache gets.

use super::cache::{Entry, HoldRequest, Step};
use crate::world::World;
use crate::world::event::{Fallible, HostEvent, Saw, WorldEvent};
use luna_cluster::Input;
use luna_dlm::{self as dlm, Mode, Name};
use luna_node::cluster::router::RouterInput;

const NAMES: u8 = 7;
/// Maximum number of waits on one host.
const WAITS: usize = 6;

fn name(i: u8) -> Name {
    let mut n = Name::default();
    n.0[0] = i + 1;
    n
}

impl World {
    /// The host gets a lock cache, and programs that use it.
    pub(crate) fn serve(&mut self, i: usize) -> Fallible {
        if let Some(p) = &mut self.hosts[i].process {
            p.serving = true;
        }
        if self.fs.is_some() {
            self.fs_serve(i)?;
        } else {
            self.input(i, RouterInput::Serving)?;
            self.later(1, i, HostEvent::RequestLock);
        }
        self.later(50, i, HostEvent::MailRound);
        Ok(())
    }

    pub(crate) fn random_request(&mut self, i: usize) -> Fallible {
        if self.scale.is_some() {
            return self.steady_request(i);
        }
        let next = self.rng.u64(3..80) * self.setup.load_divisor();
        // The timing of the product, and a guest that is often idle.
        let next = if self.setup.calm { 200 * next } else { next };
        self.later(next, i, HostEvent::RequestLock);
        let Some(p) = &self.hosts[i].process else { return Ok(()) };
        if !self.requests_enabled || p.leaving || p.withdrawn || self.check.progress.waits_of(i) >= WAITS {
            return Ok(());
        }
        let name = name(self.rng.u8(0..NAMES));
        let mode = [Mode::Ex, Mode::Ex, Mode::Pw, Mode::Pr, Mode::Pr, Mode::Pr, Mode::Cw, Mode::Cr][self.rng.usize(0..8)];
        let noqueue = self.rng.u8(0..10) == 0;
        self.request_lock(i, name, mode, noqueue)
    }

    /// Requests every lock in EX on every host.
    pub(crate) fn request_all_locks(&mut self) -> Fallible {
        for i in 0..self.hosts.len() {
            for n in 0..NAMES {
                self.request_lock(i, name(n), Mode::Ex, false)?;
            }
        }
        Ok(())
    }

    pub(crate) fn request_lock(&mut self, i: usize, name: Name, mode: Mode, noqueue: bool) -> Fallible {
        self.next_id += 1;
        let id = self.next_id;
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        if entry.request_hold(HoldRequest { id, mode, noqueue }) {
            self.hold_begins(i, name, id, mode);
            return Ok(());
        }
        self.check.progress.began(id, i, name, mode, self.now);
        self.advance_lock(i, name)
    }

    fn entry(&mut self, i: usize, name: Name) -> Option<&mut Entry> {
        let p = self.hosts[i].process.as_mut().filter(|p| !p.withdrawn)?;
        Some(p.locks.entry(name).or_default())
    }

    /// Performs the steps of a lock until there are none.
    fn advance_lock(&mut self, i: usize, name: Name) -> Fallible {
        loop {
            let (mut begun, mut refused) = (Vec::new(), Vec::new());
            let Some(entry) = self.entry(i, name) else { return Ok(()) };
            let step = entry.plan(&mut begun, &mut refused);
            for (id, mode) in begun {
                self.check.progress.ended(id, self.now);
                self.hold_begins(i, name, id, mode);
            }
            refused.into_iter().for_each(|id| self.check.progress.ended(id, self.now));
            match step {
                Step::Done => return Ok(()),
                Step::Granted { to } => {
                    if let Some(who) = self.hosts[i].identity() {
                        self.check.locks.granted(name, who, to, &self.check.members)?;
                    }
                }
                Step::Downgrade { from, to } => {
                    let late = if from.writes() { self.latency() + 1 } else { self.rng.u64(0..2) };
                    self.later(late, i, HostEvent::Downgraded { name, from, to });
                }
                Step::Request { mode, noqueue } => self.input(i, RouterInput::Dlm(dlm::Input::Lock { name, mode, noqueue }))?,
                Step::Busy { wanted } => self.input(i, RouterInput::Dlm(dlm::Input::Busy { name, wanted }))?,
            }
        }
    }

    pub(crate) fn locks_granted(&mut self, i: usize, name: Name, mode: Mode) -> Fallible {
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        entry.grant(mode);
        self.add_to_trace(i, 5, &[name.0[0], mode as u8]);
        self.advance_lock(i, name)
    }

    pub(crate) fn locks_denied(&mut self, i: usize, name: Name, mode: Mode) -> Fallible {
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        if let Some(id) = entry.deny(mode) {
            self.check.progress.ended(id, self.now);
        }
        self.advance_lock(i, name)
    }

    pub(crate) fn locks_bast(&mut self, i: usize, name: Name, mode: Mode, polite: bool) -> Fallible {
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        entry.bast(mode, polite);
        self.advance_lock(i, name)
    }

    /// The write-back is done: releases the lock. A host without a lease cannot write back, and waits.
    pub(crate) fn downgraded(&mut self, i: usize, name: Name, from: Mode, to: Mode) -> Fallible {
        if from.writes() && !self.may_write(i) {
            self.later(20, i, HostEvent::Downgraded { name, from, to });
            return Ok(());
        }
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        if entry.finish_downgrade(to) {
            if let Some(who) = self.hosts[i].identity() {
                self.check.locks.released(name, who, to, &self.check.members);
            }
            self.input(i, RouterInput::Dlm(dlm::Input::Release { name, from, to, value: None }))?;
        }
        self.advance_lock(i, name)
    }

    fn hold_begins(&mut self, i: usize, name: Name, id: u64, mode: Mode) {
        let late = self.rng.u64(0..5);
        self.later(late, i, HostEvent::HoldWork { name, id, mode });
    }

    /// A program works under its hold. A writer without a lease waits.
    pub(crate) fn use_data(&mut self, i: usize, name: Name, id: u64, mode: Mode) -> Fallible {
        let long = self.hold_time();
        let base = self.check.data.read(&name);
        let may = self.may_write(i);
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        let (writing, writes) = (entry.writing, entry.writes);
        if !matches!(mode, Mode::Pw | Mode::Ex) {
            let saw = (mode == Mode::Pr && may && !writing).then_some((base, writes));
            self.later(long, i, HostEvent::HoldEnd { name, id, saw });
            return Ok(());
        }
        if !may || writing {
            self.later(if may { 2 } else { 20 }, i, HostEvent::HoldWork { name, id, mode });
            return Ok(());
        }
        (entry.writing, entry.writes) = (true, writes + 1);
        let (late, life) = (self.latency() + self.pause(), self.hosts[i].life);
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        let Some(who) = p.identity else { return Ok(()) };
        p.in_flight += 1;
        self.at(late, WorldEvent::DataWrite { host: i, life, who, name, id, base });
        Ok(())
    }

    pub(crate) fn write_done(&mut self, i: usize, name: Name, id: u64, base: u64) -> Fallible {
        if let Some(p) = &mut self.hosts[i].process {
            p.in_flight -= 1;
        }
        self.add_to_trace(i, 6, &base.to_le_bytes());
        if let Some(entry) = self.entry(i, name) {
            entry.writing = false;
        }
        // Sometimes a second write follows.
        if self.rng.u8(0..4) == 0 {
            return self.use_data(i, name, id, Mode::Ex);
        }
        self.hold_end(i, name, id, None)
    }

    pub(crate) fn hold_end(&mut self, i: usize, name: Name, id: u64, saw: Option<Saw>) -> Fallible {
        // A reader without a lease has not shown the data to any other program.
        let writes = self.entry(i, name).map(|e| e.writes);
        if let (Some((saw, before)), Some(who), true) = (saw, self.hosts[i].identity(), self.may_write(i))
            && writes == Some(before)
        {
            self.check.data.read_ended(who, name, saw, &self.check.members)?;
        }
        let Some(entry) = self.entry(i, name) else { return Ok(()) };
        entry.live.remove(&id);
        self.advance_lock(i, name)
    }

    /// The host has withdrawn: all its locks are invalid, and all waits end.
    pub(crate) fn withdraw(&mut self, i: usize) {
        if let Some(p) = &mut self.hosts[i].process {
            p.withdrawn = true;
            p.locks.clear();
        }
        self.check.progress.remove_host(i);
    }

    /// Leaves the cluster: programs stop, writes in flight complete, then the journal is clean.
    pub(crate) fn leave_cluster(&mut self, i: usize) -> Fallible {
        let Some(p) = self.hosts[i].process.as_mut().filter(|p| p.serving && !p.withdrawn && !p.leaving) else { return Ok(()) };
        p.leaving = true;
        p.withdrawn = p.host_fs.is_none();
        p.locks.clear();
        self.log_event(format!("host {i} leaves"));
        self.check.progress.remove_host(i);
        self.input(i, RouterInput::Cluster(Input::LeaveRequested))?;
        if !self.setup.availability {
            self.later(20_000, i, HostEvent::Exit);
        }
        if self.fs.is_some() {
            return self.fs_leave(i);
        }
        let drain_ms = if self.setup.availability { 500 } else { 2 * self.timing.request_ms };
        self.later(drain_ms, i, HostEvent::Input(Box::new(RouterInput::Cluster(Input::JournalClean))));
        Ok(())
    }
}

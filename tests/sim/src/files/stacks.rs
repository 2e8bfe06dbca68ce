//! Runs the stacks of a process.
//!
//! [`World::fs_pump`] runs after every event on a host. It dispatches the output of the host, puts new jobs on stacks, and resumes one
//! stack after the other until all of them wait. If requests overlap, the seed selects the next stack. With one request at a time, the
//! other stacks stand still while one waits for the LUN, and the stacks run in the order of the queue; sometimes the seed selects the
//! last one.
//!
//! Invariant: production code of a host runs only in `fs_pump`, or in a step of the router of the same host.

use super::host_fs::HostFs;
use super::maps::HostLuns;
use super::mutant;
use super::runtime::{HostOutput, Pause, SimRuntime};
use super::sim_disk::SimDisk;
use crate::Broken;
use crate::world::World;
use crate::world::event::{Fallible, HostEvent, WorldEvent};
use luna_dlm::{Job, LockCache};
use luna_lun::Durability;
use luna_node::cluster::router::RouterInput;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A host that runs this many stacks without any time passing will never become idle.
const MAX_TURNS: u32 = 100_000;

impl World {
    /// Creates the file system part of a new process.
    pub(crate) fn new_host_fs(&mut self, i: usize) -> Option<HostFs> {
        let f = self.fs.as_ref()?;
        let (seed, lucky) = (self.rng.u64(..), self.rng.u8(0..100));
        let runtime = Arc::new(SimRuntime { clock: Arc::clone(&f.clock), ..SimRuntime::default() });
        let slow = (self.rng.u8(5..40), if self.setup.availability { 20 } else { self.timing.request_ms / 3 });
        let mut disk = SimDisk::new(Arc::clone(&f.medium), super::SIZE, Arc::clone(&f.clock), (i, self.hosts[i].life), seed, slow);
        (disk.broken, disk.at_once) = (self.setup.broken, self.setup.at_once.max(1));
        // Most processes will crash in the middle of a request.
        if self.faults_enabled && lucky < 80 {
            let many = [20, 150, 1000][self.rng.usize(0..3)];
            // a disk needs many requests until it has data, a snapshot and a shortcut
            let many = if self.setup.attach { 10 * many } else { many };
            disk.die_in.store(self.rng.u64(0..many), Ordering::Relaxed);
            if disk.overlaps() {
                *disk.die_at.lock() = [None, Some(Durability::Plain), Some(Durability::Fua)][self.rng.usize(0..3)];
            }
        }
        Some(HostFs {
            runtime,
            disk: Arc::new(disk),
            locks: None,
            fs: None,
            luns: None,
            tasks: BTreeMap::new(),
            next: 0,
            ready: VecDeque::new(),
            waiting: VecDeque::new(),
            at_lun: None,
            at_gate: false,
            urgent: false,
            pumping: false,
            poked: false,
            rounds: Arc::default(),
            known: BTreeSet::from([f.sb.root_ino]),
            attached: Arc::default(),
            is_quiescing: Arc::default(),
            guests: BTreeSet::new(),
        })
    }

    pub(crate) fn host_fs(&mut self, i: usize) -> Option<&mut HostFs> {
        self.hosts[i].process.as_mut()?.host_fs.as_mut()
    }

    /// Puts a job of host `i` on a stack, and runs the stacks.
    pub(crate) fn fs_begin(&mut self, i: usize, job: Job) -> Fallible {
        if let Some(s) = self.host_fs(i) {
            s.begin(job);
        }
        self.fs_pump(i, false)
    }

    /// Runs the stacks of host `i` until all of them wait. `poke`: waiting stacks check their conditions again.
    pub(crate) fn fs_pump(&mut self, i: usize, poke: bool) -> Fallible {
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        s.poked |= poke;
        if poke
            && std::mem::take(&mut s.at_gate)
            && let Some(id) = s.at_lun.take()
        {
            s.ready.push_front(id);
            s.urgent = true;
        }
        if std::mem::replace(&mut s.pumping, true) {
            return Ok(());
        }
        for turn in 0.. {
            if turn > MAX_TURNS {
                return Err(format!("files: host {i} does not become idle"));
            }
            self.fs_dispatch(i)?;
            let Some(id) = self.fs_next(i) else { break };
            self.fs_resume(i, id)?;
        }
        if let Some(s) = self.host_fs(i) {
            s.pumping = false;
        }
        Ok(())
    }

    /// Selects the next stack that can continue.
    fn fs_next(&mut self, i: usize) -> Option<u64> {
        let last = self.rng.u8(0..8) == 0;
        let s = self.hosts[i].process.as_mut()?.host_fs.as_mut()?;
        if s.at_lun.is_some() {
            return None;
        }
        if s.ready.is_empty() && std::mem::take(&mut s.poked) {
            s.ready.append(&mut s.waiting);
        }
        if s.disk.overlaps() {
            return s.ready.remove(self.rng.usize(0..s.ready.len().max(1)));
        }
        let urgent = std::mem::take(&mut s.urgent);
        if last && !urgent { s.ready.pop_back() } else { s.ready.pop_front() }
    }

    /// Puts new jobs on stacks, and dispatches the output of the host.
    fn fs_dispatch(&mut self, i: usize) -> Fallible {
        loop {
            let Some(s) = self.host_fs(i) else { return Ok(()) };
            let jobs = std::mem::take(&mut *s.runtime.jobs.lock());
            for j in jobs {
                s.begin(j);
            }
            let outputs = std::mem::take(&mut *s.runtime.outputs.lock());
            if outputs.is_empty() {
                break;
            }
            for output in outputs {
                self.fs_output(i, output)?;
            }
        }
        self.check_medium()
    }

    /// Returns the first violation that the medium has found.
    pub(crate) fn check_medium(&self) -> Fallible {
        let wrong = self.fs.as_ref().and_then(|f| f.medium.lock().wrong.take());
        wrong.map_or(Ok(()), Err)
    }

    fn fs_output(&mut self, i: usize, output: HostOutput) -> Fallible {
        match output {
            HostOutput::Lock(input) => self.input(i, RouterInput::Dlm(input)),
            HostOutput::Granted(name, mode) => {
                if let Some(s) = self.host_fs(i) {
                    s.poked = true;
                }
                match self.hosts[i].identity() {
                    Some(who) => self.check.locks.granted(name, who, mode, &self.check.members),
                    None => Ok(()),
                }
            }
            HostOutput::Released(name, mode) => {
                if let Some(who) = self.hosts[i].identity() {
                    self.check.locks.released(name, who, mode, &self.check.members);
                }
                Ok(())
            }
            HostOutput::Failed(why) => {
                let who = self.hosts[i].identity().unwrap_or_default();
                self.fs_failed(i, who, &why)
            }
            HostOutput::Fs(h) => self.fs_report(i, h),
        }
    }

    fn fs_resume(&mut self, i: usize, id: u64) -> Fallible {
        let broken = self.setup.broken;
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let overlaps = s.disk.overlaps();
        let Some(mut task) = s.tasks.remove(&id) else { return Ok(()) };
        let why = task.resume();
        if let (Some(broken), Some(fs)) = (broken, &s.fs) {
            mutant::apply_after_step(broken, fs, &s.disk);
        }
        if matches!(why, Pause::Finished) {
            task.recycle();
            s.runtime.stacks.store(s.tasks.len() as u64, Ordering::Relaxed);
            s.guests.remove(&id);
            s.poked = true;
            return Ok(());
        }
        s.tasks.insert(id, task);
        match why {
            Pause::Finished => {}
            Pause::Wait(again) => {
                s.waiting.push_back(id);
                // Its work before the pause may be what another stack waits for.
                s.poked |= overlaps && !again;
            }
            Pause::Lease if overlaps => s.waiting.push_back(id),
            Pause::Lease => (s.at_lun, s.at_gate) = (Some(id), true),
            Pause::Sleep(ms) => {
                s.poked |= overlaps;
                self.later(ms.max(1), i, HostEvent::FsResume { id });
            }
            Pause::Lun(ms, flight) => {
                s.poked |= overlaps;
                s.at_lun = (!overlaps).then_some(id);
                if let Some(flight) = flight {
                    let early =
                        broken == Some(Broken::MapsBeforeTheData) && self.fs.as_ref().is_some_and(|f| f.medium.lock().is_data(flight));
                    let landing = match (overlaps, early) {
                        (true, true) => ms + self.rng.u64(1..20),
                        (true, false) => self.rng.u64(0..=ms),
                        (false, _) => ms,
                    };
                    self.at(landing, WorldEvent::FsWrite { flight });
                }
                self.later(ms, i, HostEvent::FsResume { id });
            }
            Pause::Crash => {
                // The output from before the crash still counts.
                self.fs_dispatch(i)?;
                self.log_event(format!("host {i} crashes in the middle of a request"));
                if let Some(f) = &mut self.fs {
                    f.stats.crash_points += 1;
                }
                self.kill(i);
            }
        }
        Ok(())
    }

    pub(crate) fn fs_wake(&mut self, i: usize, id: u64) -> Fallible {
        if let Some(s) = self.host_fs(i) {
            if s.at_lun.take_if(|at| *at == id).is_some() {
                s.ready.push_front(id);
                s.urgent = true;
            } else {
                s.ready.push_back(id);
            }
        }
        self.fs_pump(i, false)
    }

    /// A write reaches the disk.
    pub(crate) fn fs_write(&mut self, flight: u64) -> Fallible {
        if let Some(f) = &self.fs {
            f.medium.lock().apply(flight);
        }
        self.check_medium()
    }

    /// The process has ended. Each of its writes in flight reaches the disk, is torn, is late, or is lost.
    pub(crate) fn fs_killed(&mut self, i: usize, life: u64, mut host_fs: HostFs) {
        // Dropping the stacks unwinds them. Nothing they do then has an effect.
        host_fs.tasks.clear();
        let Some(f) = &mut self.fs else { return };
        f.stats.requests += host_fs.disk.count.load(Ordering::Relaxed);
        f.stats.beside += host_fs.disk.overlapping.load(Ordering::Relaxed);
        // A busy target holds all of them. Where failed hosts are fenced by the lease, no target may do that.
        let held = if f.exact && f.is_busy { f.refuses_until.saturating_sub(self.now) } else { 0 };
        let mut late = Vec::new();
        let mut m = f.medium.lock();
        for id in m.writes_of((i, life)) {
            match self.rng.u8(0..6) {
                0 if held == 0 => m.drop_write(id),
                1..4 if held == 0 => m.apply_torn(id, &mut self.rng),
                _ => {
                    m.late += 1;
                    late.push(id);
                }
            }
        }
        drop(m);
        for flight in late {
            let ms = held.max(self.rng.u64(0..self.timing.request_ms / 2));
            self.at(ms, WorldEvent::FsWrite { flight });
        }
    }

    /// Copies the lease from the router to the disk, and the writer epochs to the file system.
    pub(crate) fn fs_lease(&mut self, i: usize) {
        let Some(p) = &mut self.hosts[i].process else { return };
        let Some(s) = &p.host_fs else { return };
        let until = match p.router.cluster().lease_state() {
            luna_cluster::LeaseState::Active { until_ms } => until_ms,
            _ => 0,
        };
        s.disk.lease_until.store(until, Ordering::Relaxed);
        s.runtime.published.lock().follow(&p.router);
    }

    /// Passes a message to the lock cache of host `i`. Then waiting stacks check their conditions.
    pub(crate) fn fs_locks(&mut self, i: usize, tell: impl FnOnce(&Arc<LockCache>)) -> Fallible {
        let Some(locks) = self.host_fs(i).and_then(|s| s.locks.clone()) else { return Ok(()) };
        tell(&locks);
        self.fs_pump(i, true)
    }

    /// The state of host `i`, for an error message.
    pub(crate) fn fs_describe(&self, i: usize) -> String {
        let Some(s) = self.hosts[i].process.as_ref().and_then(|p| p.host_fs.as_ref()) else { return String::new() };
        let stuck = |d: &luna_dlm::CacheDump| {
            let held = d.granted != luna_dlm::Mode::Nl && d.asked_down;
            (d.waiters > 0 || d.requested.is_some() || held).then(|| {
                let what = luna_fs::metadata::lock_names::split(&d.name);
                format!(
                    "{what:?} has {} live {} waiters {} requested {:?} asked down {}",
                    d.granted, d.live, d.waiters, d.requested, d.asked_down
                )
            })
        };
        let locks: Vec<String> = s.locks.iter().flat_map(|l| l.dump()).filter_map(|d| stuck(&d)).collect();
        format!(
            "host {i}: {} stacks {:?} waiting {:?} ready {:?} at the LUN {:?} gate {} guests {:?}; {}",
            s.luns.as_ref().map_or_default(HostLuns::describe),
            s.tasks.keys(),
            s.waiting,
            s.ready,
            s.at_lun,
            s.at_gate,
            s.guests,
            locks.join("; ")
        )
    }
}

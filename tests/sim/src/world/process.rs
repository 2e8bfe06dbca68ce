//! One process on a host: the router, and what is done with its output. It replaces the threads of a mount in `node`.
//!
//! Inputs are queued and processed in order, and outputs are performed in order, exactly as in `luna_node::cluster::host::Host`. A new process
//! has a new `life` number, a new router and new links. Its incarnation comes from the membership core.

use super::World;
use super::event::{Fallible, HostEvent, Sent, WorldEvent};
use super::machine::Process;
use crate::Broken;
use luna_cluster::{Config, Core, Input, LeaseState, Refusal, Waiter};
use luna_dlm as dlm;
use luna_fs::metadata::lock_names::{self, Class};
use luna_node::cluster::router::{DiskJob, Notice, Router, RouterInput, RouterOutput};
use luna_node::links::wire::{self, Packet};
use std::collections::{BTreeMap, VecDeque};

/// Time between two ticks, in ms.
const TICK: u64 = 20;
/// Longest delay of a blocking notification, in ms.
const LATE_BAST: u64 = 20;

/// Whether a host has stopped because it believes that it was copied, or that its LUN was set back. Neither happens here.
fn is_alarm(why: &str) -> bool {
    ["another copy of this host", "the LUN has an older content"].iter().any(|alarm| why.contains(alarm))
}

impl World {
    pub(crate) fn start(&mut self, i: usize) -> Fallible {
        if self.hosts[i].process.is_some() || self.hosts[i].saved.as_ref().is_some_and(|saved| self.now < saved.not_before) {
            return Ok(());
        }
        if std::mem::take(&mut self.hosts[i].is_off) {
            // its kernel knows nothing of the old connections
            self.reset_all_of(i);
        }
        let cfg = Config {
            layout: self.layout,
            timing: self.timing,
            name: self.hosts[i].name.clone(),
            host_id: [i as u8 + 1; 16],
            nonce: self.hosts[i].saved.as_ref().map_or_else(|| self.rng.u64(1..), |saved| saved.nonce),
            addresses: vec![i.to_string()],
            link_key: [0; 32],
            wire: wire::WIRE,
            level: luna_format::cluster::FEATURE_LEVEL,
            map: self.fs.as_ref().and_then(|f| f.luns.as_ref()).map_or(0, |luns| luns.valid),
        };
        let router = Router::new(Core::new(cfg, self.rng.u64(..)));
        self.hosts[i].life += 1;
        let host_fs = self.new_host_fs(i);
        let h = &mut self.hosts[i];
        h.stopped_until = 0;
        h.process = Some(Process {
            router,
            inbox: VecDeque::new(),
            stepping: false,
            identity: None,
            peers: BTreeMap::new(),
            mailboxes: None,
            serving: false,
            withdrawn: false,
            named: false,
            wants_restart: false,
            leaving: false,
            evicted: false,
            drained: false,
            locks: BTreeMap::new(),
            in_flight: 0,
            host_fs,
        });
        self.log_event(format!("host {i} starts"));
        let phase = self.rng.u64(0..TICK);
        self.later(phase, i, HostEvent::Tick);
        if self.setup.availability {
            let fencing = if self.hosts[i].saved.is_some() { Input::NamedAtTarget } else { Input::FencingUntested(true) };
            self.input(i, RouterInput::Cluster(fencing))?;
        }
        if self.quick_evict {
            self.input(i, RouterInput::Cluster(Input::QuickEvict))?;
        }
        self.input(i, self.first_input(i))
    }

    /// The process ends at once. Its writes in flight still reach the disk. The kernel of its machine resets its connections.
    pub(crate) fn kill(&mut self, i: usize) {
        self.end_process(i, false);
    }

    /// The machine loses power, and starts again later. Meanwhile its connections are silent.
    pub(crate) fn cut_power(&mut self, i: usize) {
        self.end_process(i, true);
    }

    fn end_process(&mut self, i: usize, is_off: bool) {
        let h = &mut self.hosts[i];
        let Some(p) = h.process.take() else { return };
        let life = h.life;
        h.life += 1;
        h.is_off = is_off;
        h.saved = None;
        h.backlog.clear();
        if let (Some(who), Some(f)) = (p.identity, &mut self.fs) {
            f.oracle.close_handles(who);
        }
        if let Some(host_fs) = p.host_fs {
            self.fs_killed(i, life, host_fs);
        }
        self.log_event(format!("{} {i} ends", if is_off { "the machine of host" } else { "host" }));
        self.check.progress.remove_host(i);
        if !is_off {
            self.reset_all_of(i);
        }
        // When growth is measured, failed hosts stay down until `scale` starts them again.
        if self.scale.is_none() {
            let late = self.rng.u64(50..1500);
            self.at(self.paced(late), WorldEvent::Start { host: i });
        }
    }

    /// Runs of many hours have fewer ticks. Work that is due is also done at the next event.
    fn tick_ms(&self) -> u64 {
        if self.setup.calm { 5 * TICK } else { TICK }
    }

    pub(crate) fn tick(&mut self, i: usize) -> Fallible {
        self.later(self.tick_ms(), i, HostEvent::Tick);
        self.input(i, RouterInput::Cluster(Input::Tick))?;
        self.input(i, RouterInput::Dlm(dlm::Input::Tick))?;
        self.maintain_connections(i);
        self.fs_pump(i, true)?;
        self.advance_restart(i)?;
        self.report_drained(i)
    }

    /// Queues an input and processes the queue, unless the caller is already doing that.
    pub(crate) fn input(&mut self, i: usize, mut input: RouterInput) -> Fallible {
        // A host that competes for a lock requests the mode that it had before (`luna_node`, `hold_time.rs`).
        if let RouterInput::Dlm(dlm::Input::Lock { name, mode, noqueue }) = &mut input
            && matches!(lock_names::split(name), Some((Class::Inode, _)))
            && (!*noqueue || *mode == dlm::Mode::Pr)
            && self.scale.is_none()
            && self.rng.u8(0..8) == 0
        {
            (*mode, *noqueue) = (dlm::Mode::Ex, false);
        }
        if let RouterInput::Cluster(Input::ReplayDone { slot, incarnation, result: Ok(_) }) = &input {
            self.check.members.replayed((*slot, *incarnation));
        }
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        p.inbox.push_back(input);
        if p.stepping {
            return Ok(());
        }
        p.stepping = true;
        let mut out = Vec::new();
        while let Some(p) = &mut self.hosts[i].process {
            let Some(next) = p.inbox.pop_front() else {
                p.stepping = false;
                break;
            };
            p.router.step(self.now, next, &mut out);
            self.fs_lease(i);
            for o in out.drain(..) {
                self.perform(i, o)?;
            }
        }
        Ok(())
    }

    fn perform(&mut self, i: usize, o: RouterOutput) -> Fallible {
        self.measure(&o);
        match o {
            RouterOutput::Disk(job) => {
                match &job {
                    DiskJob::Read(token, start, count) => self.add_to_trace(i, 1, &[*token as u8, *start as u8, *count as u8]),
                    DiskJob::Write(_, block, bytes, _) => self.add_to_trace(i, 2, &[&block.to_le_bytes()[..], &bytes.0[..64]].concat()),
                }
                let (late, life) = (self.latency(), self.hosts[i].life);
                let named = self.hosts[i].process.as_ref().filter(|p| p.named).and_then(|p| p.identity);
                let sent = Sent { who: named, power: self.fs.as_ref().map_or(0, |f| f.power) };
                self.repeat_beat(&job, late, sent);
                self.at(late, WorldEvent::Lun { host: i, life, job, sent });
            }
            RouterOutput::Send { to, packet } => {
                let early = self.hosts[i].process.as_ref().is_some_and(|p| !p.serving);
                if early && matches!(packet, Packet::Dlm(_)) && self.setup.broken == Some(Broken::DropsEarlyLockMessages) {
                    return Ok(());
                }
                let bytes = wire::encode_packet(&packet);
                self.add_to_trace(i, 3, &bytes);
                self.send(i, to, bytes);
            }
            RouterOutput::SetMe(slot, incarnation) => {
                self.remove_all_peers(i);
                if let Some(p) = &mut self.hosts[i].process {
                    p.identity = Some((slot, incarnation));
                    if let Some(s) = &p.host_fs {
                        *s.disk.who.lock() = Some((slot, incarnation));
                    }
                }
            }
            RouterOutput::UpdatePeer(slot, incarnation, addresses, _) => self.update_peer(i, slot, incarnation, &addresses),
            RouterOutput::RemovePeer(slot, incarnation) => self.remove_peer(i, slot, incarnation),
            RouterOutput::LocksGranted(name, mode, value) if self.fs.is_some() => {
                return self.fs_locks(i, |l| l.granted(&name, mode, value));
            }
            RouterOutput::LocksDenied(name, mode) if self.fs.is_some() => return self.fs_locks(i, |l| l.denied(&name, mode)),
            RouterOutput::LocksGranted(name, mode, _) => return self.locks_granted(i, name, mode),
            RouterOutput::LocksDenied(name, mode) => return self.locks_denied(i, name, mode),
            RouterOutput::LocksBast(name, wanted, polite) => {
                // A host that competes for a lock holds it for some time (`luna_node`, `hold_time.rs`).
                if !polite && self.scale.is_none() && self.rng.u8(0..4) == 0 {
                    let late = self.rng.u64(0..=LATE_BAST);
                    self.later(late, i, HostEvent::Bast { name, wanted, polite });
                    return Ok(());
                }
                return self.bast(i, name, wanted, polite);
            }
            RouterOutput::LocksWithdrawn => {
                self.fs_withdraw(i, "the lock manager was evicted");
                self.withdraw(i);
            }
            // Every request counts as an application's here.
            RouterOutput::LocksOverdue(..) => return self.input(i, RouterInput::Cluster(Input::Waits(Waiter::Application))),
            RouterOutput::PosixDone(token, result) => {
                if let Some(fs) = self.host_fs(i).and_then(|s| s.fs.as_ref()) {
                    fs.posix.done(token, result);
                }
                return self.fs_pump(i, true);
            }
            RouterOutput::LeaseChanged { open } => self.add_to_trace(i, 4, &[u8::from(open)]),
            RouterOutput::Garbage => return Err(format!("wire: host {i} received bytes that are not a packet")),
            RouterOutput::Notice(n) => return self.notice(i, n),
        }
        Ok(())
    }

    /// The lock cache gets a blocking notification.
    pub(crate) fn bast(&mut self, i: usize, name: dlm::Name, wanted: dlm::Mode, polite: bool) -> Fallible {
        if self.setup.broken == Some(Broken::IgnoresBasts) && !polite {
            return Ok(());
        }
        if self.fs.is_some() { self.fs_locks(i, |l| l.bast(&name, wanted, polite)) } else { self.locks_bast(i, name, wanted, polite) }
    }

    fn joined(&mut self, i: usize, (slot, incarnation): (u16, u64)) -> Fallible {
        self.log_event(format!("host {i} is slot {slot} incarnation {incarnation}"));
        self.check.members.joined((slot, incarnation))?;
        if self.hosts[i].saved.is_some() {
            self.later(5, i, HostEvent::MailRound);
            return Ok(());
        }
        let late = if self.scale.is_some() { 20 } else { self.rng.u64(5..300) };
        self.later(late, i, HostEvent::Serve);
        let named = || HostEvent::Input(Box::new(RouterInput::Cluster(Input::NamedAtTarget)));
        if self.setup.availability || self.scale.as_ref().is_some_and(|s| s.exact) {
            self.later(late, i, named());
        }
        if self.fs.is_some()
            && let Some(p) = &mut self.hosts[i].process
        {
            p.named = true;
            // Requests that were sent before the host had an identity have reached the disk by then.
            self.later(self.timing.request_ms, i, named());
        }
        Ok(())
    }

    fn notice(&mut self, i: usize, n: Notice) -> Fallible {
        match n {
            Notice::Joined(slot, incarnation) => return self.joined(i, (slot, incarnation)),
            Notice::Refused(Refusal::Stopped(why)) | Notice::Evicted(why) if is_alarm(&why) => {
                return Err(format!("membership: a false alarm stops host {i}: {why}"));
            }
            Notice::Evicted(why) if self.setup.availability && !self.ending => {
                return Err(format!("availability: host {i} has stopped: {why}"));
            }
            Notice::Refused(why) => {
                self.log_event(format!("host {i} cannot join: {why}"));
                self.fs_note_valid_map(i);
                self.later(1, i, HostEvent::Exit);
            }
            Notice::Evicted(why) => {
                self.log_event(format!("host {i} is evicted: {why}"));
                self.fs_withdraw(i, &why);
                self.withdraw(i);
                self.remove_all_peers(i);
                if let Some(p) = &mut self.hosts[i].process {
                    p.evicted = true;
                }
                self.later(2 * self.timing.request_ms, i, HostEvent::Exit);
                return self.report_drained(i);
            }
            Notice::Left => self.later(1, i, HostEvent::Exit),
            Notice::Takeover(order) => return self.takeover(i, order),
            Notice::Space(news) => {
                if let Some(fs) = self.host_fs(i).and_then(|s| s.fs.as_ref()) {
                    luna_fs::volume::apply_news(&fs.volume, &news);
                }
            }
            Notice::Activity(..) => {}
            Notice::Epoch(epoch) => {
                if let Some(fs) = self.host_fs(i).and_then(|s| s.fs.as_ref()) {
                    fs.volume.epoch.store(epoch, std::sync::atomic::Ordering::Relaxed);
                }
                let Some(p) = &self.hosts[i].process else { return Ok(()) };
                let (Some(me), Some(v)) = (p.identity, p.router.view()) else { return Ok(()) };
                let has_it = v.members.iter().any(|m| (m.slot, m.incarnation) == me);
                self.check.members.check_view(me, epoch, has_it)?;
            }
        }
        Ok(())
    }

    /// An evicted host reports when none of its writes is in flight.
    fn report_drained(&mut self, i: usize) -> Fallible {
        let Some(p) = &self.hosts[i].process else { return Ok(()) };
        let flying =
            p.host_fs.is_some() && self.fs.as_ref().is_some_and(|f| !f.medium.lock().writes_of((i, self.hosts[i].life)).is_empty());
        let Some(p) = &mut self.hosts[i].process else { return Ok(()) };
        if p.evicted && !p.drained && p.in_flight == 0 && !flying && p.router.cluster().is_quiet() {
            p.drained = true;
            return self.input(i, RouterInput::Cluster(Input::Drained));
        }
        Ok(())
    }

    /// Whether this host may write now. Called just before each write is submitted.
    pub(crate) fn may_write(&self, i: usize) -> bool {
        let Some(p) = &self.hosts[i].process else { return false };
        !p.withdrawn && (self.has_lease(i) || self.setup.broken == Some(Broken::WritesThroughAShutGate))
    }

    /// Whether the lease is valid now.
    pub(crate) fn has_lease(&self, i: usize) -> bool {
        let Some(p) = &self.hosts[i].process else { return false };
        matches!(p.router.cluster().lease_state(), LeaseState::Active { until_ms } if until_ms > self.now)
    }

    /// All hosts are members, serve, and have the same epoch; no failed host is left to recover.
    pub(crate) fn is_healthy(&self) -> bool {
        self.unhealthy_reason().is_empty()
    }

    /// What is not healthy, for a message. Empty: everything is.
    pub(crate) fn unhealthy_reason(&self) -> String {
        let (epoch, members, dead) = self.check.members.newest();
        if dead > 0 || members != self.hosts.len() {
            return format!("{members} members of {}, {dead} failed hosts", self.hosts.len());
        }
        let sick = (0..self.hosts.len()).find(|i| {
            let Some(p) = &self.hosts[*i].process else { return true };
            let c = p.router.cluster();
            c.epoch() != epoch || !p.serving || p.leaving || !matches!(c.lease_state(), LeaseState::Active { .. })
        });
        sick.map_or_default(|i| format!("host {i} is not healthy"))
    }
}

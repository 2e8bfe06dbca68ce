//! The LUN for the cluster blocks: requests take time, sometimes fail, and outlive their sender.
//!
//! A write reaches the disk at its time, even if its sender has crashed. A reply reaches only the process that sent the request. A
//! failed write may have reached the disk. Flushes are not simulated here.

use super::World;
use super::event::{Fallible, HostEvent, Sent, WorldEvent};
use crate::Broken;
use luna_cluster::Input;
use luna_format::cluster::{DECIDE_EVICT, DECIDE_FENCED, DECIDE_LEAVE, DECIDE_RECOVERED, read_record};
use luna_format::{BLOCK_U64, Block};
use luna_node::cluster::router::{DiskJob, RouterInput};

impl World {
    /// Latency of a request, in ms. Always below the maximum time of a request.
    pub(crate) fn latency(&mut self) -> u64 {
        if let Some(s) = &self.scale {
            // The reply takes one more millisecond, so a request takes 1 ms.
            return if s.slow_ms == 0 { 0 } else { self.rng.u64(0..=s.slow_ms) };
        }
        let slow = if self.lun.calm { 0 } else { 10 };
        if self.rng.u8(0..100) < slow {
            self.rng.u64(1..self.timing.request_ms - 20)
        } else {
            self.rng.u64(1..4) + self.lun.extra_latency_ms
        }
    }

    pub(crate) fn lun_job(&mut self, host: usize, life: u64, job: DiskJob, sent: Sent) -> Fallible {
        if sent.power != self.fs.as_ref().map_or(0, |f| f.power) {
            // The request was lost with the power of the target.
            return Ok(());
        }
        let outage_ms = self.hosts[host].away_until.saturating_sub(self.now);
        // Multipath queues requests or fails them, depending on its settings. The daemon repeats a failed write of its register.
        let is_register = matches!(job, DiskJob::Write(_, block, ..) if (self.layout.px_start..self.layout.log_start).contains(&block));
        if self.setup.availability && outage_ms > 0 && (is_register || !self.setup.seed.is_multiple_of(3)) {
            self.at(outage_ms, WorldEvent::Lun { host, life, job, sent });
            return Ok(());
        }
        let protected_ms = self.hosts[host].protected_until.saturating_sub(self.now);
        if protected_ms > 0 && is_register {
            self.at(protected_ms, WorldEvent::Lun { host, life, job, sent });
            return Ok(());
        }
        let refused = self.lun.medium.lock().rejects(sent.who);
        if refused {
            self.on_rejected(host, life);
        }
        let away = self.hosts[host].away_until > self.now || refused;
        let fails = away || !self.lun.calm && self.rng.u8(0..100) < 3;
        let input = match job {
            DiskJob::Read(token, start, count) => {
                let medium = self.lun.medium.lock();
                let own = self.setup.broken == Some(Broken::ForgetsItsRegister)
                    && count == 1
                    && (self.layout.px_start..self.layout.log_start).contains(&start);
                let block = |b| if own { Block::zeroed() } else { medium.block(b) };
                let result = if fails { Err("EIO".to_owned()) } else { Ok((start..start + count).map(block).collect()) };
                Input::ReadDone { token, result }
            }
            DiskJob::Write(token, ..) if protected_ms > 0 => Input::WriteDone { token, result: Err("EROFS".to_owned()) },
            DiskJob::Write(token, block, bytes, forced) => {
                // A failed write may have reached the disk.
                if !away && (!fails || self.rng.bool()) {
                    self.write_block(block, &bytes, sent, forced)?;
                }
                let result = if fails { Err("EIO".to_owned()) } else { Ok(()) };
                Input::WriteDone { token, result }
            }
        };
        let event = HostEvent::Input(Box::new(RouterInput::Cluster(input)));
        self.at(1, WorldEvent::For { host, life, event });
        Ok(())
    }

    /// While the LUN is unreliable, some heartbeats reach the disk twice: the kernel has sent them over two paths, or they failed and are still
    /// in a queue. `late`: when the first one arrives.
    pub(crate) fn repeat_beat(&mut self, job: &DiskJob, late: u64, sent: Sent) {
        if let DiskJob::Write(_, block, bytes, _) = job
            && !self.lun.calm
            && *block < self.layout.px_start
            && self.rng.u8(0..8) == 0
        {
            let again = self.rng.u64(late..self.timing.request_ms);
            self.at(again, WorldEvent::RepeatedBeat { block: *block, bytes: bytes.clone(), sent });
        }
    }

    pub(crate) fn land_repeated_beat(&mut self, block: u64, bytes: &Block, sent: Sent) {
        if sent.power == self.fs.as_ref().map_or(0, |f| f.power) {
            self.lun.medium.lock().write(sent.who, block * BLOCK_U64, &bytes.0, false);
        }
    }

    /// The target has fenced this host. The host notices it here, even if its core does not know it yet.
    fn on_rejected(&mut self, host: usize, life: u64) {
        if self.hosts[host].life == life && self.hosts[host].process.as_ref().is_some_and(|p| !p.withdrawn) {
            self.log_event(format!("the target rejects host {host}"));
            self.fs_withdraw(host, "the target rejects this host");
            self.withdraw(host);
            self.later(500, host, HostEvent::Exit);
        }
    }

    fn write_block(&mut self, block: u64, bytes: &Block, sent: Sent, forced: bool) -> Fallible {
        let a = self.layout;
        if block >= a.log_start {
            let read = read_record(bytes, a.volume, a.log_start, a.log_blocks, block - a.log_start);
            let r = read.map_err(|e| format!("membership: a record that cannot be read was written: {e}"))?;
            let r = r.ok_or("membership: an empty record was written")?;
            for (kind, who) in self.check.members.add_record(&r, bytes)? {
                self.log_event(format!("record {}: {kind} {who:?} {}", r.index, luna_format::cluster::untext(&r.decision.text)));
                self.measure_record(kind, who);
                match kind {
                    luna_format::cluster::DECIDE_RESTART => self.check.locks.restarted(who),
                    DECIDE_EVICT => self.check.locks.evicted(who),
                    DECIDE_RECOVERED | DECIDE_LEAVE => self.check.locks.host_removed(who),
                    _ => {}
                }
                self.fs_decided(kind, who)?;
            }
        }
        self.lun.medium.lock().write(sent.who, block * BLOCK_U64, &bytes.0, forced);
        self.check_medium()
    }

    /// Applies a decision that has reached the LUN to the simulation of files.
    fn fs_decided(&mut self, kind: u16, who: crate::check::HostId) -> Fallible {
        let Some(f) = &mut self.fs else { return Ok(()) };
        match kind {
            DECIDE_FENCED => f.medium.lock().mark_fenced(who),
            DECIDE_RECOVERED => f.oracle.recovered(who)?,
            DECIDE_LEAVE => f.oracle.left(who)?,
            _ => {}
        }
        Ok(())
    }
}

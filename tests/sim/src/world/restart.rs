//! Planned restarts in the simulation of locks: the part of `luna_node::mount::restart` and of the supervisor.
//!
//! The lock checker counts carried locks as held throughout, so it reports any grant to another host in between.

use super::World;
use super::event::{Fallible, HostEvent, WorldEvent};
use super::machine::Saved;
use crate::Broken;
use luna_cluster::Input;
use luna_format::cluster::RESTART_LEVEL;
use luna_node::cluster::router::RouterInput;

/// The mean number of ticks until a host wants to restart, and until a successor is killed.
const TICKS_PER_RESTART: u32 = 80;
const TICKS_PER_ROLLBACK: u32 = 30;

impl World {
    pub(super) fn first_input(&self, host: usize) -> RouterInput {
        match &self.hosts[host].saved {
            None => RouterInput::Cluster(Input::Start),
            Some(_) if self.setup.broken == Some(Broken::CarriesNoLocks) => RouterInput::Resume(Box::default()),
            Some(saved) => RouterInput::Resume(Box::new(saved.inheritance.clone())),
        }
    }

    /// Like `luna restart`, this does nothing while a host is known to miss its heartbeats.
    pub(crate) fn request_restart(&mut self, host: usize) -> Fallible {
        let is_responsive = self.hosts[host].away_until.max(self.hosts[host].stopped_until) <= self.now && self.has_lease(host);
        let process = self.hosts[host].process.as_mut().filter(|process| is_responsive && process.router.cluster().late_members() == 0);
        let Some(process) = process else { return Ok(()) };
        process.wants_restart = true;
        self.input(host, RouterInput::Cluster(Input::AnnounceRestart(true)))
    }

    /// Called at each tick.
    pub(super) fn advance_restart(&mut self, host: usize) -> Fallible {
        let is_successor = self.hosts[host].saved.is_some();
        let is_enabled = self.setup.restarts && self.fs.is_none();
        let Some(process) = self.hosts[host].process.as_mut().filter(|process| is_enabled && !process.withdrawn) else { return Ok(()) };
        if is_successor {
            let is_early = self.setup.broken == Some(Broken::ResumesBeforeSettled);
            let may_resume = !process.serving && process.router.dlm().is_some_and(|locks| locks.is_settled() || is_early);
            if self.faults_enabled && self.rng.u32(..TICKS_PER_ROLLBACK) == 0 {
                self.roll_back(host);
            } else if may_resume {
                return self.resume(host);
            }
        } else if process.wants_restart && (self.faults_enabled || self.setup.availability) {
            return self.hand_over(host);
        } else if process.serving && self.faults_enabled && self.rng.u32(..TICKS_PER_RESTART) == 0 {
            process.wants_restart = process.router.cluster().settings().level >= RESTART_LEVEL;
            let input =
                if process.wants_restart { Input::AnnounceRestart(true) } else { Input::Set { key: "level", value: RESTART_LEVEL } };
            return self.input(host, RouterInput::Cluster(input));
        }
        Ok(())
    }

    fn hand_over(&mut self, host: usize) -> Fallible {
        let is_hasty = self.setup.broken == Some(Broken::RestartsWithWritesInFlight);
        let Some(process) = self.hosts[host].process.as_ref().filter(|process| (process.in_flight > 0) == is_hasty) else { return Ok(()) };
        let Some((who @ (slot, incarnation), mut inheritance)) = process.identity.zip(process.router.inheritance()) else { return Ok(()) };
        let nonce = process.router.cluster().nonce_of(slot, incarnation);
        inheritance.locks.locks.retain(|_| self.rng.u8(..4) > 0);
        self.check.locks.host_removed(who);
        for lock in &inheritance.locks.locks {
            self.check.locks.granted(lock.name, who, lock.mode, &self.check.members)?;
        }
        self.log_event(format!("host {host} hands over"));
        let delay = self.rng.u64(1..100);
        self.replace_process(host, Saved { nonce, inheritance, not_before: self.now + delay });
        Ok(())
    }

    fn roll_back(&mut self, host: usize) {
        let Some(saved) = self.hosts[host].saved.take() else { return };
        let is_quiet = self.hosts[host].process.as_ref().is_some_and(|process| process.router.cluster().is_quiet());
        let not_before = self.now + if is_quiet { 1 } else { self.timing.request_ms };
        self.report.rollbacks += 1;
        self.replace_process(host, Saved { not_before, ..saved });
    }

    fn replace_process(&mut self, host: usize, saved: Saved) {
        self.kill(host);
        self.at(saved.not_before - self.now, WorldEvent::Start { host });
        self.hosts[host].saved = Some(saved);
    }

    fn resume(&mut self, host: usize) -> Fallible {
        let Some((who, saved)) = self.hosts[host].identity().zip(self.hosts[host].saved.take()) else { return Ok(()) };
        self.log_event(format!("host {host} resumes"));
        self.report.restarts += 1;
        self.check.locks.on_probation.remove(&who);
        for lock in &saved.inheritance.locks.locks {
            self.locks_granted(host, lock.name, lock.mode)?;
        }
        self.hosts[host].saved = (self.setup.broken == Some(Broken::RollsBackAfterCommit)).then_some(saved);
        self.hosts[host].process.iter_mut().for_each(|process| process.serving = true);
        self.later(1, host, HostEvent::RequestLock);
        self.input(host, RouterInput::Serving)?;
        self.input(host, RouterInput::Commit)
    }
}

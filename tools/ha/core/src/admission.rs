//! The gate that every start passes, whether the service, a user or libvirt's autostart has asked for it.

use crate::record::{Actor, Record, Role};
use crate::rules::Rule;

/// What libvirt is about to start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Start {
    /// The destination of a live migration.
    pub is_incoming: bool,
    /// This host has a managed save of the VM.
    pub has_saved_memory: bool,
    /// The definition on this host differs from the stored one, and was written before it.
    pub has_older_definition: bool,
    /// This host keeps its definition even when the VM has left. That has the images of the last run, and no autostart.
    pub is_kept: bool,
}

/// Why a VM must not start here. Each has the name of the other host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is running or starting there.
    Active(String),
    /// It has run there since this host got its definition.
    OutdatedDefinition(String),
    /// It has run there since this host saved its memory.
    OutdatedMemory(String),
}

/// The result of [`Record::claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// This host must install the VM, and then call [`Record::admit_installed`].
    Granted,
    /// There is nothing to do now.
    Needless,
    /// From now on, the VM waits for an administrator.
    Held,
}

impl Record {
    /// Reserves a VM that is down for the service of this host.
    pub fn claim(&mut self, actor: &Actor) -> Claim {
        let is_due = self.is_down(&actor.members) && !self.is_held() && self.failures.delay_ms(actor.now_ms) == 0;
        if !is_due && Rule::RecheckPlan.applies() {
            return Claim::Needless;
        }
        self.remove_failed(actor);
        if self.is_held() {
            return Claim::Held;
        }
        if self.home != actor.host {
            self.stale.insert(actor.host.clone());
        }
        self.started_ms = actor.now_ms;
        self.list(actor, Role::Claimed);
        Claim::Granted
    }

    /// Returns whether this host still has its claim, and may start the VM.
    pub fn admit_installed(&mut self, actor: &Actor) -> bool {
        let has_claim = self.role(&actor.host) == Some(&Role::Claimed);
        if has_claim {
            self.begin_start(actor);
        }
        has_claim
    }

    /// Lists this host before its QEMU starts. Returns whether it needs the stored firmware state first.
    pub fn admit(&mut self, actor: &Actor, start: Start) -> Result<bool, Refusal> {
        if start.is_incoming {
            if Rule::DistrustDestination.applies() {
                self.stale.insert(actor.host.clone());
            }
            self.is_migrating = true;
            self.list(actor, Role::Incoming);
            return Ok(false);
        }
        if matches!(self.role(&actor.host), Some(Role::Starting { .. })) && self.is_current_on(&actor.host) {
            return Ok(false);
        }
        let is_elsewhere = self.is_covered() && !self.home.is_empty() && !self.is_current_on(&actor.host);
        let rival = self.live_hosts(&actor.members).find(|host| **host != actor.host);
        if let Some(rival) = rival.filter(|_| self.is_covered() && Rule::RefuseSecondStart.applies()) {
            return Err(Refusal::Active(rival.clone()));
        }
        let has_left = is_elsewhere && self.stale.contains(&actor.host) && !start.is_kept && Rule::RefuseFormerHome.applies();
        // Even the home has an older one after a restore on another host.
        let is_older = start.has_older_definition && self.is_covered() && !self.home.is_empty() && Rule::RefuseOlderDefinition.applies();
        if has_left || is_older {
            return Err(Refusal::OutdatedDefinition(self.home.clone()));
        }
        if is_elsewhere && start.has_saved_memory && Rule::RefuseSavedMemory.applies() {
            return Err(Refusal::OutdatedMemory(self.home.clone()));
        }
        self.remove_failed(actor);
        self.failures = Default::default();
        self.begin_start(actor);
        Ok(is_elsewhere && Rule::InstallFirmware.applies())
    }

    /// The guest can write before libvirt reports its start, so the state of the former home is outdated from here on.
    fn begin_start(&mut self, actor: &Actor) {
        self.stale.remove(&actor.host);
        self.list(actor, Role::Starting { former_home: self.home.clone(), was_current: self.is_current_on(&self.home) });
        self.move_home(&actor.host);
        self.started_ms = actor.now_ms;
    }
}

//! Lists a host in the record before a QEMU starts there, whether the service, a user or a migration has asked for it.

use crate::check::{Facts, Firmware, Refusal, Starter, check};
use crate::record::{Actor, Move, Record, Role};
use crate::rules::Rule;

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
        let is_due = self.is_due(&actor.members, actor.now_ms);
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
            self.plan_move(&actor.host, Move::Other);
            self.begin_start(actor);
        }
        has_claim
    }

    /// Lists this host as the destination of a live migration, which brings the memory and the firmware state along.
    pub fn admit_incoming(&mut self, actor: &Actor) {
        if Rule::DistrustDestination.applies() {
            self.stale.insert(actor.host.clone());
        }
        self.is_migrating = true;
        self.list(actor, Role::Incoming);
    }

    /// Lists this host if the start passes the [`check`].
    pub fn admit(&mut self, actor: &Actor, starter: Starter, facts: &Facts) -> Result<Firmware, Refusal> {
        let rival = self.live_hosts(&actor.members).find(|host| **host != actor.host).cloned();
        let is_by_service = matches!(self.role(&actor.host), Some(Role::Starting { .. })) && self.is_current_on(&actor.host);
        if is_by_service {
            // The service has installed the definition, and has asked the rest of the check before its claim.
            return check(Some(self), &actor.host, Starter::User, &Facts { has_older_definition: false, ..facts.clone() });
        }
        let firmware = check(Some(self), &actor.host, starter, &Facts { rival, ..facts.clone() })?;
        self.remove_failed(actor);
        self.failures = Default::default();
        self.begin_start(actor);
        Ok(firmware)
    }

    /// The guest can write before libvirt reports its start, so the state of the former home is outdated from here on.
    fn begin_start(&mut self, actor: &Actor) {
        self.stale.remove(&actor.host);
        self.list(actor, Role::Starting { former_home: self.home.clone(), was_current: self.is_current_on(&self.home) });
        self.move_home(&actor.host);
        self.started_ms = actor.now_ms;
    }
}

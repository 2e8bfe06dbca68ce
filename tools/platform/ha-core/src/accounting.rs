//! Brings a record into line with what libvirt has on one host. The hook and the service both do that, and repeating it changes nothing.

use crate::record::{Actor, Cause, Doubt, Failures, Obstacle, Profile, Record, Role};
use crate::rules::Rule;
use serde::{Deserialize, Serialize};

/// How a QEMU has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The user or the guest has stopped it, or its memory was saved.
    Deliberate,
    /// It continues on another host.
    Migrated,
    /// The guest has never run.
    FailedStart,
    /// Anything else.
    Interrupted(Cause),
}

/// The state of a domain on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Run {
    /// It has not run since its last ending was recorded, or since the host has booted.
    #[default]
    Absent,
    /// It is starting, stopping or switching hosts.
    InTransition,
    /// It may also be paused.
    Running,
    /// The record may not know that yet.
    Ended(Ending),
}

/// What one host has of a VM.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// Whether it runs.
    pub run: Run,
    /// `None` if libvirt does not know it.
    pub profile: Option<Profile>,
    /// A migration has brought its persistent definition along.
    pub has_migrated_definition: bool,
    /// The host has joined the cluster anew since it last found itself listed.
    pub has_rejoined: bool,
}

/// Work for the service. The hook cannot do it, because it must not call libvirt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chore {
    /// Another host has taken the VM over.
    Kill,
    /// Install the stored definition, and then call [`Record::note_installed`].
    Install,
    /// Remove the outdated definition and saved memory.
    Retire,
    /// Keep [`Record::only_settings`].
    Forget,
}

/// What a host must do with a changed record. It saves before it stores the record, and under the same lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Duties {
    /// Its definition belongs into the store.
    pub saves_definition: bool,
    /// So does its firmware state.
    pub saves_firmware: bool,
    /// What follows.
    pub chore: Option<Chore>,
}

impl Record {
    /// Applies what this host has now.
    pub fn account(&mut self, actor: &Actor, local: &Local) -> Duties {
        let host = actor.host.as_str();
        match local.run {
            Run::InTransition => return Duties::default(),
            Run::Running if local.has_rejoined && self.has_ousted(host) => return Duties { chore: Some(Chore::Kill), ..Duties::default() },
            Run::Running => self.note_running(actor),
            Run::Absent | Run::Ended(_) => {}
        }
        let has_run = self.role(host) == Some(&Role::Running);
        let is_arrival_complete = has_run && local.has_migrated_definition;
        if is_arrival_complete || !self.is_covered() {
            self.note_installed(host);
        }
        if let Some(profile) = local.profile.as_ref().filter(|_| self.is_current_on(host)) {
            self.profile = profile.clone();
            self.is_undefined = false;
        }
        // A host with a claim may have installed the stored state already.
        let is_claimed = self.live_hosts(&actor.members).any(|other| other != host && self.is_starting_on(other));
        // `--hosts` can cover such a VM after its home has failed.
        let may_get_cover = self.obstacle() == Some(&Obstacle::HostDevice) && !self.is_left_alone();
        let may_save = (self.is_covered() || may_get_cover) && !is_claimed && local.run != Run::Ended(Ending::FailedStart);
        let is_current = self.is_current_on(host) || !Rule::OnlyHomeSaves.applies();
        let has_arrived = has_run && self.home == host && local.run != Run::Absent;
        match local.run {
            Run::Ended(ending) => self.note_ended(actor, ending),
            Run::Absent if Rule::ClearAfterReboot.applies() => self.note_ended(actor, Ending::Interrupted(Cause::HostFailure)),
            _ => {}
        }
        if local.profile.is_none() && self.home != host && !self.lists(host) {
            self.stale.remove(host);
        }
        Duties {
            saves_definition: may_save && is_current,
            saves_firmware: may_save && (is_current || has_arrived),
            chore: self.chore(host, local),
        }
    }

    /// A former home has discarded its saved memory, and keeps its definition for the sake of libvirt's snapshots.
    pub fn note_retired(&mut self, host: &str) {
        if self.home != host && !self.lists(host) {
            self.stale.remove(host);
        }
    }

    /// The home has the current definition again.
    pub fn note_installed(&mut self, host: &str) {
        if self.home == host {
            self.stale.remove(host);
        }
    }

    fn has_ousted(&self, host: &str) -> bool {
        self.is_covered() && !self.home.is_empty() && !self.lists(host) && Rule::KillOusted.applies()
    }

    fn chore(&self, host: &str, local: &Local) -> Option<Chore> {
        if self.stale.contains(host) {
            let may_return = self.lists(host) || self.is_starting_on(&self.home);
            let retires = self.is_covered() && !may_return;
            return if self.home == host { Some(Chore::Install) } else { retires.then_some(Chore::Retire) };
        }
        // A definition is also missing on a host that was installed anew.
        let is_deliberate = self.is_undefined || self.has_other_manager() || !Rule::KeepRecord.applies();
        let is_gone = self.home == host && local.profile.is_none() && self.instances.is_empty() && is_deliberate;
        let is_needed = self.is_covered() && (self.is_wanted || !self.stale.is_empty());
        (is_gone && !is_needed).then_some(Chore::Forget)
    }

    /// This also adopts a VM that was started before HA was enabled, or without the hook.
    fn note_running(&mut self, actor: &Actor) {
        match self.role(&actor.host) {
            Some(Role::Running) => {}
            Some(Role::Incoming) => self.complete_migration(&actor.host),
            _ => self.move_home(&actor.host),
        }
        self.list(actor, Role::Running);
        if self.home == actor.host {
            self.remove_failed(actor);
            self.is_migrating = self.instances.keys().any(|host| self.role(host) == Some(&Role::Incoming));
            self.is_wanted = true;
            self.error = None;
            self.doubt = None;
            self.is_forced = false;
            if let Some(outage) = &mut self.outage {
                outage.ended_ms.get_or_insert(actor.now_ms);
            }
        }
    }

    fn complete_migration(&mut self, destination: &str) {
        self.move_home(destination);
        self.failures = Failures::default();
        self.instances.entry(destination.to_owned()).and_modify(|instance| instance.role = Role::Running);
    }

    fn note_ended(&mut self, actor: &Actor, ending: Ending) {
        let Some(instance) = self.instances.remove(&actor.host) else { return };
        let is_home = self.home == actor.host && instance.role != Role::Incoming;
        match ending {
            Ending::FailedStart if instance.role != Role::Incoming => self.note_failed_start(actor, instance.role),
            Ending::Deliberate if !Rule::OnlyHomeStops.applies() => self.give_up(),
            _ if !is_home => {}
            Ending::Deliberate if Rule::KeepStopped.applies() => self.give_up(),
            Ending::Migrated if !self.is_migrating && Rule::ReleaseEmigrant.applies() => self.give_up(),
            Ending::Migrated => {
                if let Some(destination) = self.instances.keys().find(|host| self.role(host) == Some(&Role::Incoming)).cloned() {
                    self.complete_migration(&destination);
                }
            }
            Ending::Interrupted(cause) if self.is_wanted => {
                // Only a host that has not rebooted knows another cause.
                self.doubt.take_if(|doubt| *doubt == Doubt::Unmounted && cause != Cause::HostFailure);
                self.interrupt(cause, actor);
            }
            _ => {}
        }
    }

    fn note_failed_start(&mut self, actor: &Actor, role: Role) {
        if self.is_wanted {
            self.failures.add(actor);
        }
        let Role::Starting { former_home, was_current } = role else { return };
        if self.home != actor.host || former_home.is_empty() || !Rule::RevertFailedStart.applies() {
            return;
        }
        // A user who has defined it here will want to correct that definition, and try again.
        if self.is_wanted {
            self.stale.insert(actor.host.clone());
        }
        if was_current {
            self.stale.remove(&former_home);
        }
        self.home = former_home;
    }
}

//! Recovers VMs throughout the life of a [`Site`], as an administrator who follows the advice of each refusal.
//!
//! Afterwards, the VM must be right and all others unchanged. A VM with a backup must always come back, and in its own place unless
//! another one has taken that.

use super::site::{Backup, Site, Vm};
use crate::planner::{Rule, plan_without};
use crate::*;
use fastrand::Rng;
use luna_inventory::vms::Description;
use luna_inventory::vms::selection::{Candidate, Reach, VmSelector};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const SEEDS: u64 = 300;
const STEPS: usize = 120;
const MAX_ATTEMPTS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    Planner(Rule),
    /// The selector takes a word for a path without looking at the names.
    PathsBeforeNames,
    /// A backup counts as that of the guest that has its name now.
    WithoutOwners,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    WrongVm,
    WrongDisks,
    WrongTpm,
    StaleMemory,
    OtherVmChanged,
    SecondWriter,
    SameName,
    NotRecovered,
}

fn require(holds: bool, violation: Violation) -> Result<(), Violation> {
    holds.ok_or(violation)
}

struct Life<'a> {
    site: Site,
    rng: Rng,
    mutant: Option<Mutant>,
    /// The kinds of recoveries and of refusals that have occurred.
    seen: &'a mut BTreeSet<String>,
}

impl Life<'_> {
    fn live(&mut self) -> Result<(), Violation> {
        for _ in 0..STEPS {
            match self.rng.u32(..60) {
                0..=7 => self.restore_one()?,
                8..=10 => self.register_one()?,
                11 => self.restore_volume()?,
                12 => self.restore_volume_below_hosts()?,
                _ => self.site.change(&mut self.rng),
            }
        }
        Ok(())
    }

    /// The present name of a VM selects its own backups, or is refused.
    fn select_by_name(&self, vm: &Vm) -> Result<(), Violation> {
        let names =
            |vm: &Vm| if self.mutant == Some(Mutant::PathsBeforeNames) { Vec::new() } else { vec![vm.name.clone(), vm.uuid.to_string()] };
        let newest: BTreeMap<_, _> = self.site.backups.iter().map(|backup| (&backup.vm.source, &backup.vm)).collect();
        let candidates =
            Vec::from_iter(newest.values().map(|vm| Candidate { source: vm.source.clone(), names: names(vm), ..Candidate::default() }));
        let guests = Vec::from_iter(self.site.vms.iter().map(|vm| Description {
            source: vm.source.clone(),
            names: names(vm),
            ..Description::default()
        }));
        let selector = VmSelector { candidates: &candidates, reach: Reach::Tree { base: Path::new("/backup") } };
        let word = Path::new(&vm.name);
        let selected = selector.select(word).ok().filter(|selected| selector.require_agreement(word, selected, &guests).is_ok());
        let mut chosen = selected.iter().flat_map(|selected| &selected.indexes).map(|index| newest[&candidates[*index].source]);
        // The backups of a predecessor with the same path are the planner's business.
        require(chosen.all(|own| own.uuid == vm.uuid || own.source == vm.source), Violation::WrongVm)
    }

    fn restore_one(&mut self) -> Result<(), Violation> {
        let Some(position) = self.rng.choice(0..self.site.backups.len()) else { return Ok(()) };
        let mut backup = self.site.backups[position].clone();
        if self.mutant == Some(Mutant::WithoutOwners) {
            backup.owner = self.site.vms.iter().find(|vm| vm.name == backup.vm.name).map(Vm::number).or(backup.owner);
        }
        let present = self.site.vms.iter().find(|vm| vm.uuid == backup.vm.uuid);
        present.map(|vm| self.select_by_name(vm)).transpose()?;
        let kind = if self.rng.bool() { Kind::Restore } else { Kind::Rollback };
        // Without --register, a VM is restored on its own host, and has the same disks apart from new overlays.
        let has_same_disks =
            |vm: &&Vm| vm.disks[1..] == backup.vm.disks[1..] && self.site.chain(&vm.disks[0].path).contains(&backup.vm.disks[0].path);
        let own_host = present.filter(has_same_disks).and_then(|vm| vm.host).filter(|_| kind == Kind::Restore && self.rng.bool());
        let host = own_host.unwrap_or_else(|| self.site.any_host(&mut self.rng));
        let replaces = own_host.is_some() || kind == Kind::Rollback || present.is_some();
        self.recover(backup, host, Request { kind, replaces, registers: own_host.is_none(), ..Request::default() }).map(drop)
    }

    fn register(&mut self, vm: &Vm, host: usize) -> Result<(), Violation> {
        let request = Request { kind: Kind::Registration, replaces: true, registers: true, ..Request::default() };
        require(self.recover(self.site.copy(vm), host, request)? == Kind::Registration, Violation::NotRecovered)
    }

    fn register_one(&mut self) -> Result<(), Violation> {
        let Some(vm) = self.site.vms.iter().find(|vm| vm.host.is_none()).cloned() else { return Ok(()) };
        let host = self.site.any_host(&mut self.rng);
        self.register(&vm, host)
    }

    /// The guests write to their shared disks between their backups. Then the volume is lost.
    fn restore_volume(&mut self) -> Result<(), Violation> {
        let mut backups = Vec::new();
        for index in 0..self.site.vms.len() {
            self.site.run(index, 0);
            backups.push(self.site.copy(&self.site.vms[index]));
        }
        self.rng.shuffle(&mut backups);
        self.site.vms.clear();
        self.site.images.clear();
        for backup in backups {
            let kind = self.recover(backup, 0, Request { registers: true, ..Request::default() })?;
            require(kind == Kind::Restore, Violation::NotRecovered)?;
        }
        Ok(())
    }

    /// Only the volume is lost. The hosts keep their definitions, and a TPM state and saved memory that are newer than the backups.
    fn restore_volume_below_hosts(&mut self) -> Result<(), Violation> {
        let mut backups = Vec::new();
        for index in 0..self.site.vms.len() {
            let host = self.site.vms[index].host.unwrap_or(0);
            self.site.run(index, host);
            backups.push((self.site.copy(&self.site.vms[index]), host));
            self.site.run(index, host);
            self.site.vms[index].has_saved_memory = self.rng.bool();
        }
        self.rng.shuffle(&mut backups);
        self.site.images.clear();
        for (backup, host) in backups {
            let kind = self.recover(backup, host, Request { registers: true, ..Request::default() })?;
            require(kind == Kind::Restore, Violation::NotRecovered)?;
            self.seen.insert("BelowHosts".into());
        }
        Ok(())
    }

    /// Returns the kind of recovery that has succeeded in the end.
    fn recover(&mut self, mut backup: Backup, host: usize, mut request: Request) -> Result<Kind, Violation> {
        let removed_rule = if let Some(Mutant::Planner(rule)) = self.mutant { Some(rule) } else { None };
        for _ in 0..MAX_ATTEMPTS {
            let cause = match plan_without(&self.site.facts(&backup, host, request), removed_rule) {
                Ok(plan) => {
                    self.seen.insert(format!("{:?}", request.kind));
                    return self.apply_and_judge(&backup, host, &plan).map(|()| request.kind);
                }
                Err(refusal) => refusal.cause,
            };
            self.seen.extend(format!("{cause:?}").split(' ').next().map(String::from));
            let uuid = backup.vm.uuid;
            let vms = self.site.vms.iter_mut();
            match cause {
                Cause::Exists { .. } => request.replaces = true,
                Cause::OtherDisks { .. } => request.registers = true,
                Cause::SavedMemory { guest, .. } => vms.filter(|vm| vm.name == guest.name).for_each(|vm| vm.has_saved_memory = false),
                // Nobody can give a guest of Proxmox VE another ID.
                Cause::NameTaken { holder: Identity { name, .. }, .. } if self.site.platform == Platform::Proxmox => {
                    require(vms.filter(|vm| vm.name == name).all(|vm| vm.uuid != uuid), Violation::NotRecovered)?;
                    self.seen.insert("ReusedId".into());
                    backup = self.site.for_new_vm(&backup);
                    request = Request { kind: Kind::NewVm, registers: true, ..Request::default() };
                }
                Cause::NameTaken { holder: Identity { name, .. }, .. } => {
                    vms.filter(|vm| vm.name == name && vm.uuid != uuid).for_each(|vm| vm.name = format!("old-{}", self.rng.u64(..)))
                }
                Cause::WrongHost { .. } => {
                    let present = self.site.vms.iter().find(|vm| vm.uuid == uuid).ok_or(Violation::WrongVm)?.clone();
                    self.register(&present, host)?;
                }
                Cause::Overlay { overlay, .. } | Cause::UnknownOverlay { overlay, .. } if self.site.users(&overlay).next().is_none() => {
                    self.site.delete_unused_images()
                }
                Cause::DiskTaken { ref path, .. } | Cause::Overlay { ref path, .. } | Cause::ReadByOther { ref path, .. }
                    if self.site.users(path).all(|vm| vm.uuid == uuid) =>
                {
                    return Err(Violation::NotRecovered);
                }
                Cause::DiskTaken { .. } | Cause::Overlay { .. } | Cause::ReadByOther { .. } | Cause::TemplateDiffers { .. } => {
                    backup = self.site.for_new_vm(&backup);
                    request = Request { kind: Kind::NewVm, registers: true, ..Request::default() };
                }
                _ => break,
            }
        }
        Err(Violation::NotRecovered)
    }

    fn apply_and_judge(&mut self, backup: &Backup, host: usize, plan: &Plan) -> Result<(), Violation> {
        let before = self.site.clone();
        self.site.apply(backup, host, plan);
        let site = &self.site;
        let vm = site.vms.iter().find(|vm| vm.uuid == backup.vm.uuid && vm.host == Some(host)).ok_or(Violation::NotRecovered)?;
        let boot = site.boot(vm);
        require(boot.disks == backup.boot.disks && boot.shared_disks.iter().flatten().all(Option::is_some), Violation::WrongDisks)?;
        require(boot.tpm == backup.boot.tpm, Violation::WrongTpm)?;
        for old in &before.vms {
            if old.uuid == vm.uuid {
                require(!vm.has_saved_memory || before.boot(old) == boot && old.host == vm.host, Violation::StaleMemory)?;
            } else {
                // A guest whose disks are lost may get its template or a shared disk back early. Its own restore judges it.
                let is_lost = !before.images.contains_key(&old.disks[0].path);
                let has_same_data = is_lost || site.boot(old) == before.boot(old);
                require(site.vms.contains(old) && has_same_data, Violation::OtherVmChanged)?;
                require(old.name != vm.name, Violation::SameName)?;
            }
        }
        let mut exclusive = site.vms.iter().flat_map(|vm| &vm.disks).filter(|disk| !disk.is_shareable);
        require(exclusive.all(|disk| site.users(&disk.path).count() == 1), Violation::SecondWriter)
    }
}

fn live(seed: u64, mutant: Option<Mutant>, seen: &mut BTreeSet<String>) -> Result<(), Violation> {
    let platform = if seed % 4 == 3 { Platform::Proxmox } else { Platform::Libvirt };
    Life { site: Site::with(platform), rng: Rng::with_seed(seed), mutant, seen }.live()
}

#[test]
fn every_recovery_returns_the_right_vm_and_changes_no_other() {
    let mut runs = luna_seeds::explore(SEEDS / 3, |seed| {
        let mut seen = BTreeSet::new();
        assert_eq!(live(seed, None, &mut seen), Ok(()));
        seen
    });
    let kinds = "Restore Rollback Registration NewVm BelowHosts ReusedId";
    for case in kinds.split(' ').chain("DiskTaken NameTaken OtherDisks Overlay SavedMemory UnknownOverlay WrongHost".split(' ')) {
        runs.expect_any(case, |seen| seen.contains(case));
    }
}

#[test]
fn a_linked_clone_does_not_return_onto_a_disk_that_another_guest_writes() {
    assert_eq!(live(134_420_808, None, &mut BTreeSet::new()), Ok(()));
}

#[test]
fn each_removed_rule_is_noticed() {
    for (mutant, violation) in [
        (Mutant::PathsBeforeNames, Violation::WrongVm),
        (Mutant::WithoutOwners, Violation::OtherVmChanged),
        (Mutant::Planner(Rule::SharedDisks), Violation::NotRecovered),
        (Mutant::Planner(Rule::SavedMemory), Violation::StaleMemory),
        (Mutant::Planner(Rule::DisksOfOthers), Violation::OtherVmChanged),
        (Mutant::Planner(Rule::Overlays), Violation::OtherVmChanged),
        (Mutant::Planner(Rule::Firmware), Violation::WrongTpm),
        (Mutant::Planner(Rule::Redefinition), Violation::WrongDisks),
        (Mutant::Planner(Rule::TakenNames), Violation::SameName),
    ] {
        assert!((0..SEEDS).any(|seed| live(seed, Some(mutant), &mut BTreeSet::new()) == Err(violation)), "{mutant:?} has survived");
    }
}

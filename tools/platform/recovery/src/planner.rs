//! The rules of a recovery. The *subject* of a definition is the guest that it belongs to, as that guest is now.

use crate::facts::{
    Definition, Disk, Facts, File, Identity, Kind, Platform, PlatformRecord, Presence, PresentGuest, Request, Role, SavedMemory,
};
use crate::outcome::{Action, Cause, Note, Plan, Refusal, Standing, Step};
use std::path::{Path, PathBuf};

/// The rules that the test of a site's life removes one at a time, to prove that it would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    SharedDisks,
    DisksOfOthers,
    Overlays,
    SavedMemory,
    Firmware,
    Redefinition,
    TakenNames,
}

/// The position of the guest to which a definition belongs.
pub fn find_subject(definition: &Definition, guests: &[PresentGuest]) -> Option<usize> {
    let number = definition.owner?;
    // A guest that has moved to the other platform cannot take its former definition.
    guests.iter().position(|guest| guest.owner == Some(number) && guest.identity.platform == definition.identity.platform)
}

/// Decides a recovery.
pub fn plan(facts: &Facts) -> Result<Plan, Refusal> {
    plan_without(facts, None)
}

pub(crate) fn plan_without(facts: &Facts, removed_rule: Option<Rule>) -> Result<Plan, Refusal> {
    let request = facts.request;
    let definitions = if matches!(request.kind, Kind::Copy | Kind::View) { &[] } else { &facts.definitions[..] };
    let subjects = definitions.iter().map(|definition| find_subject(definition, &facts.guests)).collect();
    let planner = Planner { facts, request, definitions, subjects, removed_rule, plan: Plan::default() };
    planner.run().map_err(|cause| Refusal { kind: request.kind, cause })
}

struct Planner<'a> {
    facts: &'a Facts,
    request: Request,
    /// Those that concern the platform.
    definitions: &'a [Definition],
    /// One for each of them.
    subjects: Vec<Option<usize>>,
    removed_rule: Option<Rule>,
    plan: Plan,
}

fn name_of(guest: &PresentGuest) -> String {
    guest.identity.name.clone()
}

impl<'a> Planner<'a> {
    fn run(mut self) -> Result<Plan, Cause> {
        let facts = self.facts;
        if self.request.kind == Kind::NewVm && self.definitions.len() != 1 {
            return Err(Cause::NoDefinition);
        }
        (0..self.definitions.len()).try_for_each(|index| self.require_free_name(index))?;
        if self.request.registers {
            self.require_distinct_disks()?;
        }
        for file in &facts.files {
            let action = self.decide_file(file)?;
            self.plan.actions.push(action);
        }
        self.decide_references()?;
        for index in 0..self.definitions.len() {
            let standing = self.decide_definition(index)?;
            self.plan.standings.push(standing);
        }
        (0..facts.guests.len()).try_for_each(|index| self.decide_guest(index))?;
        if self.request.kind == Kind::Copy {
            let names = facts.definitions.iter().map(|definition| definition.identity.name.clone());
            self.plan.notes.extend(names.map(|guest| Note::NamesOriginalDisks { guest }));
        }
        if self.request.registers && self.definitions.is_empty() && self.request.kind != Kind::Rollback {
            self.plan.notes.extend(facts.files.first().map(|file| Note::NothingToRegister { path: file.path.clone() }));
        }
        assert!(self.request.replaces || !self.plan.actions.contains(&Action::Replace));
        Ok(self.plan)
    }

    fn applies(&self, rule: Rule) -> bool {
        self.removed_rule != Some(rule)
    }

    fn refuse_unless(&mut self, is_overridden: bool, cause: Cause) -> Result<(), Cause> {
        if !is_overridden {
            return Err(cause);
        }
        self.plan.notes.push(Note::Overridden(cause));
        Ok(())
    }

    fn subject(&self, definition: usize) -> Option<&'a PresentGuest> {
        self.subjects[definition].map(|index| &self.facts.guests[index])
    }

    fn all_subjects(&self) -> impl Iterator<Item = &'a PresentGuest> {
        (0..self.subjects.len()).filter_map(|definition| self.subject(definition))
    }

    /// The guests that some platform could start, apart from the subjects.
    fn others(&self) -> impl Iterator<Item = &'a PresentGuest> {
        let guests = self.facts.guests.iter().enumerate();
        guests.filter(|(index, guest)| guest.is_defined() && !self.subjects.contains(&Some(*index))).map(|(_, guest)| guest)
    }

    /// The guests that the command must not change.
    fn bystanders(&self) -> impl Iterator<Item = &'a PresentGuest> {
        self.others().filter(|guest| !guest.is_recovered_too)
    }

    fn action_for(&self, path: &Path) -> Option<Action> {
        self.facts.files.iter().zip(&self.plan.actions).find(|(file, _)| file.path == path).map(|(_, action)| *action)
    }

    fn changes(&self, path: &Path) -> bool {
        self.action_for(path).is_some_and(|action| action != Action::Keep)
    }

    fn identity(&self, definition: usize) -> &'a Identity {
        self.request.identity(&self.definitions[definition], self.subject(definition))
    }

    fn rival(&self, definition: usize) -> Option<&'a PresentGuest> {
        self.others().find(|guest| guest.is_here && guest.identity.has_name_of(self.identity(definition)))
    }

    fn require_free_name(&self, definition: usize) -> Result<(), Cause> {
        let identity = self.identity(definition);
        // Two domains with one name cannot migrate to each other's hosts. A failover must not wait for that.
        let is_new = self.subject(definition).is_none() && self.request.kind != Kind::Failover;
        let namesake = self.bystanders().find(|guest| is_new && guest.identity.has_name_of(identity));
        if let Some(holder) = namesake.or_else(|| self.rival(definition))
            && self.request.registers
            && self.applies(Rule::TakenNames)
        {
            return Err(Cause::NameTaken { holder: holder.identity.clone(), title: holder.title.clone() });
        }
        Ok(())
    }

    fn require_distinct_disks(&self) -> Result<(), Cause> {
        let guesses = self.definitions.iter().flat_map(|definition| &definition.guessed_sources);
        for (path, source) in guesses.clone() {
            if let Some((_, other)) = guesses.clone().find(|(other_path, other)| other_path == path && other != source) {
                return Err(Cause::MergedDisks { path: path.clone(), sources: [source.clone(), other.clone()] });
            }
        }
        Ok(())
    }

    fn decide_file(&mut self, file: &File) -> Result<Action, Cause> {
        let path = file.path.clone();
        let disk = self.facts.definitions.iter().flat_map(|definition| &definition.disks).find(|disk| disk.path == path);
        if self.is_left_to_service(file) || self.keeps_shared_disk(file, disk) {
            return Ok(Action::Keep);
        }
        let is_written_now = self.all_subjects().any(|guest| guest.is_defined() && guest.writes(&path));
        let gets_new_writer = self.request.registers && !is_written_now && disk.is_some_and(|disk| !self.is_shared(file, disk));
        let is_template = file.role == Role::Borrowed && disk.is_none() && !is_written_now;
        let action = match file.presence {
            Presence::Absent => Action::Create,
            Presence::Same | Presence::Uncopied => Action::Keep,
            Presence::Different if is_template => return Err(Cause::TemplateDiffers { path }),
            Presence::Different => Action::Replace,
        };
        let is_replaced = action == Action::Replace;
        // A linked clone must not return onto a base that has meanwhile become the disk of another guest.
        let is_used_now = self.all_subjects().any(|guest| guest.is_defined() && guest.uses(&path));
        let gets_new_reader = self.request.registers && disk.is_none() && !is_used_now && !self.definitions.is_empty();
        if is_replaced || gets_new_writer || gets_new_reader {
            self.require_no_other_writer(file, disk, is_written_now)?;
        }
        if is_replaced && !self.request.replaces {
            return Err(Cause::Exists { path });
        }
        if is_replaced || gets_new_writer {
            self.require_no_reader(file)?;
        }
        if let Some(base) = file.modified_base.clone().filter(|_| action != Action::Keep) {
            let is_harmless = !is_replaced && !self.facts.guests.iter().any(|guest| guest.uses(&path));
            self.refuse_unless(is_harmless || self.request.overrides.ignores_overlays, Cause::BaseModified { path, base })?;
        }
        Ok(action)
    }

    /// The service keeps these files current, and names them after the present name of their guest.
    fn is_left_to_service(&self, file: &File) -> bool {
        match (file.role, self.request.kind) {
            (Role::Saved, Kind::Restore) => {}
            (role, kind) => return role == Role::Saved && kind == Kind::NewVm,
        }
        let identities = || self.definitions.iter().enumerate().map(|(index, definition)| (&definition.identity, self.identity(index)));
        let is_renamed = identities().any(|(saved, present)| saved.name != present.name);
        // The restored files would look newer than the definition of the stopped domain, and so keep their outdated UUID.
        let is_defined_anew = identities().any(|(saved, present)| saved.platform == Platform::Libvirt && saved.uuid != present.uuid);
        let is_of_other = !self.definitions.is_empty() && self.others().any(|guest| guest.saved_files.contains(&file.path));
        let is_beside = |saved: &PathBuf| saved.parent() == file.path.parent();
        let has_moved = self.all_subjects().any(|guest| !guest.saved_files.is_empty() && !guest.saved_files.iter().any(is_beside));
        let is_newer = file.presence == Presence::Different && !self.request.replaces;
        is_renamed || is_defined_anew || has_moved || is_of_other || is_newer
    }

    fn is_shared(&self, file: &File, disk: &Disk) -> bool {
        let has_other_writer = self.others().any(|guest| guest.writes(&file.path));
        let is_kept_on_request = self.request.overrides.keeps_shared && has_other_writer;
        let is_shared = disk.is_shareable || file.role == Role::Borrowed || is_kept_on_request;
        is_shared && self.applies(Rule::SharedDisks)
    }

    /// Each guest's copy shows a shared disk at another instant, and the other guests have gone on since.
    fn keeps_shared_disk(&mut self, file: &File, disk: Option<&Disk>) -> bool {
        let overrides = self.request.overrides;
        if file.presence != Presence::Different || overrides.overwrites_shared || !disk.is_some_and(|disk| self.is_shared(file, disk)) {
            return false;
        }
        let sharers: Vec<&PresentGuest> = self.others().filter(|guest| guest.writes(&file.path)).collect();
        let is_kept = match (self.request.kind, file.role) {
            // Only this set brings the other site's writes.
            (Kind::Failover, _) => overrides.keeps_shared,
            (Kind::NewVm, _) => false,
            (Kind::Copy, role) => role == Role::Borrowed,
            _ if !self.request.replaces => true,
            (_, Role::Borrowed) => !sharers.is_empty(),
            _ => sharers.iter().any(|guest| !guest.is_recovered_too),
        };
        if is_kept {
            self.plan.notes.push(Note::SharedDiskKept { path: file.path.clone(), guests: sharers.into_iter().map(name_of).collect() });
        }
        is_kept
    }

    fn require_no_other_writer(&mut self, file: &File, disk: Option<&Disk>, is_still_used: bool) -> Result<(), Cause> {
        // Without a definition, the administrator has asked for these very files, unless a later guest has got their paths.
        let is_named = self.facts.definitions.is_empty() && !file.is_of_successor;
        let comes_for_all = self.request.kind == Kind::Failover && disk.is_some_and(|disk| disk.is_shareable);
        let is_allowed = is_named || comes_for_all || self.request.overrides.overwrites_shared || !self.applies(Rule::DisksOfOthers);
        let writer = self.bystanders().find(|guest| guest.writes(&file.path)).filter(|_| !is_allowed);
        writer.map_or(Ok(()), |guest| Err(Cause::DiskTaken { path: file.path.clone(), guest: name_of(guest), is_still_used }))
    }

    fn require_no_reader(&mut self, file: &File) -> Result<(), Cause> {
        let guests = &self.facts.guests;
        let path = file.path.clone();
        let at_risk = file.overlays.iter().find(|overlay| {
            let is_used = |guest: &PresentGuest| guest.uses(&overlay.path);
            // What a block commit or an earlier recovery has left behind is invalid already.
            let is_certain = |guest: &PresentGuest| overlay.is_outdated || guest.other_hosts.is_empty();
            let is_abandoned = guests.iter().any(|guest| guest.writes(&path) && is_certain(guest));
            let is_recovered = self.all_subjects().any(is_used) || guests.iter().any(|guest| guest.is_recovered_too && is_used(guest));
            self.bystanders().any(is_used) || !(is_abandoned || is_recovered)
        });
        let cause = match (at_risk, self.bystanders().find(|guest| guest.backing_files.contains(&path))) {
            _ if !self.applies(Rule::Overlays) => return Ok(()),
            (Some(overlay), _) => Cause::Overlay { path, overlay: overlay.path.clone() },
            (None, Some(guest)) if !guest.disks.iter().all(|disk| self.facts.files.iter().any(|file| file.path == disk.path)) => {
                Cause::ReadByOther { path, guest: name_of(guest) }
            }
            _ => return Ok(()),
        };
        self.refuse_unless(self.request.overrides.ignores_overlays, cause)
    }

    fn decide_references(&mut self) -> Result<(), Cause> {
        let will_be_started = self.request.registers && !self.definitions.is_empty();
        let may_rewrite = will_be_started || self.request.kind == Kind::View;
        for reference in &self.facts.references {
            let writes_to_original = reference.is_written && self.request.kind == Kind::NewVm;
            match &reference.meant {
                Some(meant) if may_rewrite && reference.is_rewritable => {
                    self.plan.steps.push(Step::Rebase { image: reference.image.clone(), backing_file: meant.clone() });
                }
                Some(_) if will_be_started => return Err(Cause::StrayReference(reference.clone())),
                None if writes_to_original => return Err(Cause::StrayReference(reference.clone())),
                _ => self.plan.notes.push(Note::StrayReference(reference.clone())),
            }
        }
        Ok(())
    }

    fn decide_definition(&mut self, index: usize) -> Result<Standing, Cause> {
        let definition = &self.definitions[index];
        let subject = self.subject(index).filter(|guest| guest.is_defined());
        let guest = self.identity(index).name.clone();
        let is_here = subject.is_some_and(|present| present.is_here);
        let hosts = subject.map_or_default(|present| present.other_hosts.clone());
        let changes_disks = self.facts.was_begun || definition.disks.iter().any(|disk| self.changes(&disk.path));
        let sets_back = self.request.replaces || changes_disks;
        self.require_own_disk(definition)?;
        if self.request.kind == Kind::Rollback && !is_here && !hosts.is_empty() {
            return Err(Cause::WrongHost { guest, hosts });
        }
        let may_run_elsewhere = !is_here && (!sets_back || self.request.kind == Kind::Registration);
        if let Some(host) = subject.and_then(|present| present.running_on.clone()).filter(|_| may_run_elsewhere) {
            self.plan.notes.push(Note::RunsElsewhere { guest, host });
            return Ok(Standing::Unknown);
        }
        let defines = self.request.defines(definition, subject);
        let uses_restored_disks = subject.map_or(Ok(true), |present| self.compare_disks(definition, present, defines))?;
        let keeps_fitting_definition = is_here && uses_restored_disks;
        if defines || keeps_fitting_definition {
            self.decide_firmware(index, defines || sets_back)?;
            self.decide_firewall(index, defines);
        }
        if changes_disks && self.request.kind != Kind::NewVm {
            let note = |label: &String| Note::DiskElsewhere { label: label.clone(), guest: guest.clone() };
            self.plan.notes.extend(definition.disks_elsewhere.iter().map(note));
        }
        let is_defined_elsewhere = !hosts.is_empty();
        if is_defined_elsewhere && (defines || changes_disks) {
            self.plan.notes.push(Note::DefinedElsewhere { guest: guest.clone(), hosts });
        }
        if defines {
            self.plan.missing_disks.extend_from_slice(&definition.missing_disks);
        }
        if self.request.kind == Kind::Registration && (!definition.is_installed || is_defined_elsewhere) {
            self.require_no_unknown_overlay(definition)?;
        }
        if definition.is_installed {
            return Ok(Standing::Unchanged);
        }
        if !defines {
            return Ok(if is_here || self.rival(index).is_some() { Standing::Different } else { Standing::Unknown });
        }
        self.check_uncopied_disks(index)?;
        if !definition.removed_devices.is_empty() {
            self.plan.notes.push(Note::DevicesRemoved { guest: guest.clone(), devices: definition.removed_devices.clone() });
        }
        if subject.is_none() && self.request.kind != Kind::NewVm {
            self.plan.notes.push(Note::SettingsLost { guest: guest.clone(), platform: definition.identity.platform });
        }
        if !is_here || self.applies(Rule::Redefinition) {
            self.plan.steps.push(Step::Define { definition: index, name: guest });
        }
        Ok(Standing::Registered)
    }

    /// A lost host may have added an overlay after it has last saved the definition.
    fn require_no_unknown_overlay(&mut self, definition: &Definition) -> Result<(), Cause> {
        for file in self.facts.files.iter().filter(|file| definition.disks.iter().any(|disk| disk.path == file.path)) {
            let mut recent = file.overlays.iter().filter(|overlay| !overlay.is_outdated).map(|overlay| overlay.path.clone());
            if let Some(overlay) = recent.find(|overlay| !self.others().any(|guest| guest.uses(overlay))) {
                self.refuse_unless(self.request.overrides.ignores_overlays, Cause::UnknownOverlay { path: file.path.clone(), overlay })?;
            }
        }
        Ok(())
    }

    /// A definition also gives its guest the disks that are not set back, such as excluded ones.
    fn check_uncopied_disks(&mut self, index: usize) -> Result<(), Cause> {
        let definition = &self.definitions[index];
        let subject = self.subject(index).filter(|guest| guest.is_defined());
        for disk in definition.disks.iter().filter(|disk| !definition.missing_disks.contains(&disk.path)) {
            let path = disk.path.clone();
            let unlisted = File { path: path.clone(), presence: Presence::Uncopied, ..File::default() };
            let listed = self.facts.files.iter().find(|file| file.path == path);
            let file = listed.unwrap_or(&unlisted);
            let is_written_now = subject.is_some_and(|guest| guest.writes(&path));
            let is_base_now = !is_written_now && subject.is_some_and(|guest| guest.backing_files.contains(&path));
            if file.presence == Presence::Uncopied && is_base_now && self.request.kind != Kind::Registration {
                let guest = self.identity(index).name.clone();
                self.refuse_unless(self.request.overrides.ignores_overlays, Cause::OverlayDropped { path, guest })?;
            }
            if listed.is_none() && !is_written_now && !self.is_shared(file, disk) {
                self.require_no_other_writer(file, Some(disk), false)?;
                self.require_no_reader(file)?;
            }
        }
        Ok(())
    }

    fn require_own_disk(&self, definition: &Definition) -> Result<(), Cause> {
        let is_kept =
            |disk: &Disk| self.plan.notes.iter().any(|note| matches!(note, Note::SharedDiskKept { path, .. } if *path == disk.path));
        let is_intended = self.request.overrides.keeps_shared || self.others().any(|guest| guest.is_recovered_too);
        match definition.disks.first() {
            Some(first) if !is_intended && definition.disks.iter().all(is_kept) => Err(Cause::OnlySharedDisks { path: first.path.clone() }),
            _ => Ok(()),
        }
    }

    /// Returns whether the present definition leads to the restored disks.
    fn compare_disks(&mut self, definition: &Definition, present: &PresentGuest, defines: bool) -> Result<bool, Cause> {
        let guest = name_of(present);
        let is_in_copy = |disk: &Disk| definition.disks.iter().any(|own| own.path == disk.path);
        let newer = present.disks.iter().filter(|disk| !is_in_copy(disk)).map(|disk| disk.path.clone());
        if defines {
            // A file of the copy may be a backing file again.
            let unused = newer.filter(|path| self.facts.files.iter().all(|file| file.path != *path));
            self.plan.notes.extend(unused.map(|path| Note::DiskUnused { path, guest: guest.clone() }));
            return Ok(true);
        }
        // The disks stay as they are, so the present definition is the one that fits them.
        if self.request.kind == Kind::Registration {
            return Ok(true);
        }
        let restored: Vec<&Disk> = definition.disks.iter().filter(|disk| self.action_for(&disk.path).is_some()).collect();
        let unattached: Vec<&Disk> = restored.iter().copied().filter(|disk| !present.writes(&disk.path)).collect();
        for disk in &unattached {
            let path = disk.path.clone();
            let has_other_layers = present.backing_files.contains(&path) || newer.clone().any(|disk| self.changes(&disk));
            let would_mix = has_other_layers && (self.request.replaces || self.changes(&path));
            if self.request.registers || would_mix {
                let is_overridden = would_mix && self.request.overrides.ignores_overlays;
                self.refuse_unless(is_overridden, Cause::OtherDisks { path, guest: guest.clone() })?;
            } else {
                self.plan.notes.push(Note::DiskNotAttached { path, guest: guest.clone() });
            }
        }
        let fits = unattached.len() < restored.len();
        if fits {
            self.plan.notes.extend(newer.map(|path| Note::NewerDisk { path, guest: guest.clone() }));
        }
        Ok(fits)
    }

    /// The firmware state is treated like a disk, because the keys in it must match the data.
    fn decide_firmware(&mut self, index: usize, may_replace: bool) -> Result<(), Cause> {
        let definition = &self.definitions[index];
        if definition.lacks_firmware && may_replace {
            self.plan.notes.push(Note::NoFirmware { guest: self.identity(index).name.clone() });
        }
        for firmware in &definition.firmware {
            let is_due = match firmware.presence {
                Presence::Absent => may_replace || self.request.registers,
                Presence::Same | Presence::Uncopied => false,
                Presence::Different => may_replace && self.applies(Rule::Firmware),
            };
            if !is_due {
                continue;
            }
            let path = firmware.path.clone();
            if let Some(other) = self.others().find(|guest| guest.firmware.iter().any(|own| path.starts_with(own))) {
                return Err(Cause::FirmwareTaken { path, guest: name_of(other) });
            }
            if firmware.is_unusual {
                return Err(Cause::UnusualFirmwarePath { path });
            }
            self.plan.steps.push(Step::InstallFirmware { definition: index, path });
        }
        Ok(())
    }

    /// The rules count as a part of the definition. They are installed first, so that the guest is never without them.
    fn decide_firewall(&mut self, index: usize, defines: bool) {
        let name = self.identity(index).name.clone();
        let presence = self.definitions[index].firewall;
        let may_install = if presence == Some(Presence::Absent) { self.request.registers } else { defines };
        match presence {
            None | Some(Presence::Same) => {}
            Some(Presence::Uncopied) => self.plan.notes.push(Note::OtherFirewall { guest: name, is_saved: false }),
            Some(_) if may_install => self.plan.steps.push(Step::InstallFirewall { definition: index, name }),
            Some(_) => self.plan.notes.push(Note::OtherFirewall { guest: name, is_saved: true }),
        }
    }

    /// A snapshot from before the copy has its data in the copy. No checkpoint survives, because its bitmap is set back with its disk.
    fn note_stale_records(&mut self, guest: &PresentGuest) {
        let is_stale = |record: &&PlatformRecord| !matches!(record, PlatformRecord::Snapshot(_, time) if *time < self.facts.time_seconds);
        let note = |record: &PlatformRecord| Note::StaleRecord { guest: guest.identity.clone(), record: record.clone() };
        self.plan.notes.extend(guest.records.iter().filter(is_stale).map(note));
    }

    /// Looks at the finished plan from the side of each guest that it affects.
    fn decide_guest(&mut self, index: usize) -> Result<(), Cause> {
        let guest = &self.facts.guests[index];
        let name = name_of(guest);
        let own_definition = self.subjects.iter().position(|subject| *subject == Some(index));
        let is_subject = own_definition.is_some();
        // A template or a shared disk that merely reappears does not set its other users back.
        let affects = |file: &&File| match self.action_for(&file.path) {
            Some(Action::Replace) => guest.uses(&file.path),
            Some(Action::Create) => guest.writes(&file.path),
            _ => false,
        };
        let changed: Vec<&File> = self.facts.files.iter().filter(affects).collect();
        let is_reconfigured = self.plan.steps.iter().any(|step| match step {
            Step::InstallFirmware { definition, .. } | Step::Define { definition, .. } => Some(*definition) == own_definition,
            Step::Rebase { image, .. } => guest.uses(image),
            Step::InstallFirewall { .. } | Step::RenewGenerationId { .. } => false,
        });
        // It may have run on the other host since this one has saved its memory.
        let returns = is_subject && self.request.kind == Kind::Registration && self.request.replaces && !guest.other_hosts.is_empty();
        let has_outdated_memory = returns && guest.saved_memory == Some(SavedMemory::Here);
        if changed.is_empty() && !is_reconfigured && !has_outdated_memory {
            return Ok(());
        }
        if !guest.is_defined() {
            if self.definitions.is_empty() {
                self.plan.notes.push(Note::Undefined { guest: name });
            } else if !is_subject && !guest.is_recovered_too {
                // It may have moved to a host that has not reported it yet.
                self.plan.notes.extend(changed.iter().map(|file| Note::DiskOfUndefined { path: file.path.clone(), guest: name.clone() }));
            }
            return Ok(());
        }
        if self.request.kind == Kind::Undelete {
            return Ok(());
        }
        if let Some(host) = guest.running_on.clone().filter(|_| is_subject) {
            return Err(Cause::Running { guest: name, host });
        }
        if let Some(task) = guest.lock.clone().filter(|_| is_subject) {
            return Err(Cause::Locked { guest: name, task });
        }
        if let Some(place) = guest.saved_memory.clone().filter(|_| self.applies(Rule::SavedMemory)) {
            self.refuse_unless(self.request.overrides.ignores_saved_memory, Cause::SavedMemory { guest: guest.identity.clone(), place })?;
        }
        let is_whole = self.definitions.is_empty() && guest.firmware.is_empty() && guest.disks.iter().all(|disk| self.changes(&disk.path));
        let is_evident = is_whole && self.facts.files.len() == 1;
        if !is_subject && !guest.is_recovered_too && !is_evident {
            self.plan.notes.extend(changed.iter().map(|file| Note::DiskChanges { path: file.path.clone(), guest: name.clone() }));
        }
        let is_redefined = own_definition.is_some_and(|own| self.plan.standings[own] == Standing::Registered);
        // A guest that loses an overlay writes to its base again.
        let writes_to_base = |own: usize| self.definitions[own].disks.iter().any(|disk| guest.backing_files.contains(&disk.path));
        let loses_overlay = is_redefined && own_definition.is_some_and(writes_to_base);
        if !changed.is_empty() || loses_overlay {
            self.note_stale_records(guest);
        }
        if guest.has_generation_id && !changed.is_empty() && !is_redefined {
            self.plan.steps.push(Step::RenewGenerationId { guest: index, name });
        }
        Ok(())
    }
}

//! Keeps what a recovery replaces, and applies the steps that follow its files.

use super::adaptation::Adapted;
use super::configuration;
use super::installing::{write_cluster_file, write_firmware};
use super::outcome::{Outcome, Registration};
use super::planning::Recovery;
use super::relocation::random_uuid;
use super::stored::describe;
use super::stored_state::stored_state;
use crate::domains::forget_left_images;
use crate::firmware::Firmware;
use crate::guest::{Guest, GuestId};
use crate::host::{read_file, replace};
use crate::owners::Sighting;
use crate::owners::census::ids_of;
use crate::owners::register::Register;
use crate::proxmox::firewall_file;
use crate::store::directory::{DEFINITION_SUFFIX, Directory, key, lock};
use crate::store::hosts::{Hosts, Members, Report};
use crate::store::instants::Instant;
use crate::store::versions::{History, Origin};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::images::{HEAD_BYTES, rebased_header};
use luna_client::progress;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::names::snapshot_path;
use luna_client::snapshots::rollback::keep_content;
use luna_client::snapshots::users::require_unused;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::description::FIREWALL_SUFFIX;
use luna_recovery::{Action, Kind, Role, Standing, Step};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The copy is hidden, so that no job takes it for a file of the VM.
const COPY_PREFIX: &str = ".restored-";

fn rebase(image: &Path, backing_file: &Path) -> Result<()> {
    require_unused(image)?;
    let file = File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(image)?;
    let mut head = Vec::new();
    (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
    file.write_all_at(&rebased_header(&head, backing_file).context("its header has changed")?, 0)?;
    Ok(file.sync_all()?)
}

fn touch(path: &Path) -> Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    Ok(utimensat(CWD, path, &Timestamps { last_access: now, last_modification: now }, AtFlags::SYMLINK_NOFOLLOW)?)
}

impl Recovery {
    fn replaced_files(&self) -> impl Iterator<Item = &luna_recovery::File> {
        self.facts.files.iter().zip(&self.plan.actions).filter(|(_, action)| **action == Action::Replace).map(|(file, _)| file)
    }

    /// Takes a snapshot of each guest whose disks are about to be replaced, so that `luna vm rollback` can undo the recovery. Returns
    /// the occasion for [`keep_content`], which has a number if the name was taken.
    pub fn keep_present_state(&self, occasion: &str) -> Result<String> {
        let (Some(volume), Some(store)) = (&self.site.volume, self.site.store()) else { return Ok(occasion.to_owned()) };
        let is_replaced = |path: &Path| self.replaced_files().any(|file| file.path == path);
        let mut subjects = Vec::new();
        for subject in self.definitions.iter().filter_map(|adapted| adapted.subject) {
            let guest = &self.facts.guests[subject];
            let is_own = |path: &&PathBuf| is_replaced(path) || !self.is_used_by_other(subject, path);
            let is_restored = |path: &&PathBuf| self.facts.files.iter().any(|file| file.path == **path && file.role == Role::Own);
            let layers = guest.disks.iter().map(|disk| &disk.path).chain(guest.backing_files.iter().filter(is_restored));
            let is_image = |path: &&PathBuf| volume.locate(path).is_some() && matches!(is_snapshot(path), Ok(false));
            let images: Vec<PathBuf> = layers.filter(is_own).filter(is_image).cloned().collect();
            let replaces_state =
                |step: &Step| matches!(step, Step::Define { .. } | Step::InstallFirmware { .. } | Step::InstallFirewall { .. });
            let is_reconfigured = guest.is_here && self.plan.steps.iter().any(replaces_state);
            let is_set_back = is_reconfigured || images.iter().any(|image| is_replaced(image));
            subjects.extend((is_set_back && !images.is_empty()).then_some((&self.known[subject], images)));
        }
        let is_free = |occasion: &String| {
            let mut images = subjects.iter().flat_map(|(_, images)| images);
            images.all(|image| snapshot_path(image, format!("before-{occasion}")).symlink_metadata().is_err())
        };
        let numbered = (2..u32::MAX).map(|number| format!("{occasion}-{number}"));
        let occasion = [occasion.to_owned()].into_iter().chain(numbered).find(is_free).context("no name for a snapshot is free")?;
        for (guest, images) in subjects {
            images.iter().try_for_each(|image| keep_content(image, &occasion).map(drop))?;
            let Some(saved) = guest.description.clone() else { continue };
            let local = describe(&self.site, guest);
            let _lock = lock(&store)?;
            let history = History::read(Directory::of(&store, &saved))?;
            let Ok((description, state)) = local.map_or_else(|| stored_state(&store, &history, &saved).map(|state| (saved, state)), Ok)
            else {
                continue;
            };
            let name = format!("before-{occasion}");
            history.add_instant(
                &store.root,
                Instant { is_undo: true, ..Instant::new(&store.root, &name, &description, &images)? },
                &state,
            )?;
            let caveat = if self.facts.was_begun { "; the unfinished command may have changed a part of it already" } else { "" };
            progress::notice(format!(
                "guest {} is kept as the snapshot {name}, to which 'luna vm rollback --at' returns{caveat}",
                description.name()
            ));
        }
        Ok(occasion)
    }

    /// What [`Self::finish`] would do. It prints the warnings.
    pub fn preview(&self) -> Outcome {
        let register = |(adapted, state): (&Adapted, &Standing)| Registration {
            guest: adapted.guest.identity().name,
            state: *state,
            definition: adapted.saved.file.path.clone(),
        };
        let warnings: Vec<String> = self.plan.notes.iter().map(ToString::to_string).collect();
        warnings.iter().for_each(progress::warn);
        let describe = |disk: &PathBuf| format!("its disk {} does not exist; restore it, create it or detach it", escaped(disk));
        Outcome {
            guests: self.definitions.iter().zip(&self.plan.standings).map(register).collect(),
            steps: self.plan.steps.iter().map(ToString::to_string).collect(),
            warnings,
            defects: self.plan.missing_disks.iter().filter(|disk| !disk.exists()).map(describe).collect(),
        }
    }

    /// Applies the steps. The files must be in place and durable.
    pub fn finish(&self) -> Result<Outcome> {
        held_locks::require_all()?;
        let mut outcome = self.preview();
        // A full volume must not keep a guest from starting.
        let warn = |error: anyhow::Error| progress::warn(format!("cannot record the recovery on the volume: {}", one_line(&error)));
        (0..outcome.guests.len()).for_each(|index| self.update_store(index).unwrap_or_else(warn));
        for (step, sentence) in self.plan.steps.iter().zip(&mut outcome.steps) {
            if let Some(kept) = self.apply(step).with_context(|| format!("this step has failed: {step}"))? {
                *sentence += &format!("; the previous one is {}", escaped(kept));
            }
        }
        for (adapted, registration) in self.definitions.iter().zip(&mut outcome.guests) {
            self.report_host(adapted, registration.state).and_then(|()| self.copy_definition(adapted, registration)).unwrap_or_else(warn);
            if registration.state != Standing::Unknown {
                self.site.host.refresh_pools(&adapted.guest).unwrap_or_else(|error| progress::warn(one_line(&error)));
            }
        }
        Ok(outcome)
    }

    fn history(&self, store: &JobStore, adapted: &Adapted) -> Result<History> {
        History::read(match adapted.subject.and_then(|subject| self.known[subject].description.as_ref()) {
            Some(description) => Directory::of(store, description),
            None => Directory::with_key(store, &key(&adapted.guest.id, adapted.guest.uuid.as_deref())),
        })
    }

    fn archive(&self, adapted: &Adapted, suffix: &str, old: &[u8], new: &[u8]) -> Result<PathBuf> {
        let store = self.site.store().context("only root can replace it")?;
        let _lock = lock(&store)?;
        self.history(&store, adapted)?.archive(suffix, old, new)
    }

    /// Whether a guest of this Proxmox VE cluster has the uid of this restored one.
    fn is_uid_taken(&self, guest: &Guest) -> bool {
        let uid = guest.sighting().uid;
        uid.is_some() && self.known.iter().filter_map(|known| known.local.as_ref()).any(|other| other.sighting().uid == uid)
    }

    /// Returns where it has kept what it has replaced.
    fn apply(&self, step: &Step) -> Result<Option<PathBuf>> {
        let host = &self.site.host;
        match step {
            Step::Rebase { image, backing_file } => rebase(image, backing_file).map(|()| None),
            Step::InstallFirmware { definition, path } => {
                let adapted = &self.definitions[*definition];
                let suffix = &adapted.suffixes[path];
                let content = &adapted.saved.firmware[suffix];
                let kept = read_file(path)?.map(|old| self.archive(adapted, suffix, &old, content)).transpose()?;
                write_firmware(path, content).map(|()| kept)
            }
            Step::InstallFirewall { definition, .. } => {
                let adapted = &self.definitions[*definition];
                let path = firewall_file(host, &adapted.guest.id);
                let rules = &adapted.saved.firmware[FIREWALL_SUFFIX];
                let kept = read_file(&path)?.map(|old| self.archive(adapted, FIREWALL_SUFFIX, &old, rules)).transpose()?;
                // On any other host than a Proxmox VE node, the write fails.
                let _ = std::fs::create_dir(path.with_file_name(""));
                write_cluster_file(&path, rules).map(|()| kept)
            }
            Step::Define { definition, .. } => {
                let adapted = &self.definitions[*definition];
                let guest = &adapted.guest;
                let mut content = guest.with_generation_id(&random_uuid()).unwrap_or_else(|| guest.configuration.clone());
                let Some(present) = adapted.subject.and_then(|subject| self.known[subject].local.as_ref()) else {
                    if self.is_uid_taken(guest) {
                        content = configuration::without_identity(&content);
                    }
                    return host.define(guest, &content).map(|()| None);
                };
                if matches!(guest.id, GuestId::Proxmox(_)) {
                    content = configuration::with_snapshots_of(&content, &present.configuration);
                    if present.sighting().uid.is_some() || self.is_uid_taken(guest) {
                        content = configuration::with_identity_of(&content, &present.configuration);
                    }
                }
                let kept = self.archive(adapted, DEFINITION_SUFFIX, &present.configuration, &content)?;
                host.redefine(present, &content).map(|()| Some(kept))
            }
            Step::RenewGenerationId { guest, .. } => {
                let present = self.known[*guest].local.as_ref().context("it is not defined here")?;
                host.redefine(present, &present.with_generation_id(&random_uuid()).context("it has none")?).map(|()| None)
            }
        }
    }

    /// Records that this host has the guest and its current state, so that the next change of that counts as a routine one.
    fn report_host(&self, adapted: &Adapted, standing: Standing) -> Result<()> {
        let guest = &adapted.guest;
        let is_taken_over = self.site.request.replaces || !self.plan.steps.is_empty();
        let is_here = standing == Standing::Registered || adapted.subject.is_some_and(|subject| self.facts.guests[subject].is_here);
        let is_running = adapted.subject.is_some_and(|subject| self.facts.guests[subject].running_on.is_some());
        let is_news = is_taken_over && is_here && !is_running && matches!(guest.id, GuestId::Libvirt(_));
        let (true, Some(volume), Some(store)) = (is_news, &self.site.volume, self.site.store()) else { return Ok(()) };
        let members = Members::of(&store.root)?;
        let on_host = Firmware::read(volume, guest, true).on_host;
        let report = Report { has_saved_memory: self.site.host.has_managed_save(&guest.id), ..Report::default() };
        let _lock = lock(&store)?;
        let mut history = self.history(&store, adapted)?;
        for file in on_host.into_iter().filter(|file| adapted.saved.firmware.get(&file.suffix) == Some(&file.content)) {
            history.record(&file.suffix, &file.content, Origin { host: members.own.clone(), instance: file.instance }, true)?;
        }
        Hosts::update(&store, |hosts| hosts.take_over(key(&guest.id, guest.uuid.as_deref()), &members, report))
    }

    /// This host may fail before the service has noticed the recovery. The next one must then get the state that matches the disks.
    fn update_store(&self, index: usize) -> Result<()> {
        let Some(store) = self.site.store() else { return Ok(()) };
        let adapted = &self.definitions[index];
        let guest = &adapted.guest;
        let standing = self.plan.standings[index];
        let request = self.site.request;
        let mut actions = self.facts.files.iter().zip(&self.plan.actions);
        let is_set_back =
            request.replaces || self.facts.was_begun || actions.any(|(file, action)| file.role == Role::Own && *action != Action::Keep);
        let is_other_guest = standing == Standing::Different && adapted.subject.is_none();
        if !is_set_back || is_other_guest || request.kind == Kind::Registration {
            return Ok(());
        }
        forget_left_images(&store, &key(&guest.id, guest.uuid.as_deref()));
        self.record_owner(&store, index)?;
        let _lock = lock(&store)?;
        let mut history = self.history(&store, adapted)?;
        let description = adapted.subject.and_then(|subject| self.known[subject].description.as_ref());
        for (suffix, content) in &adapted.saved.firmware {
            history.keep(suffix, content)?;
            // Otherwise, the service would take the copy beside the disks, or the unsaved state of another host, for the newer one.
            let Some(copy) = description.map(|guest| store.root.join(guest.definition.with_added_extension(suffix))) else { continue };
            match read_file(&copy)? {
                None => {}
                Some(old) if old == *content => touch(&copy)?,
                Some(old) => {
                    history.archive(suffix, &old, content)?;
                    replace(&copy, content, None)?;
                }
            }
        }
        if standing == Standing::Different { Ok(()) } else { history.keep(DEFINITION_SUFFIX, &guest.configuration) }
    }

    /// The number of the copy passes to the restored images, which may be new files.
    fn record_owner(&self, store: &JobStore, index: usize) -> Result<()> {
        let adapted = &self.definitions[index];
        let Some(volume) = self.site.volume.as_ref().filter(|_| self.site.request.kind != Kind::NewVm) else { return Ok(()) };
        let disks = self.facts.definitions[index].disks.iter().map(|disk| disk.path.clone());
        let images = ids_of(disks.filter(|path| path.is_absolute() && volume.locate(path).is_some()));
        let sighting = Sighting { images, ..adapted.guest.sighting() };
        let planned = self.facts.definitions[index].owner;
        let enter = |register: &mut Register| {
            let number = planned.filter(|number| register.knows(*number)).unwrap_or_else(|| register.resolve(adapted.carried, &sighting));
            register.enter(number, sighting.clone());
        };
        Register::update(store, enter).map(drop)
    }

    /// The service replaces the file beside the disks with the platform's definition.
    fn copy_definition(&self, adapted: &Adapted, registration: &mut Registration) -> Result<()> {
        let path = &registration.definition;
        let content = &adapted.guest.configuration;
        let needs_copy = match registration.state {
            _ if matches!(self.site.request.kind, Kind::Rollback | Kind::Registration) || self.site.is_cloning() => false,
            Standing::Unchanged => false,
            Standing::Different => true,
            Standing::Unknown | Standing::Registered => {
                self.replaced_files().next().is_some() || read_file(path)?.as_ref() != Some(content)
            }
        };
        if needs_copy {
            let copy = path.with_file_name(format!("{COPY_PREFIX}{}", adapted.guest.id.file_name()));
            replace(&copy, content, None).with_context(|| format!("cannot write {}", escaped(&copy)))?;
            registration.definition = copy;
        }
        Ok(())
    }
}

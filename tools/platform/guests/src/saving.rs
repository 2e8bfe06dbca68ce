//! Saves the definitions of guests beside their disks, each with its description and the state of its firmware.
//!
//! Invariants:
//! - Only an earlier file of the same guest is replaced, atomically, and never while a restore writes that guest.
//! - A libvirt domain can be defined on many hosts. The one that runs it decides; while none does, the newest definition wins.
//! - The state of the firmware is in its [`History`] before its copy is replaced. If it cannot be kept there, the copy stays.
//! - A description outlives its definition, because a transient domain has none while it is stopped.
//! - The hosts take turns under a lock, and read all that is outside the volume before they take it.

use crate::domains::{Domain, Keeper};
use crate::drafts::{Draft, Drafter, Request};
use crate::firmware::{HostFile, NVRAM_SUFFIX};
use crate::guest::{Guest, GuestId, INTERIM_EXTENSION};
use crate::host::{Host, modified, read_file, replace};
use crate::libvirt::{View, definition_file};
use crate::owners::census::{Census, Extent};
use crate::owners::vacancy::Presence;
use crate::platforms::{self, Volume};
use crate::proxmox::Storages;
use crate::store::directory::{DEFINITION_SUFFIX, Directory, key, key_of, lock};
use crate::store::hosts::{Hosts, Members, Report};
use crate::store::versions::{History, Origin};
use crate::{placement, sharing};
use anyhow::{Context, Error, Result, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::attribute::hosts_that_write;
use luna_client::snapshots::users::openers;
use luna_client::{concurrent, progress};
use luna_control::disks::HostUse;
use luna_ha_core::{Images, Starter, check};
use luna_inventory::vms::description::DescribedDisk;
use luna_inventory::vms::{Catalog, Description, Inventory};
use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

struct Saver<'a> {
    host: &'a Host,
    request: &'a Request<'a>,
    volume: Volume,
    /// The guests that this host knows.
    known: BTreeSet<GuestId>,
    members: OnceCell<Members>,
}

impl Host {
    /// Saves the definitions that this host knows, and updates the catalog of the volume. A failure concerns only its own guest.
    pub fn save_definitions(&self, request: &Request<'_>) -> Vec<Error> {
        let mut errors = Vec::new();
        let only = request.only.and_then(|description| GuestId::of_file(&description.definition));
        let guests = platforms::guests(self, View::Defined, only.as_ref(), &mut errors);
        if guests.is_empty() && request.found.is_empty() && request.only.is_none() {
            return errors;
        }
        let known = guests.iter().map(|guest| guest.id.clone()).collect();
        let saved = Volume::new(&request.store.root)
            .and_then(|volume| Saver { host: self, request, volume, known, members: OnceCell::new() }.run(guests, &mut errors));
        errors.extend(saved.context("cannot save the definitions of the guests").err());
        errors
    }
}

impl Saver<'_> {
    fn path(&self, relative: &Path) -> PathBuf {
        self.volume.root.join(relative)
    }

    fn run(&self, guests: Vec<Guest>, errors: &mut Vec<Error>) -> Result<()> {
        let store = self.request.store;
        if self.request.skips_unchanged && guests.iter().all(|guest| self.is_saved(guest)) {
            return Ok(());
        }
        let earlier = self.with_found(Catalog::stored(store)?);
        let drafter = Drafter { request: self.request, volume: &self.volume };
        let has_all_guests = errors.is_empty() && self.request.only.is_none();
        let extent = if has_all_guests { Extent::All } else { Extent::Some };
        let (register, numbers) = Census::new(store, &earlier, extent)?.take(store, &self.volume, &guests)?;
        let mut presence = Presence::new(self.host, self.request, register, &numbers, errors);
        let earlier = presence.with_numbers(&earlier);
        let defined = has_all_guests.then(|| guests.iter().map(|guest| key(&guest.id, guest.uuid.as_deref())).collect());
        let mut drafts: Vec<Draft> =
            guests.into_iter().zip(numbers).filter_map(|(guest, number)| drafter.draft(guest, number, &earlier)).collect();
        if drafts.is_empty() && earlier.is_empty() {
            return Ok(());
        }
        let _lock = lock(store)?;
        errors.extend(self.save_reports(&drafts, defined.as_ref(), &earlier).context("cannot record which guests this host has").err());
        // A guest whose former name another one has taken moves aside first. Its own new name may not be free yet either.
        let wanted: BTreeSet<PathBuf> = drafts.iter().map(|draft| draft.description.definition.clone()).collect();
        let is_in_the_way = |draft: &mut Draft| {
            let previous = drafter.position(&draft.guest.id, &draft.description, &earlier).map(|index| &earlier[index].definition);
            previous.is_some_and(|previous| *previous != draft.description.definition && wanted.contains(previous))
        };
        let mut renamed: Vec<Draft> = drafts.extract_if(.., is_in_the_way).collect();
        if !renamed.is_empty() {
            for draft in &mut renamed {
                draft.description.definition.set_extension(INTERIM_EXTENSION);
            }
            self.save_all(&drafter, &renamed, &mut presence, errors)?;
            for draft in &mut renamed {
                draft.description.definition.set_file_name(draft.guest.id.file_name());
            }
        }
        renamed.append(&mut drafts);
        self.save_all(&drafter, &renamed, &mut presence, errors)
    }

    /// Whether the volume has the description, the definition and the firmware state of the only guest as they are now.
    fn is_saved(&self, guest: &Guest) -> bool {
        let Some((saved, number)) = self.request.only.and_then(|saved| Some((saved, saved.owner?))) else { return false };
        let drafter = Drafter { request: self.request, volume: &self.volume };
        let Some(Draft { description, firmware, .. }) = drafter.draft(guest.clone(), number, std::slice::from_ref(saved)) else {
            return false;
        };
        let Description { source, directories, copies, borrowed, .. } = saved.clone();
        let has = |copy: &Path, content: Option<&Vec<u8>>| self.read_copy(copy).is_ok_and(|found| found.as_ref() == content);
        let has_state = |file: &HostFile| {
            let copy = saved.definition.with_added_extension(&file.suffix);
            saved.copies.contains(&copy) && has(&copy, Some(&file.content))
        };
        *saved == Description { source, directories, copies, borrowed, ..description }
            && self.path(&saved.path()).exists()
            && has(&saved.definition, Some(&guest.configuration))
            && saved.firewall().is_none_or(|copy| has(&copy, guest.firewall.as_ref()))
            && firmware.on_host.iter().all(has_state)
    }

    fn save_all(&self, drafter: &Drafter<'_>, drafts: &[Draft], presence: &mut Presence<'_>, errors: &mut Vec<Error>) -> Result<()> {
        let store = self.request.store;
        let stored = Catalog::stored(store)?;
        let mut saved = self.reread(self.with_found(stored.clone()));
        // An interrupted rename leaves two descriptions of one guest. The first is the older one, so the rename is repeated.
        let mut identities = BTreeSet::new();
        saved.retain(|description| description.uuid.clone().is_none_or(|uuid| identities.insert((uuid, description.source.clone()))));
        let inventory = Inventory::of(store)?;
        let numbered = presence.with_numbers(&saved);
        let mut all = numbered.clone();
        let mut updated = BTreeSet::new();
        for draft in drafts {
            let index = drafter.position(&draft.guest.id, &draft.description, &numbered).filter(|index| !updated.contains(index));
            match self.save(draft, index.map(|index| &numbered[index]), &all, &inventory) {
                Ok(None) => {}
                Ok(Some(description)) => {
                    updated.insert(index.unwrap_or(all.len()));
                    match index {
                        Some(index) => all[index] = description,
                        None => all.push(description),
                    }
                }
                Err(error) => {
                    let home = escaped(self.path(draft.description.home()));
                    errors.push(error.context(format!("cannot save the configuration of {} in {home}", draft.guest.id)));
                }
            }
        }
        let hosts = Hosts::read(store)?;
        presence.mark_vacated(&mut all, &hosts, &self.members()?.own);
        sharing::assign_borrowed(&mut all, &saved, |guest| hosts.is_undefined(&key_of(guest)));
        if all != stored || self.request.only.is_none() {
            placement::assign(&self.volume, &mut all, |index| self.request.only.is_none() || updated.contains(&index));
        }
        for (index, description) in all.into_iter().enumerate() {
            let previous = saved.get(index);
            let exists = || self.path(&description.path()).exists();
            // Only its own guest brings back a description that is gone.
            let is_settled = match (updated.contains(&index), previous == Some(&description)) {
                (true, is_unchanged) => is_unchanged && exists(),
                (false, is_unchanged) => is_unchanged || !exists(),
            };
            if is_settled || inventory.require_restored(&description).is_err() {
                continue;
            }
            match self.publish(&description, previous) {
                Ok(()) if previous.is_some() => saved[index] = description,
                Ok(()) => saved.push(description),
                Err(error) => errors.push(error.context(format!("cannot write {}", escaped(self.path(&description.path()))))),
            }
        }
        if saved == stored { Ok(()) } else { Catalog::store(store, &saved) }
    }

    fn with_found(&self, mut descriptions: Vec<Description>) -> Vec<Description> {
        let known: BTreeSet<PathBuf> = descriptions.iter().map(Description::path).collect();
        let unknown = self.request.found.iter().filter(|found| !known.contains(&found.path()) && self.path(&found.path()).exists());
        descriptions.extend(unknown.cloned());
        descriptions
    }

    /// A restore or a failback may have replaced a description, and an administrator may have deleted it.
    fn reread(&self, descriptions: Vec<Description>) -> Vec<Description> {
        if self.request.only.is_some() {
            return descriptions;
        }
        let Self { volume, known, .. } = self;
        let reread = |listed: Description| {
            let path = volume.root.join(listed.path());
            volume.locate(&path).filter(|real| *real == listed.path())?;
            let is_defined = GuestId::of_file(&listed.definition).is_some_and(|id| known.contains(&id));
            Description::read(&volume.root, &path).or_else(|| (is_defined || path.try_exists().unwrap_or(true)).then_some(listed))
        };
        concurrent::map(descriptions, reread).into_iter().flatten().collect()
    }

    /// Saves all files but the description, which it returns. `None` if the volume is more current than this host.
    fn save(
        &self,
        draft: &Draft,
        previous: Option<&Description>,
        all: &[Description],
        inventory: &Inventory,
    ) -> Result<Option<Description>> {
        let guest = &draft.guest;
        let mut description = draft.description.clone();
        let versions = || [&draft.description].into_iter().chain(previous);
        let disks = versions().flat_map(|version| &version.disks).filter(|disk| disk.path.is_some());
        let is_present = |disk: &DescribedDisk| disk.layers.first().is_none_or(|image| self.path(&image.path).symlink_metadata().is_ok());
        // Files beside the disks of a lost VM would be in the way of its restore.
        let has_disk = disks.clone().any(is_present) || disks.count() == 0;
        if !has_disk || !self.path(description.home()).exists() || versions().any(|version| inventory.require_restored(version).is_err()) {
            return Ok(None);
        }
        let path = self.path(&description.definition);
        let is_taken = all.iter().any(|other| other.definition == description.definition && Some(other) != previous);
        ensure!(
            !is_taken,
            "another guest with that name has disks there; rename one, or delete {}",
            escaped(self.path(&description.path()))
        );
        let content = read_file(&path);
        // After a failover, this site may have a Proxmox VE guest of its own with the same ID.
        let may_be_namesake = guest.uuid.is_none() && description.disks.iter().all(|disk| disk.path.is_none());
        if may_be_namesake && previous.is_some_and(|previous| previous.owner != description.owner) {
            return Ok(None);
        }
        let is_unchanged = matches!(&content, Ok(Some(bytes)) if *bytes == guest.configuration);
        let is_free = is_unchanged || matches!(content, Ok(None)) || self.host.read_configuration(&path, &Storages::default()).is_some();
        ensure!(is_free, "{} is something else; rename it", escaped(&path));
        let is_in_use = LazyCell::new(|| {
            let images: BTreeSet<&Path> = versions().flat_map(Description::images).collect();
            let is_shared = |image: &Path| all.iter().any(|other| Some(other) != previous && other.images().any(|own| own == image));
            let has_own = images.iter().any(|image| !is_shared(image));
            images.iter().filter(|image| !has_own || !is_shared(image)).any(|image| self.is_written(image))
        });
        let decides = guest.is_running || matches!(guest.id, GuestId::Proxmox(_));
        let may_replace = |is_newer: bool| {
            let wins_by_date = || is_newer && !*is_in_use;
            decides || wins_by_date()
        };
        let changed = modified(&definition_file(self.host, &guest.id));
        if previous.is_none() && !decides && self.is_behind_store(draft, changed)? {
            return Ok(None);
        }
        if is_unchanged {
            // The same definition leads nowhere on a host that has the volume at another path.
            let is_astray = !guest.is_running && description.disks.iter().all(|disk| disk.path.is_none());
            let differs = |old: &Description| old.disks != description.disks || old.missing != description.missing;
            if is_astray || previous.is_some_and(differs) && !may_replace(true) {
                return Ok(None);
            }
        } else {
            let saved_time = previous.and_then(|previous| modified(&self.path(&previous.definition))).or_else(|| modified(&path));
            let has_interim_name =
                previous.is_some_and(|previous| previous.definition == description.definition.with_extension(INTERIM_EXTENSION));
            if saved_time.is_none() || may_replace(changed > saved_time || has_interim_name) {
                replace(&path, &guest.configuration, date_of_copy(guest, changed))?;
            } else if previous.is_some() || *is_in_use {
                return Ok(None);
            }
        }
        let mut history = History::read(Directory::inherit(self.request.store, previous.unwrap_or(&description), &description)?)?;
        description.copies = self.save_firmware(draft, previous, &mut history, &may_replace)?;
        if let Some(copy) = description.firewall()
            && self.read_copy(&copy)? != guest.firewall
        {
            match &guest.firewall {
                Some(rules) => replace(&self.path(&copy), rules, None)?,
                None => fs::remove_file(self.path(&copy))?,
            }
        }
        if is_unchanged || self.read_copy(&description.definition)?.as_ref() == Some(&guest.configuration) {
            let origin = Origin { host: self.members()?.own.clone(), instance: String::new() };
            history.record(DEFINITION_SUFFIX, &guest.configuration, origin, guest.is_running)?;
        }
        if let Some(previous) = previous.filter(|previous| previous.home() == description.home()) {
            description.source.clone_from(&previous.source);
            description.directories.clone_from(&previous.directories);
        }
        Ok(Some(description))
    }

    /// High availability fills the store before there is any copy beside the disks to compare with.
    fn is_behind_store(&self, draft: &Draft, defined: Option<SystemTime>) -> Result<bool> {
        let history = History::read(Directory::of(self.request.store, &draft.description))?;
        let own = &self.members()?.own;
        let firmware = draft.firmware.on_host.iter().map(|file| (file.suffix.as_str(), &file.content, file.changed));
        let mut files = firmware.chain([(DEFINITION_SUFFIX, &draft.guest.configuration, defined)]);
        let is_from_other_host = |suffix| history.origin(suffix).is_some_and(|origin| origin.host != *own);
        Ok(files.any(|(suffix, content, changed)| is_from_other_host(suffix) && history.has_later(suffix, content, changed)))
    }

    /// The reports of the daemons lag by seconds, in which the last state of a guest that has just stopped would not be saved.
    fn is_written(&self, image: &Path) -> bool {
        let path = self.path(image);
        if hosts_that_write(std::slice::from_ref(&path)).is_empty() {
            return false;
        }
        let Some(users) = path.metadata().ok().and_then(|metadata| openers(&self.volume.root, metadata.ino()).ok()) else { return true };
        // A daemon cannot see every process. On this host, libvirt has just said that the guest is stopped.
        let is_own = |user: &HostUse| self.members().is_ok_and(|members| members.own == user.host);
        let may_write = |user: &HostUse| !is_own(user) || user.processes.iter().any(|process| process.writable);
        !users.unknown_hosts.is_empty() || users.hosts.iter().any(may_write)
    }

    /// Returns the copies. Those that another host has made stay, and follow a definition that is renamed.
    fn save_firmware(
        &self,
        draft: &Draft,
        previous: Option<&Description>,
        history: &mut History,
        may_replace: &dyn Fn(bool) -> bool,
    ) -> Result<BTreeSet<PathBuf>> {
        let copy_of = |suffix: &str| PathBuf::from(format!("{}.{suffix}", draft.description.definition.display()));
        // Earlier releases have saved the variables, but no description.
        let mut earlier = BTreeMap::from([(NVRAM_SUFFIX, copy_of(NVRAM_SUFFIX))]);
        for copy in previous.iter().flat_map(|previous| &previous.copies) {
            earlier.extend(copy.to_str().and_then(|name| name.rsplit_once(".xml.")).map(|(_, suffix)| (suffix, copy.clone())));
        }
        let exists = |copy: &Path| self.path(copy).symlink_metadata().is_ok();
        // An interrupted run may have renamed some of them already.
        earlier.retain(|suffix, old| exists(old) || exists(&copy_of(suffix)));
        let mut copies = BTreeSet::new();
        for (suffix, old) in earlier {
            let copy = copy_of(suffix);
            if copy != old && exists(&old) {
                if let Some(leftover) = self.read_copy(&copy)? {
                    history.keep(suffix, &leftover)?;
                }
                fs::rename(self.path(&old), self.path(&copy))?;
            }
            copies.insert(copy);
        }
        for file in &draft.firmware.on_host {
            let copy = copy_of(&file.suffix);
            self.save_state(&draft.guest, file, &copy, history, may_replace)?;
            copies.insert(copy);
        }
        Ok(copies)
    }

    fn read_copy(&self, copy: &Path) -> Result<Option<Vec<u8>>> {
        let path = self.path(copy);
        read_file(&path).with_context(|| format!("cannot read {}", escaped(&path)))
    }

    fn save_state(
        &self,
        guest: &Guest,
        file: &HostFile,
        copy: &Path,
        history: &mut History,
        may_replace: &dyn Fn(bool) -> bool,
    ) -> Result<()> {
        let path = self.path(copy);
        let saved = self.read_copy(copy)?;
        if let Some(other) = saved.as_ref().filter(|saved| **saved != file.content) {
            history.keep(&file.suffix, other)?;
            if !may_replace(file.changed > modified(&path)) {
                return Ok(());
            }
        }
        if saved.as_ref() != Some(&file.content) {
            replace(&path, &file.content, date_of_copy(guest, file.changed))?;
        }
        let origin = Origin { host: self.members()?.own.clone(), instance: file.instance.clone() };
        if let Some(sentence) = history.record(&file.suffix, &file.content, origin, guest.is_running)? {
            progress::warn(format!("{}: {sentence}", guest.id));
        }
        Ok(())
    }

    fn members(&self) -> Result<&Members> {
        if let Some(members) = self.members.get() {
            return Ok(members);
        }
        let members = Members::of(&self.volume.root)?;
        Ok(self.members.get_or_init(|| members))
    }

    /// Also notes the images of a running domain, whose snapshots libvirt reports to no hook.
    fn report(&self, keeper: &Keeper, name: &str, guest: &Guest) -> Report {
        let is_transient = guest.is_running && !definition_file(self.host, &guest.id).exists();
        let refusal = match Domain::read(self.host, name) {
            Ok(Some(domain)) if guest.is_running => {
                // Without this, the check knows less, but nothing else fails.
                let _ = keeper.note_images(&domain, Images::observe);
                None
            }
            Ok(Some(domain)) => check(None, "", Starter::User, &keeper.facts(&domain, &domain.defined_disks)).err(),
            _ => None,
        };
        Report { has_saved_memory: self.host.has_managed_save(&guest.id), is_transient, is_running: guest.is_running, refusal }
    }

    /// `defined` has the keys of all domains of this host, if all could be read.
    fn save_reports(&self, drafts: &[Draft], defined: Option<&BTreeSet<String>>, earlier: &[Description]) -> Result<()> {
        let members = self.members()?;
        let keeper = Keeper::on(self.host, &self.volume.root, &members.own)?;
        Hosts::update(self.request.store, |hosts| {
            if let Some(defined) = defined {
                hosts.withdraw(&members.own, defined);
                hosts.retain(&earlier.iter().map(key_of).collect());
            }
            for draft in drafts {
                let GuestId::Libvirt(name) = &draft.guest.id else { continue };
                hosts.add(key_of(&draft.description), members, self.report(&keeper, name, &draft.guest));
            }
        })
    }

    fn publish(&self, description: &Description, previous: Option<&Description>) -> Result<()> {
        replace(&self.path(&description.path()), &serde_json::to_vec_pretty(description)?, None)?;
        if let Some(renamed) = previous.filter(|previous| previous.definition != description.definition) {
            // Their directory may be gone.
            for path in [renamed.path(), renamed.definition.clone()].into_iter().chain(renamed.firewall()) {
                let _ = fs::remove_file(self.path(&path));
            }
        }
        Ok(())
    }
}

/// A copy gets the date of its original, which the hosts compare. That of a running guest also supersedes all that exist by now.
fn date_of_copy(guest: &Guest, changed: Option<SystemTime>) -> Option<SystemTime> {
    changed.filter(|changed| !guest.is_running || *changed > SystemTime::now())
}

//! Puts the facts about a copy and its site together, and asks the planner.

use super::adaptation::{Adapted, adapt};
use super::copy::{CopiedFile, SavedGuest, VmCopy};
use super::site::{KnownGuest, Site};
use crate::host::{changed, modified, unix_ms};
use crate::owners::{Owner, Sighting};
use anyhow::Result;
use luna_client::images::{Format, HEAD_BYTES, backing_file, references_in};
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::users::{other_hosts, wait_until_unused};
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::{FileId, resolve_reference};
use luna_recovery::{Action, Facts, File, Kind, Plan, Presence, PresentGuest, Request, Role};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The planned recovery of one VM.
pub struct Recovery {
    /// Its actions are in the order of [`VmCopy::files`].
    pub plan: Plan,
    pub(super) site: Rc<Site>,
    pub(super) facts: Facts,
    /// These two are in the order of the facts.
    pub(super) definitions: Vec<Adapted>,
    pub(super) known: Vec<Rc<KnownGuest>>,
}

fn role_of(file: &CopiedFile, guests: &[SavedGuest]) -> Role {
    let mut saved_files = guests.iter().flat_map(|saved| &saved.description).flat_map(|guest| guest.saved_files().chain(guest.firewall()));
    if saved_files.any(|saved| saved == file.origin) { Role::Saved } else { file.role }
}

/// A raw disk can begin with any header, so only a backing file that a guest has counts.
fn modified_base(site: &Site, copy: &VmCopy<'_>, index: usize, known: &[Rc<KnownGuest>]) -> Option<PathBuf> {
    let time = copy.time?;
    let image = &copy.files[index].path;
    let mut guests = known.iter().map(|guest| &guest.facts);
    let base = match copy.files[index].presence {
        Presence::Different => {
            let guest = guests.find(|guest| guest.uses(image) && !guest.backing_files.is_empty())?;
            Some(site.resolve(&backing_file(image).ok()??)).filter(|base| guest.backing_files.contains(base))?
        }
        // The copy of a whole VM has its backing files.
        Presence::Absent if copy.files.len() == 1 && Format::of_name(image) != Some(Format::Raw) => {
            let references = references_in(&(copy.read)(index, HEAD_BYTES).ok()?, Format::Qcow2);
            let name = &references.iter().find(|reference| !reference.is_written)?.name;
            Some(site.resolve(&resolve_reference(image, name))).filter(|base| guests.any(|guest| guest.uses(base)))?
        }
        _ => return None,
    };
    let is_copied = copy.files.iter().any(|file| file.path == base && file.presence != Presence::Uncopied);
    (!is_copied && modified(&base)? > time).then_some(base)
}

/// An image that has only moved to another guest is still the one of the copy.
fn is_of_successor(site: &Site, image: &Path, owner: &Owner, guests: &[PresentGuest]) -> bool {
    if owner.last_defined.is_none() {
        return false;
    }
    let sighting = Sighting { images: site.images_of(owner), ..owner.sighting.clone() };
    let is_original = FileId::of(image).is_ok_and(|present| sighting.images.contains(&present));
    let number = site.number_for(owner.number, sighting, owner);
    let mut writers = guests.iter().filter(|guest| guest.writes(image)).peekable();
    !is_original && writers.peek().is_some() && writers.all(|guest| guest.owner != number)
}

impl Recovery {
    /// Fails with a [`luna_recovery::Refusal`] if the recovery would go wrong.
    pub fn plan(site: &Rc<Site>, copy: &VmCopy<'_>) -> Result<Self> {
        let request = site.request;
        let saved = copy.saved_guests(&site.host, site.volume.as_ref())?;
        let is_only_copied = matches!(request.kind, Kind::Copy | Kind::View) && !request.replaces;
        let known = if is_only_copied { Vec::new() } else { site.guests()? };
        let paths: BTreeSet<&Path> = copy.files.iter().map(|file| file.path.as_path()).collect();
        // A template that stays as it is can have thousands of clones.
        let at_stake = copy.files.iter().filter(|file| file.role == Role::Own || file.presence == Presence::Different);
        let at_stake = at_stake.map(|file| file.path.as_path()).collect();
        let guests: Vec<PresentGuest> = known.iter().map(|guest| site.facts_of(guest, &at_stake)).collect();
        let describe = |(index, file): (usize, &CopiedFile)| {
            let role = role_of(file, &saved);
            let is_registered = request.kind == Kind::Registration && role == Role::Own;
            let may_change = request.replaces && (file.presence == Presence::Different || is_registered) && role != Role::Saved;
            let mut overlays = Vec::new();
            if may_change {
                site.require_known_overlays(&file.path, &paths)?;
                overlays = site.overlays_of(&file.path, &known);
            }
            overlays.retain(|overlay| !paths.contains(overlay.path.as_path()));
            let modified_base = modified_base(site, copy, index, &known);
            let is_of_successor = file.presence == Presence::Different && is_of_successor(site, &file.path, copy.owner, &guests);
            Ok(File { path: file.path.clone(), role, presence: file.presence, overlays, modified_base, is_of_successor })
        };
        let mut facts = Facts {
            request,
            was_begun: copy.was_begun,
            time_seconds: copy.taken_ms.and_then(|time_ms| u64::try_from(time_ms / 1000).ok()).unwrap_or(0),
            files: copy.files.iter().enumerate().map(describe).collect::<Result<_>>()?,
            references: copy.stray_references(site.volume.as_ref(), &saved)?,
            definitions: Vec::new(),
            guests,
        };
        let mut definitions = Vec::new();
        for guest in saved {
            let (adapted, definition) = adapt(site, copy, guest, &known, &facts.guests)?;
            definitions.push(adapted);
            facts.definitions.push(definition);
        }
        let mut recovery = Self { plan: luna_recovery::plan(&facts)?, site: Rc::clone(site), facts, definitions, known };
        let changes_anything = !recovery.plan.steps.is_empty() || recovery.plan.actions.iter().any(|action| *action != Action::Keep);
        if (changes_anything || request.replaces) && request.kind != Kind::Copy {
            recovery.find_running_subjects()?;
            recovery.plan = luna_recovery::plan(&recovery.facts)?;
        }
        Ok(recovery)
    }

    /// For a single image, which returns to a snapshot, or was deleted. `None` if this host has mounted only a part of its volume.
    pub fn of_image(image: &Path, snapshot: Option<&Path>, request: Request) -> Result<Option<Self>> {
        let Ok((store, path)) = JobStore::holding(image) else { return Ok(None) };
        let site = Rc::new(Site::new(Some(&store.root), dir_of(&path), request)?);
        let presence = if snapshot.is_some() { Presence::Different } else { Presence::Absent };
        let file = CopiedFile { origin: store.relative(&path).into(), path, role: Role::Own, presence };
        let time = snapshot.and_then(changed);
        let taken_ms = time.and_then(unix_ms);
        let owner = &Owner::default();
        let copy = VmCopy { files: vec![file], links: Vec::new(), was_begun: false, time, taken_ms, owner, read: &|_, _| Ok(Vec::new()) };
        Self::plan(&site, &copy).map(Some)
    }

    /// Whether a definition in the copy has this file as a writable disk.
    pub fn is_disk(&self, path: &Path) -> bool {
        self.facts.definitions.iter().flat_map(|definition| &definition.disks).any(|disk| disk.path == path)
    }

    /// Whether another guest that a platform could start has this file too.
    pub(super) fn is_used_by_other(&self, subject: usize, path: &Path) -> bool {
        self.facts.guests.iter().enumerate().any(|(index, guest)| index != subject && guest.is_defined() && guest.uses(path))
    }

    /// Only the open files show that a guest runs on another host. Asking for them takes seconds if it does.
    fn find_running_subjects(&mut self) -> Result<()> {
        let Some(volume) = &self.site.volume else { return Ok(()) };
        for subject in self.definitions.iter().filter_map(|adapted| adapted.subject) {
            let guest = &self.facts.guests[subject];
            let paths = guest.disks.iter().map(|disk| &disk.path).filter(|path| volume.locate(path).is_some() && path.is_file());
            let mut own = paths.filter(|path| guest.running_on.is_none() && !self.is_used_by_other(subject, path));
            if let Some(users) = own.find_map(|path| wait_until_unused(path, false).transpose()).transpose()? {
                let host = other_hosts(&users).unwrap_or_else(|| "this host".to_owned());
                self.facts.guests[subject].running_on = Some(host);
            }
        }
        Ok(())
    }
}

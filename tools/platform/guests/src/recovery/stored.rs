//! Uses the store as the copy: registers a guest from it, and records what belongs to a snapshot.

use super::copy::{CopiedFile, VmCopy};
use super::outcome::Outcome;
use super::planning::Recovery;
use super::site::{KnownGuest, Site};
use super::stored_state::{State, stored_state};
use crate::firmware::Firmware;
use crate::host::modified;
use crate::owners::Owner;
use crate::store::directory::{DEFINITION_SUFFIX, Directory, lock};
use crate::store::hosts::Members;
use crate::store::instants::{Instant, Moves};
use crate::store::versions::{History, Origin};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::description::{DESCRIPTION_SUFFIX, DescribedDisk, FIREWALL_SUFFIX, is_description};
use luna_inventory::vms::{Catalog, Description};
use luna_recovery::{Presence, Role};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::SystemTime;

/// Where the content of a file is.
pub(super) enum Content {
    File(PathBuf),
    Bytes(Vec<u8>),
}

/// Reads at most `limit` bytes from the start of a file.
pub fn read_head(path: &Path, limit: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)).with_context(|| format!("cannot read {}", escaped(path)))?;
    Ok(bytes)
}

/// A copy that is on the volume of its VM.
#[derive(Default)]
pub(super) struct StoredCopy {
    pub(super) files: Vec<CopiedFile>,
    pub(super) was_begun: bool,
    pub(super) time: Option<SystemTime>,
    pub(super) taken_ms: Option<i64>,
    pub(super) owner: Owner,
    /// The files that are no longer where they were when the copy was made.
    pub(super) moves: Moves,
    contents: Vec<Content>,
}

impl StoredCopy {
    pub(super) fn add(&mut self, root: &Path, origin: &Path, role: Role, presence: Presence, content: Content) {
        if self.files.iter().all(|file| file.origin != origin) {
            self.files.push(CopiedFile { origin: origin.to_owned(), path: self.moves.locate(root, origin), role, presence });
            self.contents.push(content);
        }
    }

    /// Adds the state of a guest, and those of its files that stay as they are.
    pub(super) fn add_guest(&mut self, root: &Path, guest: &Description, mut state: State, catalog: &Catalog) -> Result<()> {
        let source = root.join(&guest.source);
        for origin in guest.layers().map(|layer| &layer.path).chain(&guest.firmware) {
            let path = self.moves.locate(root, origin);
            if !path.is_file() {
                continue;
            }
            let role = if catalog.owner_of(&path) == Some(&source) { Role::Own } else { Role::Borrowed };
            self.add(root, origin, role, Presence::Uncopied, Content::File(path));
        }
        state.insert(DESCRIPTION_SUFFIX[1..].to_owned(), serde_json::to_vec(guest)?);
        for (suffix, content) in state {
            let origin = if suffix == DEFINITION_SUFFIX { guest.definition.clone() } else { guest.definition.with_added_extension(suffix) };
            self.add(root, &origin, Role::Own, Presence::Same, Content::Bytes(content));
        }
        Ok(())
    }

    pub(super) fn plan(&self, site: &Rc<Site>) -> Result<Recovery> {
        let read = |index: usize, limit| match &self.contents[index] {
            Content::File(path) => read_head(path, limit),
            Content::Bytes(bytes) => Ok(bytes.clone()),
        };
        let Self { was_begun, time, taken_ms, ref owner, .. } = *self;
        Recovery::plan(site, &VmCopy { files: self.files.clone(), links: Vec::new(), was_begun, time, taken_ms, owner, read: &read })
    }
}

/// Ties the saved definition and firmware state of a guest to the snapshots `IMAGE@NAME` that have just been taken of its images.
pub fn record_snapshot(store: &JobStore, guest: &Description, name: &str, images: &[PathBuf]) -> Result<()> {
    Instant::new(&store.root, name, guest, images)
        .and_then(|instant| record(store, guest, instant))
        .with_context(|| format!("the snapshot {} lacks the definition and the firmware state", escaped(name)))
}

pub(super) fn record(store: &JobStore, guest: &Description, instant: Instant) -> Result<()> {
    let _lock = lock(store)?;
    let history = History::read(Directory::of(store, guest))?;
    match stored_state(store, &history, guest) {
        // Only an earlier release has saved this guest so far.
        Err(_) if history.current(DEFINITION_SUFFIX)?.is_none() => Ok(()),
        state => history.add_instant(&store.root, instant, &state?),
    }
}

/// What the service would save now, if this host has the current definition of a guest. Its saved description may be minutes old.
pub(super) fn describe(site: &Site, known: &KnownGuest) -> Option<(Description, State)> {
    describe_anew(site, known, known.description.clone()?)
}

/// Like [`describe`], with what stays of an earlier description.
pub(super) fn describe_anew(site: &Site, known: &KnownGuest, saved: Description) -> Option<(Description, State)> {
    let (volume, store) = site.volume.as_ref().zip(site.store())?;
    let guest = known.local.as_ref().filter(|_| known.is_current_here)?;
    let mut state = State::new();
    if !known.facts.other_hosts.is_empty() {
        state = History::read(Directory::of(&store, &saved)).and_then(|history| stored_state(&store, &history, &saved)).unwrap_or_default();
    }
    for file in Firmware::read(volume, guest, true).on_host {
        let saved_time = modified(&store.root.join(saved.definition.with_added_extension(&file.suffix)));
        if file.changed > saved_time || !state.contains_key(&file.suffix) {
            state.insert(file.suffix, file.content);
        }
    }
    state.insert(DEFINITION_SUFFIX.to_owned(), guest.configuration.clone());
    state.extend(guest.firewall.clone().map(|rules| (FIREWALL_SUFFIX.to_owned(), rules)));
    let disks = guest.disks.iter().map(|disk| DescribedDisk {
        label: disk.label.clone(),
        name: disk.source.clone(),
        layers: volume.layers(disk),
        format: disk.format,
        ..DescribedDisk::default()
    });
    let definition = saved.home().join(guest.id.file_name());
    Some((Description { definition, owner: known.facts.owner, disks: disks.collect(), ..saved }, state))
}

/// The newest state of a guest. What was saved from this very host can only be older than what the host has now.
pub(super) fn present_state(site: &Site, store: &JobStore, guest: &Description) -> Result<State> {
    let history = History::read(Directory::of(store, guest))?;
    let mut state = stored_state(store, &history, guest)?;
    let same = site.find(guest)?;
    let (Some(volume), Some(local)) = (&site.volume, same.as_ref().and_then(|known| known.local.as_ref())) else { return Ok(state) };
    let host = Members::of(&volume.root)?.own;
    let is_from_here = |suffix: &str, instance: &str, state: &State| {
        let is_current = history.current(suffix).ok().flatten().is_some_and(|(content, _)| state.get(suffix) == Some(&content));
        let was_saved_here = is_current && history.origin(suffix) == Some(&Origin { host: host.clone(), instance: instance.to_owned() });
        local.is_running || was_saved_here
    };
    let has_saved_name = guest.definition.ends_with(local.id.file_name());
    // All nodes of Proxmox VE have the same configuration.
    if has_saved_name && (local.uuid.is_none() || is_from_here(DEFINITION_SUFFIX, "", &state)) {
        state.insert(DEFINITION_SUFFIX.to_owned(), local.configuration.clone());
        state.remove(FIREWALL_SUFFIX);
    }
    for file in Firmware::read(volume, local, true).on_host {
        if is_from_here(&file.suffix, &file.instance, &state) {
            state.insert(file.suffix, file.content);
        }
    }
    Ok(state)
}

/// Gives the platform on this host the definition and the firmware state that the volume has of a guest. Its disks stay as they are.
pub fn register(site: &Rc<Site>, catalog: &Catalog, guest: &Description, is_dry_run: bool) -> Result<Outcome> {
    let store = site.store().context("only root can register a guest")?;
    let mut copy = StoredCopy::default();
    copy.add_guest(&store.root, guest, present_state(site, &store, guest)?, catalog)?;
    let recovery = copy.plan(site)?;
    if is_dry_run { Ok(recovery.preview()) } else { recovery.finish() }
}

/// Like [`register`], for the files that an earlier command has restored. Their guest may have run since, so the copy is outdated.
pub fn register_restored(site: &Rc<Site>, origins: &[&str], is_dry_run: bool) -> Result<Outcome> {
    let store = site.store().context("only root can register a guest")?;
    let descriptions = origins.iter().filter(|origin| is_description(origin.as_ref()));
    let guests: Vec<Description> = descriptions.filter_map(|origin| Description::read(&store.root, &store.absolute(origin))).collect();
    if let [guest] = &guests[..] {
        return register(site, site.catalog(&store)?, guest, is_dry_run);
    }
    let mut copy = StoredCopy::default();
    for origin in origins.iter().filter(|origin| store.absolute(origin).is_file()) {
        copy.add(&store.root, origin.as_ref(), Role::Own, Presence::Same, Content::File(store.absolute(origin)));
    }
    let recovery = copy.plan(site)?;
    if is_dry_run { Ok(recovery.preview()) } else { recovery.finish() }
}

//! What the volume and the platforms have now: the guests of this host and of the others, and the overlays.

use super::configuration;
use super::installing::identity;
use super::records::records_of;
use crate::guest::{Guest, GuestId};
use crate::host::{Host, modified};
use crate::libvirt::{View, definition_file};
use crate::owners::census::{self, Extent, Preview};
use crate::owners::register::Register;
use crate::owners::{Owner, Sighting};
use crate::platforms::{self, Volume};
use crate::store::directory::{key, key_of};
use crate::store::hosts::{Hosts, Members};
use anyhow::{Result, anyhow};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::{Format, Policy, backing_file};
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::names::dir_of;
use luna_client::{concurrent, progress};
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::description::Layer;
use luna_inventory::vms::overlays::Dependents;
use luna_inventory::vms::{Catalog, Description, GuestNumber, Inventory};
use luna_recovery::{self as planner, Kind, Overlay, Request, SavedMemory};
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A command with many VMs reads all guests again after this multiple of the time that it took.
const REREAD_FACTOR: u32 = 10;
const MAX_CENSUS_AGE: Duration = Duration::from_secs(30);

/// A guest that the platform on this host has, or that the volume describes.
pub(super) struct KnownGuest {
    pub(super) local: Option<Guest>,
    pub(super) description: Option<Description>,
    /// No other host has a newer definition.
    pub(super) is_current_here: bool,
    /// Its backing files may be outdated.
    pub(super) facts: planner::PresentGuest,
    /// The layers of each disk that its definition names, with their absolute paths.
    chains: Vec<Vec<Layer>>,
}

struct Census {
    guests: Vec<Rc<KnownGuest>>,
    /// It includes the guests that no job has seen yet.
    register: Register,
    expiry: Instant,
}

/// A new guest beside its original.
#[derive(Clone)]
pub struct Newcomer {
    /// Its name or ID.
    pub name: String,
    /// It is meant to be used, and so keeps its networks, with new MAC addresses. A test of a backup has none.
    pub is_clone: bool,
}

/// The destination of a command.
pub struct Site {
    /// What the command may do.
    pub request: Request,
    /// The guest that [`Kind::NewVm`] creates next.
    pub newcomer: RefCell<Option<Newcomer>>,
    /// The copy is what root has saved on this volume, so it may choose where the firmware state goes.
    pub trusts_copy: bool,
    /// Where the own files of all VMs go, if the command recovers several.
    pub all_files: BTreeSet<PathBuf>,
    pub(super) host: Host,
    pub(super) volume: Option<Volume>,
    directory: PathBuf,
    census: RefCell<Option<Census>>,
    catalog: OnceCell<Catalog>,
    /// By their backing files.
    overlays: OnceCell<BTreeMap<PathBuf, Vec<PathBuf>>>,
    dependents: Dependents,
}

impl Site {
    /// The search for overlays is most thorough in `directory`. `root` is the mount point of its volume, if it is on one.
    pub fn new(root: Option<&Path>, directory: &Path, request: Request) -> Result<Self> {
        Ok(Self {
            request,
            newcomer: RefCell::new(None),
            trusts_copy: false,
            all_files: BTreeSet::new(),
            host: Host::default(),
            volume: root.map(Volume::new).transpose()?,
            directory: directory.to_owned(),
            census: RefCell::new(None),
            catalog: OnceCell::new(),
            overlays: OnceCell::new(),
            dependents: Dependents::default(),
        })
    }

    pub(super) fn is_cloning(&self) -> bool {
        self.newcomer.borrow().as_ref().is_some_and(|newcomer| newcomer.is_clone)
    }

    /// Only root can read it.
    pub(super) fn store(&self) -> Option<JobStore> {
        self.volume.as_ref().filter(|_| rustix::process::geteuid().is_root()).map(|volume| JobStore { root: volume.root.clone() })
    }

    /// It is read once for all VMs.
    pub(super) fn catalog(&self, store: &JobStore) -> Result<&Catalog> {
        self.catalog.get().map_or_else(|| Catalog::read(store).map(|catalog| self.catalog.get_or_init(|| catalog)), Ok)
    }

    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        self.volume.as_ref().filter(|_| path.is_absolute()).map_or_else(|| path.to_owned(), |volume| volume.resolver.resolve(path).path)
    }

    pub(super) fn guests(&self) -> Result<Vec<Rc<KnownGuest>>> {
        let (Some(volume), Some(store)) = (&self.volume, self.store()) else { return Ok(Vec::new()) };
        let mut census = self.census.borrow_mut();
        if let Some(recent) = census.as_ref().filter(|census| Instant::now() < census.expiry) {
            return Ok(recent.guests.clone());
        }
        let start = Instant::now();
        let (guests, register) = self.read_guests(volume, &store, census.is_none())?;
        let guests: Vec<_> = guests.into_iter().map(Rc::new).collect();
        let expiry = Instant::now() + (start.elapsed() * REREAD_FACTOR).min(MAX_CENSUS_AGE);
        *census = Some(Census { guests: guests.clone(), register, expiry });
        Ok(guests)
    }

    /// The images of a copy, if they were on this volume.
    pub(super) fn images_of(&self, owner: &Owner) -> Vec<FileId> {
        let is_own = self.volume.as_ref().is_some_and(|volume| volume_of(&volume.root).is_ok_and(|uuid| uuid == owner.volume));
        if is_own { owner.sighting.images.clone() } else { Vec::new() }
    }

    /// The number that the guests of this site have for the guest of a copy. `None` if they have not been read.
    pub(super) fn number_for(&self, carried: Option<GuestNumber>, mut sighting: Sighting, owner: &Owner) -> Option<GuestNumber> {
        // A container may have other MAC addresses for the network of the other site.
        if self.request.kind == Kind::Failover {
            sighting.addresses.clear();
        }
        let census = self.census.borrow();
        let register = &census.as_ref()?.register;
        // A new volume knows the guest only as it is now.
        let last = owner.last_defined.clone().filter(|_| register.recognize(&sighting).is_none());
        Some(register.resolve(carried, &last.map_or(sighting, |last| Sighting { images: Vec::new(), ..last })))
    }

    pub(super) fn find(&self, guest: &Description) -> Result<Option<Rc<KnownGuest>>> {
        Ok(self.guests()?.into_iter().find(|known| known.description.as_ref().map(key_of) == Some(key_of(guest))))
    }

    fn read_guests(&self, volume: &Volume, store: &JobStore, is_first: bool) -> Result<(Vec<KnownGuest>, Register)> {
        let mut errors = Vec::new();
        let local = platforms::guests(&self.host, View::Defined, None, &mut errors);
        let extent = Extent::after(&errors);
        let is_complete = extent == Extent::All;
        if let Some(error) = errors.pop() {
            if self.request.registers {
                return Err(error.context("cannot tell which guests this host has"));
            } else if is_first {
                progress::warn(format!("{}; going by the saved definitions", one_line(&error)));
            }
        }
        let hosts = Hosts::read(store)?;
        let own_host = Members::of(&volume.root).map_or_else(|_| "this host".to_owned(), |members| members.own);
        let has_definitions = !matches!(self.request.kind, Kind::ImageRollback | Kind::Undelete);
        let Preview { register, saved, numbers } =
            census::Census::new(store, &Catalog::stored(store)?, extent)?.preview(store, has_definitions.then_some(volume), &local)?;
        let mut described: BTreeMap<String, Description> = saved.into_iter().map(|guest| (key_of(&guest), guest)).collect();
        let mut guests = Vec::new();
        for (guest, number) in local.into_iter().zip(numbers) {
            let key = key(&guest.id, guest.uuid.as_deref());
            let mut facts = self.local_facts(&guest, &own_host);
            // This site may have a container of its own with the same ID and host name.
            let is_unrelated = facts.identity.uuid.is_none() && guest.disks.iter().all(|disk| volume.image(disk).is_none());
            facts.owner = (!is_unrelated).then_some(number);
            add_reports(&mut facts, &hosts, &key, Some(&own_host));
            // A guest that was just defined anew is still described under its former UUID.
            let is_former_self =
                |key: &String, saved: &mut Description| saved.owner == Some(number) && !hosts.has_elsewhere(key, &own_host);
            let description = described.remove(&key).or_else(|| described.extract_if(.., is_former_self).next().map(|(_, saved)| saved));
            guests.push(self.with_disks(volume, Some(guest), description, facts));
        }
        let knows_proxmox = is_complete && self.host.is_proxmox_node();
        for (key, description) in described {
            let Some(id) = GuestId::of_file(&description.definition) else { continue };
            let mut facts = planner::PresentGuest {
                identity: identity(&id, description.uuid.as_deref()),
                title: title_of(&id, &description.names),
                owner: description.owner,
                ..planner::PresentGuest::default()
            };
            add_reports(&mut facts, &hosts, &key, is_complete.then_some(own_host.as_str()));
            let is_unreported = if matches!(id, GuestId::Proxmox(_)) { !knows_proxmox } else { hosts.of(&key).is_none() };
            let saved = volume.root.join(description.path());
            if is_unreported && saved.exists() {
                facts.other_hosts.push(format!("a host that has not reported it (if there is none, delete {})", saved.display()));
            }
            if !is_complete && self.host.has_managed_save(&id) {
                facts.saved_memory = Some(SavedMemory::Here);
            }
            guests.push(self.with_disks(volume, None, Some(description), facts));
        }
        Ok((guests, register))
    }

    fn local_facts(&self, guest: &Guest, own_host: &str) -> planner::PresentGuest {
        let is_hibernated = matches!(guest.id, GuestId::Proxmox(_)) && configuration::setting(&guest.configuration, "vmstate").is_some();
        let lock = configuration::setting(&guest.configuration, "lock").filter(|_| matches!(guest.id, GuestId::Proxmox(_)));
        // Proxmox VE then deals with the saved memory and the generation ID itself.
        let is_rolled_back = self.request.kind == Kind::ImageRollback && lock == Some("rollback");
        planner::PresentGuest {
            identity: guest.identity(),
            title: title_of(&guest.id, &guest.names()),
            is_here: true,
            lock: lock.filter(|task| *task != "suspended").map(String::from),
            running_on: guest.is_running.then(|| own_host.to_owned()),
            saved_memory: (is_hibernated || self.host.has_managed_save(&guest.id)).then_some(SavedMemory::Here).filter(|_| !is_rolled_back),
            firmware: guest.states.iter().map(|state| self.resolve(state.path())).collect(),
            has_generation_id: !is_rolled_back && guest.with_generation_id("").is_some(),
            is_recovered_too: is_rolled_back,
            ..planner::PresentGuest::default()
        }
    }

    fn with_disks(
        &self,
        volume: &Volume,
        local: Option<Guest>,
        description: Option<Description>,
        mut facts: planner::PresentGuest,
    ) -> KnownGuest {
        let absolute = |layer: &Layer| Layer { path: volume.root.join(&layer.path), format: layer.format };
        let described: Vec<Vec<Layer>> =
            description.iter().flat_map(|guest| &guest.disks).map(|disk| disk.layers.iter().map(absolute).collect()).collect();
        // A host keeps its definition when the guest migrates away.
        let is_current = |guest: &&Guest| {
            let saved_time = || modified(&volume.root.join(&description.as_ref()?.definition));
            guest.is_running || facts.other_hosts.is_empty() || modified(&definition_file(&self.host, &guest.id)) >= saved_time()
        };
        let mut chains = Vec::new();
        let current = local.as_ref().filter(is_current);
        let is_current_here = current.is_some();
        if let Some(guest) = current {
            for disk in &guest.disks {
                let Some(named) = disk.path.clone() else { continue };
                let path = self.resolve(&named);
                let known = described.iter().find(|layers| layers.first().is_some_and(|top| top.path == path));
                let layers = known.cloned().unwrap_or_else(|| volume.layers(disk).iter().map(absolute).collect());
                facts.backing_files.extend(layers.into_iter().skip(disk.is_writable.into()).map(|layer| layer.path));
                facts.disks.extend(disk.is_writable.then_some(planner::Disk { path, is_shareable: disk.is_shareable }));
                chains.push([&[Layer { path: named, format: disk.format }], &disk.backing[..]].concat());
            }
        } else {
            for (top, lower) in described.iter().filter_map(|layers| layers.split_first()) {
                facts.backing_files.extend(lower.iter().map(|layer| layer.path.clone()));
                facts.disks.push(planner::Disk { path: top.path.clone(), is_shareable: false });
            }
            chains = described;
        }
        facts.saved_files =
            description.iter().flat_map(|guest| guest.saved_files().chain(guest.firewall())).map(|path| volume.root.join(path)).collect();
        KnownGuest { local, description, is_current_here, facts, chains }
    }

    /// The facts about a guest. If it has to do with the `files` of a copy, its headers are read again.
    pub(super) fn facts_of(&self, guest: &KnownGuest, files: &BTreeSet<&Path>) -> planner::PresentGuest {
        let mut facts = guest.facts.clone();
        // Without its saved definition, a guest that has other disks now cannot be recovered.
        let mut hallmarks = facts.saved_files.iter().filter(|_| self.request.registers).chain(facts.disks.first().map(|disk| &disk.path));
        facts.is_recovered_too |= hallmarks.any(|path| self.all_files.contains(path) && !files.contains(path.as_path()));
        let Some(volume) = self.volume.as_ref().filter(|_| files.iter().any(|path| facts.uses(path))) else { return facts };
        // Proxmox VE knows which of its snapshots its own rollback keeps.
        if let Some(local) = guest.local.as_ref().filter(|_| !guest.facts.is_recovered_too) {
            facts.records = records_of(&self.host, local);
        }
        let layers = guest.chains.iter().flat_map(|named| Inventory::layers(&volume.root, &volume.resolver, named));
        let paths = layers.map(|layer| volume.root.join(layer.path));
        facts.backing_files = paths.filter(|path| facts.disks.iter().all(|disk| disk.path != *path)).collect();
        facts
    }

    /// Fails if an overlay on `base` may lie in a file or directory that cannot be read. `copied` are the files that come back with it.
    pub(super) fn require_known_overlays(&self, base: &Path, copied: &BTreeSet<&Path>) -> Result<()> {
        if self.volume.is_none() || self.request.overrides.ignores_overlays || !base.is_file() {
            return Ok(());
        }
        self.dependents.require_complete_search(base, |file| copied.contains(file) || self.all_files.contains(file)).map_err(|error| {
            anyhow!("cannot tell whether an overlay builds on {}: {error:#}. Correct that, or add --ignore-overlays", escaped(base))
        })
    }

    /// The first call reads the headers of all images, except for those that are known to be raw.
    pub(super) fn overlays_of(&self, base: &Path, guests: &[Rc<KnownGuest>]) -> Vec<Overlay> {
        let Some(volume) = &self.volume else { return Vec::new() };
        let all = self.overlays.get_or_init(|| {
            let layers = guests.iter().flat_map(|guest| &guest.chains).flatten();
            let raw: BTreeSet<PathBuf> =
                layers.filter(|layer| layer.format == Format::Raw).map(|layer| self.resolve(&layer.path)).collect();
            // Platforms roll back each disk by itself, so the rest of the volume is left to the search that commands share.
            let is_in_reach = |path: &PathBuf| self.request.kind != Kind::ImageRollback || dir_of(path) == self.directory;
            let files = Policy::Schedule.walk(&self.directory).flatten().take_while(|file| is_in_reach(&file.path));
            let paths = files.filter(|file| !file.is_named_like_snapshot()).map(|file| file.path);
            let candidates = paths.filter(|path| !raw.contains(path) && Format::of_name(path) != Some(Format::Raw));
            let found =
                concurrent::map(candidates, |overlay| Some((volume.resolver.resolve(&backing_file(&overlay).ok()??).path, overlay)));
            let mut overlays = BTreeMap::<_, Vec<_>>::new();
            found.into_iter().flatten().for_each(|(base, overlay)| overlays.entry(base).or_default().push(overlay));
            overlays
        });
        let mut overlays = BTreeSet::from_iter(all.get(base).into_iter().flatten().cloned());
        if self.request.kind == Kind::ImageRollback || self.directory != volume.root {
            overlays.extend(self.dependents.overlays_on(base));
        }
        let foreign = overlays.into_iter().filter(|path| !self.all_files.contains(path));
        foreign.map(|path| Overlay { is_outdated: modified(&path) < modified(base), path }).collect()
    }
}

fn title_of(id: &GuestId, names: &[String]) -> Option<String> {
    if matches!(id, GuestId::Proxmox(_)) { names.iter().skip(1).next_back().cloned() } else { None }
}

/// `own_host` knows better than its last report, unless the domain is transient.
fn add_reports(facts: &mut planner::PresentGuest, hosts: &Hosts, key: &str, own_host: Option<&str>) {
    for (host, report) in hosts.of(key).into_iter().flatten() {
        let is_stopped_transient = report.is_transient && !facts.is_here;
        if Some(host.as_str()) != own_host || is_stopped_transient {
            facts.other_hosts.push(host.clone());
            facts.saved_memory = facts.saved_memory.take().or(report.has_saved_memory.then(|| SavedMemory::On(host.clone())));
        }
    }
}

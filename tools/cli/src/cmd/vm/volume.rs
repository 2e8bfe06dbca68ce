//! The VMs among which the commands of `luna vm` choose.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_guests::Host;
use luna_guests::recovery::{NamedVm, Site, has_undo_snapshot};
use luna_inventory::jobs::JobStore;
use luna_inventory::kubernetes::{IMAGE_NAME, claim_of};
use luna_inventory::vms::selection::{Candidate, Reach, VmSelector};
use luna_inventory::vms::{Description, Inventory};
use luna_lun::Reminder;
use luna_recovery::{Kind, Overrides, Request};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

pub(super) struct Volume {
    pub(super) store: JobStore,
    pub(super) inventory: Inventory,
    directory: PathBuf,
    /// Those in and below the directory, including the VMs whose disks have been deleted.
    pub(super) sources: BTreeSet<PathBuf>,
    /// With their present names first.
    guests: Vec<Description>,
    _lun: Option<Reminder>,
}

impl Volume {
    pub(super) fn open(given: &Path) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "only root can change a VM");
        let lun = require_lun_of(given, None)?;
        let (store, directory) = JobStore::holding(given)?;
        ensure!(directory.is_dir(), "{} is not a directory; specify the mount point, and then the VM", escaped(given));
        let mut inventory = Inventory::of(&store)?;
        let mut sources: BTreeSet<PathBuf> = inventory.search(&directory, &|_| true).into_keys().collect();
        sources.extend(inventory.catalog.descriptions().keys().filter(|source| source.starts_with(&directory)).cloned());
        let mut guests = Host::default().known_guests(&store)?;
        guests.extend(inventory.catalog.descriptions().values().cloned());
        Ok(Self { store, inventory, directory, sources, guests, _lun: lun })
    }

    /// The source of the VM with this name, ID or path.
    pub(super) fn select(&self, word: &Path) -> Result<PathBuf> {
        let unknown = || format!("there is no VM {}; 'luna vm list {}' lists them", escaped(word), paste::path(&self.store.root));
        if word.is_absolute() || word == Path::new(".") {
            let (_, path) = JobStore::holding(&self.store.root.join(word))?;
            return self.sources.get(&path).cloned().with_context(unknown);
        }
        let candidate = |source: &PathBuf| {
            let claim = || Vec::from_iter(claim_of(&source.join(IMAGE_NAME)));
            let source = PathBuf::from(self.store.relative(source));
            let names = self.guests.iter().find(|guest| guest.source == source).map_or_else(claim, |guest| guest.names.clone());
            Candidate { source, names, ..Candidate::default() }
        };
        let candidates = Vec::from_iter(self.sources.iter().map(candidate));
        let selector = VmSelector { candidates: &candidates, reach: Reach::Single };
        let selected = selector.select(word)?;
        selector.require_agreement(word, &selected, &self.guests)?;
        let vm = &candidates[*selected.indexes.first().with_context(unknown)?];
        selector.point_out_guest(word, vm, &self.guests);
        Ok(self.store.root.join(&vm.source))
    }

    /// The source of the guest called `word`, if it is the only one that a recovery has kept as this snapshot. That recovery may have
    /// left images behind in a directory with the same name, which makes the word alone ambiguous.
    pub(super) fn kept_as(&self, word: &Path, snapshot: &str) -> Option<PathBuf> {
        let has_name = |guest: &Description| guest.names.iter().any(|name| Path::new(name) == word);
        let could_be_meant = |guest: &&Description| has_name(guest) || guest.source.ends_with(word);
        let mut kept = self.guests.iter().filter(could_be_meant).filter(|guest| has_undo_snapshot(&self.store, guest, snapshot));
        let guest = kept.next()?;
        let is_unique = has_name(guest) && kept.all(|other| other.source == guest.source);
        self.sources.get(&self.store.root.join(&guest.source)).filter(|_| is_unique).cloned()
    }

    /// A domain of this host is found even if its definition has never been saved.
    pub(super) fn named(&self, word: &Path) -> Result<NamedVm> {
        self.named_with(word, Overrides::default())
    }

    pub(super) fn named_with(&self, word: &Path, overrides: Overrides) -> Result<NamedVm> {
        let request = Request { kind: Kind::NewVm, registers: true, overrides, ..Request::default() };
        let mut site = Site::new(Some(&self.store.root), &self.store.root, request)?;
        site.trusts_copy = true;
        let site = Rc::new(site);
        if let Some(vm) = NamedVm::of_this_host(&site, word)?.filter(|vm| vm.source().starts_with(&self.directory)) {
            return Ok(vm);
        }
        let undefined = || format!("no definition of {} has been saved; run the command on its host, with its name", escaped(word));
        let advice = "a VM without a policy is known only on its own host";
        let source = self.select(word).map_err(|error| anyhow::anyhow!("{error:#} ({advice})"))?;
        let vm = NamedVm::described_by(&site, self.inventory.catalog.descriptions().get(&source).with_context(undefined)?)?;
        // A former name, or that of a directory, is too weak a reason to delete a VM.
        let is_path = word.to_string_lossy().contains('/');
        ensure!(is_path || vm.is_called(word), "no VM is called {}; if you mean {}, use that name", escaped(word), escaped(vm.name()));
        Ok(vm)
    }

    pub(super) fn site(&self, kind: Kind, overrides: Overrides) -> Result<Rc<Site>> {
        let mut site = Site::new(Some(&self.store.root), &self.store.root, Request { kind, replaces: true, registers: true, overrides })?;
        site.trusts_copy = true;
        Ok(site.into())
    }
}

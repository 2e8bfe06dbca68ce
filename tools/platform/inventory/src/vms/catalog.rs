//! The descriptions of all guests of a volume, and which of them owns each file.
//!
//! Invariants:
//! - The stored catalog only saves reading each description. If it is lost, the next search finds them again.
//! - A file has at most one owner, whose jobs snapshot and replicate it. For other VMs it is a dependency.

use super::description::Description;
use crate::jobs::JobStore;
use crate::vm_files::FileId;
use anyhow::Result;
use luna_client::images::Format;
use luna_client::snapshots::names::dir_of;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// In the [`JobStore`].
pub const POLICIES_FILE: &str = "policies.json";
const CATALOG_FILE: &str = "guests.json";

/// The part of the policies that changes what a VM consists of.
#[derive(Default, Deserialize)]
struct Exclusions {
    excluded: BTreeSet<PathBuf>,
}

/// Its methods take absolute paths.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Catalog {
    root: PathBuf,
    /// By their sources.
    descriptions: BTreeMap<PathBuf, Description>,
    /// The source of the VM that owns each file or directory.
    owners: BTreeMap<PathBuf, PathBuf>,
    formats: BTreeMap<PathBuf, Format>,
    excluded: BTreeSet<PathBuf>,
    /// Only an excerpt has these.
    limits: Option<Limits>,
}

/// The paths about which an excerpt knows all that its catalog does.
#[derive(Debug, Serialize, Deserialize)]
struct Limits {
    paths: BTreeSet<PathBuf>,
    /// These stand for the entries in them.
    directories: BTreeSet<PathBuf>,
    #[serde(skip)]
    were_exceeded: AtomicBool,
}

/// Changes whenever [`Catalog::read`] may give another result. Both files are only ever replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogVersion([FileId; 2]);

impl CatalogVersion {
    /// `None` if the volume has no catalog or no policies.
    pub fn of(store: &JobStore) -> Option<Self> {
        let id_of = |name| FileId::of(&store.path(name)).ok();
        Some(Self([id_of(CATALOG_FILE)?, id_of(POLICIES_FILE)?]))
    }
}

impl Limits {
    fn select<T: Clone>(&self, all: &BTreeMap<PathBuf, T>) -> BTreeMap<PathBuf, T> {
        let named = self.paths.iter().filter_map(|path| all.get_key_value(path));
        let below = self.directories.iter().flat_map(|top| all.range(top.clone()..).take_while(move |(path, _)| path.starts_with(top)));
        named.chain(below).map(|(path, value)| (path.clone(), value.clone())).collect()
    }
}

impl Catalog {
    pub(super) fn empty(root: &Path) -> Self {
        Self { root: root.to_owned(), ..Self::default() }
    }

    /// Reads that of a volume.
    pub fn read(store: &JobStore) -> Result<Self> {
        // Whoever applies the policies reports that they cannot be read.
        let exclusions: Exclusions = store.read(POLICIES_FILE).ok().flatten().unwrap_or_default();
        let mut catalog = Self::empty(&store.root);
        catalog.excluded = exclusions.excluded.iter().map(|path| store.root.join(path)).collect();
        catalog.extend(Self::stored(store)?);
        Ok(catalog)
    }

    /// The descriptions in the stored catalog.
    pub fn stored(store: &JobStore) -> Result<Vec<Description>> {
        let is_damaged = |error: &std::io::Error| matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
        match store.read(CATALOG_FILE) {
            Err(error) if error.downcast_ref().is_some_and(is_damaged) => Ok(Vec::new()),
            other => Ok(other?.unwrap_or_default()),
        }
    }

    /// Replaces the stored catalog.
    pub fn store(store: &JobStore, descriptions: &[Description]) -> Result<()> {
        store.write(CATALOG_FILE, &descriptions)
    }

    /// Adds descriptions, unless their sources are taken.
    pub(super) fn extend(&mut self, descriptions: Vec<Description>) {
        for description in descriptions {
            self.descriptions.entry(self.absolute(&description.source)).or_insert(description);
        }
        self.formats.clear();
        for layer in self.descriptions.values().flat_map(Description::layers) {
            let format = self.formats.entry(self.root.join(&layer.path)).or_insert(layer.format);
            // If any guest has the file as a raw disk, its header is that guest's data.
            if layer.format == Format::Raw {
                *format = Format::Raw;
            }
        }
        self.owners = self.assign_owners();
    }

    fn assign_owners(&self) -> BTreeMap<PathBuf, PathBuf> {
        let mut owners = BTreeMap::new();
        let mut user_counts = HashMap::<&Path, usize>::new();
        // The owner of a shared disk must be one that has jobs.
        let mut candidates = Vec::from_iter(&self.descriptions);
        candidates.sort_by_key(|(source, _)| self.excluded.contains(*source));
        let with_jobs = candidates.iter().filter(|(source, _)| !self.excluded.contains(*source)).map(|(_, guest)| *guest);
        let claimed: BTreeSet<&Path> =
            with_jobs.flat_map(|guest| guest.images().filter(|image| !guest.borrowed.contains(*image))).collect();
        for (source, description) in candidates {
            let is_yielded = |image: &Path| description.borrowed.contains(image) && claimed.contains(image);
            let named =
                description.images().filter(|image| !is_yielded(image)).map(Path::to_owned).chain(description.firmware.iter().cloned());
            for path in named.chain(description.saved_files()).chain(description.firewall()).chain(description.directories.iter().cloned())
            {
                let owner = owners.entry(self.root.join(&path)).or_insert_with(|| source.clone());
                if path.parent() == Some(&description.source) {
                    owner.clone_from(source);
                }
            }
            description.layers().for_each(|layer| *user_counts.entry(&layer.path).or_default() += 1);
        }
        // A backing file beside its only overlay is an earlier state of that disk. Any other one is a template.
        for (source, description) in &self.descriptions {
            for (image, lower) in description.disks.iter().filter_map(|disk| disk.layers.split_first()) {
                for layer in lower.iter().filter(|layer| user_counts[&*layer.path] == 1 && layer.path.parent() == image.path.parent()) {
                    owners.entry(self.root.join(&layer.path)).or_insert_with(|| source.clone());
                }
            }
        }
        owners
    }

    /// What [`Inventory::vm`](super::Inventory::vm) is expected to ask about one guest. Its size does not depend on the number of guests.
    /// `None` if the VM has no description that applies.
    pub fn excerpt(&self, source: &Path) -> Option<Self> {
        let guest = self.descriptions.get(source).filter(|guest| !guest.is_vacated)?;
        let files = guest.paths().cloned().chain(guest.saved_files()).chain(guest.firewall()).map(|path| self.absolute(&path));
        let paths = BTreeSet::from_iter(files.flat_map(|path| [dir_of(&path).to_owned(), path]));
        let directories = BTreeSet::from_iter(guest.directories.iter().chain([&guest.source]).map(|path| self.absolute(path)));
        let limits = Limits { paths, directories, were_exceeded: AtomicBool::new(false) };
        let mut descriptions = BTreeMap::from([(source.to_owned(), guest.clone())]);
        for medium in guest.media.iter().filter_map(|medium| medium.file.as_deref()) {
            // Two users show that a medium is shared.
            let users = self.descriptions.iter().filter(|(_, user)| user.has_medium(medium)).take(2);
            descriptions.extend(users.map(|(source, user)| (source.clone(), user.clone())));
        }
        Some(Self {
            root: self.root.clone(),
            descriptions,
            owners: limits.select(&self.owners),
            formats: limits.select(&self.formats),
            excluded: self.excluded.clone(),
            limits: Some(limits),
        })
    }

    fn note_question(&self, path: &Path) {
        if let Some(limits) = &self.limits
            && !limits.paths.contains(path)
            && !limits.directories.contains(dir_of(path))
        {
            limits.were_exceeded.store(true, Ordering::Relaxed);
        }
    }

    /// Whether all its answers so far were those of the whole catalog. Only those of an excerpt can differ.
    pub fn has_sufficed(&self) -> bool {
        self.limits.as_ref().is_none_or(|limits| !limits.were_exceeded.load(Ordering::Relaxed))
    }

    /// The mount point.
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn absolute(&self, relative: &Path) -> PathBuf {
        self.root.join(relative).components().collect()
    }

    /// All descriptions by their sources.
    pub fn descriptions(&self) -> &BTreeMap<PathBuf, Description> {
        &self.descriptions
    }

    /// The source of the VM whose description claims this very file or directory.
    pub fn owner_of(&self, path: &Path) -> Option<&Path> {
        self.note_question(path);
        self.owners.get(path).map(PathBuf::as_path)
    }

    /// The format of a file that is part of a described disk.
    pub(super) fn format_of(&self, path: &Path) -> Option<Format> {
        self.note_question(path);
        self.formats.get(path).copied()
    }

    /// Whether a disk is excluded separately from its VM. `path` is its file, or its label below the source.
    pub(super) fn excludes(&self, source: &Path, path: &Path) -> bool {
        !self.excluded.is_empty() && path.ancestors().any(|above| self.excluded.contains(above) && !source.starts_with(above))
    }
}

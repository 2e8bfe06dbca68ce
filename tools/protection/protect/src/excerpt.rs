//! Passes a snapshot job the part of the catalog that concerns its VM. If each job read all descriptions, the cost of a round would grow
//! with the square of the VMs.
//!
//! Invariant: an excerpt is used only while its catalog is the current one, and only if it has answered all questions.

use anyhow::Result;
use luna_inventory::jobs::{JobKind, JobStore};
use luna_inventory::vm_files::VmFiles;
use luna_inventory::vms::{Catalog, CatalogVersion, Inventory};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

/// A catalog, or an excerpt of it, with the version that it had.
#[derive(Serialize, Deserialize)]
pub(crate) struct Versioned {
    version: CatalogVersion,
    catalog: Catalog,
}

impl Versioned {
    /// `None` leaves the reading, and the report of its failure, to each job.
    pub(crate) fn read(store: &JobStore) -> Option<Self> {
        // If the catalog is replaced in between, the version is the outdated one.
        let version = CatalogVersion::of(store)?;
        Some(Self { version, catalog: Catalog::read(store).ok()? })
    }

    /// The standard input for the job of a VM. A pipe could block the service.
    pub(crate) fn input_for(&self, source: &Path) -> Option<File> {
        let excerpt = serde_json::to_vec(&Self { version: self.version, catalog: self.catalog.excerpt(source)? }).ok()?;
        let file = File::from(memfd_create("luna-excerpt", MemfdFlags::CLOEXEC).ok()?);
        file.write_all_at(&excerpt, 0).ok()?;
        Some(file)
    }
}

/// What a job has received. It is empty if it has received nothing.
#[derive(Default)]
pub struct Excerpt(Vec<u8>);

impl Excerpt {
    /// Reads it from the standard input.
    pub fn receive() -> Result<Self> {
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes)?;
        Ok(Self(bytes))
    }
}

/// The files of a VM at one time.
pub(crate) struct Examination {
    pub inventory: Inventory,
    pub files: VmFiles,
    pub version: Option<CatalogVersion>,
    pub finished: Instant,
}

impl Examination {
    pub(crate) fn new(store: &JobStore, source: &Path, kind: JobKind, excerpt: &Excerpt) -> Result<Self> {
        let version = CatalogVersion::of(store);
        let finish = |inventory, files| Self { inventory, files, version, finished: Instant::now() };
        if let Some(excerpt) = serde_json::from_slice::<Versioned>(&excerpt.0).ok().filter(|excerpt| Some(excerpt.version) == version) {
            let inventory = Inventory::with(excerpt.catalog)?;
            let files = inventory.vm(source, kind);
            if inventory.catalog.has_sufficed() {
                return Ok(finish(inventory, files?));
            }
        }
        let inventory = Inventory::of(store)?;
        let files = inventory.vm(source, kind)?;
        Ok(finish(inventory, files))
    }
}

//! Ends the jobs of a source whose disks now belong to other VMs, as when a directory turns out to hold several guests, or a
//! Kubernetes claim moves to another namespace.
//!
//! Invariant: such a job keeps its record until each of its disks has a copy of the same kind under its new source. Its copies stay.

use super::policy::{Policies, Scope};
use anyhow::Result;
use luna_client::images::is_medium;
use luna_client::progress;
use luna_inventory::jobs::{Disk, Job, JobKind, JobStore, Record};
use luna_inventory::kubernetes;
use luna_inventory::vms::Inventory;
use std::collections::BTreeSet;

/// If the job of this record was regrouped away, the sources of the VMs that have its disks now.
pub(crate) fn successors(store: &JobStore, policies: &Policies, inventory: &Inventory, record: &Record) -> Option<BTreeSet<String>> {
    if let Some(directory) = kubernetes::moved_directory(&store.root, &record.job.source) {
        // The CSI driver makes no move that ends a kind of copy, so such a move needs the usual confirmation.
        let job = Job { source: store.relative(&directory), ..record.job.clone() };
        let is_continued = policies.job_kinds(&job.source).contains(&job.kind) || store.record(&job).newest.is_some();
        return is_continued.then(|| [job.source].into());
    }
    let source = store.absolute(&record.job.source);
    let catalog = &inventory.catalog;
    if catalog.descriptions().contains_key(&source) {
        return None;
    }
    let owner = |disk: &Disk| {
        let path = store.absolute(&disk.path);
        let owner = catalog.owner_of(&path).or_else(|| catalog.owner_of(path.parent()?))?;
        path.symlink_metadata().is_ok().then(|| store.relative(owner))
    };
    let disks = record.newest.iter().flat_map(|newest| &newest.disks).chain(&record.departed);
    let owners: BTreeSet<String> = disks.filter(|disk| !is_medium(disk.path.as_ref())).map(owner).collect::<Option<_>>()?;
    let has_guests = || catalog.descriptions().values().flat_map(|guest| guest.images()).any(|image| image.starts_with(&record.job.source));
    let is_empty = || !source.is_file() && inventory.vm(&source, record.job.kind).is_ok_and(|vm| !vm.is_present);
    ((record.newest.is_some() || has_guests()) && is_empty()).then_some(owners)
}

/// Whether a job copies one VM. A snapshot timer covers a whole tree.
pub(crate) fn is_job_of_vm(policies: &Policies, record: &Record) -> bool {
    record.job.kind == JobKind::Backup || policies.owner_of(&record.job).is_some()
}

fn replica_of(policies: &Policies, source: &str) -> Option<String> {
    let Scope::Covered(policy) = policies.scope(source) else { return None };
    policy.own_replica(source)
}

/// Forgets the jobs that were regrouped away, and frees the snapshots that they have kept for their next runs.
pub fn forget_regrouped(store: &JobStore) -> Result<()> {
    let policies = Policies::read(store)?;
    let inventory = Inventory::of(store)?;
    let records = store.records()?;
    for record in records.iter().filter(|record| is_job_of_vm(&policies, record)) {
        let job = &record.job;
        let Some(successors) = successors(store, &policies, &inventory, record) else { continue };
        let policy = policies.owner_of(job);
        let has_copy = |source: &String| {
            policy.is_some() && !policies.job_kinds(source).contains(&job.kind)
                || records.iter().any(|other| other.job.source == *source && other.job.kind == job.kind && other.newest.is_some())
        };
        if !successors.iter().all(has_copy) {
            continue;
        }
        let Some(_lock) = store.try_lock(&job.key())? else { continue };
        let replicating = policy.filter(|_| job.kind == JobKind::Replication && record.newest.is_some());
        // The policies of two namespaces can give a claim the same replica directory.
        if let Some(replica) = replicating.and_then(|policy| policy.own_replica(&job.source))
            && !successors.iter().any(|source| replica_of(&policies, source).as_ref() == Some(&replica))
        {
            luna_replication::regrouping::retire(&store.absolute(&replica))?;
        }
        store.forget(job)?;
        if job.kind != JobKind::Snapshot && record.newest.is_some() {
            let source = store.absolute(&job.source);
            let notice = format!("{} no longer counts as one VM; its earlier copies stay in {}", source.display(), job.target);
            progress::notice(luna_client::escape::escaped(notice));
        }
    }
    Ok(())
}

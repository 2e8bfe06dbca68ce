//! Reads the snapshots and checkpoints that the platform has recorded for a guest.

use super::configuration;
use crate::guest::{Disk, Guest, GuestId};
use crate::host::{Host, entries, read_file};
use crate::libvirt;
use luna_client::snapshots::names::snapshot_path;
use luna_recovery::PlatformRecord;

/// A snapshot whose time cannot be read counts as a recent one.
pub(super) fn records_of(host: &Host, guest: &Guest) -> Vec<PlatformRecord> {
    let GuestId::Libvirt(domain) = &guest.id else {
        // Luna's plugin keeps each snapshot in files of its own, which no recovery changes.
        let has_files = |name: &str| guest.disks.iter().filter_map(Disk::image).any(|image| snapshot_path(image, name).exists());
        let snapshots = configuration::snapshots(&guest.configuration).into_iter().filter(|(name, _)| !has_files(name));
        return snapshots.map(|(name, time)| PlatformRecord::Snapshot(name, time)).collect();
    };
    let list = |kind: &str| {
        let files = entries(&host.root.join("var/lib/libvirt/qemu").join(kind).join(domain)).unwrap_or_default();
        files.into_iter().filter_map(|file| Some((file.file_name()?.to_str()?.strip_suffix(".xml")?.to_owned(), file)))
    };
    let snapshots = list("snapshot").map(|(name, file)| {
        let time = read_file(&file).ok().flatten().and_then(|xml| libvirt::creation_time(&xml));
        PlatformRecord::Snapshot(name, time.unwrap_or(u64::MAX))
    });
    snapshots.chain(list("checkpoint").map(|(name, _)| PlatformRecord::Checkpoint(name))).collect()
}

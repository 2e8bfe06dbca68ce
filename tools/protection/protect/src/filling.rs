//! Notices when a new disk was copied while a clone, a restore or an import was still filling it.
//!
//! Such a writer cannot be told from a guest. So the first writer of every disk is recorded, and the copy is outdated once it has closed the disk.
//! The writer may also come after the copy. So the copy of a nearly empty disk is outdated once that has data, and the disk counts as new again.
//!
//! Reports travel only over the network. While a host is cut off, a writer that has vanished may or may not have closed its disk. The disk is
//! then copied once, and is recorded with an *unseen* writer, which lasts until all hosts report again and the disk is closed.

use super::due::uncovered;
use anyhow::Result;
use luna_client::daemon;
use luna_client::local_time::now_ms;
use luna_inventory::jobs::{Disk, Filling, JobStore, Record, Writer};
use luna_inventory::vms::Inventory;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

/// The daemons report their open disks every two seconds.
pub(crate) const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The job does not wait for another report of a writer that is older than this, which is most likely a guest.
const MIN_GUEST_AGE_MS: u64 = 60_000;
/// An older writer is not recorded, so that shutting down a long-running guest causes no further copies.
const MAX_FILL_TIME_MS: u64 = 86_400_000;
/// A disk with less data counts as empty. The daemons report the writers of all files that are at least this large.
const MIN_FILLED_BYTES: u64 = 16 << 20;
/// The [`Writer::since_ms`] of an unseen writer.
const UNSEEN_MS: u64 = u64::MAX;

/// The writers on all hosts.
#[derive(Default)]
pub(crate) struct Writers {
    reported: BTreeSet<Writer>,
    /// A host may have further ones, because its reports do not arrive.
    is_partial: bool,
}

fn recorded(record: &Record) -> impl Iterator<Item = &Writer> {
    record.newest.iter().flat_map(|newest| &newest.filling.first_writers)
}

fn recorded_empty(record: &Record) -> impl Iterator<Item = &String> {
    record.newest.iter().flat_map(|newest| &newest.filling.empty_disks)
}

fn has_data(store: &JobStore, path: &str) -> bool {
    store.absolute(path).metadata().is_ok_and(|about| about.blocks() * 512 >= MIN_FILLED_BYTES)
}

/// What to record for a copy of this VM or these images that is about to be made.
pub fn before_copy(store: &JobStore, record: &Record, paths: &[PathBuf]) -> Result<Filling> {
    let kind = record.job.kind;
    let find_disks = || Inventory::of(store)?.vm_or_listed(paths, kind).map(|vm| store.disks(&vm, kind));
    of_disks(store, record, &find_disks()?, find_disks)
}

/// [`before_copy`] for disks that the caller has found.
pub(crate) fn of_disks(
    store: &JobStore,
    record: &Record,
    disks: &[Disk],
    find_again: impl FnOnce() -> Result<Vec<Disk>>,
) -> Result<Filling> {
    let mut filling = Writers::filling(store, record, disks)?;
    // That may have waited for a report. A disk that has appeared meanwhile has an unknown writer, so it must count as new again.
    let appeared = find_again()?.into_iter().filter(|disk| !disks.contains(disk));
    filling.empty_disks.extend(appeared.map(|disk| disk.path));
    Ok(filling)
}

fn is_younger(writer: &Writer, age_ms: u64) -> bool {
    writer.since_ms == 0 || now_ms().abs_diff(writer.since_ms.cast_signed()) < age_ms
}

impl Writers {
    fn read(store: &JobStore) -> Result<Self> {
        let status = daemon::status(&store.root)?;
        let mut members = status.members.iter().filter(|member| member.state.as_str() == "member");
        let written = daemon::disks(&store.root)?.disks.into_iter().filter(|disk| disk.writers > 0);
        Ok(Self {
            reported: written.map(|disk| Writer { inode: disk.inode, since_ms: disk.writing_since_ms }).collect(),
            is_partial: members.any(|member| member.silent || member.link.as_str() == "lun"),
        })
    }

    fn of(&self, inode: u64) -> Option<&Writer> {
        self.reported.iter().find(|writer| writer.inode == inode)
    }

    /// Whether a writer in the record calls for another copy.
    fn has_lost(&self, record: &Record, first: &Writer) -> bool {
        if first.since_ms != UNSEEN_MS {
            return !self.reported.contains(first);
        }
        let began_after_copy =
            |writer: &Writer| record.newest.as_ref().is_some_and(|newest| writer.since_ms.cast_signed() > newest.time_ms);
        !self.is_partial && self.of(first.inode).is_none_or(began_after_copy)
    }

    /// For [`Self::have_finished`]. Asks the daemon only if one of these records depends on it.
    pub(crate) fn for_records<'a>(store: &JobStore, records: impl IntoIterator<Item = &'a Record>) -> Result<Self> {
        if records.into_iter().flat_map(recorded).next().is_some() { Self::read(store) } else { Ok(Self::default()) }
    }

    /// Whether the next report could outdate the newest copy.
    pub(crate) fn are_filling(&self, record: &Record) -> bool {
        recorded(record).any(|writer| self.reported.contains(writer))
    }

    /// Whether the newest copy may hold only a part of a disk that is complete now.
    pub(crate) fn have_finished(&self, store: &JobStore, record: &Record) -> bool {
        recorded(record).any(|writer| self.has_lost(record, writer)) || recorded_empty(record).any(|path| has_data(store, path))
    }

    fn filling(store: &JobStore, record: &Record, disks: &[Disk]) -> Result<Filling> {
        let (filled, empty): (Vec<&Disk>, Vec<&Disk>) = disks.iter().partition(|disk| has_data(store, &disk.path));
        let just_filled = filled.into_iter().filter(|disk| recorded_empty(record).any(|path| *path == disk.path));
        let new_disks: Vec<&Disk> = uncovered(record, disks).chain(just_filled).collect();
        let mut writers = Self::read(store)?;
        // The first report of a host that has just reconnected may be on its way too.
        if new_disks.iter().any(|disk| writers.may_be_outdated_for(store, disk))
            || recorded(record).any(|first| writers.has_lost(record, first))
        {
            std::thread::sleep(REPORT_DELAY);
            let later = Self::read(store)?;
            writers = Self { is_partial: writers.is_partial || later.is_partial, ..later };
        }
        let mut first_writers = Vec::new();
        for disk in disks {
            let inode = disk.id.inode;
            let is_new = new_disks.contains(&disk);
            let earlier: Vec<&Writer> = recorded(record).filter(|first| first.inode == inode).collect();
            let unseen = Writer { inode, since_ms: UNSEEN_MS };
            let is_unseen = match writers.of(inode) {
                // If the real writer took its place, a host that is still cut off would lose that again, and repeat the copy.
                Some(writer) => earlier.contains(&&unseen) && !writers.has_lost(record, &unseen) && is_younger(writer, MAX_FILL_TIME_MS),
                None => writers.is_partial && (!earlier.is_empty() || is_new && !empty.contains(&disk)),
            };
            let is_first =
                |writer: &&Writer| is_new || earlier.iter().any(|first| [0, UNSEEN_MS, writer.since_ms].contains(&first.since_ms));
            if is_unseen {
                first_writers.push(unseen);
            } else {
                let recent = writers.reported.iter().filter(|writer| writer.inode == inode && is_younger(writer, MAX_FILL_TIME_MS));
                first_writers.extend(recent.filter(is_first));
            }
        }
        Ok(Filling { empty_disks: empty.iter().map(|disk| disk.path.clone()).collect(), first_writers })
    }

    fn may_be_outdated_for(&self, store: &JobStore, disk: &Disk) -> bool {
        match self.of(disk.id.inode) {
            Some(writer) => is_younger(writer, MIN_GUEST_AGE_MS),
            None => store
                .absolute(&disk.path)
                .metadata()
                .is_ok_and(|about| about.len() >= MIN_FILLED_BYTES && about.ctime().abs_diff(now_ms() / 1000) <= REPORT_DELAY.as_secs()),
        }
    }
}

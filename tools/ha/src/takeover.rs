//! Gets a VM away from a host that has lost one of its volumes, but still locks its disks on another.
//!
//! A host that could start the VM keeps rewriting `.luna-protect/demands/UUID` on the remaining volume, which need not have HA.
//!
//! Invariant: only a change of that file during the outage counts, so neither an old file nor a wrong clock kills a VM.

use crate::store::Survey;
use crate::volume::{self, Volume};
use luna_ha_core::Record;
use luna_inventory::jobs::JobStore;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DIRECTORY: &str = "demands";
const INTERVAL: Duration = Duration::from_millis(500);
/// The former host needs about 5 s to notice a demand, withdraw from the lost volume, and let its QEMU exit.
const RELEASE_TIME: Duration = Duration::from_secs(10);

/// The threads that read those files for one VM exit when this is dropped.
pub(crate) struct Demands(Arc<AtomicBool>);

impl Demands {
    pub(crate) fn watch(roots: &BTreeSet<PathBuf>, uuid: &str) -> Self {
        let has_arrived = Arc::new(AtomicBool::new(false));
        for root in roots {
            let path = JobStore { root: root.clone() }.path(DIRECTORY).join(uuid);
            let weak = Arc::downgrade(&has_arrived);
            std::thread::spawn(move || {
                luna_sys::priority::set_batch();
                let mut first = None;
                while let Some(has_arrived) = weak.upgrade() {
                    let content = match fs::read(&path) {
                        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Some(Vec::new()),
                        content => content.ok(),
                    };
                    if let Some(content) = content {
                        has_arrived
                            .fetch_or(*first.get_or_insert_with(|| content.clone()) != content && !content.is_empty(), Ordering::Relaxed);
                    }
                    drop(has_arrived);
                    std::thread::sleep(INTERVAL);
                }
            });
        }
        Self(has_arrived)
    }

    pub(crate) fn has_arrived(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// By ID.
fn usable_volumes() -> BTreeMap<String, Volume> {
    let opened = volume::roots().unwrap_or_default().into_iter().filter_map(|root| Volume::open(&root).ok());
    opened.filter(Volume::is_usable).map(|volume| (volume.status.volume.id.clone(), volume)).collect()
}

/// The VMs whose former hosts are being asked to release their disks, each since when.
#[derive(Default)]
pub(crate) struct Releases(BTreeMap<String, Instant>);

impl Releases {
    /// Whether a start would only run into the locks of the former host, and so use up the VM's prompt attempts.
    pub(crate) fn is_awaited(&mut self, own: &Volume, uuid: &str, record: &Record) -> bool {
        let has_left = record.profile.volumes.len() > 1 && !own.members().contains(&record.home);
        let has_host = |volume: &Volume| volume.status.members.iter().any(|host| host.name == record.home && !host.is_absent());
        if !has_left || !usable_volumes().iter().any(|(id, volume)| record.profile.volumes.contains(id) && has_host(volume)) {
            return false;
        }
        self.0.retain(|_, since| since.elapsed() < 4 * RELEASE_TIME);
        self.0.entry(uuid.to_owned()).or_insert_with(Instant::now).elapsed() < RELEASE_TIME
    }
}

/// Asks for the VMs whose hosts have been evicted from some of their volumes. `None` if no VM has several.
pub(crate) fn demand(own_host: &str, survey: &Survey) -> Option<JoinHandle<()>> {
    let records = survey.cluster.records.iter().filter(|(_, record)| record.profile.volumes.len() > 1 && record.home != own_host);
    let vms = Vec::from_iter(records.map(|(uuid, record)| (uuid.clone(), record.clone())));
    if vms.is_empty() {
        return None;
    }
    let cluster = survey.cluster.clone();
    let own_host = own_host.to_owned();
    Some(std::thread::spawn(move || {
        luna_sys::priority::set_batch();
        let volumes = usable_volumes();
        for (uuid, record) in vms {
            let Some(needed) = record.profile.volumes.iter().map(|id| volumes.get(id)).collect::<Option<Vec<_>>>() else { continue };
            let (kept, lost): (Vec<_>, Vec<_>) = needed.into_iter().partition(|volume| volume.members().contains(&record.home));
            if lost.is_empty() || !cluster.could_take(&own_host, &uuid) {
                continue;
            }
            for directory in kept.iter().map(|volume| volume.store.jobs.path(DIRECTORY)) {
                // If this fails, the restart does too, and reports the locked disk.
                let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
                let _ = created.and_then(|()| fs::write(directory.join(&uuid), fastrand::u64(..).to_string()));
            }
        }
        std::thread::sleep(INTERVAL);
    }))
}

//! Tells the other hosts what this one offers and lacks.

use super::local_vms::LocalVms;
use crate::marks::Marks;
use crate::restart::shortened;
use crate::store::{Lack, Presence, Survey};
use crate::volume::{self, Volume};
use crate::{departure, doubts, libvirt};
use anyhow::Result;
use luna_client::local_time::now_ms;
use luna_guests::domains::Activity;
use luna_ha_core::{Capacity, Refusal};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The host keeps this much memory for itself and for the overhead of QEMU, and also a share.
const RESERVED_BYTES: u64 = 1 << 30;
const RESERVED_PERCENT: u64 = 3;
const MAX_TROUBLES: usize = 6;
const MAX_OTHER_VMS: usize = 6;
/// An administrator is waiting for the result while something lacks.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What takes a while to find out, because libvirt or another daemon may hang.
struct Probe {
    time: Instant,
    lack: Option<Lack>,
    roots: Vec<PathBuf>,
    volumes: BTreeSet<String>,
}

impl Probe {
    fn run() -> Self {
        let lack = libvirt::lack();
        let roots = volume::roots().unwrap_or_default();
        let volumes = roots.iter().filter_map(|root| Volume::open(root).ok()).filter(Volume::is_usable);
        Self { volumes: volumes.map(|volume| volume.status.volume.id).collect(), time: Instant::now(), lack, roots }
    }

    fn is_outdated(&self) -> bool {
        let is_complete =
            || self.lack.is_none() && self.volumes.len() == self.roots.len() && volume::roots().is_ok_and(|now| now == self.roots);
        self.time.elapsed() > RETRY_INTERVAL && !is_complete()
    }
}

#[derive(Default)]
pub(super) struct Prober {
    probe: Option<Probe>,
    next_probe: Option<JoinHandle<Probe>>,
}

fn memory_for_vms() -> u64 {
    let system = rustix::system::sysinfo();
    let total_bytes = system.totalram as u64 * u64::from(system.mem_unit);
    total_bytes.saturating_sub(RESERVED_BYTES + total_bytes / 100 * RESERVED_PERCENT)
}

impl Prober {
    /// Asks libvirt now, so that this host claims no VM that it would then keep waiting.
    pub(super) fn is_libvirt_answering(&mut self) -> bool {
        let answers = libvirt::active_domains().is_ok();
        if let Some(probe) = self.probe.as_mut()
            && !answers
        {
            probe.lack = Some(Lack::Libvirt);
        }
        answers
    }

    /// `None` until it knows whether libvirt works.
    pub(super) fn presence(
        &mut self,
        volume: &Volume,
        survey: &Survey,
        local: &LocalVms,
        refusals: BTreeMap<String, Refusal>,
        is_renewal: bool,
    ) -> Option<Presence> {
        if let Some(finished) = self.next_probe.take_if(|thread| thread.is_finished()) {
            self.probe = finished.join().ok();
        }
        if is_renewal || self.probe.as_ref().is_none_or(Probe::is_outdated) {
            self.next_probe.get_or_insert_with(|| std::thread::spawn(Probe::run));
        }
        let probe = self.probe.as_ref()?;
        let active = local.domains.values().filter(|domain| domain.activity != Activity::Stopped);
        // The mark of a VM on another volume exists from its claim on.
        let elsewhere = BTreeMap::from_iter(Marks::of_all_volumes().filter(|marks| *marks != volume.marks).flat_map(|marks| marks.all()));
        let is_listed = |uuid: &str| survey.cluster.records.get(uuid).is_some_and(|record| record.lists(&volume.host));
        let unlisted = active.clone().filter(|domain| !is_listed(&domain.uuid)).map(|domain| shortened(&domain.name));
        let available_bytes = memory_for_vms() / 100 * u64::from(survey.policy.overcommit_percent.unwrap_or(100));
        let unrecorded =
            active.filter(|domain| !survey.cluster.records.contains_key(&domain.uuid) && !elsewhere.contains_key(&domain.uuid));
        let other_vms = unrecorded.map(|domain| domain.traits().memory_bytes).chain(elsewhere.values().map(|mark| mark.memory_bytes));
        let mount_lack = (volume.status.on_evict != Some(true)).then_some(Lack::OnEvict);
        let stored = survey.presences.get(&volume.host);
        Some(Presence {
            incarnation: volume.membership.incarnation,
            time_ms: stored.map_or(0, |stored| stored.time_ms),
            address: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            has_refusals: !refusals.is_empty(),
            has_unwritten_refusals: false,
            other_vms: Some(unlisted.take(MAX_OTHER_VMS).collect()),
            capacity: Capacity {
                refusals,
                memory_bytes: other_vms.fold(available_bytes, u64::saturating_sub),
                volumes: probe.volumes.iter().chain([&volume.status.volume.id]).cloned().collect(),
            },
            covered_elsewhere_bytes: elsewhere.values().filter(|mark| mark.priority.is_some()).map(|mark| mark.memory_bytes).sum(),
            is_shutting_down: departure::has_begun(),
            lacks: probe.lack.into_iter().chain(mount_lack).collect(),
            troubles: local.troubles(survey).take(MAX_TROUBLES).map(|trouble| shortened(&trouble)).collect(),
        })
    }
}

/// The plan of this round goes by the new presence, even if that cannot be written.
pub(super) fn announce(volume: &Volume, survey: &mut Survey, mut presence: Presence, is_renewal: bool) -> Result<()> {
    survey.update_receiver(&volume.host, &presence);
    let slot = volume.membership.slot;
    let stored = survey.presences.get(&volume.host);
    let has_new_refusals = presence.has_refusals && stored.is_none_or(|stored| stored.capacity.refusals != presence.capacity.refusals);
    let must_pause = !is_renewal && stored.is_some_and(|stored| stored.has_unwritten_refusals);
    if has_new_refusals && (must_pause || volume.store.write_refusals(slot, &presence).is_err()) {
        presence.has_unwritten_refusals = true;
        presence.has_refusals = false;
        presence.capacity.refusals.clear();
    }
    let has_changed = stored != Some(&presence);
    if has_changed || is_renewal {
        presence.time_ms = now_ms();
        volume.store.write_presence(slot, &presence)?;
        doubts::remember(volume, &presence);
    }
    if has_changed {
        volume.store.announce_change();
    }
    Ok(())
}

//! What a simulated host sees of a VM before a start, and what it records of its images.

use super::world::{Lack, World};
use crate::*;
use std::collections::BTreeMap;

const DRIVE: &str = "vda";

impl World {
    pub(super) fn image_of(&self, definition: Option<u64>) -> u64 {
        definition.and_then(|version| self.images.get(&version)).copied().unwrap_or(0)
    }

    /// Writes a definition that names this image.
    pub(super) fn define(&mut self, host: usize, vm: usize, image: u64) {
        let version = self.new_version();
        self.images.insert(version, image);
        self.domain(host, vm).definition = Some(version);
    }

    /// A running QEMU switches to a new image, and the service notices that before the host can fail.
    pub(super) fn pivot(&mut self, host: usize, vm: usize, is_overlay: bool) -> u64 {
        let image = self.new_version();
        let old = std::mem::replace(&mut self.domain(host, vm).process.as_mut().unwrap().image, image);
        self.bases.extend(is_overlay.then_some((image, old)));
        self.vms[vm].left_images.insert(old);
        self.define(host, vm, image);
        self.account(host, vm);
        image
    }

    /// A restore of a stopped VM, on a host that HA knows nothing of.
    pub(super) fn restore(&mut self, vm: usize) {
        self.vms[vm].disk = self.new_version();
        self.vms[vm].stored_firmware = self.new_version();
        self.vms[vm].restored_firmware = self.vms[vm].stored_firmware;
    }

    pub(super) fn drives(&self, image: u64) -> BTreeMap<String, Chain> {
        let backing_files = std::iter::successors(self.bases.get(&image), |base| self.bases.get(base)).map(u64::to_string).collect();
        [(DRIVE.to_owned(), Chain { image: image.to_string(), backing_files })].into()
    }

    pub(super) fn observe_images(&mut self, host: usize, vm: usize) {
        let image = self.process(host, vm).unwrap().image;
        let drives = self.drives(image);
        let has_run = std::mem::replace(&mut self.domain(host, vm).process.as_mut().unwrap().has_run, true);
        let note = if has_run { Images::observe } else { Images::begin };
        if !self.vms[vm].is_store_full {
            note(&mut self.vms[vm].history, &drives);
        }
        self.record(vm).drives = [(DRIVE.to_owned(), image.to_string())].into();
    }

    pub(super) fn facts(&self, host: usize, number: usize, definition: Option<u64>) -> Facts {
        let vm = &self.vms[number];
        let domain = self.hosts[host].domains.get(&number).cloned().unwrap_or_default();
        let image = self.image_of(definition).to_string();
        let record = self.cluster.records.get(&number.to_string()).filter(|record| record.drives != vm.history.drives);
        Facts {
            rival: None,
            is_name_taken: domain.lack == Some(Lack::Name),
            missing_file: (domain.lack == Some(Lack::File)).then(|| "iso".into()),
            missing_network: (domain.lack == Some(Lack::Network)).then(|| "br0".into()),
            unexplained_drive: record.and_then(|record| record.outdated_drive(&[(DRIVE.to_owned(), image.clone())].into())),
            left_images: vm.history.left.clone(),
            has_older_definition: definition < Some(vm.stored_definition),
            has_older_firmware: domain.firmware < vm.stored_firmware && !self.has_wrong_clocks,
            saved_memory_ms: domain.saved_memory.map(|version| version as i64),
            last_change: (!self.has_wrong_clocks).then(|| Change { time_ms: vm.disk as i64, image: image.clone() }),
            images: [image].into(),
            site: vm.site.clone(),
        }
    }

    /// The definition that the service of this host would start.
    pub(super) fn next_definition(&self, host: usize, vm: usize) -> Option<u64> {
        let is_current = self.cluster.records[&vm.to_string()].is_current_on(&host.to_string());
        let own = self.hosts[host].domains.get(&vm).and_then(|domain| domain.definition).filter(|_| is_current);
        own.or(Some(self.vms[vm].stored_definition))
    }

    pub(super) fn refusal(&self, host: usize, vm: usize) -> Option<Refusal> {
        let facts = self.facts(host, vm, self.next_definition(host, vm));
        check(self.cluster.records.get(&vm.to_string()), &host.to_string(), Starter::Service, &facts).err()
    }

    /// What a service publishes. Between two renewals, it checks only what it has refused.
    pub(super) fn refusals(&self, host: usize, is_renewal: bool) -> BTreeMap<String, Refusal> {
        let published = self.cluster.receivers.get(&host.to_string());
        let uuids = match published {
            Some(published) if !is_renewal => Vec::from_iter(published.refusals.keys()),
            _ => Vec::from_iter(self.cluster.records.keys()),
        };
        uuids.into_iter().filter_map(|uuid| Some((uuid.clone(), self.refusal(host, uuid.parse().unwrap())?))).collect()
    }
}

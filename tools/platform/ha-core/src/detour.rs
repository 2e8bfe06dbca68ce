//! Remembers where drains have taken a VM from, and plans its way back.
//!
//! Invariant: any move that HA has not planned ends the detour.

use crate::placement::{Cluster, Placement};
use crate::record::{Move, Record};

impl Record {
    /// The drained hosts that it has not returned to.
    pub fn origins(&self) -> &[String] {
        &self.detour.origins
    }

    /// Call it before HA moves the VM. It changes nothing else until the VM has arrived, so the move may fail or be interrupted.
    pub fn plan_move(&mut self, destination: &str, reason: Move) {
        let matters = reason == Move::Drain || !self.origins().is_empty();
        self.detour.next = (matters && self.home != destination).then(|| (destination.to_owned(), reason));
    }
}

impl Cluster {
    fn runs_sibling(&self, host: &str, uuid: &str) -> bool {
        let group = &self.records[uuid].settings.apart;
        let is_sibling = |(other, record): (&String, &Record)| other != uuid && record.settings.apart == *group && record.home == host;
        group.is_some() && self.records.iter().filter(|(_, record)| !record.instances.is_empty()).any(is_sibling)
    }

    /// The running VMs that belong on a host after its maintenance: those that its drain has moved, and then those that share a host with
    /// their group, if they would not do so there. Each move changes the rest.
    pub fn returns(&self, host: &str) -> Vec<Placement<'_>> {
        let is_away = |record: &Record| record.is_covered() && record.lists(&record.home) && record.home != host;
        let mut vms = Vec::from_iter(self.records.iter().filter(|(_, record)| is_away(record)));
        let is_stranger = |record: &Record| record.origins().iter().all(|origin| origin != host);
        vms.sort_by_key(|(_, record)| (is_stranger(record), record.settings.priority));
        let belongs = |(uuid, record): &(&String, &Record)| {
            let [is_crowded, would_crowd] = [record.home.as_str(), host].map(|host| self.runs_sibling(host, uuid));
            if is_stranger(record) { is_crowded && !would_crowd && self.could_take(host, uuid) } else { is_crowded || !would_crowd }
        };
        vms.into_iter().filter(belongs).map(|(uuid, record)| self.place_on(host, uuid, record)).collect()
    }
}

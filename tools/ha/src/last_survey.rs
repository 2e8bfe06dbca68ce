//! What the service has last read, for the time in which nobody may look at the volume because a host is silent.

use crate::marks::Marks;
use crate::report::{Report, VmState};
use crate::store::Survey;
use crate::volume::Volume;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Serialize, Deserialize)]
pub(crate) struct LastSurvey {
    pub(crate) report: Report,
    /// The hosts from which this one could take a VM, each with the UUIDs of its VMs.
    pub(crate) replaceable: BTreeMap<String, Vec<String>>,
}

impl LastSurvey {
    pub(crate) fn read(marks: &Marks) -> Option<Self> {
        marks.read("last", "survey")?
    }

    /// `survey` is `None` if HA is disabled.
    pub(crate) fn write(volume: &Volume, survey: Option<&Survey>) -> Result<()> {
        let last = survey.map(|survey| {
            let with_vms = |host: String| {
                let uuids = survey.cluster.records.iter().filter(|(_, record)| record.lists(&host)).map(|(uuid, _)| uuid.clone()).collect();
                (host, uuids)
            };
            Self {
                report: Report::of(volume, survey),
                replaceable: survey.cluster.replaceable_by(&volume.host).into_iter().map(with_vms).collect(),
            }
        });
        volume.marks.write("last", "survey", &last)
    }
}

impl Report {
    /// What the service of this host has read before a host fell silent, with the time that this host has left.
    pub fn before_silence(volume: &Volume) -> Option<Self> {
        let mut report = LastSurvey::read(&volume.marks)?.report;
        for member in volume.status.members.iter().filter(|member| member.is_absent()) {
            let peer = volume.peer(member);
            let quick_rest_ms = report.quick_restart_ms.and_then(|patience_ms| peer.rest_ms(patience_ms)).filter(|rest_ms| *rest_ms > 0);
            let text = match peer.silent_ms {
                None => "failed; it is being fenced and recovered".into(),
                Some(silent_ms) => match quick_rest_ms.or(volume.status.timing.failover.checked_sub(silent_ms)) {
                    Some(rest_ms) => format!(
                        "silent for {} s; unless it returns, it loses its VMs in about {} s",
                        silent_ms / 1000,
                        rest_ms.div_ceil(1000)
                    ),
                    None => format!("silent for {} s; it keeps its VMs until another host needs its locks", silent_ms / 1000),
                },
            };
            report.hosts.iter_mut().filter(|host| host.name == member.name).for_each(|host| host.text.clone_from(&text));
            let own_vms = report.vms.iter_mut().filter(|vm| vm.host.as_ref() == Some(&member.name) && vm.state != VmState::Stopped);
            own_vms.for_each(|vm| vm.text = format!("unknown, because {} is silent", member.name));
        }
        Some(report)
    }
}

//! What `luna status` says about high availability. The verdicts are those of [`luna_ha::report`].
//!
//! Invariant: these problems are left out of the metric `luna_health`, which describes one host.

use crate::protection::first_few;
use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_control::{Reply, Status};
use luna_ha::report::Report;
use serde::Serialize;
use std::path::Path;

/// The default is a volume without HA.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Ha {
    /// Empty while it is unknown.
    #[serde(flatten)]
    pub report: Report,
    /// Why the volume could not be read.
    pub unknown: Option<String>,
    /// No other problem explains that.
    #[serde(skip)]
    pub is_unexplained: bool,
}

impl Ha {
    /// Whether HA is known to be disabled.
    pub fn is_unused(&self) -> bool {
        !self.report.is_enabled && self.unknown.is_none()
    }

    /// The line in the table of `luna status`.
    pub fn row(&self) -> Option<String> {
        let known =
            self.report.is_enabled.then(|| format!("VMs: {}; the reserve is {}", self.report.summary(), escaped(self.report.reserve())));
        known.or(self.unknown.as_ref().map(|why| format!("unknown: {why}")))
    }

    /// The daemon does not know that the service of another host would stop waiting for this one sooner.
    pub(crate) fn shorten_outage(&self, status: &mut Reply<Status>) {
        let own = status.slot.and_then(|slot| status.member(slot)).map(|member| &member.name);
        let is_replaceable = self.report.hosts.iter().any(|host| Some(&host.name) == own && host.is_replaceable);
        let Some(quick_ms) = self.report.quick_restart_ms.filter(|_| is_replaceable) else { return };
        // Like the other limits, it leaves the time to reconnect.
        let limit_ms = quick_ms.saturating_sub(status.timing.lease / 3);
        if let Some(outage) = status.fields.outage.as_mut().filter(|outage| outage.unneeded_ms > limit_ms) {
            outage.unneeded_ms = limit_ms.max(outage.needed_ms);
            outage.limited_by = "the quick restart of HA".into();
            status.json["outage"] = serde_json::json!(outage);
        }
    }

    /// The problems of the volume that is mounted on `dir`.
    pub fn problems(&self, dir: &Path) -> Vec<Problem> {
        let action = format!("correct the cause; 'luna ha {}' shows all hosts and VMs", paste::path(dir));
        let problem = |kind, why: String| Problem::new(kind, Health::Degraded, escaped(why), action.clone());
        let at_risk = |why: &String| problem(Kind::HaAtRisk, format!("high availability is at risk: {why}"));
        let vms = self.report.vms.iter().filter(|vm| vm.state.needs_attention());
        let vms = vms.map(|vm| problem(Kind::VmDown, format!("the VM {} should be running: {}", vm.name, vm.text)).affecting(&vm.name));
        let hosts = self
            .report
            .hosts
            .iter()
            .flat_map(|host| host.problems.iter().map(|why| at_risk(&format!("on {}, {why}", host.name)).affecting(&host.name)));
        let unknown = self.unknown.iter().filter(|_| self.is_unexplained);
        [first_few(vms), first_few(hosts), first_few(unknown.chain(&self.report.shortfalls).chain(&self.report.departures).map(at_risk))]
            .concat()
    }
}

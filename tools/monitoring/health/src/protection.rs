//! What `luna status` and the metrics say about the protection of VMs. The verdicts are those of [`luna_protect::report`].
//!
//! Invariant: like those of replication, these problems are left out of the metric `luna_health`, which describes one host.

use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_inventory::jobs::{JobKind, forget_command};
use luna_protect::report::{JobReport, Report, State, VmReport};
use serde::Serialize;
use std::path::Path;

/// Further ones are only counted, because one full share affects all VMs.
const MAX_PROBLEMS_PER_KIND: usize = 3;

/// The default is a volume without policies and jobs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Protection {
    /// Empty while it is unknown.
    #[serde(flatten)]
    pub report: Report,
    /// Why the volume could not be read.
    pub unknown: Option<String>,
    /// No other problem explains that.
    #[serde(skip)]
    pub is_unexplained: bool,
}

impl Protection {
    /// Whether the volume is known to have neither policies nor jobs.
    pub fn is_unused(&self) -> bool {
        self.report.is_unused() && self.unknown.is_none()
    }

    /// The line in the table of `luna status`.
    pub fn row(&self) -> Option<String> {
        let Report { policies, other_jobs, .. } = &self.report;
        let mut parts: Vec<String> = self.unknown.iter().map(|why| format!("unknown: {why}")).collect();
        parts.extend((!policies.is_empty()).then(|| self.report.summary()));
        parts.extend((!other_jobs.is_empty()).then(|| format!("jobs outside a policy: {}", other_jobs.len())));
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// The problems of the volume that is mounted on `dir`.
    pub fn problems(&self, dir: &Path) -> Vec<Problem> {
        let path = |relative: &str| paste::path(&dir.join(relative));
        let problem = |kind, why: String, action| Problem::new(kind, Health::Degraded, escaped(why), action);
        let see_all = || format!("correct the cause; 'luna protect {}' shows all VMs", paste::path(dir));
        let vms = self.report.vms.iter().filter(|vm| vm.state.needs_attention());
        let vms = vms.map(|vm| {
            let why = format!("the VM in {} is not protected: {}", path(&vm.vm), vm.reasons.join("; "));
            problem(Kind::VmUnprotected, why, if vm.state == State::Removed { self.way_back(vm, dir) } else { see_all() }).affecting(&vm.vm)
        });
        let jobs = self.report.other_jobs.iter().filter(|report| !report.problems.is_empty()).map(|report| {
            let source = path(&report.job.source);
            let why = format!("a recurring job needs attention for {source}: {}", report.problems.join("; "));
            problem(
                Kind::JobFailing,
                why,
                format!("check the job and its timer; if it has ended for good, run: {}", forget_command(&dir.join(&report.job.source))),
            )
            .affecting(&report.job.source)
        });
        let errors = self
            .report
            .errors
            .iter()
            .map(|error| problem(Kind::JobFailing, format!("a recurring job needs attention: {error}"), see_all()));
        let unknown = self.unknown.iter().filter(|_| self.is_unexplained).map(|why| {
            let why = format!("cannot tell whether a recurring job needs attention: {why}");
            problem(Kind::JobFailing, why, format!("run 'luna protect {}', which has no time limit", paste::path(dir)))
        });
        first_few(vms).into_iter().chain(unknown).chain(first_few(errors.chain(jobs))).collect()
    }

    /// How to bring back a VM whose disks are gone, the newest copy first. That is always a retained image.
    fn way_back(&self, vm: &VmReport, dir: &Path) -> String {
        let path = dir.join(&vm.vm);
        let source = paste::path(&path);
        // A restore by this path would also set back the VMs below it.
        let contains_others = self.report.vms.iter().any(|other| other.vm != vm.vm && dir.join(&other.vm).starts_with(&path));
        let mut copies = Vec::from_iter(vm.jobs.iter().filter(|report| report.age_seconds.is_some()));
        copies.sort_by_key(|report| (report.age_seconds, report.job.kind));
        let way = |report: &JobReport| {
            let repository = paste::word(&report.job.target);
            match report.job.kind {
                // Only a definition ties snapshots to a VM that has no disks.
                JobKind::Snapshot if vm.definition.is_some() => {
                    format!("; or return to its last snapshot: luna vm rollback {} {source}", paste::path(dir))
                }
                JobKind::Snapshot => format!("; or look for its snapshots: luna disks {} --snapshots", paste::path(dir)),
                JobKind::Backup if contains_others => format!("; or look for its backup: luna backup list {repository}"),
                JobKind::Backup => format!(
                    "; or restore its backup: luna vm restore {repository} {source} --replace; add --register if it is no longer defined"
                ),
                JobKind::Replication => String::new(),
            }
        };
        let ways = String::from_iter(copies.into_iter().map(way));
        let undelete = format!("luna undelete {}", paste::path(dir));
        format!("if that was a mistake, look for its images with '{undelete}'{ways}; otherwise run: {}", forget_command(&path))
    }
}

pub(crate) fn first_few(mut problems: impl Iterator<Item = Problem>) -> Vec<Problem> {
    let mut first: Vec<Problem> = problems.by_ref().take(MAX_PROBLEMS_PER_KIND).collect();
    let further = Vec::from_iter(problems);
    if let (count @ 1.., Some(last)) = (further.len(), first.last_mut()) {
        last.why = format!("{} (and {count} more)", last.why);
        last.affected.extend(further.into_iter().flat_map(|problem| problem.affected));
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn advice(removed: &str, other: &str) -> String {
        let jobs = json!([{ "source": removed, "kind": JobKind::Backup, "target": "/backup", "age_seconds": 1, "problems": [] }]);
        let vm = |path, state| json!({ "vm": path, "state": state, "jobs": jobs, "reasons": [], "notes": [] });
        let vms = serde_json::from_value(json!([vm(removed, State::Removed), vm(other, State::Protected)])).expect("two VMs");
        Protection { report: Report { vms, ..Report::default() }, ..Protection::default() }.problems(Path::new("/vms")).remove(0).action
    }

    #[test]
    fn the_newest_copy_of_a_deleted_vm_is_offered_first() {
        for (snapshot_age, first) in [(60, "vm rollback /vms /vms/web"), (9000, "vm restore /backup")] {
            let job = |kind, age| json!({ "source": "web", "kind": kind, "target": "/backup", "age_seconds": age, "problems": [] });
            let jobs = [job(JobKind::Backup, 3600), job(JobKind::Snapshot, snapshot_age)];
            let vm = json!({ "vm": "web", "definition": "web.xml", "state": State::Removed, "jobs": jobs, "reasons": [], "notes": [] });
            let text = Protection::default().way_back(&serde_json::from_value(vm).expect("a VM"), Path::new("/vms"));
            assert_eq!(text.find(first), text.find("vm r"), "{text}");
            assert_eq!(text.matches("luna vm r").count(), 2);
        }
    }

    #[test]
    fn the_advised_restore_sets_back_no_other_vm() {
        assert!(advice("web", "web2").contains("luna vm restore /backup /vms/web --replace"));
        for text in [advice("images", "images/100"), advice(".", "web")] {
            assert!(text.contains("luna backup list /backup") && !text.contains("restore"), "{text}");
        }
    }
}

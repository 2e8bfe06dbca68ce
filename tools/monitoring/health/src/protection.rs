//! What `luna status` and the metrics say about the protection of VMs. The verdicts are those of [`luna_protect::report`].
//!
//! Invariant: like those of replication, these problems are left out of the metric `luna_health`, which describes one host.

use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use luna_client::jobs::JobKind;
use luna_client::paste;
use luna_protect::report::{Report, State, VmReport};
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
                format!("check the job and its timer; if it has ended for good, run: luna protect {source} --forget"),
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

    /// How to bring back a VM whose disks are gone. A retained image has the newest data, so that comes first.
    fn way_back(&self, vm: &VmReport, dir: &Path) -> String {
        let path = dir.join(&vm.vm);
        let source = paste::path(&path);
        let backup = vm.jobs.iter().find(|report| report.job.kind == JobKind::Backup && report.age_seconds.is_some());
        // A restore by this path would also set back the VMs below it.
        let contains_others = self.report.vms.iter().any(|other| other.vm != vm.vm && dir.join(&other.vm).starts_with(&path));
        let restore = match backup.map(|report| paste::word(&report.job.target)) {
            None => String::new(),
            Some(repository) if contains_others => format!(", or for its backup with: luna backup list {repository}"),
            Some(repository) => {
                format!(
                    ", or restore its backup: luna vm restore {repository} {source} --replace; add --register if it is no longer defined"
                )
            }
        };
        let undelete = format!("luna undelete {}", paste::path(dir));
        format!("if that was a mistake, look for its images with '{undelete}'{restore}. Otherwise run: luna protect {source} --forget")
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
    fn the_advised_restore_sets_back_no_other_vm() {
        assert!(advice("web", "web2").contains("luna vm restore /backup /vms/web --replace"));
        for text in [advice("images", "images/100"), advice(".", "web")] {
            assert!(text.contains("luna backup list /backup") && !text.contains("restore"), "{text}");
        }
    }
}

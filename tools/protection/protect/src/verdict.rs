//! Decides whether a VM under a policy is protected. No I/O.

use super::after_backup::Standing;
use super::due::uncovered;
use luna_inventory::defect::Defect;
use luna_inventory::jobs::{Disk, JobKind, Record, Trouble};
use serde::{Deserialize, Serialize};
use std::fmt;

const MAX_UNCHECKED_MS: i64 = 86_400_000;

/// The verdict on a VM, in the order of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// One of its jobs is failing or late, or has made a copy that lacks something.
    Unprotected,
    /// It was protected, but has no disks any more, and nobody has confirmed that.
    Removed,
    /// No policy covers it.
    Unmanaged,
    /// It is new or has a new disk, and the service is about to copy that.
    Pending,
    /// It can be restored from each of its copies.
    Protected,
    /// It has failed over to the other site, so its images here are outdated.
    Standby,
    /// It is left out on purpose.
    Excluded,
}

impl State {
    /// The word in the output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unprotected => "unprotected",
            Self::Removed => "removed",
            Self::Unmanaged => "unmanaged",
            Self::Pending => "pending",
            Self::Protected => "protected",
            Self::Standby => "standby",
            Self::Excluded => "excluded",
        }
    }

    /// Whether it degrades the health of the volume.
    pub fn needs_attention(self) -> bool {
        self <= Self::Removed
    }
}

/// What is known about one job of a VM.
pub(crate) struct JobFacts {
    pub record: Record,
    /// Those that it would copy now.
    pub disks: Vec<Disk>,
    /// Its newest copy must be repeated, even if that is recent and has all disks.
    pub is_outdated: bool,
    pub after_backup: Option<Standing>,
}

/// Who can read the definition of a VM.
#[derive(Clone, Copy, Default)]
pub(crate) enum Definition {
    /// None is known.
    #[default]
    Unknown,
    /// Only the host that runs it, as with libvirt.
    OnItsHost,
    /// Every host, as with Proxmox VE.
    OnAllHosts,
}

/// What is known about a VM.
#[derive(Default)]
pub(crate) struct Facts {
    pub jobs: Vec<JobFacts>,
    pub defects: Vec<Defect>,
    /// Its disks that lie under a policy that asks for more copies of this kind.
    pub underserved_disks: Vec<(String, JobKind)>,
    pub definition: Definition,
    /// A host that runs it, and saves no definitions.
    pub unattended_host: Option<String>,
    /// Whether any host runs the service.
    pub is_served: bool,
    pub now_ms: i64,
}

/// One thing to say about a VM.
#[derive(Debug)]
pub(crate) enum Finding<'a> {
    Job(Trouble<'a>),
    Defect(&'a Defect),
    DamagedBackups(usize),
    UncheckedBackups,
    CommandWaiting,
    CommandLate,
    CommandFailed(&'a str),
    Underserved(&'a str, JobKind),
    StaleDefinition(&'a str),
    UnseenDefinition(&'a str),
    CopiesDue(Vec<JobKind>),
    NoService,
}

impl Finding<'_> {
    /// The best state that a VM can have with it.
    pub(crate) fn state(&self) -> State {
        match self {
            Self::DamagedBackups(_) | Self::CommandWaiting | Self::UnseenDefinition(_) => State::Protected,
            Self::UncheckedBackups | Self::CopiesDue(_) => State::Pending,
            _ => State::Unprotected,
        }
    }
}

impl fmt::Display for Finding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ENABLE: &str = "if that lasts, run 'systemctl enable --now luna-protect'";
        match self {
            Self::Job(trouble) => trouble.fmt(f),
            Self::Defect(defect) => defect.fmt(f),
            Self::DamagedBackups(count) => write!(f, "there is damage in {count} of its backups; see 'luna backup list'"),
            Self::UncheckedBackups => f.write_str("nothing has checked for a day that its backups are still there"),
            Self::CommandWaiting => f.write_str("the command after its last backup has not finished yet"),
            Self::CommandLate => {
                f.write_str("the command after its backups has not finished for two days; see 'journalctl -u luna-protect'")
            }
            Self::CommandFailed(error) => write!(f, "the command after its backup has failed: {error}"),
            Self::Underserved(disk, kind) => {
                write!(f, "the policy above its disk {disk} asks for a {} on other terms; set those for the VM", kind.product())
            }
            Self::StaleDefinition(host) => write!(f, "it runs on {host}, where no service saves its definition; {ENABLE} there"),
            Self::UnseenDefinition(host) => write!(f, "it is in use on {host}, where no service looks for its definition; {ENABLE} there"),
            Self::CopiesDue(kinds) => {
                let products = Vec::from_iter(kinds.iter().map(|kind| kind.product()));
                write!(f, "its files are new or have changed, so a {} is due", products.join(" and "))
            }
            Self::NoService => write!(f, "no host runs the service; {ENABLE} on every host"),
        }
    }
}

fn worst(findings: &[Finding<'_>]) -> State {
    findings.iter().map(Finding::state).min().unwrap_or(State::Protected)
}

impl JobFacts {
    fn awaits_copy(&self) -> bool {
        let has_lost_disk = self.record.newest.as_ref().is_some_and(|newest| newest.disks.len() > self.disks.len());
        has_lost_disk || self.is_outdated || uncovered(&self.record, &self.disks).next().is_some()
    }

    fn findings(&self, now_ms: i64) -> Vec<Finding<'_>> {
        let record = &self.record;
        let mut findings = Vec::from_iter(record.troubles(now_ms).into_iter().map(Finding::Job));
        findings.extend((record.history.damaged > 0).then_some(Finding::DamagedBackups(record.history.damaged)));
        if record.job.kind == JobKind::Backup && record.attempt_ms.is_some_and(|attempt_ms| now_ms - attempt_ms >= MAX_UNCHECKED_MS) {
            findings.push(Finding::UncheckedBackups);
        }
        findings.extend(match &self.after_backup {
            None | Some(Standing::Done) => None,
            Some(Standing::Waiting) => Some(Finding::CommandWaiting),
            Some(Standing::Late) => Some(Finding::CommandLate),
            Some(Standing::Failed(error)) => Some(Finding::CommandFailed(error)),
        });
        findings
    }
}

impl Facts {
    /// The worst of them is the verdict.
    pub(crate) fn findings(&self) -> Vec<Finding<'_>> {
        let mut findings = Vec::from_iter(self.jobs.iter().flat_map(|job| job.findings(self.now_ms)));
        findings.extend(self.underserved_disks.iter().map(|(disk, kind)| Finding::Underserved(disk, *kind)));
        findings.extend(self.defects.iter().map(Finding::Defect));
        findings.extend(self.unattended_host.as_deref().and_then(|host| match self.definition {
            Definition::Unknown => Some(Finding::UnseenDefinition(host)),
            Definition::OnItsHost => Some(Finding::StaleDefinition(host)),
            Definition::OnAllHosts => None,
        }));
        let awaited = Vec::from_iter(self.jobs.iter().filter(|job| job.awaits_copy()).map(|job| job.record.job.kind));
        if worst(&findings) == State::Protected && !awaited.is_empty() {
            findings.push(Finding::CopiesDue(awaited));
        }
        if worst(&findings) == State::Pending && !self.is_served {
            findings.push(Finding::NoService);
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Pending, Protected, Unprotected};
    use super::*;
    use luna_inventory::defect::Cause;
    use luna_inventory::jobs::{Coverage, Job};

    const HOUR_MS: i64 = 3_600_000;

    type Change = fn(&mut Facts);

    fn disk(path: &str) -> Disk {
        Disk { path: path.into(), id: Default::default() }
    }

    fn just_backed_up() -> Facts {
        let mut record = Record::new(Job { source: "vm".into(), kind: JobKind::Backup, target: "/backup".into() }, 0);
        record.interval_seconds = Some(86_400);
        record.succeed(Coverage { disks: vec![disk("a")], ..Coverage::default() }, 0);
        let job = JobFacts { record, disks: vec![disk("a")], is_outdated: false, after_backup: None };
        Facts { jobs: vec![job], is_served: true, ..Facts::default() }
    }

    #[test]
    fn each_fact_has_its_verdict() {
        let table: &[(&str, Change, State)] = &[
            ("nothing", |_| {}, Protected),
            ("old damage", |vm| vm.jobs[0].record.history.damaged = 1, Protected),
            ("running command", |vm| vm.jobs[0].after_backup = Some(Standing::Waiting), Protected),
            ("new VM", |vm| vm.jobs[0].record.newest = None, Pending),
            ("new disk", |vm| vm.jobs[0].disks.push(disk("b")), Pending),
            ("fewer disks", |vm| vm.jobs[0].disks.clear(), Pending),
            ("outdated", |vm| vm.jobs[0].is_outdated = true, Pending),
            ("unchecked", |vm| vm.now_ms = 24 * HOUR_MS, Pending),
            ("late", |vm| vm.now_ms = 37 * HOUR_MS, Unprotected),
            ("wrong clock", |vm| vm.now_ms = -HOUR_MS, Unprotected),
            ("failed", |vm| vm.jobs[0].record.fail(String::new(), 0), Unprotected),
            ("incomplete", |vm| vm.jobs[0].record.newest.get_or_insert_default().missing.push(String::new()), Unprotected),
            ("departed disk", |vm| vm.jobs[0].record.departed.push(disk("b")), Unprotected),
            ("lost backup", |vm| vm.jobs[0].record.history.lost_ms = [0].into(), Unprotected),
            ("defect", |vm| vm.defects.push(Cause::SpecialFile("b".into()).affecting([])), Unprotected),
            ("other policy", |vm| vm.underserved_disks.push(("a".into(), JobKind::Snapshot)), Unprotected),
            ("failed command", |vm| vm.jobs[0].after_backup = Some(Standing::Failed(String::new())), Unprotected),
            ("late command", |vm| vm.jobs[0].after_backup = Some(Standing::Late), Unprotected),
        ];
        for (name, change, expected) in table {
            let mut facts = just_backed_up();
            change(&mut facts);
            assert_eq!(worst(&facts.findings()), *expected, "{name}");
            facts.is_served = false;
            assert_eq!(worst(&facts.findings()), if *expected == Pending { Unprotected } else { *expected }, "{name} without a service");
        }
    }

    #[test]
    fn a_host_without_the_service_matters_if_no_other_can_read_the_definition() {
        for (definition, expected) in
            [(Definition::Unknown, Some(Protected)), (Definition::OnItsHost, Some(Unprotected)), (Definition::OnAllHosts, None)]
        {
            let facts = Facts { definition, unattended_host: Some("kvm2".into()), ..just_backed_up() };
            assert_eq!(facts.findings().first().map(Finding::state), expected);
        }
    }
}

//! The result of a run.

use crate::facts::Facts;
use crate::finding::{Advice, Check, Finding, Grade};
use crate::mark::Certificate;
use serde::Serialize;

/// The overall result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// All checks that ran are `ok`.
    Ok,
    /// At least one check has a warning, and none is `unsafe`.
    Hurts,
    /// At least one check is `unsafe`.
    Unsafe,
    /// The run did not finish, and found nothing unsafe.
    Incomplete,
}

/// Everything that a run has found. The field names are the JSON keys.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of this program.
    pub luna: &'static str,
    /// The overall result.
    pub verdict: Verdict,
    /// Whether the run finished. Some checks may still have been skipped.
    pub is_complete: bool,
    /// How long the checks took.
    pub seconds: u64,
    /// The recommended arguments for `luna tune`.
    pub settings: Vec<String>,
    /// The recommended mount options.
    pub mount_options: Vec<&'static str>,
    /// The hosts, in the order in which the findings number them.
    pub hosts: Vec<Facts>,
    /// One finding for each of [`Check::ALL`].
    pub checks: Vec<Finding>,
}

impl Report {
    pub(crate) fn new(found: &[Finding], hosts: Vec<Facts>, is_complete: bool, seconds: u64) -> Self {
        let line = |check: &Check| {
            found
                .iter()
                .find(|one| one.check == check.name)
                .cloned()
                .unwrap_or_else(|| check.skipped("the run was stopped before this check"))
        };
        let checks: Vec<Finding> = Check::ALL.iter().map(line).collect();
        let verdict = match checks.iter().map(|one| one.result).max() {
            Some(Grade::Unsafe) => Verdict::Unsafe,
            _ if !is_complete => Verdict::Incomplete,
            Some(Grade::Hurts) => Verdict::Hurts,
            _ => Verdict::Ok,
        };
        let advice = advice(&checks);
        let settings = advice.settings();
        let mount_options = advice.mount_options();
        Self { luna: env!("CARGO_PKG_VERSION"), verdict, is_complete, seconds, settings, mount_options, hosts, checks }
    }

    /// The names of the checks with this result.
    pub fn names(&self, result: Grade) -> Vec<&str> {
        self.checks.iter().filter(|one| one.result == result).map(|one| one.check.as_str()).collect()
    }
}

fn advice(checks: &[Finding]) -> Advice {
    checks.iter().map(|one| one.advice).fold(Advice::default(), Advice::and)
}

/// The verdict to store on the LUN. A failure from an earlier run is kept unless at least as many hosts have repeated that check.
pub(crate) fn certificate(checks: &[Finding], hosts: usize, earlier: Certificate) -> Certificate {
    let mut failed: Vec<String> = checks.iter().filter(|one| one.result == Grade::Unsafe).map(|one| one.check.clone()).collect();
    let is_repeated = |name: &String| {
        let result = checks.iter().find(|one| one.check == *name).map_or(Grade::Skipped, |one| one.result);
        result == Grade::Unsafe || result != Grade::Skipped && hosts >= earlier.hosts
    };
    let kept: Vec<String> = earlier.failed.iter().filter(|name| !is_repeated(name)).cloned().collect();
    let hosts = if kept.is_empty() { hosts } else { hosts.max(earlier.hosts) };
    failed.extend(kept);
    let mut certificate = Certificate { advice: advice(checks), failed, hosts };
    if certificate.has_unsafe_discards() {
        certificate.advice.discard = false;
    }
    certificate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_run_clears_a_failure() {
        let earlier = || Certificate { failed: vec!["visibility".into()], hosts: 2, ..Certificate::default() };
        let ok = Check::VISIBILITY.ok("");
        let skipped = Check::VISIBILITY.skipped("");
        let fails = Check::VISIBILITY.fails("", "", "");
        for (found, hosts, failures) in [(&ok, 2, 0), (&ok, 1, 1), (&skipped, 3, 1), (&fails, 1, 1)] {
            assert_eq!(certificate(std::slice::from_ref(found), hosts, earlier()).failed.len(), failures, "{found:?}, {hosts} hosts");
        }
    }
}

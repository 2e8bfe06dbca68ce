//! What this host knows about each path: whether it has the key, and whether it shares its keys with the other paths. Sends no command.
//!
//! A fence removes a key over one path. If the LUN is behind gateways that each keep their own keys, as Ceph's iSCSI gateways do, the fenced
//! host can still write through the others. A path proves that it shares the keys by listing this host's key before the key was registered
//! over that path.
//!
//! Invariant: a key is registered only over one first path, and over paths that list it already. Where that cannot be kept, the fence no
//! longer counts as enforced.

use super::paths::{Report, Survey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A path that keeps refusing the key is skipped in at most this many checks in a row, which is about a minute.
const MAX_SKIPPED_CHECKS: u32 = 11;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Sharing {
    /// The path has not replied yet.
    #[default]
    Unknown,
    Shared,
    /// The path did not list the key when another one did.
    Separate,
    /// The path was down with the key when the key was registered anew over an unknown path. Either the array had lost its keys, or there
    /// are two gateways that both have the key now.
    Doubtful,
}

/// The part of a report that shows whether a path may have lost its key.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Seen {
    own_keys: usize,
    generation: u32,
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct PathState {
    /// See [`Report::node`].
    node: u64,
    sharing: Sharing,
    has_key: bool,
    /// The last report, if the path has replied to every survey since it was known to have the key.
    seen: Option<Seen>,
    /// How often in a row the path has refused the key.
    refusals: u32,
    skipped_checks: u32,
}

/// What the periodic check must do about a path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    /// Find out with RESERVE whether the path has the key. The list of keys does not tell which path has which.
    Test,
    Register,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct KnownPaths {
    paths: BTreeMap<PathBuf, PathState>,
    /// This path has the key at a gateway of its own, so no list of keys proves anything from now on.
    separate_with_key: Option<PathBuf>,
    /// This path led to a gateway of its own when it was removed or replaced.
    removed_separate: Option<PathBuf>,
}

impl KnownPaths {
    /// Forgets the paths that were removed or replaced, and notes which ones have not replied.
    pub(super) fn note_survey(&mut self, all: &[PathBuf], survey: &Survey) {
        self.forget_removed(all);
        for (path, state) in &mut self.paths {
            if !survey.reports.iter().any(|report| report.path == *path) {
                // It may come back with a new session, which the target does not know.
                state.seen = None;
            }
        }
        for report in &survey.reports {
            let state = self.state(&report.path);
            if state.node == report.node {
                continue;
            }
            let replaced = std::mem::replace(state, PathState { node: report.node, ..PathState::default() });
            if replaced.sharing == Sharing::Separate {
                self.removed_separate.get_or_insert_with(|| report.path.clone());
            }
        }
    }

    /// A separate gateway is remembered, because the other hosts may still have a path to it.
    fn forget_removed(&mut self, all: &[PathBuf]) {
        for (path, state) in std::mem::take(&mut self.paths) {
            if all.contains(&path) {
                self.paths.insert(path, state);
            } else if state.sharing == Sharing::Separate {
                self.removed_separate.get_or_insert(path);
            }
        }
    }

    fn state(&mut self, path: &Path) -> &mut PathState {
        self.paths.entry(path.to_owned()).or_default()
    }

    pub(super) fn sharing(&self, path: &Path) -> Sharing {
        self.paths.get(path).map_or(Sharing::Unknown, |state| state.sharing)
    }

    /// Returns the previous value.
    pub(super) fn set_sharing(&mut self, path: &Path, sharing: Sharing) -> Sharing {
        std::mem::replace(&mut self.state(path).sharing, sharing)
    }

    pub(super) fn all_share_keys(&self, all: &[PathBuf]) -> bool {
        all.iter().all(|path| self.sharing(path) == Sharing::Shared)
    }

    /// No path in `survey` listed the key, and it is now registered over `first`.
    pub(super) fn note_first_registration(&mut self, first: &Path, survey: &Survey) {
        if self.set_sharing(first, Sharing::Shared) == Sharing::Shared {
            return;
        }
        let replied = survey.paths();
        for (_, state) in self.paths.iter_mut().filter(|(path, state)| state.sharing == Sharing::Shared && !replied.contains(path)) {
            state.sharing = Sharing::Doubtful;
        }
    }

    pub(super) fn note_separate_with_key(&mut self, path: &Path) {
        self.separate_with_key.get_or_insert_with(|| path.to_owned());
    }

    /// Notes that the path had the key when it sent this report.
    pub(super) fn note_key(&mut self, report: &Report, key: u64) {
        let state = self.state(&report.path);
        state.has_key = true;
        state.refusals = 0;
        state.seen = Some(Seen { own_keys: report.list.count(key), generation: report.list.generation });
    }

    /// Notes which of the `tried` paths have accepted the key. Any other path may lack it, even one that is unreachable now.
    pub(super) fn note_registration(&mut self, tried: &[PathBuf], accepted: &[PathBuf]) {
        for (path, state) in &mut self.paths {
            state.has_key = accepted.contains(path);
            state.seen = None;
            if tried.contains(path) {
                state.refusals = if state.has_key { 0 } else { state.refusals.saturating_add(1) };
                state.skipped_checks = 0;
            }
        }
    }

    pub(super) fn note_key_removed(&mut self, path: &Path) {
        self.state(path).has_key = false;
    }

    pub(super) fn next_step(&mut self, report: &Report, key: u64) -> Step {
        let state = self.state(&report.path);
        if state.sharing == Sharing::Separate && !report.list.is_reserved {
            return Step::Nothing;
        }
        // Registering stops all writes for a moment, so a path that cannot take the key is tried less and less often.
        if state.skipped_checks < state.refusals.saturating_sub(1).min(MAX_SKIPPED_CHECKS) {
            state.skipped_checks += 1;
            return Step::Nothing;
        }
        if !report.lists(key) || !report.list.is_reserved {
            return Step::Register;
        }
        // Other hosts increase the generation, which says nothing about this one. It decreases when the target has restarted.
        match &mut state.seen {
            Some(seen) if state.has_key && seen.own_keys == report.list.count(key) && seen.generation <= report.list.generation => {
                seen.generation = report.list.generation;
                Step::Nothing
            }
            _ => Step::Test,
        }
    }

    /// The paths that have refused the key more than once, and still lack it.
    pub(super) fn refusing(&self) -> Vec<PathBuf> {
        self.paths.iter().filter(|(_, state)| !state.has_key && state.refusals > 1).map(|(path, _)| path.clone()).collect()
    }

    pub(super) fn with_key(&self) -> Vec<PathBuf> {
        self.paths.iter().filter(|(_, state)| state.has_key).map(|(path, _)| path.clone()).collect()
    }

    /// One of `all` paths that may lack the key, or on which the key protects nothing.
    pub(super) fn first_without_key(&mut self, all: Vec<PathBuf>) -> Option<PathBuf> {
        // The kernel may give the name of a removed path to a new one.
        self.forget_removed(&all);
        let has_key = |path: &PathBuf| self.paths.get(path).is_some_and(|state| state.has_key && state.sharing != Sharing::Separate);
        all.into_iter().find(|path| !has_key(path)).or_else(|| self.separate_with_key.clone())
    }

    /// Why removing a key over one path does not fence a host. A path that has never replied counts as absent.
    pub(super) fn why_not_enforced(&self, device: &Path) -> Option<String> {
        let find = |sharing| self.paths.iter().find(|(_, state)| state.sharing == sharing).map(|(path, _)| path);
        if let Some(path) = self.separate_with_key.as_ref().or(self.removed_separate.as_ref()).or_else(|| find(Sharing::Separate)) {
            return Some(separate_keys(device, path));
        }
        let path = find(Sharing::Doubtful)?.display();
        Some(format!("the path {path} of {} is down, and is not known to share its reservation keys with the others", device.display()))
    }
}

/// The message for a LUN whose paths do not share their keys.
pub(super) fn separate_keys(device: &Path, path: &Path) -> String {
    let what = format!("the paths of {} do not share their reservation keys", device.display());
    format!("{what} ({} does not list a key that another path has), so a fenced host could write through another gateway", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_path_to_a_separate_gateway_does_not_restore_the_fence() {
        let mut known = KnownPaths::default();
        known.set_sharing(Path::new("sda"), Sharing::Shared);
        known.set_sharing(Path::new("sdb"), Sharing::Separate);
        known.note_survey(&["sda".into()], &Survey::default());
        assert!(known.why_not_enforced(Path::new("mpatha")).is_some_and(|why| why.contains("sdb")));
    }

    #[test]
    fn a_separate_gateway_is_remembered_when_its_device_node_is_replaced() {
        let survey = |node| Survey { reports: vec![Report { path: "sdb".into(), node, list: Default::default() }], errors: Vec::new() };
        let mut known = KnownPaths::default();
        known.note_survey(&["sdb".into()], &survey(1));
        known.set_sharing(Path::new("sdb"), Sharing::Separate);
        known.note_survey(&["sdb".into()], &survey(2));
        assert!(known.why_not_enforced(Path::new("mpatha")).is_some_and(|why| why.contains("sdb")));
    }
}

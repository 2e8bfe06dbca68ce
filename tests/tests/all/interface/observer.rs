//! Runs command lines as a script would, and collects the facts that they show.

use super::list::{self, Facts, Part};
use super::shape;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a test waits for a state. It is only reached if the test fails.
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);

/// Detaches all Luna mounts that are not below the directory `$1`, then runs the other arguments as a command.
const HIDE_OTHER_MOUNTS: &str = r#"
findmnt --raw --noheadings --types fuse.luna,fuse.luna.standalone --output TARGET | tac | while read -r escaped; do
    printf -v target %b "$escaped"
    [[ $target == "$1"/* ]] || umount --internal-only --no-canonicalize --no-mtab --lazy "$target"
done
exec "${@:2}"
"#;

/// A cluster with a small volume.
pub(super) fn small_cluster(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { bytes: 1 << 30, slots: 2, hosts, ..Setup::default() })
}

/// Replaces the keys of an object by `*`, for maps whose keys are data.
pub(super) fn generalize_keys(map: &mut Value) {
    if let Some(first) = map.as_object().and_then(|members| members.values().next()) {
        *map = json!({ "*": first });
    }
}

/// The elements of a JSON array.
pub(super) fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// The facts of one test. Command lines are written as in the list, with placeholders such as `DIR` for what differs between runs.
pub(super) struct Observer {
    facts: Facts,
    placeholders: BTreeMap<&'static str, String>,
    /// The directory of the cluster. The links to the binary are made here.
    dir: PathBuf,
    hides_other_mounts: bool,
}

impl Observer {
    /// Defines `LUN`, `MISSING` as a path that does not exist, and `DIR` as the mount point of the first host.
    pub(super) fn new(cluster: &Cluster) -> Self {
        let mut observer = Self { facts: Facts::new(), placeholders: BTreeMap::new(), dir: cluster.dir.clone(), hides_other_mounts: false };
        observer.define("LUN", cluster.lun());
        observer.define("MISSING", cluster.dir.join("missing"));
        if let Some(host) = cluster.hosts.first() {
            observer.define("DIR", &host.dir);
        }
        observer
    }

    pub(super) fn define(&mut self, placeholder: &'static str, value: impl AsRef<Path>) {
        self.placeholders.insert(placeholder, value.as_ref().display().to_string());
    }

    /// From now on, runs each command in a private mount namespace without the mounts of other tests. Commands that look at all mounts of
    /// the host need this.
    pub(super) fn hide_other_mounts(&mut self) {
        self.hides_other_mounts = true;
    }

    /// Undoes [`Self::hide_other_mounts`]. An unmount in a private namespace would leave the mount in place for everyone else.
    pub(super) fn show_all_mounts(&mut self) {
        self.hides_other_mounts = false;
    }

    /// Runs a command line that begins with `luna` or with the name of a helper.
    pub(super) fn run(&self, line: &str) -> Result<Output> {
        let mut words = line.split(' ');
        let program = self.dir.join(words.next().unwrap_or_default());
        if !program.is_symlink() {
            std::os::unix::fs::symlink(luna_bin().canonicalize()?, &program)?;
        }
        let program = program.display().to_string();
        let arguments: Vec<&str> = words.map(|word| self.placeholders.get(word).map_or(word, String::as_str)).collect();
        if !self.hides_other_mounts {
            return run(&program, &arguments);
        }
        let own_dir = self.dir.display().to_string();
        let wrapper = ["--mount", "--propagation", "private", "bash", "-c", HIDE_OTHER_MOUNTS, "bash", &own_dir, &program];
        run("unshare", &[&wrapper[..], &arguments].concat())
    }

    /// Runs a command line that must succeed. Returns its output.
    pub(super) fn output(&self, line: &str) -> Result<String> {
        Ok(self.run(line)?.ok(line)?.out)
    }

    /// Runs a command line with `--json`, whatever its exit status is.
    pub(super) fn json(&self, line: &str) -> Result<Value> {
        let output = self.run(&format!("{line} --json"))?;
        serde_json::from_str(&output.out).with_context(|| format!("'{line} --json' has printed no JSON: {output:?}"))
    }

    /// Repeats a command line with `--json` until its output shows `state`.
    pub(super) fn json_when(&self, line: &str, state: &str, is_ready: impl Fn(&Value) -> bool) -> Result<Value> {
        let start = Instant::now();
        loop {
            let document = self.json(line)?;
            if is_ready(&document) {
                return Ok(document);
            }
            ensure!(start.elapsed() < TIMEOUT, "'{line} --json' does not show {state}: {document}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub(super) fn record(&mut self, fact: String) {
        self.facts.insert(fact);
    }

    /// Runs a command line and records its exit status. `situation` completes the name of the scenario, and may be empty.
    pub(super) fn record_exit(&mut self, topic: &str, line: &str, situation: &str) -> Result<Output> {
        let output = self.run(line)?;
        let situation = if situation.is_empty() { String::new() } else { format!(" ({situation})") };
        let fact = format!("exit {topic}: {line}{situation} = {}", output.code);
        // The test runner shows this only if the test fails.
        eprintln!("{fact}    {}", output.err.lines().last().unwrap_or_default());
        self.record(fact);
        Ok(output)
    }

    /// Records the keys of `documents`, which are outputs of the command `source`.
    pub(super) fn record_keys(&mut self, source: &str, documents: &[Value]) {
        self.facts.extend(shape::describe(source, documents));
    }

    /// Records the words that the objects in `array` have in `key`.
    pub(super) fn record_values(&mut self, source: &str, array: &Value, key: &str) {
        self.facts.extend(elements(array).filter_map(|object| object[key].as_str()).map(|word| format!("value {source} {key}: {word}")));
    }

    /// Compares the facts with this part of the list.
    pub(super) fn check(&self, part: Part) -> Result {
        list::check(part, &self.facts)
    }
}

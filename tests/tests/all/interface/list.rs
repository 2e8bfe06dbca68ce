//! Reads `tests/interface.txt`, and compares one part of it with the facts that a test has observed.
//!
//! The unit tests of the `luna` and `luna-csi` crates include this file too.
//!
//! Invariant: every line belongs to exactly one [`Part`], and one test checks each part. An update adds lines and never removes any.

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The list, relative to the root of the repository.
pub(crate) const PATH: &str = "tests/interface.txt";

/// Lines of the list.
pub(crate) type Facts = BTreeSet<String>;

/// The lines that one test checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Attributes,
    Certify,
    Chart,
    Claims,
    CommandLine,
    CsiCommandLine,
    DeadDaemon,
    Fsck,
    FullLun,
    Ha,
    Helpers,
    Images,
    Import,
    Metrics,
    MountOptions,
    Protection,
    RareOutput,
    Replication,
    Resignature,
    Status,
    Volume,
    Web,
}

/// How the lines of each part begin. The first match counts.
const PREFIXES: &[(Part, &[&str])] = &[
    (Part::Attributes, &["attribute "]),
    (Part::Certify, &["exit certify:", "json certify:", "value certify check:"]),
    (Part::Chart, &["chart "]),
    (Part::Claims, &["json claim in "]),
    (Part::CsiCommandLine, &["arguments luna-csi:", "command luna-csi", "flag luna-csi:"]),
    (Part::CommandLine, &["alias ", "arguments ", "command ", "flag luna", "flag mkfs.luna:"]),
    (
        Part::DeadDaemon,
        &["exit dead-daemon:", "exit doctor:", "json doctor:", "json status (", "value doctor check:", "value doctor state:"],
    ),
    (Part::Fsck, &["exit fsck:", "json dump ", "json fsck:"]),
    (Part::FullLun, &["exit full-lun:"]),
    (Part::Ha, &["exit ha:", "json ha", "value ha "]),
    (Part::Helpers, &["exit helper:", "flag fsck.luna:", "flag mount.luna:", "flag umount.fuse.luna:"]),
    (
        Part::Images,
        &[
            "json undelete",
            "json attach:",
            "json clone:",
            "json rollback:",
            "json snapshot:",
            "json disks IMAGE:",
            "json deleted in status:",
            "exit images:",
            "json defrag:",
            "json diff:",
            "json disks --snapshots:",
            "json disks:",
            "json du --extents:",
            "json du --total:",
            "json du:",
            "json export:",
            "json limit:",
            "json quota:",
            "json snapshot --keep:",
        ],
    ),
    (Part::Import, &["exit import:", "json import:"]),
    (Part::Web, &["json web "]),
    (Part::Metrics, &["metric "]),
    (Part::MountOptions, &["mount-option "]),
    (
        Part::RareOutput,
        &[
            "json certify (",
            "json status with replication:",
            "value certify result:",
            "value certify verdict:",
            "value doctor check (",
            "value status ",
        ],
    ),
    (Part::Protection, &["exit protection:", "json backup ", "json protect", "json vm ", "value protect "]),
    (Part::Replication, &["exit replication:", "json replica", "json send:", "value restore "]),
    (Part::Resignature, &["exit resignature:", "json resignature:"]),
    (Part::Status, &["exit general:", "json status DIR:", "json status LUN:", "json tune:", "tune "]),
    (
        Part::Volume,
        &["exit freeze:", "json events:", "json freeze", "json grow:", "json restart:", "json trim:", "json volume ", "value events kind:"],
    ),
];

impl Part {
    fn of(line: &str) -> Result<Self> {
        let entry = PREFIXES.iter().find(|(_, prefixes)| prefixes.iter().any(|prefix| line.starts_with(prefix)));
        entry.map(|(part, _)| *part).with_context(|| format!("no test checks the line '{line}'; add its beginning to PREFIXES in list.rs"))
    }
}

/// The root of the repository.
pub(crate) fn root() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().find(|dir| dir.join(PATH).exists()).unwrap_or(package).to_owned()
}

/// The lines of a version of the list, without comments.
pub(crate) fn facts_in(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The text of the list, and a lock on it. Tests in other processes may be updating it.
pub(crate) fn read_locked() -> Result<(String, File)> {
    let path = root().join(PATH);
    let lock = File::open(&path).with_context(|| format!("cannot open {PATH}"))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    Ok((fs::read_to_string(path)?, lock))
}

/// Whether the listed `line` is true. A JSON key of the type `any` was null when it was listed, and may have a value now.
fn holds(line: &str, observed: &Facts) -> bool {
    let key = line.strip_suffix(" any").filter(|_| line.starts_with("json "));
    observed.contains(line) || key.is_some_and(|key| observed.iter().any(|fact| fact.starts_with(&format!("{key} "))))
}

fn lines<'a>(facts: impl IntoIterator<Item = &'a String>) -> String {
    facts.into_iter().map(|fact| format!("{fact}\n")).collect()
}

/// Fails unless `observed` and this part of the list agree. With `LUNA_INTERFACE_UPDATE=1`, adds the new facts instead.
pub(crate) fn check(part: Part, observed: &Facts) -> Result<()> {
    ensure!(!observed.is_empty(), "the test of {part:?} has observed nothing");
    for fact in observed {
        ensure!(Part::of(fact)? == part, "the test of {part:?} has observed a fact of another part: {fact}");
    }
    let (text, _lock) = read_locked()?;
    let listed: Facts = facts_in(&text).map(str::to_owned).collect();
    let mut broken = Vec::new();
    for line in &listed {
        if Part::of(line)? == part && !holds(line, observed) {
            broken.push(line);
        }
    }
    let unlisted = lines(observed.difference(&listed));
    ensure!(
        broken.is_empty(),
        "these lines of {PATH} are no longer true, which breaks scripts that rely on them. If that is intended, remove them, and name \
         the change in docs/changes.md:\n{}\nObserved, but not listed:\n{}",
        lines(broken),
        if unlisted.is_empty() { "nothing" } else { &unlisted }
    );
    if unlisted.is_empty() {
        return Ok(());
    }
    let may_update = std::env::var_os("LUNA_INTERFACE_UPDATE").is_some_and(|value| value == "1");
    ensure!(may_update, "add these lines to {PATH}, or run this test with LUNA_INTERFACE_UPDATE=1:\n{unlisted}");
    let header: String = text.lines().filter(|line| line.starts_with('#')).map(|line| format!("{line}\n")).collect();
    Ok(fs::write(root().join(PATH), format!("{header}\n{}", lines(listed.union(observed))))?)
}

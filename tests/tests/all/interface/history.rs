//! The list itself: it is sorted, and it has every line of the previous release whose removal the changelog does not name.

use super::list::{self, PATH};
use anyhow::ensure;
use luna_prerequisite::missing;
use luna_tests::{Result, have, run_in};
use std::collections::BTreeSet;
use std::fs;

const CHANGELOG: &str = "docs/changes.md";

fn git(arguments: &[&str]) -> Result<String> {
    run_in(&list::root(), "git", arguments)
}

fn has_full_history() -> Result<bool> {
    // Without the check for `.git`, an unpacked archive inside another repository would use the history of that one.
    Ok(have("git") && list::root().join(".git").exists() && git(&["rev-parse", "--is-shallow-repository"])?.trim() == "false")
}

#[test]
fn the_list_is_sorted() -> Result {
    let (text, _lock) = list::read_locked()?;
    let facts: Vec<&str> = list::facts_in(&text).collect();
    for pair in facts.windows(2) {
        ensure!(pair[0] < pair[1], "{PATH} must be in the order of 'LC_ALL=C sort -u', but '{}' comes before '{}'", pair[0], pair[1]);
    }
    Ok(())
}

/// What a reader of the changelog would search for.
struct Subject {
    command: Option<String>,
    /// A flag, a JSON key, a metric or another name. `None` if the line is about the command as a whole.
    item: Option<String>,
}

impl Subject {
    fn of(fact: &str) -> Self {
        let (kind, rest) = fact.split_once(' ').unwrap_or_default();
        let (scope, detail) = rest.split_once(": ").unwrap_or((rest, ""));
        let command_in = |text: &str| {
            let is_name = |word: &&str| word.starts_with(|first: char| first.is_ascii_lowercase());
            Some(text.split(' ').take_while(is_name).collect::<Vec<_>>().join(" "))
        };
        let first_word = |text: &str| text.split(' ').next().map(str::to_owned);
        let (command, item) = match kind {
            "alias" | "arguments" | "command" => (command_in(scope), None),
            "exit" => (command_in(detail), None),
            "flag" => (command_in(scope), first_word(detail)),
            "json" => {
                let key =
                    first_word(detail).and_then(|path| path.split(['.', '[', ']', '*']).rfind(|key| !key.is_empty()).map(str::to_owned));
                (command_in(&format!("luna {scope}")), key)
            }
            "value" => (None, first_word(detail)),
            _ => (None, first_word(scope)),
        };
        Self { command, item }
    }

    /// An entry names a line if its code spans have the command and the item. The command is enough if that is gone too.
    fn is_named_in(&self, entry: &str, facts: &BTreeSet<&str>) -> bool {
        let spans: Vec<String> = entry.split('`').skip(1).step_by(2).map(|span| format!("{span} ")).collect();
        let has_item = self.item.as_ref().is_none_or(|item| spans.iter().any(|span| span.contains(&format!("{item} "))));
        let Some(command) = &self.command else { return has_item };
        let is_gone = !facts.contains(format!("command {command}").as_str());
        spans.iter().any(|span| span.starts_with(&format!("{command} "))) && (has_item || is_gone)
    }
}

/// The lines of the previous list that are gone, although no entry of this release's changes names them.
fn unannounced<'a>(previous: &'a str, current: &str, changes: &str) -> Vec<&'a str> {
    let facts: BTreeSet<&str> = list::facts_in(current).collect();
    let is_named = |fact: &str| changes.split("\n- ").any(|entry| Subject::of(fact).is_named_in(entry, &facts));
    // The make targets are for developers, and promise nothing.
    list::facts_in(previous).filter(|fact| !facts.contains(fact) && !fact.starts_with("make ") && !is_named(fact)).collect()
}

#[test]
fn a_removal_needs_an_entry_that_names_it() {
    let current = "command luna send\ncommand luna status";
    for (fact, naming, other) in [
        ("flag luna send: --every VALUE", "`luna send --every` is gone", "`luna send` is faster\n- `luna status --every` is gone"),
        ("command luna restore", "`luna restore` is gone", "`luna restore-all` is new"),
        ("json restore --all: .sets[].name string", "`luna restore` is gone", "restore has no `name`"),
        ("json status DIR: .volume.lun string", "`luna status` lacks `volume.lun`", "`luna status` lacks `volume.luns`"),
        ("exit general: luna status DIR (it is degraded) = 0", "`luna status` exits with 1", "`luna send` exits with 1"),
        ("metric luna_hosts: label volume", "`luna_hosts` is gone", "`luna_hosts_total` is new"),
        ("mount-option sync", "`sync` is gone", "sync is faster"),
        ("value doctor check: fragmentation", "the check `fragmentation` is gone", "`luna doctor` is faster"),
    ] {
        assert!(unannounced(fact, current, naming).is_empty(), "{naming}");
        assert_eq!(unannounced(fact, current, other), [fact], "{other}");
    }
}

#[test]
fn the_changelog_names_each_removal_since_the_previous_release() -> Result {
    if !has_full_history()? {
        missing("git and the full history of the repository", "run it in a git clone, after 'git fetch --unshallow' if that is shallow");
        return Ok(());
    }
    let release = fs::read_to_string(list::root().join("tests/previous-release"))?;
    let previous = git(&["show", &format!("{}:{PATH}", release.trim())])?;
    let changelog = fs::read_to_string(list::root().join(CHANGELOG))?;
    let changes = changelog.split("\n## ").find(|section| section.starts_with(concat!(env!("CARGO_PKG_VERSION"), "\n")));
    let (current, _lock) = list::read_locked()?;
    let removed = unannounced(&previous, &current, changes.unwrap_or_default()).join("\n");
    ensure!(
        removed.is_empty(),
        "scripts may rely on these lines of {PATH}; put them back, or name their change in {CHANGELOG}:\n{removed}"
    );
    Ok(())
}

//! The list itself: it is sorted, and it still has every line that was ever committed to it.

use super::list::{self, PATH};
use anyhow::ensure;
use luna_prerequisite::missing;
use luna_tests::{Result, have, run_in};
use std::collections::BTreeSet;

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

#[test]
fn the_list_only_grows() -> Result {
    if !has_full_history()? {
        missing("git and the full history of the repository", "run it in a git clone, after 'git fetch --unshallow' if that is shallow");
        return Ok(());
    }
    // Without `--full-history`, git skips a merged branch if the merge has dropped its changes to the file.
    let commits = git(&["log", "--full-history", "--no-show-signature", "--diff-filter=AM", "--format=%h", "--", PATH])?;
    ensure!(!commits.is_empty(), "no commit contains {PATH}");
    let (text, _) = list::read_locked()?;
    let mut known: BTreeSet<String> = list::facts_in(&text).map(str::to_owned).collect();
    let mut removed = String::new();
    for commit in commits.lines() {
        for fact in list::facts_in(&git(&["show", &format!("{commit}:{PATH}")])?) {
            if known.insert(fact.to_owned()) {
                removed += &format!("{fact}    (in commit {commit})\n");
            }
        }
    }
    ensure!(removed.is_empty(), "scripts may rely on these lines, so put them back into {PATH} and keep them true:\n{removed}");
    Ok(())
}

//! Brings the mount into line with fstab, without ever unmounting.

use crate::action::Action;
use crate::fstab::subject;
use crate::gap::{Gap, Goal};
use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::mounts;

/// Whether `luna restart -o` can give a running mount this option.
pub fn restart_can_add(option: &str) -> bool {
    option != "noresume" && ["on_evict", "discard", "listen", "resume"].contains(&subject(option))
}

/// `command` mounts the volume. Fails if it would hide something, such as the images of running VMs.
pub(crate) fn first_mount(goal: &Goal, command: Action) -> Result<Gap> {
    let shown = escaped(&goal.dir);
    let mut actions = Vec::new();
    if let Some(other) = mounts::at(&goal.dir)? {
        bail!("{} is mounted on {shown}; choose another directory", escaped(&other.source));
    }
    if goal.dir.exists() {
        ensure!(goal.dir.is_dir(), "{shown} is not a directory");
        ensure!(goal.dir.read_dir()?.next().is_none(), "the mount would hide the files in {shown}; move them, or choose another directory");
    } else {
        actions.push(Action::run(&["mkdir", "-p", &goal.dir.to_string_lossy()]));
    }
    actions.push(command);
    Ok(Gap::new("mount", format!("{shown} is not mounted"), "this host cannot use the volume", actions))
}

/// `lacking` are the options of fstab that the running mount does not have.
pub(crate) fn added_options(goal: &Goal, lacking: &[String]) -> Option<Gap> {
    let is_addable =
        |option: &&String| if subject(option) == "on_evict" { goal.running_on_evict().is_none() } else { restart_can_add(option) };
    let options = lacking.iter().filter(is_addable).cloned().collect::<Vec<_>>().join(",");
    let restart = Action::run(&["luna", "restart", &goal.dir.to_string_lossy(), "-o", &options]);
    let why = "a restart of its daemon adds that; VMs keep running, and their I/O pauses briefly";
    (!options.is_empty()).then(|| Gap::new("mount", format!("the running mount lacks {options}"), why, vec![restart]))
}

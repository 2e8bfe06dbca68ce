//! Brings the mount into line with fstab, without ever unmounting.

use crate::action::Action;
use crate::fstab::subject;
use crate::gap::{Gap, Goal, Need};
use crate::host::Host;
use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::manual::page;
use luna_client::{hidden_files, mounts, paste};
use rustix::fs::IFlags;
use rustix::thread::{CapabilitySet, capabilities};
use std::path::Path;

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

/// Neither a pool of libvirt nor `pvesm import` checks that the volume is mounted.
pub(crate) fn writable_mount_point(goal: &Goal) -> Need {
    let why = "while the volume is not mounted, new images would go to the local disk";
    // A new directory will be on the file system of its nearest ancestor, and may be the first one there.
    let flags = if goal.mounted.is_some() || goal.dir.exists() {
        hidden_files::flags_below(&goal.dir)
    } else {
        let ancestor = goal.dir.ancestors().find_map(|ancestor| std::fs::File::open(ancestor).ok());
        ancestor.and_then(|ancestor| rustix::fs::ioctl_getflags(ancestor).ok()).map(|_| IFlags::empty())
    };
    let may_seal = capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::LINUX_IMMUTABLE));
    match flags {
        Some(flags) if flags.contains(IFlags::IMMUTABLE) => Need::Nothing,
        Some(_) if may_seal => {
            Need::Now(Gap::new("mount-point", "the directory below the mount is writable", why, vec![Action::Seal(goal.dir.clone())]))
        }
        _ => Need::Later(format!(
            "Setup cannot check or set 'chattr +i' on the directory below {}. Without that, {why}.",
            paste::path(&goal.dir)
        )),
    }
}

/// What is left to do if no other host uses `dir`. `others` are their names and mount points. This is no conflict, because they may only
/// make backups.
pub fn different_mount_point(host: &Host, dir: &Path, others: &[(String, String)]) -> Option<String> {
    let runs_vms = host.has_libvirt() || host.has_proxmox();
    if !runs_vms || others.iter().any(|(_, theirs)| Path::new(theirs) == dir) {
        return None;
    }
    let (name, theirs) = others.first()?;
    Some(format!(
        "{} mounts the volume on {}, but this host on {}, so no VM can migrate or restart between them. If both are to run VMs, undo the \
         setup of the host with the wrong directory as {} says, and repeat it.",
        escaped(name),
        escaped(theirs),
        escaped(dir),
        page("first-cluster.md")
    ))
}

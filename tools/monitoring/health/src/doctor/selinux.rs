//! Checks that SELinux lets libvirt's VMs open the images on a mount.

use super::scene::{Finding, Scene, State, finding};
use luna_client::mounts;
use luna_setup::{Action, Remedy};
use luna_sys::procfs;
use std::path::Path;

/// The options of the file system on `dir`, among which the kernel lists its SELinux contexts.
fn superblock_options(scene: &Scene, dir: &Path) -> Option<Vec<String>> {
    let table = scene.read("proc/self/mountinfo");
    let mount = mounts::parse(table.as_bytes()).into_iter().rfind(|mount| mount.dir == dir)?;
    let line = procfs::mount_lines(table.as_bytes()).find(|line| line.id == mount.id)?;
    Some(String::from_utf8_lossy(line.super_options).split(',').map(String::from).collect())
}

pub(super) fn check(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let options = superblock_options(scene, &mount.dir).unwrap_or_default();
    let Some(gap) = luna_setup::denied_images(&scene.host(), &options) else { return Vec::new() };
    let advice = match gap.remedy {
        Remedy::Conflict(advice) => advice,
        Remedy::Actions(actions) => Vec::from_iter(actions.iter().flat_map(Action::lines)).join("; "),
    };
    vec![finding(State::Warn, &mount.dir.display().to_string(), gap.found, gap.why, advice)]
}

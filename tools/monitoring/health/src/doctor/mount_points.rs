//! Checks of mount points: volumes that are not mounted, files that a mount hides, and volumes that are still held after their unmount.

use super::scene::{Finding, Scene, State, finding};
use luna_client::hidden_files;
use luna_client::paste::path;

pub(super) fn absent_volumes(scene: &Scene) -> Vec<Finding> {
    let volumes = scene.absent_volumes.iter();
    volumes.map(|(dir, problem)| finding(State::Bad, &dir.display().to_string(), &problem.why, "", &problem.action)).collect()
}

pub(super) fn hidden_files(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let Some(file) = &mount.hidden_file else { return Vec::new() };
    let found = format!("the mount hides files, such as {}", path(file));
    let why = "they may have been created while the volume was not mounted, and no other host has them";
    vec![finding(State::Warn, &mount.dir.display().to_string(), found, why, hidden_files::advice(&mount.dir))]
}

pub(super) fn held_volumes(scene: &Scene) -> Vec<Finding> {
    let why = "the LUN is still in use, and the volume cannot be mounted again on this host";
    let report = |held: &super::scene::HeldVolume| {
        let (state, advice) = held.holders.split_once("; ").unwrap_or((&held.holders, "release it there"));
        finding(State::Warn, &held.dir.display().to_string(), format!("it was unmounted, but the volume {state}"), why, advice)
    };
    scene.held_volumes.iter().map(report).collect()
}

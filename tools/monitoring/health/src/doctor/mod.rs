//! The engine of `luna doctor`: finds misconfigurations and faults, and recommends a fix for each. It changes nothing.
//!
//! [`CHECKS`] is the table of all checks. A check is a function of a `Scene`: what [`examine`] has found on the host. Unit tests pass a
//! scene with a small copy of `/sys`, `/proc` and `/dev`.
//!
//! Invariants: each check is about something that has a cost, which its findings name. `luna mount` runs the checks of the group `Lun` on
//! SAN LUNs. There they read only sysfs, so they do not wait for a LUN that does not reply.

mod boot;
pub mod checks;
mod cluster;
pub mod fragmentation;
mod host;
mod kernel;
mod lun;
mod lvm;
mod migration;
mod mount_points;
mod nvme;
mod proxmox;
mod scene;
mod selinux;
mod signature;

use crate::assessment::problems_in;
use crate::replication;
use anyhow::{Context, Result, ensure};
use checks::{CHECKS, Group};
use luna_client::luns::find;
use luna_client::{daemon, hidden_files, mounts};
use luna_label::identity::{Mismatch, Origin};
use luna_label::superblock::{SuperblockError, read_superblock};
use luna_lun::{LunSpec, device, inquiry};
use luna_sys::threads::finish_within;
pub use scene::{Finding, HeldVolume, State};
use scene::{Mount, SanDisk, Scene, finding, text};
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Timeout for reading a LUN, which never responds while all paths are down.
const LUN_TIMEOUT: Duration = Duration::from_secs(3);

impl Scene {
    fn has(&self, group: Group) -> bool {
        match group {
            Group::Host => true,
            Group::Lun => self.lun.is_some(),
            Group::Given => self.given.is_some(),
            Group::Volume => self.given.is_some() || self.mount.is_some(),
            Group::Mount => self.mount.is_some(),
        }
    }

    /// Runs the checks of these groups. A check without a finding gives one that says so.
    fn run(&self, groups: &[Group]) -> Vec<Finding> {
        let subject = match (&self.mount, &self.lun, &self.given) {
            (Some(mount), ..) => mount.dir.display().to_string(),
            (_, Some(SanDisk { name, .. }), _) | (.., Some((name, _))) => name.clone(),
            _ => String::new(),
        };
        let mut all = Vec::new();
        for check in CHECKS.iter().filter(|c| groups.contains(&c.group) && self.has(c.group)) {
            let mut found = (check.run)(self);
            if found.is_empty() {
                let subject = if check.group == Group::Host { "this host" } else { &subject };
                found.push(finding(State::Ok, subject, "", "", ""));
            }
            all.extend(found.into_iter().map(|f| Finding { check: check.name, ..f }));
        }
        all
    }
}

/// Checks this host, and either the mount point or LUN `target` or all mounts. Returns at least one finding per check, the worst first. Needs
/// root. The caller finds the `held_volumes` and the `failing_lines` of fstab, because both need the parser of `luna mount`.
pub fn examine(target: Option<&Path>, held_volumes: Vec<HeldVolume>, failing_lines: Vec<Finding>) -> Result<Vec<Finding>> {
    let mut dirs = Vec::new();
    let mut lun = None;
    let absent = target.map_or_else(mounts::absent, mounts::absent_at)?;
    match target {
        None => dirs.extend(mounts::all_luna()?.into_iter().map(|m| m.dir)),
        Some(target) => match mounts::at(target)?.filter(mounts::Mount::is_luna) {
            // The checks are about the volume, so a bind mount stands for the main mount.
            Some(mount) => dirs.extend(mounts::all_luna()?.into_iter().filter(|main| main.device == mount.device).map(|main| main.dir)),
            None if !absent.is_empty() => {}
            None if held_volumes.iter().any(|held| mounts::absolute(target).is_ok_and(|dir| dir == held.dir)) => {}
            None if target.is_dir() => dirs.push(mounts::luna_at(target)?.dir),
            None => lun = Some(find::lun(target.to_str().with_context(|| format!("{target:?} is neither a Luna mount nor a LUN"))?)?),
        },
    }
    let absent_volumes = absent.iter().map(|entry| (entry.dir.clone(), crate::boot::not_mounted(entry))).collect();
    let mut all = Scene { is_lun_given: lun.is_some(), absent_volumes, held_volumes, failing_lines, ..this_host()? }.run(&[Group::Host]);
    for dir in dirs {
        let mount = Mount::look_at(&dir);
        if mounts::at(&dir)?.is_some_and(|mount| mount.is_standalone()) {
            // The other checks are about running VMs: paths, fencing, the cluster, and mounting at boot.
            let found = cluster::state(&Scene { root: "/".into(), mount: Some(mount), ..Scene::default() });
            all.extend(found.into_iter().map(|finding| Finding { check: "state", ..finding }));
            continue;
        }
        let luns = mount.status.as_ref().map_or_default(|status| status.volume.luns.clone());
        let signatures = signature::read(&luns, LUN_TIMEOUT);
        let mut luns = luns.iter().filter_map(|lun| san_disk(lun, true));
        let first = Scene { root: "/".into(), lun: luns.next(), mount: Some(mount), signatures, ..Scene::default() };
        all.extend(first.run(&[Group::Lun, Group::Volume, Group::Mount]));
        luns.for_each(|lun| all.extend(Scene { root: "/".into(), lun: Some(lun), ..Scene::default() }.run(&[Group::Lun])));
    }
    if let Some(text) = lun {
        let spec: LunSpec = text.parse()?;
        if let LunSpec::Path(path) = &spec {
            ensure!(path.exists(), "{text}: no such device or file");
        }
        let lun = san_disk(&text, true);
        let mismatch = mismatch(spec.clone());
        let signatures = signature::read(std::slice::from_ref(&text), LUN_TIMEOUT);
        let given = Some((text, has_format_0(spec)));
        let scene = Scene { root: "/".into(), lun, given, mismatch, signatures, ..Scene::default() };
        all.extend(scene.run(&[Group::Lun, Group::Given, Group::Volume]));
    }
    all.sort_by_key(|f| std::cmp::Reverse(f.state));
    Ok(all)
}

/// One line for each finding, or one in total.
pub fn lines(all: &[Finding]) -> String {
    let found: Vec<&Finding> = all.iter().filter(|f| f.state != State::Ok).collect();
    let noteworthy = all.iter().filter(|f| f.is_noteworthy && f.state == State::Ok);
    let assurances =
        noteworthy.map(|f| luna_format::retained::printable(format!("ok    {}: {}: {}", f.check, f.subject, f.found).as_bytes()));
    let summary = found.is_empty().then(|| format!("{} checks, no problems found", all.len()));
    assurances.chain(found.into_iter().map(line)).chain(summary).map(|text| text + "\n").collect()
}

/// A finding that is not `ok`, as [`lines`] prints it.
pub fn line(f: &Finding) -> String {
    let state = if f.state == State::Bad { "bad " } else { "warn" };
    let why = if f.why.is_empty() { String::new() } else { format!("; {}", f.why) };
    let line = format!("{state}  {}: {}: {}{why}. Action: {}", f.check, f.subject, f.found, f.advice);
    // The name of a mount point may contain line breaks.
    luna_format::retained::printable(line.as_bytes())
}

fn this_host() -> Result<Scene> {
    let dead = mounts::all_luna()?.into_iter().map(|m| m.dir).filter(|dir| daemon::has_exited(dir));
    let is_clock_right = luna_sys::clock::is_synchronized();
    Ok(Scene { root: "/".into(), is_clock_right, missing_calls: kernel::probe_calls(), dead_mounts: dead.collect(), ..Scene::default() })
}

/// Whether the volume on the LUN has format 0. False if the LUN does not reply in time.
fn has_format_0(lun: LunSpec) -> bool {
    let read = move || luna_label::luns::open(&lun).map(|disk| read_superblock(&*disk));
    matches!(finish_within("luna-doctor", LUN_TIMEOUT, read), Ok(Some(Ok(Err(SuperblockError::Format0 { .. })))))
}

/// Why the LUN is a copy. `None` if it is not, or does not reply in time.
fn mismatch(lun: LunSpec) -> Option<Mismatch> {
    let origin = finish_within("luna-doctor", LUN_TIMEOUT, move || luna_label::devices::origin(&lun));
    if let Ok(Some(Origin::Copy(mismatch))) = origin { Some(mismatch) } else { None }
}

/// `None`: no other host can write to it, or it is an NBD export. `ask`: also run dmsetup, and ask the LUN.
fn san_disk(lun: &str, ask: bool) -> Option<SanDisk> {
    let LunSpec::Path(path) = lun.parse().ok()? else { return None };
    if !device::is_shared_disk(&path) {
        return None;
    }
    let dirs = device::sysfs_dirs(&path).map_err(anyhow::Error::from);
    let name = dirs.as_ref().map_or_default(|(dir, _)| text(&dir.join("dm/name")));
    let dmsetup =
        |what: &&str| Some(String::from_utf8_lossy(&Command::new("dmsetup").args([*what, &name]).output().ok()?.stdout).into_owned());
    let map = if ask && !name.is_empty() { ["table", "status"].iter().filter_map(dmsetup).collect() } else { String::new() };
    let has_retry_limit = ask && luna_lun::multipathd::gives_up_at(&path);
    Some(SanDisk { name: lun.into(), dirs, map, has_retry_limit, forgets_keys: ask && forgets_keys(path) })
}

/// False if the LUN does not reply in time.
fn forgets_keys(disk: PathBuf) -> bool {
    matches!(finish_within("luna-doctor", LUN_TIMEOUT, move || inquiry::forgets_keys(&disk)), Ok(Some(true)))
}

impl Mount {
    fn look_at(dir: &Path) -> Self {
        let status = daemon::status(dir).map(|reply| reply.fields);
        let pid = daemon::daemon(dir).map_or(0, |daemon| daemon.pid());
        let hidden_file = mounts::at(dir).ok().flatten().and_then(|mount| hidden_files::below(&mount));
        let other_problems = status.as_ref().map_or_default(|status| problems_in(&replication::query::of(dir, status), dir, status));
        let notify_obstacles = status.as_ref().map_or_default(|status| crate::notify::obstacles(dir, &status.volume.id));
        Self { dir: dir.into(), status, pid, hidden_file, other_problems, notify_obstacles }
    }
}

/// The serious problems of a SAN LUN that is being mounted. Reads only sysfs, so it cannot block.
pub fn mount_hints(lun: &str) -> Vec<Finding> {
    let scene = Scene { root: "/".into(), lun: san_disk(lun, false), ..Scene::default() };
    let mut found = scene.run(&[Group::Lun]);
    // a partition or a wrong path is an error of the mount itself
    found.retain(|f| f.state == State::Bad && f.check != "whole-lun");
    found
}

/// Runs only the checks of a SAN LUN and its paths.
pub fn examine_san_lun(lun: &str) -> Vec<Finding> {
    Scene { root: "/".into(), lun: san_disk(lun, true), ..Scene::default() }.run(&[Group::Lun])
}

#[cfg(test)]
mod platform_tests;
#[cfg(test)]
mod tests;

//! Checks of a SAN LUN, from sysfs. `docs/san.md` explains the settings.

use super::{
    nvme,
    scene::{Finding, SanDisk, Scene, State, finding, text},
};
use luna_client::manual::page;
use luna_lun::path_state::{self, Transport, transport};
use std::path::{Path, PathBuf};

/// A path timeout of this length or more is reported, because all guests stall for that long before I/O moves to another path.
const SLOW_FAILOVER_S: u64 = 30;
/// Default of the setting `failover`: the other hosts then evict a host that does not reach the LUN.
const FAILOVER_S: u64 = 75;
/// A shallower queue keeps the LUN from serving several guests concurrently.
const MIN_QUEUE_DEPTH: u64 = 32;

/// The LUN, its sysfs directory and those of its paths.
pub(super) fn disk(scene: &Scene) -> Option<(&SanDisk, &Path, Vec<PathBuf>)> {
    let lun = scene.lun.as_ref()?;
    let (dir, paths) = lun.dirs.as_ref().ok()?;
    Some((lun, dir, nvme::paths(dir).unwrap_or_else(|| paths.clone())))
}

fn short(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Only a whole LUN can be reserved, and a single path bypasses the others.
pub(super) fn is_whole(scene: &Scene) -> Vec<Finding> {
    let Some(SanDisk { name, dirs: Err(why), .. }) = &scene.lun else { return Vec::new() };
    let cost = "the array cannot fence a failed host";
    vec![finding(State::Bad, name, why.to_string(), cost, "use the whole LUN: the multipath device, without partitions or LVM")]
}

pub(super) fn format(scene: &Scene) -> Vec<Finding> {
    let Some((lun, true)) = &scene.given else { return Vec::new() };
    let advice = "create and mount a new volume on another LUN, then copy the files: luna import LUN DIR";
    vec![finding(State::Bad, lun, "its volume has format 0", "no host can mount it", advice)]
}

pub(super) fn copy(scene: &Scene) -> Vec<Finding> {
    let (Some((lun, _)), Some(mismatch)) = (&scene.given, &scene.mismatch) else { return Vec::new() };
    let advice = "mount it with -o standalone to read files, or run 'luna resignature LUN' on it; see 'luna help resignature'";
    vec![finding(State::Bad, lun, format!("this LUN is a copy: {mismatch}"), "no host can mount it for writing", advice)]
}

pub(super) fn paths(scene: &Scene) -> Vec<Finding> {
    let Some((lun, dir, paths)) = disk(scene) else { return Vec::new() };
    let failure = |path: &Path| path_state::failure(&scene.root, &lun.map, path, &paths);
    let failed: Vec<String> = paths.iter().filter_map(|p| failure(p).map(|why| format!("{} ({why})", short(p)))).collect();
    let advice = if dir.join("dm").is_dir() {
        "run 'multipath -ll', then check the cables, switches and targets of these paths"
    } else if nvme::paths(dir).is_some() {
        "run 'nvme list-subsys', then check the cables, switches and targets of these paths"
    } else {
        "check the connection to the array"
    };
    let working = paths.len() - failed.len();
    let count = format!("{working} of {} paths are up; failed: {}", paths.len(), failed.join(", "));
    let single = |advice| {
        vec![finding(State::Warn, &lun.name, "it has only one path", "if that path fails, all VMs on this host will stall", advice)]
    };
    match (working, failed.len()) {
        (0, 0) => vec![finding(State::Bad, &lun.name, "it has no path", "all VMs on this host are stalled", advice)],
        (0, _) => vec![finding(State::Bad, &lun.name, count, "all VMs on this host are stalled", advice)],
        (_, 1..) => vec![finding(State::Bad, &lun.name, count, "if the remaining paths fail, all VMs on this host will stall", advice)],
        (1, _) if dir.join("dm").is_dir() => single("log in to the other ports of the array, then run: multipath -r"),
        (1, _) if nvme::paths(dir).is_some() && nvme::is_remote(&paths[0]) => single("run 'nvme connect' for the other ports of the array"),
        _ => Vec::new(),
    }
}

/// How long a dead path delays requests that could take another one.
pub(super) fn timeouts(scene: &Scene) -> Vec<Finding> {
    let Some((lun, _, paths)) = disk(scene) else { return Vec::new() };
    if paths.len() < 2 {
        return Vec::new();
    }
    let mut worst = (0, String::new(), String::new());
    for path in &paths {
        if let Some((seconds, found)) = nvme::silence(path).filter(|(seconds, _)| *seconds > worst.0 && nvme::is_remote(path)) {
            worst = (seconds, format!("{} has {found}", short(path)), "reconnect each path with --keep-alive-tmo=5".into());
        }
        let (file, advice) = match transport(path) {
            Some(Transport::Iscsi(session)) => {
                let setting = "'node.session.timeo.replacement_timeout = 5' in /etc/iscsi/iscsid.conf";
                (
                    format!("sys/class/iscsi_session/{session}/recovery_tmo"),
                    format!("set 'fast_io_fail_tmo 5' in the overrides section of multipath.conf; without multipathd, {setting}"),
                )
            }
            Some(Transport::FibreChannel(port)) => (
                format!("sys/class/fc_remote_ports/{port}/fast_io_fail_tmo"),
                "set 'fast_io_fail_tmo 5' in the overrides section of multipath.conf".to_owned(),
            ),
            None => continue,
        };
        let value = scene.read(&file);
        // then the path fails only when the port is removed
        let seconds = if value == "off" { FAILOVER_S } else { value.parse().unwrap_or(0) };
        if seconds > worst.0 {
            worst = (seconds, format!("/{file} is {value}"), advice);
        }
    }
    let (seconds, found, advice) = worst;
    let why = "if a path fails, VMs stall for this long before I/O moves to another path";
    match seconds {
        FAILOVER_S.. => vec![finding(State::Bad, &lun.name, found, &format!("{why}, and the other hosts may evict this host"), advice)],
        SLOW_FAILOVER_S.. => vec![finding(State::Warn, &lun.name, found, why, advice)],
        _ => Vec::new(),
    }
}

/// Whether the kernel gives up on an unreachable NVMe controller. It removes the block device along with the last controller.
pub(super) fn reconnect(scene: &Scene) -> Vec<Finding> {
    let Some((lun, _, paths)) = disk(scene) else { return Vec::new() };
    let limits: Vec<(u64, String)> =
        paths.iter().filter_map(|p| Some((nvme::seconds(p, "ctrl_loss_tmo")?, short(&p.join("device").canonicalize().ok()?)))).collect();
    let Some((seconds, controller)) = limits.iter().min() else { return Vec::new() };
    let why = "a path that is down for longer is removed for good, and losing the last path stops the mount";
    let names: Vec<&str> = limits.iter().map(|(_, name)| name.as_str()).collect();
    let names = if let [one] = names[..] { one.to_owned() } else { format!("{{{}}}", names.join(",")) };
    let advice = format!("echo -1 | tee /sys/class/nvme/{names}/ctrl_loss_tmo, and connect with --ctrl-loss-tmo=-1 from now on");
    let state = if *seconds < FAILOVER_S { State::Bad } else { State::Warn };
    vec![finding(state, &lun.name, format!("ctrl_loss_tmo of {controller} is {seconds} s"), why, advice)]
}

/// Whether the multipath of the NVMe driver uses all paths that the array prefers.
pub(super) fn policy(scene: &Scene) -> Vec<Finding> {
    let Some((lun, dir, paths)) = disk(scene) else { return Vec::new() };
    let is_preferred = |path: &&PathBuf| nvme::is_remote(path) && matches!(&*text(&path.join("ana_state")), "" | "optimized");
    let preferred = paths.iter().filter(is_preferred).count();
    if preferred < 2 || text(&dir.join("device/iopolicy")) != "numa" {
        return Vec::new();
    }
    let why = format!("each CPU uses only one of the {preferred} paths, often the same one");
    let advice = format!("echo round-robin >/sys/block/{}/device/iopolicy, and set it at every boot ({})", short(dir), page("san.md"));
    vec![finding(State::Warn, &lun.name, "its iopolicy is numa", &why, advice)]
}

/// Whether flushes reach a write cache that can lose data.
pub(super) fn flushes(scene: &Scene) -> Vec<Finding> {
    let Some((lun, dir, paths)) = disk(scene) else { return Vec::new() };
    let is_volatile = |path: &Path| {
        if nvme::is_path(path) {
            return text(&path.join("queue/write_cache")) == "write back";
        }
        let scsi = path.join("device/scsi_disk");
        scsi.read_dir().into_iter().flatten().flatten().any(|e| text(&e.path().join("cache_type")).starts_with("write back"))
    };
    if !paths.iter().any(|path| is_volatile(path)) {
        return Vec::new();
    }
    let drops = |dir: &&Path| text(&dir.join("queue/write_cache")) == "write through";
    if let Some(dir) = [dir].into_iter().chain(paths.iter().map(|p| &**p)).find(drops) {
        let found = format!("the kernel sends no flushes to {}, although the LUN has a volatile write cache", short(dir));
        let advice = format!("echo 'write back' >/sys/block/{}/queue/write_cache, and remove the rule that changed it", short(dir));
        return vec![finding(State::Bad, &lun.name, found, "a power failure on the array would lose acknowledged writes", advice)];
    }
    let why = "if the array loses its cache in a restart, data may be lost without any error";
    let advice = format!(
        "check that the battery of the array's write cache works, or disable the cache, on ZFS with sync=always ({})",
        page("san.md")
    );
    vec![finding(State::Warn, &lun.name, "the array reports a volatile write cache", why, advice)]
}

pub(super) fn keys(scene: &Scene) -> Vec<Finding> {
    let Some(SanDisk { name, forgets_keys: true, .. }) = &scene.lun else { return Vec::new() };
    let why = "after an array restart, a fenced host can overwrite newer data until the LUN is reserved again";
    let advice = format!("power off evicted hosts before restarting the array ({})", page("san.md"));
    vec![finding(State::Warn, name, "it reports that reservation keys do not persist across a restart", why, advice)]
}

pub(super) fn queue(scene: &Scene) -> Vec<Finding> {
    let Some((lun, _, paths)) = disk(scene) else { return Vec::new() };
    let mut found = Vec::new();
    for path in &paths {
        let queue = path.join("queue");
        let name = short(path);
        if text(&queue.join("scheduler")).contains("[bfq]") {
            let why = "bfq is designed for local disks and delays I/O, including heartbeats";
            found.push(finding(
                State::Warn,
                &lun.name,
                format!("{name} uses the bfq I/O scheduler"),
                why,
                format!("echo none >/sys/block/{name}/queue/scheduler"),
            ));
        }
        let least = ["queue/nr_requests", "device/queue_depth"].iter().filter_map(|f| text(&path.join(f)).parse::<u64>().ok()).min();
        if let Some(requests) = least.filter(|n| *n < MIN_QUEUE_DEPTH) {
            let why = "all VMs on this host share this queue and will delay each other";
            let advice = if nvme::is_remote(path) {
                "reconnect this path with --queue-size=128, if the array allows it".into()
            } else {
                format!("echo 64 >/sys/block/{name}/device/queue_depth, if the array allows it")
            };
            found.push(finding(State::Warn, &lun.name, format!("{name} has a queue depth of only {requests}"), why, advice));
        }
    }
    found
}

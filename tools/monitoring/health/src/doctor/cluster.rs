//! Checks of a mount and its cluster, mostly from the reply of the daemon to `status`.

use super::{
    lun, nvme,
    scene::{Finding, Mount, Scene, State, finding},
};
use crate::verdict::{self, Health, Problem};
use luna_client::absence::Absence;
use luna_client::limited;
use luna_client::manual::page;
use luna_client::size::human;
use luna_control::names::PORTS;
use luna_control::resume::{Resume, has_resend_fixes, kernel_advice};
use luna_control::state::{Link, MemberState};
use luna_control::status::Member;
use luna_format::cluster::FENCE_WATCHDOG;
use luna_format::image::Temporary;
use rustix::fs::{FlockOperation, flock};
use std::{
    ffi::OsStr,
    fs::File,
    net::{SocketAddr, TcpStream},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
    process::Command,
    time::Duration,
};

/// Timeout for a test connection to another host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of `fs.aio-max-nr` a mount with eight lanes and two LUNs takes.
const AIO_EVENTS_PER_MOUNT: u64 = 2560;
/// How long `leftovers` waits for its search, which blocks while the LUN is unreachable.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

fn dir(scene: &Scene) -> String {
    scene.mount.as_ref().map_or_default(|m| m.dir.display().to_string())
}

/// The problems that `luna status` reports, except those that `network` and `resume` examine in more detail.
pub(super) fn state(scene: &Scene) -> Vec<Finding> {
    let dir = dir(scene);
    if let Some(Mount { dir: mount_point, status: Err(error), .. }) = &scene.mount {
        return match Absence::of(error) {
            // The check dead-mounts reports this.
            Some(Absence::Exited) => Vec::new(),
            Some(Absence::SocketLost) => {
                let problem = verdict::lost_socket(mount_point);
                vec![finding(State::Bad, &dir, problem.why, "", problem.action)]
            }
            Some(Absence::Silent) | None => {
                let advice = "check the daemon's log: journalctl -t luna (without systemd: /run/luna)";
                vec![finding(State::Bad, &dir, luna_client::failure::one_line(error), "the state of this mount is unknown", advice)]
            }
        };
    }
    let one = |p: Problem| {
        // A silent host may still return by itself.
        let state = if p.health >= Health::Degraded && p.kind != verdict::Kind::Silent { State::Bad } else { State::Warn };
        finding(state, &dir, p.why, "", p.action)
    };
    let (_, problems) = verdict::judge(scene.status(), &dir);
    let all = problems.into_iter().chain(scene.mount.iter().flat_map(|mount| mount.other_problems.clone()));
    all.filter(|p| !matches!(p.kind, verdict::Kind::CannotResume | verdict::Kind::NoConnection)).map(one).collect()
}

const CAN_RESUME: &str = "open files would survive a daemon crash or an eviction";

pub(super) fn resume(scene: &Scene) -> Vec<Finding> {
    let dir = dir(scene);
    let (_, problems) = verdict::judge(scene.status(), &dir);
    let problem = problems.into_iter().find(|p| p.kind == verdict::Kind::CannotResume);
    let kernel = luna_sys::kernel::release();
    if let Some(seconds) = verdict::crash_beyond_resume_limit(scene.status()) {
        let found = format!("without another host or exact fencing, a crash takes {seconds} s, which exceeds the time limit for resuming");
        let advice = format!("mount with resume_within={}s", 2 * seconds);
        return vec![finding(State::Warn, &dir, found, "such a crash would stop its VMs", advice)];
    }
    let found = match (problem, &scene.status().resume) {
        (Some(problem), _) => finding(State::Warn, &dir, problem.why, "a daemon crash or an eviction would stop its VMs", problem.action),
        (None, Some(Resume { is_automatic: true, obstacle: Some(obstacle), .. })) => {
            finding(State::Ok, &dir, format!("resume=auto leaves resuming off: {obstacle}"), "", "")
        }
        (None, Some(resume)) if resume.crash_is_fatal_for_seconds > 0 => {
            let why = format!("another crash within {} s would stop its VMs", resume.crash_is_fatal_for_seconds);
            finding(State::Warn, &dir, "the daemon has crashed recently", &why, "look for the cause in the log of the mount")
        }
        (None, Some(_)) if !has_resend_fixes(&kernel) => {
            let why = "without the fixes to FUSE_NOTIFY_RESEND up to ed9c881f3b49 (CVE-2026-80860), killing a process while the mount resumes can corrupt kernel memory";
            finding(State::Warn, &dir, format!("{CAN_RESUME}, but Linux {kernel} may lack fixes for that"), why, kernel_advice(&kernel))
        }
        (None, Some(resume)) if resume.is_automatic => finding(State::Ok, &dir, format!("resume=auto is on: {CAN_RESUME}"), "", ""),
        (None, Some(resume)) => finding(State::Ok, &dir, resume.obstacle.as_deref().unwrap_or(CAN_RESUME), "", ""),
        (None, None) => finding(State::Ok, &dir, "the mount option resume is not set", "", ""),
    };
    let is_noteworthy = scene.status().resume.is_some() && scene.status().reason.is_empty();
    let is_ready = scene.status().resume.as_ref().is_some_and(|resume| resume.obstacle.is_none());
    let exception = if is_ready && !scene.status().disks.is_empty() { "; the attached images would not survive" } else { "" };
    vec![Finding { is_noteworthy, found: found.found + exception, ..found }]
}

/// On a SAN disk the LUN itself must reject the writes of a failed host.
pub(super) fn fencing(scene: &Scene) -> Vec<Finding> {
    let method = scene.status().rung.as_ref().map_or("", |rung| rung.name.as_str());
    if scene.lun.is_none() || method.is_empty() || method == "reservation" {
        return Vec::new();
    }
    let why = match method {
        "lease" => "a delayed write from a failed host could overwrite newer data without being detected",
        _ => "recovery takes longer than with reservations",
    };
    let advice = format!("enable persistent reservations for this LUN on the array ({}), then mount again", page("san.md"));
    vec![finding(State::Warn, &dir(scene), format!("failed hosts are fenced by {method}, not by the LUN"), why, advice)]
}

/// Only for volumes with `fence=watchdog`.
pub(super) fn watchdog(scene: &Scene) -> Vec<Finding> {
    if scene.status().setting("fence") != u64::from(FENCE_WATCHDOG) {
        return Vec::new();
    }
    let dir = dir(scene);
    let why = "this host cannot mount the volume again, because it could not be fenced";
    if scene.root.join("run/watchdog-mux.sock").exists() {
        let found = "the watchdog is in use by the Proxmox VE service watchdog-mux";
        return vec![finding(State::Bad, &dir, found, why, format!("choose another fencing method ({})", page("fencing.md")))];
    }
    if !scene.root.join("dev/watchdog").exists() {
        return vec![finding(
            State::Bad,
            &dir,
            "/dev/watchdog is missing",
            why,
            "load this host's watchdog driver, or run: modprobe softdog",
        )];
    }
    if scene.read("sys/class/watchdog/watchdog0/nowayout") == "1" {
        let advice = "load the driver with nowayout=0";
        return vec![finding(State::Warn, &dir, "the watchdog cannot be stopped", "unmounting the volume will reset this host", advice)];
    }
    Vec::new()
}

/// Hosts without a TCP connection send their messages through the LUN.
pub(super) fn network(scene: &Scene) -> Vec<Finding> {
    let cut: Vec<&Member> =
        scene.status().members.iter().filter(|m| m.link == Link::Lun && m.state == MemberState::Member && !m.silent).collect();
    let connects = |address: &str| address.parse::<SocketAddr>().is_ok_and(|a| TcpStream::connect_timeout(&a, CONNECT_TIMEOUT).is_ok());
    std::thread::scope(|scope| {
        let tests: Vec<_> = cut.iter().map(|m| scope.spawn(move || m.addr.split(' ').any(connects))).collect();
        cut.iter().zip(tests).map(|(m, test)| unreachable_host(m, test.join().unwrap_or(false))).collect()
    })
}

fn unreachable_host(member: &Member, connects: bool) -> Finding {
    let name = &member.name;
    let address = &member.addr;
    let why = "locking between the two hosts is much slower";
    if connects {
        let found = format!("{address} accepts connections, but the two hosts are not connected");
        return finding(
            State::Warn,
            name,
            found,
            why,
            "try again in a minute; if this persists, check the logs on both hosts: journalctl -t luna (without systemd: /run/luna)",
        );
    }
    let port = address.rsplit_once(':').map_or("", |(_, port)| port);
    let range = format!("{}-{}", PORTS.start(), PORTS.end());
    let advice = if port.parse().is_ok_and(|port| PORTS.contains(&port)) {
        format!("allow TCP port {port} in the firewall of {name}, with the rest of the range {range}; 'luna setup' does that there")
    } else {
        format!("allow TCP port {port} in the firewall of {name}; without listen=, also allow {range}, which its next mount will use")
    };
    finding(State::Bad, name, format!("this host cannot connect to {address}"), why, advice)
}

/// Hosts with an older version keep the volume at their feature level.
pub(super) fn versions(scene: &Scene) -> Vec<Finding> {
    let levels: Vec<(u32, &str)> = scene.status().members.iter().filter_map(|m| Some((m.level?, m.name.as_str()))).collect();
    let newest = levels.iter().map(|l| l.0).max().unwrap_or(0);
    let old: Vec<&str> = levels.iter().filter(|l| l.0 < newest).map(|l| l.1).collect();
    if old.is_empty() {
        return Vec::new();
    }
    let found = "running an older release of Luna than other hosts";
    let why = "the features of the newer release cannot be enabled";
    vec![finding(State::Warn, &old.join(", "), found, why, "migrate the VMs away, unmount, install the new release, and mount again")]
}

/// See `oom.rs`.
pub(super) fn memory(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = scene.mount.as_ref().filter(|m| m.pid > 0) else { return Vec::new() };
    let status = scene.read(format!("proc/{}/status", mount.pid));
    let is_locked = status.lines().find_map(|l| l.strip_prefix("VmLck:")).is_none_or(|size| !size.trim().starts_with("0 "));
    let has_swap = scene.read("proc/swaps").lines().count() > 1;
    if is_locked || !has_swap {
        return Vec::new();
    }
    let why = "under memory pressure, the kernel and the daemon can deadlock and hang the host";
    let advice = "mount as root with no limit on locked memory (LimitMEMLOCK=infinity), or disable swap";
    vec![finding(State::Warn, &dir(scene), "the daemon's memory can be swapped out", why, advice)]
}

/// Block devices are used through Linux AIO, whose limit all processes on the host share.
pub(super) fn async_io(scene: &Scene) -> Vec<Finding> {
    let number = |file: &str| scene.read(Path::new("proc/sys/fs").join(file)).parse::<u64>().ok();
    let (Some(used), Some(all)) = (number("aio-nr"), number("aio-max-nr")) else { return Vec::new() };
    if scene.lun.is_none() || used + AIO_EVENTS_PER_MOUNT <= all {
        return Vec::new();
    }
    let found = format!("{used} of the kernel's {all} AIO events are in use");
    let why = "the next mount will fall back to one thread per I/O, which is slower";
    vec![finding(State::Warn, "this host", found, why, "sysctl -w fs.aio-max-nr=1048576, and add the setting to /etc/sysctl.d")]
}

/// With FUSE bypass, guests would see the path errors that the daemon would otherwise retry.
pub(super) fn attached_disks(scene: &Scene) -> Vec<Finding> {
    let Some((lun, _, paths)) = lun::disk(scene).filter(|_| !scene.status().disks.is_empty()) else { return Vec::new() };
    let advice = match (lun.map.contains(" multipath "), lun.map.contains("queue_if_no_path") && !lun.has_retry_limit) {
        (true, false) => luna_lun::multipathd::QUEUE_ADVICE,
        (false, _) if nvme::fails_fast(&paths) => "for each path, run: echo -1 >/sys/class/nvme/CONTROLLER/fast_io_fail_tmo",
        _ => return Vec::new(),
    };
    let why = "attached images get no FUSE bypass, because their VMs would get I/O errors while all paths are down";
    vec![finding(State::Warn, &lun.name, "multipath does not keep queueing I/O while all paths are down", why, advice)]
}

/// Files that a killed import, snapshot or clone has left. Looks at the top of the volume and one directory below.
pub(super) fn leftovers(scene: &Scene) -> Vec<Finding> {
    let mount = match scene.mount_to_search("temporary files") {
        Ok(mount) => mount,
        Err(findings) => return findings,
    };
    let mut find = Command::new("find");
    find.arg(&mount.dir).args(["-mindepth", "1", "-maxdepth", "2", "-name", ".*", "-print0"]);
    let Some(hidden) = limited::output(&mut find, SEARCH_TIMEOUT) else {
        let found = format!("the search for temporary files did not finish within {} s", SEARCH_TIMEOUT.as_secs());
        let why = "the LUN may be unreachable or overloaded";
        return vec![finding(State::Warn, &dir(scene), found, why, "check 'luna status', then run 'luna doctor' again")];
    };
    let leftover = |path: &Path| {
        if !matches!(Temporary::of(path.file_name()?.as_bytes())?, Temporary::Import | Temporary::NewVersion) {
            return None;
        }
        // a command that is still running holds a lock on its file
        let file = File::open(path).ok().filter(|file| flock(file, FlockOperation::NonBlockingLockShared).is_ok())?;
        let found = format!("this temporary file uses {}", human(file.metadata().map_or(0, |m| m.blocks() * 512)));
        let why = "an interrupted import, snapshot or clone left it behind";
        Some(finding(State::Warn, &path.display().to_string(), found, why, format!("rm {}", luna_client::paste::path(path))))
    };
    hidden.split(|byte| *byte == 0).map(|path| Path::new(OsStr::from_bytes(path))).filter_map(leftover).collect()
}

pub(super) fn notifications(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = &scene.mount else { return Vec::new() };
    let dir = mount.dir.display().to_string();
    let why = "no message about a problem can leave this host";
    mount.notify_obstacles.iter().map(|obstacle| finding(State::Warn, &dir, &obstacle.cause, why, &obstacle.advice)).collect()
}

//! Checks of a mount and its cluster, mostly from the reply of the daemon to `status`.

use super::{
    lun, nvme,
    scene::{Finding, Scene, State, finding},
};
use crate::cmd::status::{self, Health, Problem};
use crate::manual::page;
use crate::size::human;
use luna_control::status::Member;
use luna_format::cluster::FENCE_WATCHDOG;
use rustix::fs::{FlockOperation, flock};
use std::{
    fs::File,
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

/// Time to connect to another host.
const CONNECT: Duration = Duration::from_secs(1);
/// What the kernel counts for the requests in flight of one mount.
const AIO: u64 = 1024;
/// Directory entries that `leftovers` reads at most.
const ENTRIES: usize = 10_000;

fn dir(scene: &Scene) -> String {
    scene.mount.as_ref().map(|m| m.dir.display().to_string()).unwrap_or_default()
}

/// What `luna status` says, but for the connections between hosts: `network` looks closer.
pub(super) fn state(scene: &Scene) -> Vec<Finding> {
    let dir = dir(scene);
    // the check dead-mounts reports a daemon that has ended
    if let Some(Err(e)) = scene.mount.as_ref().filter(|m| m.pid > 0).map(|m| &m.status) {
        return vec![finding(
            State::Bad,
            &dir,
            e,
            "the state of this mount is not known",
            "see its log: journalctl -t luna, or /run/luna without systemd",
        )];
    }
    let one = |p: Problem| {
        let state = if p.health >= Health::Degraded { State::Bad } else { State::Warn };
        finding(state, &dir, p.why, "", p.action)
    };
    status::problems(scene.status(), &dir).into_iter().map(one).collect()
}

/// On a SAN disk the LUN itself must reject the writes of a failed host.
pub(super) fn fencing(scene: &Scene) -> Vec<Finding> {
    let method = scene.status().rung.as_ref().map_or("", |rung| rung.name.as_str());
    if scene.lun.is_none() || method.is_empty() || method == "reservation" {
        return Vec::new();
    }
    let why = match method {
        "lease" => "a late write of a failed host may replace newer data, and no check finds this",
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
    let (dir, why) = (dir(scene), "this host cannot mount the volume again, because nothing would stop its writes");
    if scene.root.join("run/watchdog-mux.sock").exists() {
        let found = "the service watchdog-mux of Proxmox VE uses the watchdog";
        return vec![finding(State::Bad, &dir, found, why, format!("choose another fencing method ({})", page("san.md")))];
    }
    if !scene.root.join("dev/watchdog").exists() {
        return vec![finding(State::Bad, &dir, "/dev/watchdog is missing", why, "modprobe the driver of this machine, or softdog")];
    }
    if scene.read("sys/class/watchdog/watchdog0/nowayout") == "1" {
        let advice = "load the driver with nowayout=0";
        return vec![finding(State::Warn, &dir, "the watchdog cannot be stopped", "an unmount resets this host", advice)];
    }
    Vec::new()
}

/// Hosts without a TCP connection send their messages through the LUN.
pub(super) fn network(scene: &Scene) -> Vec<Finding> {
    let cut: Vec<&Member> = scene.status().members.iter().filter(|m| m.link == "lun" && m.state == "member" && !m.silent).collect();
    let connects = |address: &str| address.parse::<SocketAddr>().is_ok_and(|a| TcpStream::connect_timeout(&a, CONNECT).is_ok());
    std::thread::scope(|scope| {
        let tests: Vec<_> = cut.iter().map(|m| scope.spawn(move || m.addr.split(' ').any(connects))).collect();
        cut.iter().zip(tests).map(|(m, test)| unreachable_host(m, test.join().unwrap_or(false))).collect()
    })
}

fn unreachable_host(member: &Member, connects: bool) -> Finding {
    let (name, address) = (&member.name, &member.addr);
    let why = "locks that move between the two hosts take many times longer";
    if connects {
        let found = format!("{address} accepts connections, but there is none between the two hosts");
        return finding(
            State::Warn,
            name,
            found,
            why,
            "run this again in a minute; if it stays so, see the logs of both hosts: journalctl -t luna, or /run/luna without systemd",
        );
    }
    let port = address.rsplit_once(':').map_or("", |(_, port)| port);
    let advice = format!("allow TCP port {port} in the firewall of {name}; 'luna mount --listen ADDR:PORT' sets a fixed port");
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
    let (found, why) = ("it runs an older version of luna than others", "the features of the newer version cannot be enabled");
    vec![finding(State::Warn, &old.join(", "), found, why, "move its guests away, luna umount, install the new version, luna mount")]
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
    let why = "if memory is short, the kernel and luna may wait for each other, and the host hangs";
    let advice = "mount as root and without a limit of locked memory (LimitMEMLOCK=infinity), or switch swap off";
    vec![finding(State::Warn, &dir(scene), "the memory of its daemon can be swapped out", why, advice)]
}

/// Block devices are used through Linux AIO, which all programs of the host share.
pub(super) fn async_io(scene: &Scene) -> Vec<Finding> {
    let number = |file: &str| scene.read(Path::new("proc/sys/fs").join(file)).parse::<u64>().ok();
    let (Some(used), Some(all)) = (number("aio-nr"), number("aio-max-nr")) else { return Vec::new() };
    if scene.lun.is_none() || used + AIO <= all {
        return Vec::new();
    }
    let found = format!("programs use {used} of {all} asynchronous requests of the kernel");
    let why = "the next mount needs a thread for each request, which is slower";
    vec![finding(State::Warn, "this host", found, why, "sysctl -w fs.aio-max-nr=1048576, and the same line in /etc/sysctl.d")]
}

/// Attached disks get the errors that Luna hides from files.
pub(super) fn attached_disks(scene: &Scene) -> Vec<Finding> {
    let Some((lun, _, paths)) = lun::disk(scene).filter(|_| !scene.status().disks.is_empty()) else { return Vec::new() };
    let advice = match (lun.map.contains(" multipath "), lun.map.contains("queue_if_no_path")) {
        (true, false) => "no_path_retry queue in multipath.conf, then multipathd reconfigure",
        (false, _) if nvme::fails_fast(&paths) => "echo -1 >/sys/class/nvme/CONTROLLER/fast_io_fail_tmo for each path",
        _ => return Vec::new(),
    };
    let why = "guests of attached disks get errors while all paths are down";
    vec![finding(State::Warn, &lun.name, "multipath does not queue requests without a path", why, advice)]
}

/// Files that a killed import, snapshot or clone has left. Looks at the top of the volume and one directory below.
pub(super) fn leftovers(scene: &Scene) -> Vec<Finding> {
    let Some(mount) = scene.mount.as_ref().filter(|_| scene.status().state == "member") else { return Vec::new() };
    let entries = |dir: &Path| dir.read_dir().into_iter().flatten().flatten().take(ENTRIES).collect::<Vec<_>>();
    let top = entries(&mount.dir);
    let below = top.iter().filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).flat_map(|e| entries(&e.path())).take(ENTRIES);
    let below: Vec<_> = below.collect();
    let mut found = Vec::new();
    for entry in top.iter().chain(&below) {
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        if !(name.starts_with('.') && name.contains(".import-") || crate::cmd::versions::new_file::is_locked_new_file(&name)) {
            continue;
        }
        let is_left = File::open(&path).is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared).is_ok());
        if is_left {
            let (shown, size) =
                (path.display().to_string(), entry.metadata().map_or(0, |m| std::os::unix::fs::MetadataExt::blocks(&m) * 512));
            let why = "no command writes it any more";
            found.push(finding(
                State::Warn,
                &shown,
                format!("it uses {}", human(size)),
                why,
                format!("rm {}", luna_node::paste::path(&path)),
            ));
        }
    }
    found
}

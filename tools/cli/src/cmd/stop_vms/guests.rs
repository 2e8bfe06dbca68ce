//! Finds the QEMU processes and the containers that use the lost mount.
//!
//! Invariant: files are examined only with `AT_STATX_DONT_SYNC`, which the kernel answers without asking their file system.

use super::devices::Devices;
use super::output::say;
use anyhow::{Context, Result};
use luna_client::mounts::{self, Mount, parse_number};
use luna_client::processes::{open_files, try_process_ids};
use luna_sys::mapper::Number;
use luna_sys::process::ProcessHandle;
use luna_sys::procfs;
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags};
use rustix::process::{Pid, Signal};
use std::{
    collections::BTreeSet,
    fmt, fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long killed guests may take to exit.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A QEMU process, or the init process of a container. The kernel kills a container's other processes with it.
#[derive(Debug)]
pub(super) struct GuestProcess {
    kind: &'static str,
    pid: Pid,
    /// The process's cgroup, whose name tells the administrator which guest it is.
    cgroup: String,
    handle: ProcessHandle,
    /// SIGKILL has been sent to it.
    pub(super) is_killed: bool,
}

impl GuestProcess {
    /// SIGKILL also ends a QEMU that is stopped or hangs. An orderly shutdown is impossible without disks.
    fn kill(&self) -> io::Result<()> {
        self.handle.signal(Signal::KILL)
    }

    /// Asks it to exit, as systemd does at the end of a shutdown.
    pub(super) fn terminate(&self) -> io::Result<()> {
        self.handle.signal(Signal::TERM)
    }

    fn exits_within(&self, limit: Duration) -> bool {
        self.handle.wait(limit).unwrap_or(false)
    }
}

impl fmt::Display for GuestProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} with process ID {} (cgroup {})", self.kind, self.pid.as_raw_nonzero(), self.cgroup)
    }
}

/// What one pass over `/proc` finds out about a process.
struct Process {
    pid: Pid,
    dir: PathBuf,
    /// Its PID namespace.
    namespace: PathBuf,
    is_qemu: bool,
    has_file_open: bool,
    /// Only for a QEMU process and for the init process of a container.
    handle: Option<ProcessHandle>,
}

/// The guests that use one of `devices`. `table` is this host's mount table. Logs the containers that are spared.
pub(super) fn find(devices: &Devices, table: &[Mount]) -> Result<Vec<GuestProcess>> {
    let ids = try_process_ids().context("cannot list the processes in /proc")?;
    let pids = ids.into_iter().filter_map(|id| Pid::from_raw(id.cast_signed()));
    let processes: Vec<Process> = pids.filter_map(|pid| examine(pid, devices)).collect();
    let namespaces_of = |is_wanted: fn(&Process) -> bool| -> BTreeSet<PathBuf> {
        processes.iter().filter(|process| is_wanted(process)).map(|process| process.namespace.clone()).collect()
    };
    let with_open_files = namespaces_of(|process| !process.is_qemu && process.has_file_open);
    // Killing such a container would kill a VM that is not affected.
    let with_other_vms = namespaces_of(|process| process.is_qemu && !process.has_file_open);
    let is_affected = |process: &Process| {
        if process.is_qemu {
            return process.has_file_open;
        }
        let own_table = mounts::parse(&fs::read(process.dir.join("mountinfo")).unwrap_or_default());
        let is_lost = |mount: &&Mount| parse_number(&mount.device).is_some_and(|device| devices.contains(device));
        let lost: Vec<&Mount> = own_table.iter().filter(is_lost).collect();
        let has_open_files = with_open_files.contains(&process.namespace);
        if !has_open_files && lost.is_empty() {
            return false;
        }
        let reason = if with_other_vms.contains(&process.namespace) {
            "it runs a VM that does not use the volume"
        } else if !has_open_files && lost.iter().all(|mount| is_in_copy_of_host(mount, &own_table, table)) {
            "it sees the volume only as part of a directory above it"
        } else {
            return true;
        };
        let pid = process.pid.as_raw_nonzero();
        say(&format!("spared the container with process ID {pid} (cgroup {}), because {reason}", cgroup(&process.dir)));
        false
    };
    let guests = processes.into_iter().filter(|process| process.handle.is_some() && is_affected(process)).filter_map(|process| {
        let kind = if process.is_qemu { "VM" } else { "container" };
        Some(GuestProcess { kind, pid: process.pid, cgroup: cgroup(&process.dir), handle: process.handle?, is_killed: false })
    });
    Ok(guests.collect())
}

pub(super) fn kill_all(guests: &mut [GuestProcess]) {
    for guest in guests {
        let result = guest.kill();
        guest.is_killed = result.is_ok();
        match result {
            Ok(()) => say(&format!("killed {guest}")),
            Err(error) => say(&format!("cannot kill {guest}: {error}")),
        }
    }
}

/// Keeps only the guests that have not exited within the limit.
pub(super) fn wait_for_exit(guests: &mut Vec<GuestProcess>, limit: Duration) {
    let deadline = Instant::now() + limit;
    guests.retain(|guest| !guest.exits_within(deadline.saturating_duration_since(Instant::now())));
}

/// Returns `None` if the process has exited.
fn examine(pid: Pid, devices: &Devices) -> Option<Process> {
    // If the ID is reused after this, the signal goes nowhere.
    let handle = ProcessHandle::open(pid).ok()?;
    let dir = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
    let namespace = dir.join("ns/pid").read_link().ok()?;
    let is_qemu = dir.join("exe").read_link().is_ok_and(|program| is_qemu(&program));
    let handle = (is_qemu || is_container_init(&dir)).then_some(handle);
    let files = open_files(pid.as_raw_nonzero().get().cast_unsigned());
    let has_file_open = files.filter_map(|file| device_of_data(&file)).any(|(device, ino)| devices.contains_file(device, ino));
    Some(Process { pid, dir, namespace, is_qemu, has_file_open, handle })
}

/// Whether this is QEMU's system emulator, and not a tool such as `qemu-img`.
fn is_qemu(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    // The kernel adds this suffix after an upgrade has replaced the file.
    let name = name.trim_end_matches(" (deleted)");
    name.starts_with("qemu-system-") || name == "qemu-kvm" || name == "kvm"
}

/// Whether the process is the first one of a PID namespace below this one, and has its own root directory.
fn is_container_init(dir: &Path) -> bool {
    let status = procfs::read(dir.join("status"));
    let identity = |root: &Path| cached_stat(root).map(|stat| (stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino));
    matches!(procfs::namespace_ids(&status)[..], [_, .., "1"]) && identity(&dir.join("root")) != identity(Path::new("/"))
}

/// Whether a container has this mount only because it has a directory of the host above it. Monitoring agents mount the host's root, and the
/// node plugins of all CSI drivers mount the kubelet's directory. `table` is the container's.
fn is_in_copy_of_host(mount: &Mount, table: &[Mount], host_table: &[Mount]) -> bool {
    let is_copied_with = |above: &Mount, origin: &Mount| {
        let host_path = origin.dir.join(above.root.strip_prefix(&origin.root).ok()?).join(mount.dir.strip_prefix(&above.dir).ok()?);
        Some(host_table.iter().any(|host| host.device == mount.device && host.dir == host_path))
    };
    // What the host has mounted into the container's own root is meant for the container.
    let is_above = |other: &&Mount| other.dir != Path::new("/") && other.dir != mount.dir && mount.dir.starts_with(&other.dir);
    table
        .iter()
        .filter(is_above)
        .any(|above| host_table.iter().any(|origin| origin.device == above.device && is_copied_with(above, origin) == Some(true)))
}

/// The file system of a regular file, or the number of a block device, and the inode number.
pub(super) fn device_of_data(file: &Path) -> Option<(Number, u64)> {
    let stat = cached_stat(file)?;
    match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::RegularFile => Some(((stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino)),
        FileType::BlockDevice => Some(((stat.stx_rdev_major, stat.stx_rdev_minor), stat.stx_ino)),
        _ => None,
    }
}

fn cached_stat(path: &Path) -> Option<Statx> {
    rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE | StatxFlags::INO).ok()
}

fn cgroup(dir: &Path) -> String {
    let groups = fs::read_to_string(dir.join("cgroup")).unwrap_or_default();
    groups.lines().last().and_then(|line| line.splitn(3, ':').nth(2)).unwrap_or("unknown").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(device: &str, root: &str, dir: &str) -> Mount {
        Mount { device: device.into(), root: root.into(), dir: dir.into(), ..Mount::default() }
    }

    #[test]
    fn a_claim_is_a_copy_for_a_node_plugin_but_not_for_its_pod() {
        let host = [
            mount("8:1", "/", "/"),
            mount("8:2", "/@var", "/var"),
            mount("7:0", "/", "/var/lib/kubelet/pods/1/mount"),
            mount("7:0", "/", "/var/lib/rootfs/data"),
        ];
        for (root, above, dir, is_copy) in [
            ("/@var/lib/kubelet", "/var/lib/kubelet", "/var/lib/kubelet/pods/1/mount", true),
            ("/@var/lib/kubelet/pods", "/pods", "/pods/1/mount", true),
            ("/@var/lib/kubelet/pods", "/pods", "/pods/claim", false),
            ("/@var/lib/kubelet/pods", "/pods", "/claim", false),
            ("/@var/lib/rootfs", "/", "/data", false),
        ] {
            let claim = mount("7:0", "/", dir);
            assert_eq!(is_in_copy_of_host(&claim, &[mount("8:2", root, above), claim.clone()], &host), is_copy, "{dir}");
        }
    }

    #[test]
    fn a_mount_is_a_copy_below_the_root_of_the_host() {
        let host = [mount("8:1", "/", "/"), mount("0:50", "/", "/srv/vms")];
        let container = [mount("8:1", "/var/lib/lxc/100", "/"), mount("8:1", "/", "/host")];
        for (dir, is_copy) in [("/host/srv/vms", true), ("/srv/vms", false), ("/data/srv/vms", false), ("/host/data", false)] {
            assert_eq!(is_in_copy_of_host(&mount("0:50", "/", dir), &container, &host), is_copy, "{dir}");
        }
    }

    #[test]
    fn only_the_system_emulator_is_a_vm() {
        for program in ["/usr/bin/qemu-system-x86_64", "/usr/bin/qemu-system-aarch64 (deleted)", "/usr/libexec/qemu-kvm (deleted)"] {
            assert!(is_qemu(Path::new(program)), "{program}");
        }
        for program in ["/usr/bin/qemu-img", "/usr/bin/qemu-storage-daemon", "/opt/qemu-system-x/bin/backup", "/usr/bin/kvm_stat"] {
            assert!(!is_qemu(Path::new(program)), "{program}");
        }
    }
}

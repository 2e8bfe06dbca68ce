//! Finds the QEMU processes and the containers that use the lost mount.
//!
//! Invariant: files are examined only with `AT_STATX_DONT_SYNC`, which the kernel answers without asking their file system.

use super::devices::Devices;
use crate::mounts::{self, Mount, parse_number};
use anyhow::{Context, Result};
use luna_lun::mapper::Number;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::{
    collections::BTreeSet,
    fmt, fs,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::Duration,
};

/// A QEMU process, or the init process of a container. The kernel kills a container's other processes with it.
#[derive(Debug)]
pub(super) struct Guest {
    kind: &'static str,
    pid: Pid,
    /// The process's cgroup, whose name tells the administrator which guest it is.
    cgroup: String,
    /// Refers to this process even if its ID is reused.
    pidfd: OwnedFd,
}

impl Guest {
    /// SIGKILL also ends a QEMU that is stopped or hangs. An orderly shutdown is impossible without disks.
    pub(super) fn kill(&self) -> rustix::io::Result<()> {
        pidfd_send_signal(&self.pidfd, Signal::KILL)
    }

    pub(super) fn exits_within(&self, limit: Duration) -> bool {
        let limit = limit.try_into().unwrap_or_default();
        poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&limit)).is_ok_and(|ready| ready > 0)
    }
}

impl fmt::Display for Guest {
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
    pidfd: Option<OwnedFd>,
}

/// The guests that use one of `devices`. `table` is this host's mount table.
pub(super) fn find(devices: &Devices, table: &[Mount]) -> Result<Vec<Guest>> {
    let entries = fs::read_dir("/proc").context("cannot list the processes in /proc")?;
    let pids = entries.flatten().filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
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
        let uses_volume = with_open_files.contains(&process.namespace) || has_mounted(&process.dir, devices, table);
        uses_volume && !with_other_vms.contains(&process.namespace)
    };
    let guests = processes.into_iter().filter(|process| process.pidfd.is_some() && is_affected(process)).filter_map(|process| {
        let kind = if process.is_qemu { "VM" } else { "container" };
        Some(Guest { kind, pid: process.pid, cgroup: cgroup(&process.dir), pidfd: process.pidfd? })
    });
    Ok(guests.collect())
}

/// Returns `None` if the process has exited.
fn examine(pid: Pid, devices: &Devices) -> Option<Process> {
    // If the ID is reused after this, the signal goes nowhere.
    let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;
    let dir = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
    let namespace = dir.join("ns/pid").read_link().ok()?;
    let is_qemu = dir.join("exe").read_link().is_ok_and(|program| is_qemu(&program));
    let pidfd = (is_qemu || is_container_init(&dir)).then_some(pidfd);
    let files = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten();
    let has_file_open = files.filter_map(|file| device_of_data(&file.path())).any(|device| devices.contains(device));
    Some(Process { pid, dir, namespace, is_qemu, has_file_open, pidfd })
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
    let status = fs::read(dir.join("status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let ids: Vec<&str> = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default().split_whitespace().collect();
    let identity = |root: &Path| cached_stat(root).map(|stat| (stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino));
    matches!(ids[..], [_, .., "1"]) && identity(&dir.join("root")) != identity(Path::new("/"))
}

/// Whether a container has mounted one of `devices`. A mount that it has only as part of a copy of the host's tree does not count.
fn has_mounted(dir: &Path, devices: &Devices, host_table: &[Mount]) -> bool {
    let is_copy = |mount: &Mount| {
        let has_same_path = |host: &Mount| mount.dir.ends_with(host.dir.strip_prefix("/").unwrap_or(&host.dir));
        host_table.iter().any(|host| host.device == mount.device && has_same_path(host))
    };
    let table = mounts::parse(&fs::read(dir.join("mountinfo")).unwrap_or_default());
    table.iter().any(|mount| parse_number(&mount.device).is_some_and(|device| devices.contains(device)) && !is_copy(mount))
}

/// The file system of a regular file, or the number of a block device.
fn device_of_data(file: &Path) -> Option<Number> {
    let stat = cached_stat(file)?;
    match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::RegularFile => Some((stat.stx_dev_major, stat.stx_dev_minor)),
        FileType::BlockDevice => Some((stat.stx_rdev_major, stat.stx_rdev_minor)),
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

//! Finds the processes of this host that have an image or its block device open.
//!
//! Invariant: only what the kernel has cached is read, because a request to a file system might go to this daemon.

use crate::state::MountState;
use luna_control::disks::{HostUse, Process};
use luna_format::Ino;
use luna_format::retained::printable;
use luna_fs::mount::Fs;
use luna_sys::process::inode_of;
use luna_sys::procfs;
use std::cell::{LazyCell, RefCell};
use std::collections::BTreeMap;
use std::fs::{read, read_dir, read_link, read_to_string};
use std::path::{Path, PathBuf};

/// These keep the answer to another host small.
const MAX_PROCESSES: usize = 100;
const MAX_NAME_CHARS: usize = 64;

struct Wanted<'a> {
    ino: Ino,
    /// The device number of the mount, as `MAJOR:MINOR`.
    file_system: Option<&'a str>,
    device_paths: Vec<PathBuf>,
    /// The results of [`Self::mounts_of`], by mount namespace and root directory. Thousands of processes may share one long table.
    known_mounts: RefCell<BTreeMap<[PathBuf; 2], Vec<u64>>>,
}

/// How this host uses a file; `None` if it does not have it open.
pub(super) fn use_of(mount: &MountState, fs: &Fs, ino: Ino) -> Option<HostUse> {
    if !fs.volume.is_open(ino) {
        return None;
    }
    let attachment = mount.disks.get(ino).map(|disk| disk.status(false, None));
    let holders = fs.lock_holders(ino);
    let locked = !holders.is_empty() || attachment.as_ref().is_some_and(|disk| disk.locked);
    let holder = attachment.as_ref().and_then(|disk| disk.holder.clone());
    let device = attachment.map(|disk| disk.device);
    let mut device_paths = Vec::from_iter(device.as_ref().map(PathBuf::from));
    device_paths.extend(device.as_ref().and_then(|path| std::fs::canonicalize(path).ok()));
    let wanted =
        Wanted { ino, file_system: mount.disks.file_system.get().map(String::as_str), device_paths, known_mounts: RefCell::default() };
    let pids = read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let found = pids.filter(|pid| *pid != std::process::id()).filter_map(|pid| wanted.examine(pid, holders.contains(&pid)));
    Some(HostUse { host: mount.options.name.clone(), device, locked, holder, processes: found.take(MAX_PROCESSES).collect() })
}

impl Wanted<'_> {
    fn examine(&self, pid: u32, locked: bool) -> Option<Process> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let descriptors = read_dir(process.join("fd")).ok()?.flatten();
        let own_mounts = LazyCell::new(|| self.own_mounts(&process));
        let is_own_mount = |mount_id: u64| own_mounts.contains(&mount_id);
        let writable = descriptors.filter_map(|descriptor| self.is_writable(&process, &descriptor.path(), is_own_mount)).max()?;
        let program = printable(read(process.join("comm")).ok()?.trim_ascii_end());
        let is_qemu = program.starts_with("qemu") || program == "kvm";
        let vm = if is_qemu { vm_name(&read(process.join("cmdline")).unwrap_or_default()) } else { None };
        Some(Process { pid, program, vm, writable, locked })
    }

    /// `None` if the descriptor belongs to another file.
    fn is_writable(&self, process: &Path, descriptor: &Path, is_own_mount: impl Fn(u64) -> bool) -> Option<bool> {
        let target = read_link(descriptor).ok().filter(|target| target.is_absolute())?;
        let info = read_to_string(process.join("fdinfo").join(descriptor.file_name()?)).ok()?;
        let flags = i32::from_str_radix(procfs::field(&info, "flags")?, 8).ok().filter(|flags| flags & libc::O_PATH == 0)?;
        let mount_id = procfs::number(&info, "mnt_id")?;
        let is_image = || inode_of(descriptor, &info, || is_own_mount(mount_id)) == Some(self.ino) && is_own_mount(mount_id);
        let is_wanted = self.device_paths.contains(&target) || is_image();
        is_wanted.then_some(flags & libc::O_ACCMODE != libc::O_RDONLY)
    }

    /// The IDs of the volume's mounts. libvirt gives QEMU a mount namespace of its own, and may pass it descriptors from the host's.
    fn own_mounts(&self, process: &Path) -> Vec<u64> {
        [process, Path::new("/proc/self")].into_iter().filter_map(|owner| self.mounts_of(owner)).flatten().collect()
    }

    /// The IDs of the volume's mounts that a process sees. `None` if it has exited.
    fn mounts_of(&self, process: &Path) -> Option<Vec<u64>> {
        let view = [read_link(process.join("ns/mnt")).ok()?, read_link(process.join("root")).ok()?];
        if let Some(known) = self.known_mounts.borrow().get(&view) {
            return Some(known.clone());
        }
        let table = read(process.join("mountinfo")).ok()?;
        let own = procfs::mount_lines(&table).filter(|mount| Some(mount.device) == self.file_system);
        let ids: Vec<u64> = own.map(|mount| mount.id).collect();
        self.known_mounts.borrow_mut().insert(view, ids.clone());
        Some(ids)
    }
}

fn vm_name(command_line: &[u8]) -> Option<String> {
    let value = printable(command_line.split(|byte| *byte == 0).skip_while(|word| *word != b"-name").nth(1)?);
    Some(value.split(',').next()?.trim_start_matches("guest=").chars().take(MAX_NAME_CHARS).collect())
}

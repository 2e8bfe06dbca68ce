//! The commands for attached disks (`crate::disks`). This file has `attach`.
//!
//! Invariants: a disk gets a shortcut only if the LUN rejects the writes of a fenced host, because the kernel does not notice that the lease has
//! expired (`obstacles`). While a program has a disk open, the file system cannot be unmounted (`watcher`).

mod detach;
mod obstacles;
mod threads;
mod watcher;

pub(crate) use detach::{detach, end_all};

use crate::disks::attached_disk::{AttachedDisk, HAS_LIMIT};
use crate::disks::loop_path::{LoopPath, Wanted};
use crate::state::MountState;
use luna_control::disks::Attachment;
use luna_control::status;
use luna_format::Ino;
use luna_fs::file::OpenFile;
use luna_fs::mount::Fs;
use luna_lun::mapper::{Device, MappedDevice, Number, left};
use std::path::Path;
use std::sync::Arc;

/// Executes `attach INODE PATH`. `only_direct`: fails unless the guest gains by the device; see `obstacles`.
pub(crate) fn attach(mount: &Arc<MountState>, ino: Ino, path: &str, only_direct: bool) -> Result<Attachment, String> {
    let fs = mount.fs().ok_or("this host is not a member yet; try again")?;
    if mount.options.read_only {
        return Err("the volume is mounted read-only".into());
    }
    if only_direct && let Some(why) = obstacles::for_shortcuts(mount).or_else(|| obstacles::for_guests(mount)) {
        return Err(why);
    }
    let file = fs.open_wait(ino, libc::O_WRONLY | libc::O_DIRECT).map_err(|e| format!("cannot open {path}: {e}"))?;
    let mut file = Some(file);
    let disk = attach_open(mount, fs, &mut file, (ino, path), only_direct);
    if let Some(file) = file {
        fs.close_file(file);
    }
    let (disk, bytes) = disk?;
    let warning =
        obstacles::for_shortcuts(mount).or_else(|| disk.obstacle()).map(|why| format!("the device is no faster than the file: {why}"));
    let is_shorter = || "the file is shorter than its device, which keeps its size until it is detached".to_owned();
    let warning = (bytes < disk.bytes()).then(is_shorter).or(warning);
    Ok(Attachment::Done { device: disk.device.path().display().to_string(), bytes: disk.bytes(), warning })
}

/// `file` is taken if the disk keeps it. Also returns its size.
fn attach_open(
    mount: &Arc<MountState>,
    fs: &Arc<Fs>,
    file: &mut Option<Arc<OpenFile>>,
    (ino, path): (Ino, &str),
    only_direct: bool,
) -> Result<(Arc<AttachedDisk>, u64), String> {
    let attached = fs.attach(file.as_deref().ok_or("no file")?).map_err(|e| format!("cannot read {path}: {e}"))?;
    if only_direct && attached.has_limit() {
        return Err(HAS_LIMIT.into());
    }
    let file_system = mount.disks.file_system.get().ok_or("the volume is not mounted yet; try again")?;
    let sector_bytes = fs.volume.disk.geometry().block_bytes;
    // before `changes` is locked: this waits for other hosts
    let slow = LoopPath::open(&Wanted { dir: &mount.options.dir, path, file_system, ino, sector_bytes })?;
    let bytes = slow.whole.sectors * 512;
    let change = mount.disks.changes.lock();
    let table = mount.disks.table.lock();
    if table.is_closed {
        return Err("the volume was unmounted".into());
    }
    let known = table.disks.get(&ino).map(Arc::clone);
    drop(table);
    if let Some(disk) = known {
        drop(change);
        if disk.device.is_gone() {
            return Err("the disk is being detached; try again".into());
        }
        return disk.grow(slow).map(|()| (disk, bytes));
    }
    let (volume, owner) = (mount.volume_id.iter().map(|b| format!("{b:02x}")).collect::<String>(), mount.disks.owner());
    // a new uuid each time, so that nothing acts on the device of a later attachment
    let id = format!("{volume}-{ino}-{}-{}-{:x}", owner.0, owner.1, luna_lun::boottime_ms());
    let disk = Arc::new(AttachedDisk::create((path, device_name(&volume, ino, owner)?, id), slow, (file, attached))?);
    let (mut table, theirs) = (mount.disks.table.lock(), Arc::clone(mount));
    table.is_watched = table.is_watched || threads::spawn("luna-disks", move || watcher::watch(&theirs));
    if !table.is_watched {
        drop(table);
        return disk.end(fs).and(Err("cannot start a thread".into()));
    }
    tracing::info!(path, device = %disk.device.path().display(), "attached a disk");
    table.disks.insert(ino, Arc::clone(&disk));
    Ok((disk, bytes))
}

/// A name for the device. It depends only on the file: virtual machines migrate, and must find the same disk under it on each host.
fn device_name(volume: &str, ino: Ino, me: Number) -> Result<String, String> {
    let name = format!("luna-{}-{ino}", &volume[..8]);
    let has_ended =
        |owner: Number| owner == me || owner == left::owner_of_process(owner.1) && !Path::new(&format!("/proc/{}", owner.1)).exists();
    // if the volume is mounted twice on this machine, both may attach the file
    for next in std::iter::once(name.clone()).chain((2..).map(|n| format!("{name}-{n}"))) {
        let Some(other) = MappedDevice::find(&next).map_err(|e| e.to_string())? else { return Ok(next) };
        let Some(id) = other.id().filter(|id| id.starts_with(&format!("{volume}-{ino}-"))) else { break };
        if left::owner(id).is_some_and(has_ended) {
            let is_open = |_| format!("{} of an earlier mount still exists; end the program that has it open", other.path().display());
            return other.remove().map(|()| next).map_err(is_open);
        }
    }
    Err(format!("another device has the name {name}; remove it"))
}

/// The disks for `luna status`.
pub(crate) fn status(mount: &MountState) -> Vec<status::AttachedDisk> {
    let disks = mount.disks.all();
    let has_failed = mount.volume().is_none_or(|volume| volume.check_active().is_err());
    let obstacle = if disks.is_empty() { None } else { obstacles::for_shortcuts(mount) };
    disks.iter().map(|(_, disk)| disk.status(has_failed, obstacle.as_deref())).collect()
}

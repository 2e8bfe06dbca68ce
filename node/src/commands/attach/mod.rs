//! The commands for attached images (`crate::disks`). This file implements `attach`.
//!
//! Invariants:
//! - An image gets a direct mapping only if the LUN rejects the writes of a fenced host, because the kernel does not notice that the lease has
//!   expired (`obstacles`).
//! - While a process has an image's device open, the file system cannot be unmounted (`watcher`).

mod detach;
mod idle;
mod obstacles;
mod threads;
mod watcher;

pub(crate) use detach::{detach, end_all};
pub(crate) use idle::detach_if_idle;

use crate::disks::attached_disk::{AttachedDisk, HAS_LIMIT};
use crate::disks::doorbell::Doorbell;
use crate::disks::error::AttachError;
use crate::disks::loop_path::{BackingFile, LoopPath};
use crate::disks::table;
use crate::disks::write_lock::WriteLock;
use crate::state::MountState;
use luna_control::command::{AttachOptions, LockMode};
use luna_control::disks::Attachment;
use luna_control::status;
use luna_format::Ino;
use luna_fs::error::FsError;
use luna_fs::file::OpenFile;
use luna_fs::mount::Fs;
use luna_lun::mapper::{Device, MappedDevice, MapperError, Number, stale};
use obstacles::Obstacles;
use std::sync::Arc;

/// The warning for `--bypass-writes` on an existing device that lacks this mode.
const KEEPS_MODE: &str = "the image is already attached without --bypass-writes; detach it first to change that";
/// The warning for the opposite case.
const KEEPS_BYPASS: &str =
    "the image is already attached with --bypass-writes, so it has no discard and needs werror=stop; detach it first to change that";

struct Attached {
    disk: Arc<AttachedDisk>,
    /// The current size of the image, which may be smaller than its device.
    image_bytes: u64,
}

/// Executes `attach INODE PATH`. With `options.direct`, fails unless the guest would benefit from the device; see `obstacles`.
pub(crate) fn attach(mount: &Arc<MountState>, ino: Ino, path: &str, options: AttachOptions) -> Result<Attachment, AttachError> {
    let fs = mount.fs().ok_or(AttachError::NotMember)?;
    if mount.options.read_only {
        return Err(AttachError::ReadOnly);
    }
    let obstacles = Obstacles::find_now(mount);
    if options.direct
        && let Some(why) =
            mount.disks.get(ino).map_or_else(|| obstacles.for_new_image(options.bypass_writes), |disk| obstacles.for_image(&disk))
    {
        return Err(AttachError::NoBypass(why.to_owned()));
    }
    let file = fs.require_unprotected(ino).and_then(|()| fs.open_wait(ino, libc::O_WRONLY | libc::O_DIRECT));
    let mut file = Some(file.map_err(|cause| match cause {
        FsError::ReadOnly => AttachError::Snapshot,
        FsError::Permission => AttachError::Protected,
        cause => AttachError::Image { action: "open", path: path.to_owned(), cause },
    })?);
    let old_bytes = mount.disks.get(ino).map(|disk| disk.bytes());
    let attached = attach_open(mount, fs, &mut file, ino, path, options);
    if let Some(file) = file {
        fs.close_file(file);
    }
    let Attached { disk, image_bytes } = attached?;
    let obstacle = obstacles.for_image(&disk).map(str::to_owned).or_else(|| disk.obstacle());
    let warning = if image_bytes < disk.bytes() {
        Some("the image is smaller than its device, which keeps its size until it is detached".to_owned())
    } else {
        obstacle.map(|why| format!("FUSE bypass is not available, so the device is no faster than the image file: {why}"))
    };
    let mode_warning = match (options.bypass_writes, disk.bypasses_writes()) {
        (true, false) => Some(KEEPS_MODE.to_owned()),
        // A resize needs no options.
        (false, true) if old_bytes == Some(disk.bytes()) => Some(KEEPS_BYPASS.to_owned()),
        _ => None,
    };
    let warning = warning.into_iter().chain(mode_warning).reduce(|first, second| format!("{first}; {second}"));
    Ok(Attachment::Done { device: disk.device.path().display().to_string(), bytes: disk.bytes(), warning })
}

/// Attaches an open image, or grows its device if it is already attached. Takes `file` if a new attachment keeps it open.
fn attach_open(
    mount: &Arc<MountState>,
    fs: &Arc<Fs>,
    file: &mut Option<Arc<OpenFile>>,
    ino: Ino,
    path: &str,
    options: AttachOptions,
) -> Result<Attached, AttachError> {
    let attached = fs.attach(file.as_deref().ok_or(AttachError::NotAttached)?);
    let attached = attached.map_err(|cause| AttachError::Image { action: "read", path: path.to_owned(), cause })?;
    if options.direct && attached.has_limit() {
        return Err(AttachError::NoBypass(HAS_LIMIT.into()));
    }
    let file_system = mount.disks.file_system.get().ok_or(AttachError::NotMounted)?;
    let sector_bytes = mount.disks.get(ino).map_or_else(|| fs.volume.disk.geometry().block_bytes, |disk| disk.sector_bytes);
    // Locking the image and setting up the loop device may wait for other hosts, so do both before locking `changes`.
    let name_of =
        |slot| mount.host.inspect(|_, _, view| Some(view.as_ref()?.members.iter().find(|member| member.slot == slot)?.name.clone()));
    let lock = options.lock.map(|mode| WriteLock::acquire(&fs.posix, ino, mode, name_of)).transpose()?;
    let loop_path = LoopPath::open(&BackingFile { dir: &mount.options.dir, path, file_system, ino, sector_bytes })?;
    let image_bytes = loop_path.segment.sectors * 512;
    let change = mount.disks.changes.lock();
    let table = mount.disks.table.lock();
    if table.is_closed {
        return Err(AttachError::Unmounted);
    }
    let existing = table.disks.get(&ino).map(Arc::clone);
    drop(table);
    if let Some(disk) = existing {
        drop(change);
        if disk.device.is_gone() {
            return Err(AttachError::Detaching);
        }
        admit_user(&disk, options)?;
        disk.grow(loop_path)?;
        disk.write_lock.keep(lock)?;
        return Ok(Attached { disk, image_bytes });
    }
    let doorbell = doorbell(mount)?;
    let volume = table::id_prefix(mount.volume_id);
    let owner = mount.disks.owner();
    let (start_time, pid) = owner;
    // Each attachment gets a new UUID, so that a late operation cannot hit the device of a later attachment.
    let id = format!("{volume}-{ino}-{start_time}-{pid}-{:x}", luna_lun::boottime_ms());
    let name = device_name(&volume, ino, owner)?;
    let disk = Arc::new(AttachedDisk::create(path, name, id, loop_path, file, attached, options.bypass_writes)?);
    disk.write_lock.keep(lock)?;
    let mut table = mount.disks.table.lock();
    doorbell.watch_node(&disk.device.path());
    doorbell.ring();
    table.is_watched = table.is_watched || start_watcher(mount, doorbell);
    if !table.is_watched {
        drop(table);
        disk.force_detach(fs)?;
        return Err(AttachError::NoWatcher);
    }
    tracing::info!(path, device = %disk.device.path().display(), "attached an image");
    table.disks.insert(ino, Arc::clone(&disk));
    Ok(Attached { disk, image_bytes })
}

/// Starts to watch the images that a successor has inherited.
pub(crate) fn watch_inherited(mount: &Arc<MountState>) -> Result<(), AttachError> {
    let mut table = mount.disks.table.lock();
    if table.disks.is_empty() {
        return Ok(());
    }
    let doorbell = doorbell(mount)?;
    table.disks.values().for_each(|disk| doorbell.watch_node(&disk.device.path()));
    table.is_watched = start_watcher(mount, doorbell);
    if table.is_watched { Ok(()) } else { Err(AttachError::NoWatcher) }
}

/// Returns whether the thread has started.
fn start_watcher(mount: &Arc<MountState>, doorbell: Arc<Doorbell>) -> bool {
    let mount = Arc::clone(mount);
    threads::spawn("luna-disks", move || watcher::watch(&mount, &doorbell))
}

fn doorbell(mount: &MountState) -> Result<Arc<Doorbell>, MapperError> {
    let doorbell = mount.disks.doorbell.get().cloned().map_or_else(Doorbell::new, Ok)?;
    Ok(Arc::clone(mount.disks.doorbell.get_or_init(|| doorbell)))
}

/// Checks that an existing device suits the new user that `--lock` announces. Without that option, the command only grows the device.
fn admit_user(disk: &AttachedDisk, options: AttachOptions) -> Result<(), AttachError> {
    match options.lock {
        // The device was attached without a lock, so only its open count reveals a writer.
        Some(LockMode::Exclusive) if disk.device.is_open() => Err(disk.in_use()),
        Some(_) if disk.bypasses_writes() && !options.bypass_writes => Err(AttachError::BypassesWrites),
        _ => Ok(()),
    }
}

/// Chooses the device's name. It depends only on the image, because a migrating VM must find its disk under the same name on every host.
fn device_name(volume: &str, ino: Ino, own: Number) -> Result<String, AttachError> {
    let name = format!("luna-{}-{ino}", &volume[..8]);
    let is_stale = |owner: Number| owner == own || stale::has_exited(owner);
    // If the volume is mounted twice on this host, both mounts may attach the image. The later one gets a numbered name.
    for candidate in std::iter::once(name.clone()).chain((2..).map(|n| format!("{name}-{n}"))) {
        let Some(other) = MappedDevice::find(&candidate).map_err(MapperError::Io)? else { return Ok(candidate) };
        let Some(id) = other.id().filter(|id| id.starts_with(&format!("{volume}-{ino}-"))) else { break };
        if stale::owner(id).is_some_and(is_stale) {
            other.remove().map_err(|cause| AttachError::StaleDevice { device: other.path(), cause })?;
            return Ok(candidate);
        }
    }
    Err(AttachError::NameTaken(name))
}

/// The attached images, for `luna status`.
pub(crate) fn status(mount: &MountState) -> Vec<status::AttachedDisk> {
    let disks = mount.disks.all();
    let has_failed = mount.volume().is_none_or(|volume| volume.check_active().is_err());
    let obstacles = if disks.is_empty() { Obstacles::default() } else { Obstacles::find(mount) };
    let described = disks.iter().map(|(ino, disk)| status::AttachedDisk {
        bypass_percent: mount.activity.bypass_shares.percent(*ino),
        ..disk.status(has_failed, obstacles.for_image(disk))
    });
    described.collect()
}

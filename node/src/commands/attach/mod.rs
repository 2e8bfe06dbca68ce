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

use crate::disks::attached_disk::{AttachedDisk, HAS_LIMIT, NO_MAPPER};
use crate::disks::device_name::Identity;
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
use luna_sys::mapper::{self, MapperError};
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
pub(crate) fn attach(mount: &Arc<MountState>, ino: Ino, path: &str, options: &AttachOptions) -> Result<Attachment, AttachError> {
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
    if options.direct && mount.disks.get(ino).map_or_else(mapper::is_missing, |disk| disk.device.is_bare()) {
        return Err(AttachError::NoBypass(NO_MAPPER.to_owned()));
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
        (true, false) if !disk.device.is_bare() => Some(KEEPS_MODE.to_owned()),
        // A resize needs no options.
        (false, true) if old_bytes == Some(disk.bytes()) => Some(KEEPS_BYPASS.to_owned()),
        _ => None,
    };
    let warning = warning.into_iter().chain(mode_warning).reduce(|first, second| format!("{first}; {second}"));
    Ok(Attachment { device: disk.device.path().display().to_string(), bytes: disk.bytes(), warning })
}

/// Attaches an open image, or grows its device if it is already attached. Takes `file` if a new attachment keeps it open.
fn attach_open(
    mount: &Arc<MountState>,
    fs: &Arc<Fs>,
    file: &mut Option<Arc<OpenFile>>,
    ino: Ino,
    path: &str,
    options: &AttachOptions,
) -> Result<Attached, AttachError> {
    let attached = fs.attach(file.as_deref().ok_or(AttachError::NotAttached)?);
    let attached = attached.map_err(|cause| AttachError::Image { action: "read", path: path.to_owned(), cause })?;
    if options.direct && attached.has_limit() {
        return Err(AttachError::NoBypass(HAS_LIMIT.into()));
    }
    let file_system = mount.disks.file_system.get().ok_or(AttachError::NotMounted)?;
    let sector_bytes = mount.disks.get(ino).map_or_else(|| fs.volume.disk.geometry().block_bytes, |disk| disk.sector_bytes);
    // Locking the image and setting up the loop device may wait for other hosts, so do both before locking `changes`.
    let lock = lock_image(mount, fs, ino, options)?;
    let is_repeated = options.lock.is_some() && lock.is_none();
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
        admit_user(&disk, options, is_repeated)?;
        disk.grow(loop_path)?;
        disk.device.drop_page_cache()?;
        if is_repeated && !is_holder(&disk, options) {
            return Err(AttachError::Detaching);
        }
        disk.write_lock.keep(lock)?;
        return Ok(Attached { disk, image_bytes });
    }
    if is_repeated {
        // The holder's lock has just ended with its attachment.
        return Err(AttachError::Detaching);
    }
    let doorbell = doorbell(mount)?;
    let identity = Identity { volume: table::id_prefix(mount.volume_id), ino, owner: mount.disks.owner() };
    let disk = Arc::new(AttachedDisk::create(path, &identity, loop_path, file, attached, options.bypass_writes)?);
    disk.write_lock.keep(lock)?;
    let mut table = mount.disks.table.lock();
    watch_opens(&doorbell, &disk);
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

fn is_holder(disk: &AttachedDisk, options: &AttachOptions) -> bool {
    options.holder.as_deref().zip(options.lock).is_some_and(|(holder, mode)| disk.write_lock.renew(holder, mode))
}

/// Takes the lock of `--lock`. Returns `None` without that option, and if the holder has the lock already.
fn lock_image(mount: &MountState, fs: &Arc<Fs>, ino: Ino, options: &AttachOptions) -> Result<Option<WriteLock>, AttachError> {
    let has_lock = || mount.disks.get(ino).is_some_and(|disk| is_holder(&disk, options));
    let Some(mode) = options.lock.filter(|_| !has_lock()) else { return Ok(None) };
    let name_of =
        |slot| mount.host.inspect(|_, _, view| Some(view.as_ref()?.members.iter().find(|member| member.slot == slot)?.name.clone()));
    let lock = match WriteLock::acquire(&fs.posix, ino, mode, options.holder.as_deref(), name_of) {
        // The holder's earlier request was still in progress.
        Err(AttachError::Locked(_)) if has_lock() => return Ok(None),
        acquired => acquired?,
    };
    // The device was attached without a lock, and only the attempt to remove it reveals a writer.
    if let Some(disk) = mount.disks.get(ino).filter(|disk| mode == LockMode::Exclusive && disk.device.is_bare()) {
        disk.detach(fs)?;
        mount.disks.remove(ino, &disk);
    }
    Ok(Some(lock))
}

fn watch_opens(doorbell: &Doorbell, disk: &AttachedDisk) {
    if !disk.device.is_bare() {
        doorbell.watch_node(&disk.device.path());
    }
}

/// Starts to watch the images that a successor has inherited.
pub(crate) fn watch_inherited(mount: &Arc<MountState>) -> Result<(), AttachError> {
    let mut table = mount.disks.table.lock();
    if table.disks.is_empty() {
        return Ok(());
    }
    let doorbell = doorbell(mount)?;
    table.disks.values().for_each(|disk| watch_opens(&doorbell, disk));
    table.is_watched = start_watcher(mount, doorbell);
    table.is_watched.ok_or(AttachError::NoWatcher)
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
fn admit_user(disk: &AttachedDisk, options: &AttachOptions, is_repeated: bool) -> Result<(), AttachError> {
    match options.lock {
        // The device was attached without a lock, so only its open count reveals a writer.
        Some(LockMode::Exclusive) if !is_repeated && disk.device.may_be_open() => Err(disk.in_use()),
        Some(_) if disk.bypasses_writes() && !options.bypass_writes => Err(AttachError::BypassesWrites),
        _ => Ok(()),
    }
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

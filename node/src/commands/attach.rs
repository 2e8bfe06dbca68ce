//! The commands `attach` and `detach` of the control socket, and the thread that watches the attached disks (`crate::disks`).
//!
//! Invariants: a disk is attached only if the LUN rejects the writes of a fenced host, because the kernel does not notice that the lease has
//! expired. While there are disks, device-mapper claims the LUN instead of this process. While a program has one open, the file system
//! cannot be unmounted.

use crate::disks::attached_disk::{Access, AttachedDisk};
use crate::disks::table::Table;
use crate::fencing::fencer::FenceCapability;
use crate::state::MountState;
use luna_control::command::NOT_ATTACHED;
use luna_control::disks::{Attachment, Detached};
use luna_format::{BLOCK_U64, Ino};
use luna_fs::file::{OpenFile, Passthrough};
use luna_fs::metadata::extent::RunKind;
use luna_fs::mount::Fs;
use luna_lun::mapper::{self, MappedDevice};
use rustix::fs::AtFlags;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Interval for checking whether another host or a program waits for a file.
const POLL: Duration = Duration::from_millis(10);
/// Interval for checking whether the file system is still mounted.
const MOUNT_CHECK: Duration = Duration::from_millis(200);
/// Interval for setting the modification times. Backup programs look at them.
const TIMES_EVERY: Duration = Duration::from_secs(30);
/// How long one `attach` command prepares blocks before it replies how far it is.
const PREPARE: Duration = Duration::from_secs(2);

/// Executes `attach INODE PATH`. If blocks must be prepared first, does a part of this work and replies how far it is; the client then
/// repeats the command.
pub(crate) fn attach(mount: &Arc<MountState>, ino: Ino, path: &str) -> Result<Attachment, String> {
    require_exact_fence(mount)?;
    let fs = mount.fs().ok_or("this host is not a member yet; try again")?;
    let file = fs.open_wait(ino, libc::O_WRONLY | libc::O_DIRECT).map_err(|e| format!("cannot open {path}: {e}"))?;
    let mut file = Some(file);
    let result = attach_open(mount, fs, &mut file, (ino, path));
    if let Some(file) = file {
        fs.close_file(file);
    }
    result
}

/// Only if the LUN rejects the writes of a fenced host.
fn require_exact_fence(mount: &MountState) -> Result<(), String> {
    let capability = mount.fencer.capability.get().copied();
    if capability != Some(FenceCapability::Reservation) || mount.reservation.is_none() {
        let method = capability.map_or("unknown", |c| c.title().1);
        let why = "a host that has lost its lease would go on writing to an attached disk, and only a LUN with reservations rejects that";
        return Err(format!("the fencing method of this LUN is '{method}'; {why}. Give QEMU the file itself"));
    }
    if mount.options.read_only { Err("the volume is mounted read-only".into()) } else { Ok(()) }
}

/// `file` is taken if the disk keeps it.
fn attach_open(
    mount: &Arc<MountState>,
    fs: &Arc<Fs>,
    file: &mut Option<Arc<OpenFile>>,
    (ino, path): (Ino, &str),
) -> Result<Attachment, String> {
    let Some(open) = file.as_deref() else { return Err("no file".into()) };
    let access = fs.passthrough(open).map_err(|e| e.to_string())?;
    check_file(&access, path)?;
    let blocks = access.size() / BLOCK_U64;
    if let Some(first) = access.runs().iter().find(|r| matches!(r.kind, RunKind::Unwritten(_) | RunKind::Lent(_))).map(|r| r.logical) {
        drop(access);
        let (begun, mut at) = (Instant::now(), Some(first));
        while let Some(from) = at.filter(|_| begun.elapsed() < PREPARE) {
            at = fs.fill_blocks(open, from, blocks).map_err(|e| format!("cannot write zeroes to {path}: {e}"))?;
        }
        return Ok(Attachment::Preparing { prepared_bytes: at.unwrap_or(blocks) * BLOCK_U64, bytes: blocks * BLOCK_U64 });
    }
    drop(access);
    let known = mount.disks.table.lock().disks.get(&ino).map(Arc::clone);
    let disk = match known {
        None => {
            // before it is mapped: a snapshot in between would lend all its blocks
            fs.set_attached(ino, true).map_err(|e| format!("{path}: a snapshot of it is being made ({e}); try again"))?;
            add(mount, fs, file, (ino, path)).inspect_err(|_| {
                // another command may have attached it meanwhile
                if !mount.disks.table.lock().disks.contains_key(&ino) {
                    let _ = fs.set_attached(ino, false);
                }
            })?
        }
        Some(disk) => {
            disk.follow_size(mount.reservation.as_deref(), fs)?;
            disk
        }
    };
    let warning = disk.slow_flushes();
    if let Some(why) = &warning {
        tracing::warn!(path, why, "an attached disk is slow");
    }
    Ok(Attachment::Done { device: disk.device.path().display().to_string(), bytes: blocks * BLOCK_U64, warning })
}

/// Checks that the file has all its blocks.
fn check_file(access: &Passthrough, path: &str) -> Result<(), String> {
    let size = access.size();
    if size == 0 {
        return Err(format!("{path} is empty; allocate it first: fallocate -l SIZE FILE"));
    }
    if !size.is_multiple_of(BLOCK_U64) {
        return Err(format!("the size of {path} is {size}, not a multiple of 4096; round it up first: truncate -s %4096 FILE"));
    }
    let missing: u64 = access.runs().iter().filter(|r| r.kind == RunKind::Hole).map(|r| r.len).sum();
    if missing > 0 {
        let mib = (missing * BLOCK_U64).div_ceil(1 << 20);
        return Err(format!("{path} is sparse: {mib} MiB have no blocks; allocate them first: fallocate -l {size} FILE"));
    }
    Ok(())
}

/// Creates the device of a new disk.
fn add(
    mount: &Arc<MountState>,
    fs: &Arc<Fs>,
    file: &mut Option<Arc<OpenFile>>,
    (ino, path): (Ino, &str),
) -> Result<Arc<AttachedDisk>, String> {
    let (Some(claim), Some(reservation)) = (&mount.disks.claim, &mount.reservation) else { return Err("the LUN is no disk".into()) };
    let lun = claim.device_number();
    let volume: String = mount.volume_id.iter().map(|b| format!("{b:02x}")).collect();
    let id = format!("{volume}-{ino}-{}-{}-", lun.0, lun.1);
    // Before `changes` is locked: this waits for other hosts. They wait for the file from here on.
    let access = fs.passthrough(file.as_deref().ok_or("no file")?).map_err(|e| e.to_string())?;
    let access = Access::new(access, reservation).ok_or("this host registers at the LUN; try again")?;
    if access.has_gaps() {
        return Err("another program has changed it; try again".to_owned());
    }
    let _change = mount.disks.changes.lock();
    let mut table = mount.disks.table.lock();
    if table.is_closed {
        return Err("the volume was unmounted".into());
    }
    if let Some(disk) = table.disks.get(&ino) {
        return Ok(Arc::clone(disk));
    }
    if let Some(old) = mapper::with_id(&id).map_err(|e| e.to_string())?.first() {
        return Err(format!("{} of an earlier mount still exists; end the program that has it open", old.path().display()));
    }
    table.file_system = open_mount_point(&mount.options.dir).map_err(|e| format!("{}: {e}", mount.options.dir.display()))?.1;
    if !table.is_watched {
        let mount = Arc::clone(mount);
        table.is_watched = spawn("luna-disks", move || watch(&mount));
        if !table.is_watched {
            return Err("cannot start a thread".into());
        }
    }
    table.is_creating = true;
    drop(table);
    let made = device_name(&volume, ino).and_then(|name| {
        // checked after `is_creating` is set: this host uses no map while a disk is being attached
        if mount.host.inspect(|c, _, _| c.map().version) > 0 {
            return Err(
                "the volume is, or was, on several LUNs, and an attached disk could not move between them; give QEMU the file itself"
                    .into(),
            );
        }
        if mount.questions.keep_disks_away() {
            return Err("'luna volume' adds a LUN at this moment; on a volume with several LUNs, give QEMU the file itself".into());
        }
        // a new uuid each time, so that nothing acts on the device of a later attachment
        let device = MappedDevice::new(name, &format!("{id}{:x}", luna_lun::boottime_ms()));
        claim.hand_over();
        AttachedDisk::create((path, device), lun, file, access).map(Arc::new)
    });
    let mut table = mount.disks.table.lock();
    table.is_creating = false;
    match &made {
        Ok(disk) => {
            tracing::info!(path, device = %disk.device.path().display(), "attached a disk");
            table.disks.insert(ino, Arc::clone(disk));
        }
        Err(_) => end_if_unused(mount, &mut table),
    }
    made
}

/// Opens the mount point without a request to its file system: this process would have to answer it.
fn open_mount_point(dir: &Path) -> std::io::Result<(File, String)> {
    let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(dir)?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let known = rustix::fs::statx(&file, "", flags, rustix::fs::StatxFlags::empty())?;
    Ok((file, format!("{}:{}", known.stx_dev_major, known.stx_dev_minor)))
}

/// A name for the device. It depends only on the file: virtual machines migrate, and must find the same disk under it on each host.
fn device_name(volume: &str, ino: Ino) -> Result<String, String> {
    let name = format!("luna-{}-{ino}", &volume[..8]);
    // if the volume is mounted twice on this machine, both may attach the file
    for next in std::iter::once(name.clone()).chain((2..).map(|n| format!("{name}-{n}"))) {
        match mapper::id_of(&next).map_err(|e| e.to_string())? {
            None => return Ok(next),
            Some(id) if id.starts_with(&format!("{volume}-{ino}-")) => {}
            Some(_) => break,
        }
    }
    Err(format!("another device has the name {name}; remove it"))
}

/// After the last disk: claims the LUN again.
fn end_if_unused(mount: &MountState, table: &mut Table) {
    if table.disks.is_empty() {
        claim_again(mount, table);
        table.mount_point = None;
    }
}

/// Claims the LUN again, unless it is claimed. [`watch`] repeats this: another program may have opened the LUN for a moment.
fn claim_again(mount: &MountState, table: &mut Table) {
    let Some(claim) = &mount.disks.claim else { return };
    let result = claim.take_back();
    let was_lost = std::mem::replace(&mut table.is_lost, !matches!(result, Ok(true)));
    match result {
        Ok(true) => {}
        _ if was_lost => {}
        Ok(false) => {
            tracing::error!(lun = mount.options.source, "another program has opened the LUN exclusively; end it: it may destroy data")
        }
        Err(e) => tracing::error!(lun = mount.options.source, error = %e, "cannot claim the LUN again"),
    }
}

/// Executes `detach INODE`, or with `None` `detach all`. The latter changes nothing if a program has one of the devices open.
pub(crate) fn detach(mount: &MountState, which: Option<Ino>) -> Result<Detached, String> {
    let Some(fs) = mount.fs() else { return Err("this host is not a member yet; try again".into()) };
    let mut chosen = mount.disks.with_inodes();
    chosen.retain(|(ino, _)| which.is_none_or(|which| *ino == which));
    if chosen.is_empty() && which.is_some() {
        return Err(NOT_ATTACHED.into());
    }
    if which.is_none()
        && let Some((_, open)) = chosen.iter().find(|(_, disk)| disk.device.is_open().unwrap_or(true))
    {
        return Err(format!("{} is in use; end the program that has it open", open.device.path().display()));
    }
    let (mut detached, mut errors) = (0, Vec::new());
    for (ino, disk) in chosen {
        match disk.detach(fs) {
            Ok(()) => {
                detached += 1;
                remove(mount, ino, &disk);
            }
            Err(e) => errors.push(e),
        }
    }
    if errors.is_empty() { Ok(Detached { detached }) } else { Err(errors.join("; ")) }
}

/// Removes a disk that has ended from the list. The file may be attached again already.
fn remove(mount: &MountState, ino: Ino, ended: &Arc<AttachedDisk>) {
    let _change = mount.disks.changes.lock();
    let mut table = mount.disks.table.lock();
    if table.disks.get(&ino).is_some_and(|disk| Arc::ptr_eq(disk, ended)) {
        table.disks.remove(&ino);
        end_if_unused(mount, &mut table);
    }
}

/// Ends all disks after the file system was unmounted. If requests of one are still in flight, it stays in the list.
pub(crate) fn end_all(mount: &MountState) {
    let Some(fs) = mount.fs() else { return };
    {
        // wait for an `attach` in progress, and refuse later ones
        let _change = mount.disks.changes.lock();
        mount.disks.table.lock().is_closed = true;
    }
    for (ino, disk) in mount.disks.with_inodes() {
        if disk.end(fs) {
            remove(mount, ino, &disk);
        }
    }
}

/// Watches the disks until there are none, and the LUN is claimed again.
fn watch(mount: &Arc<MountState>) {
    let (mut last_times, mut last_check, is_ending) = (Instant::now(), Instant::now(), Arc::new(AtomicBool::new(false)));
    loop {
        std::thread::sleep(POLL);
        let mut table = mount.disks.table.lock();
        let is_used = !table.disks.is_empty() || table.is_creating || table.is_lost;
        let Some(fs) = mount.fs().filter(|_| is_used) else {
            table.is_watched = false;
            return;
        };
        let disks: Vec<_> = table.disks.values().map(Arc::clone).collect();
        refuse_unmount_while_open(mount, &mut table);
        let is_time = last_check.elapsed() >= MOUNT_CHECK;
        if is_time && !table.may_write() {
            // failed devices do not use the LUN
            claim_again(mount, &mut table);
        }
        drop(table);
        for disk in disks.iter().filter(|disk| disk.needs_update(fs)) {
            let (mount, fs, disk) = (Arc::clone(mount), Arc::clone(fs), Arc::clone(disk));
            // on its own thread: the requests of one disk may hang, and another host may use its file for long
            spawn("luna-disk", move || disk.update(mount.reservation.as_deref(), &fs));
        }
        if last_times.elapsed() >= TIMES_EVERY {
            last_times = Instant::now();
            disks.iter().for_each(|disk| disk.update_mtime());
        }
        if is_time {
            last_check = Instant::now();
            for (ino, disk) in mount.disks.with_inodes() {
                if !disk.check_device(fs) {
                    let mount = Arc::clone(mount);
                    spawn("luna-disk", move || remove(&mount, ino, &disk));
                }
            }
            if !is_mounted(mount) && !is_ending.swap(true, Ordering::AcqRel) {
                // a lazy unmount: the file system ends when no program uses it, and no disk
                let (mount, is_ending) = (Arc::clone(mount), Arc::clone(&is_ending));
                spawn("luna-disk", move || {
                    let _ = detach(&mount, None);
                    is_ending.store(false, Ordering::Release);
                });
            }
        }
    }
}

/// Keeps the mount point open while a program has a disk open. Otherwise an unmount, also that of a shutdown, can end the disks.
fn refuse_unmount_while_open(mount: &MountState, table: &mut Table) {
    let is_open = table.disks.values().any(|disk| disk.device.is_open().unwrap_or(true));
    if is_open && table.mount_point.is_none() {
        let found = open_mount_point(&mount.options.dir).ok();
        table.mount_point = found.filter(|(_, file_system)| *file_system == table.file_system).map(|(directory, _)| directory);
    } else if !is_open {
        table.mount_point = None;
    }
}

fn is_mounted(mount: &MountState) -> bool {
    let device = mount.disks.table.lock().file_system.clone();
    luna_fs::fuse::is_in_mount_table(&device)
}

/// Returns `false` if the thread cannot be started.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> bool {
    let thread = std::thread::Builder::new().name(name.into()).spawn(work);
    thread.inspect_err(|error| tracing::error!(%error, "cannot start a thread for attached disks")).is_ok()
}

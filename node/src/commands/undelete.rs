//! The commands of `luna undelete`, and the setting `undelete` of `luna tune`.

use crate::commands::error::CommandError;
use crate::commands::open_files::deleted_disks;
use crate::reports::deletions::follow_retention;
use crate::state::MountState;
use crate::state::activity::unix_ms;
use luna_control::retained::{Handled, Retained, RetainedImage};
use luna_control::status::{DeletedInUse, Member};
use luna_format::Ino;
use luna_format::retained::{Cause, printable};
use luna_fs::mount::{DeletedDisk, Fs, UndeleteError};
use std::collections::BTreeMap;
use std::sync::Arc;

const NANOS_PER_MILLI: i64 = 1_000_000;

fn file_system(mount: &MountState) -> Result<&Arc<Fs>, CommandError> {
    mount.fs().ok_or(CommandError::Mounting)
}

fn writable_file_system(mount: &MountState) -> Result<&Arc<Fs>, CommandError> {
    if mount.options.read_only {
        return Err(CommandError::ReadOnly);
    }
    if mount.is_leaving() {
        return Err(CommandError::Unmounting);
    }
    file_system(mount)
}

pub(super) fn list(mount: &MountState) -> Result<Retained, CommandError> {
    let fs = file_system(mount)?;
    follow_retention(mount);
    let retention = fs.volume.retention().period();
    let mut found = fs.undelete().list().map_err(CommandError::ListRetained)?;
    let mut unretained = Vec::new();
    for disk in deleted_disks(mount, fs) {
        if !found.iter().any(|image| image.attr.ino == disk.ino) {
            unretained.push(disk.ino);
            found.extend(fs.undelete().describe_open(&disk));
        }
    }
    let deletion_ns = |image: &luna_fs::mount::RetainedImage| image.note.as_ref().map_or(image.attr.ctime_ns, |note| note.time_ns);
    found.sort_by_key(deletion_ns);
    // A change time in the future does not extend the retention period, so the list must not promise that it does.
    let now_ms = unix_ms().cast_signed();
    let expires_ms = |ctime_ns: i64| (ctime_ns / NANOS_PER_MILLI).min(now_ms) + retention.as_millis() as i64;
    let describe = |image: &luna_fs::mount::RetainedImage| {
        let note = image.note.as_ref();
        RetainedImage {
            inode: image.attr.ino,
            generation: image.attr.generation,
            path: note.map_or_else(|| b"...".to_vec(), |note| note.path()),
            size: image.attr.size,
            exclusive: image.exclusive_bytes,
            uid: image.attr.uid,
            cause: note.map_or(Cause::Deleted, |note| note.cause).verb().into(),
            time_ms: deletion_ns(image) / NANOS_PER_MILLI,
            host: note.map_or_default(|note| note.host.clone()),
            csi_record: fs.undelete().csi_record(image).and_then(|value| String::from_utf8(value).ok()),
            freed_at_close: unretained.contains(&image.attr.ino),
            expires_ms: (!image.is_open).then(|| expires_ms(image.attr.ctime_ns)),
        }
    };
    Ok(Retained { retention_seconds: retention.as_secs(), images: found.iter().map(describe).collect() })
}

/// The deleted disks that the members have reported. Never waits.
pub(super) fn deleted_in_use(mount: &MountState, members: &[Member]) -> Vec<DeletedInUse> {
    let mut found = BTreeMap::new();
    for (slot, disk) in mount.activity.deleted_disks() {
        let Some(member) = members.iter().find(|member| member.slot == slot) else { continue };
        found.entry(disk.ino).or_insert_with(|| describe_deleted(mount, &disk)).hosts.push(member.name.clone());
    }
    found.into_values().collect()
}

fn describe_deleted(mount: &MountState, disk: &DeletedDisk) -> DeletedInUse {
    let note = disk.note();
    let dir = &mount.options.dir;
    let mut rescue = format!("luna undelete {} --id {}", luna_control::paste::path(dir), disk.ino);
    if note.as_ref().is_none_or(|note| note.ancestors.is_none() || note.cause != Cause::Deleted) {
        rescue = format!("{rescue} --to {}", luna_control::paste::path(&dir.join(format!("rescued-{}", disk.ino))));
    }
    let file = note.map_or_else(|| "...".into(), |note| printable(&note.path()));
    DeletedInUse { file, inode: disk.ino, hosts: Vec::new(), retained: disk.is_retained, rescue }
}

fn open_disk(mount: &MountState, fs: &Arc<Fs>, ino: Ino, generation: u64) -> Result<DeletedDisk, UndeleteError> {
    deleted_disks(mount, fs).into_iter().find(|disk| disk.ino == ino && disk.generation == generation).ok_or(UndeleteError::NotRetained)
}

pub(super) fn restore(mount: &MountState, ino: Ino, generation: u64, to: Option<&[u8]>) -> Result<Handled, CommandError> {
    let fs = writable_file_system(mount)?;
    match fs.undelete().restore(ino, generation, to) {
        Err(UndeleteError::NotRetained) => fs.undelete().restore_open(&open_disk(mount, fs, ino, generation)?, to)?,
        outcome => outcome?,
    }
    mount.activity.forget_deleted(ino);
    tracing::info!(ino, "a retained image was restored");
    Ok(Handled { inode: ino })
}

pub(super) fn purge(mount: &MountState, ino: Ino, generation: u64) -> Result<Handled, CommandError> {
    // This host must not leave while it discards: a late discard could destroy data of another host.
    let discarding = mount.maintenance_io.lock();
    let fs = writable_file_system(mount)?;
    let outcome = fs.undelete().purge(ino, generation);
    drop(discarding);
    match outcome {
        Ok(()) => Ok(Handled { inode: ino }),
        Err(UndeleteError::NotRetained) if open_disk(mount, fs, ino, generation).is_ok() => Err(UndeleteError::InUse.into()),
        Err(error) => Err(error.into()),
    }
}

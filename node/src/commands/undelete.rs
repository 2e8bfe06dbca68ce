//! The commands of `luna undelete`, and the setting `undelete` of `luna tune`.

use crate::reports::deletions::follow_retention;
use crate::state::MountState;
use crate::state::activity::unix_ms;
use luna_control::retained::{Handled, Retained, RetainedImage};
use luna_format::Ino;
use luna_format::cluster::{MAX_RETENTION_SECONDS, RETENTION_LEVEL};
use luna_format::retained::Cause;
use luna_fs::mount::Fs;
use std::sync::Arc;

const NANOS_PER_MILLI: i64 = 1_000_000;

fn file_system(mount: &MountState) -> Result<&Arc<Fs>, String> {
    mount.fs().ok_or_else(|| "this host is not a member yet; try again".into())
}

fn writable_file_system(mount: &MountState) -> Result<&Arc<Fs>, String> {
    if mount.options.read_only {
        return Err("this host has mounted the volume read-only; use another one".into());
    }
    if mount.is_leaving() {
        return Err("the volume is being unmounted; run the command on another host".into());
    }
    file_system(mount)
}

/// Fails unless the volume can retain images for this long.
pub(super) fn check_setting(mount: &MountState, seconds: u32) -> Result<(), String> {
    let level = mount.host.inspect(|c, _, _| c.settings().level).max(1);
    if seconds > 0 && level < RETENTION_LEVEL {
        let dir = crate::paste::path(&mount.options.dir);
        return Err(format!(
            "undelete needs feature level {RETENTION_LEVEL}, but the volume has level {level}; upgrade all hosts, then run 'luna tune {dir} \
             level={RETENTION_LEVEL}', after which older versions of luna cannot mount it"
        ));
    }
    if seconds > MAX_RETENTION_SECONDS {
        return Err(format!("undelete must be at most {MAX_RETENTION_SECONDS} s"));
    }
    Ok(())
}

pub(super) fn list(mount: &MountState) -> Result<Retained, String> {
    let fs = file_system(mount)?;
    follow_retention(mount);
    let retention = fs.volume.retention_period();
    let mut found = fs.retained_images().map_err(|error| format!("cannot list the retained images: {error}"))?;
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
            host: note.map(|note| note.host.clone()).unwrap_or_default(),
            expires_ms: (!image.is_open).then(|| expires_ms(image.attr.ctime_ns)),
        }
    };
    Ok(Retained { retention_seconds: retention.as_secs(), images: found.iter().map(describe).collect() })
}

pub(super) fn restore(mount: &MountState, ino: Ino, generation: u64, to: Option<&[u8]>) -> Result<Handled, String> {
    writable_file_system(mount)?.undelete(ino, generation, to).map_err(|error| error.to_string())?;
    tracing::info!(ino, "a retained image was restored");
    Ok(Handled { inode: ino })
}

pub(super) fn purge(mount: &MountState, ino: Ino, generation: u64) -> Result<Handled, String> {
    // This host must not leave while it discards: a late discard could destroy data of another host.
    let _discarding = mount.trimming.lock();
    writable_file_system(mount)?.purge(ino, generation).map_err(|error| error.to_string())?;
    Ok(Handled { inode: ino })
}

//! The file of an export, on any file system: it may lack locks, hard links and `RENAME_NOREPLACE`, and other hosts may export to it too.
//!
//! Invariants:
//! - The file has no qcow2 header until everything else in it is durable, and it has a hidden name until the header is durable too.
//! - What a killed export has left is removed by a later export to the same directory.

use anyhow::{Context, Result, anyhow, bail};
use luna_client::escape::escaped;
use luna_client::snapshots::names::dir_of;
use luna_client::temporary::Unfinished;
use luna_format::image::{EXPORT_PREFIX, PART_SUFFIX, Temporary};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use std::{
    fs::{File, OpenOptions},
    hash::Hasher,
    io::{self, ErrorKind},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// Where a lock proves nothing, a file counts as left over after it has not been written for this long.
const MAX_IDLE: Duration = Duration::from_hours(1);
/// Another export can take the new file for a leftover, before it is locked.
const ATTEMPTS: u32 = 100;

/// The file system has no room for the export.
#[derive(Debug, thiserror::Error)]
#[error("cannot write {}: {cause}; free some space in {}, and run the command again", escaped(path), escaped(dir_of(path)))]
pub struct TargetFull {
    path: PathBuf,
    cause: io::Error,
}

pub(super) struct Target<'a> {
    path: &'a Path,
    unfinished: Unfinished,
}

/// Fails if something has this name, even a dangling symbolic link.
pub(super) fn require_unused(path: &Path) -> Result<()> {
    let shown = escaped(path);
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => bail!("{shown} is a directory; specify the name of a new file in it"),
        Ok(_) => Err(explain(ErrorKind::AlreadyExists.into(), path)),
        Err(_) if path.file_name().is_none() || path.as_os_str().as_encoded_bytes().ends_with(b"/") => {
            bail!("{shown} is not a file name; specify the name of a new file")
        }
        Err(error) if error.kind() == ErrorKind::NotFound && dir_of(path).is_dir() => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot create {shown}")),
    }
}

/// Says what an error of the file at `path` means.
pub(super) fn explain(error: io::Error, path: &Path) -> anyhow::Error {
    let shown = escaped(path);
    match error.kind() {
        ErrorKind::AlreadyExists => anyhow!("{shown} already exists; choose another name, because later exports may depend on that file"),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => TargetFull { path: path.to_owned(), cause: error }.into(),
        _ => anyhow::Error::new(error).context(format!("cannot write {shown}")),
    }
}

impl<'a> Target<'a> {
    /// Only the caller gets access. The group and the ACL of the snapshot would mean other users here, or none.
    pub(super) fn create(path: &'a Path, snapshot_mode: u32) -> Result<Self> {
        remove_leftovers(dir_of(path));
        for _ in 0..ATTEMPTS {
            let hidden = path.with_file_name(format!("{}{:016x}{PART_SUFFIX}", prefix_of_this_host(), fastrand::u64(..)));
            let created = Unfinished::create(hidden, luna_client::rights::PRIVATE_MODE & (0o400 | snapshot_mode));
            if let Some(unfinished) = created.map_err(|error| explain(error, path))? {
                luna_client::rights::remove_acl(unfinished.path()).map_err(|error| explain(error, path))?;
                return Ok(Self { path, unfinished });
            }
        }
        bail!("cannot create {}: other commands keep removing its temporary file; try again", escaped(path))
    }

    pub(super) fn file(&self) -> &File {
        &self.unfinished.file
    }

    /// Completes the file with its header, and gives it its name.
    pub(super) fn publish(mut self, header: &[u8]) -> io::Result<()> {
        self.file().sync_all()?;
        self.file().write_all_at(header, 0)?;
        self.file().sync_all()?;
        self.unfinished.rename(self.path)?;
        match File::open(dir_of(self.path)).and_then(|dir| dir.sync_all()) {
            // Some network file systems cannot sync a directory, and a drop box cannot be opened.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::PermissionDenied) => {
                self.file().sync_all()?;
            }
            other => other?,
        }
        Unfinished::keep(vec![self.unfinished]);
        Ok(())
    }
}

fn prefix_of_this_host() -> String {
    let mut hasher = siphasher::sip::SipHasher13::new();
    hasher.write(rustix::system::uname().nodename().to_bytes());
    format!("{EXPORT_PREFIX}{:016x}-", hasher.finish())
}

/// What cannot be removed stays: it may belong to another user.
fn remove_leftovers(dir: &Path) {
    let own_prefix = prefix_of_this_host();
    for entry in dir.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if Temporary::of(name.as_bytes()) != Some(Temporary::Export) || !entry.file_type().is_ok_and(|kind| kind.is_file()) {
            continue;
        }
        let Ok(file) = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(entry.path()) else { continue };
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        let is_idle = modified.is_ok_and(|time| time.elapsed().is_ok_and(|idle| idle > MAX_IDLE));
        // NFS grants an exclusive lock only on a file that is open for writing.
        let is_left_over = match flock(&file, FlockOperation::NonBlockingLockShared) {
            Err(Errno::WOULDBLOCK | Errno::ACCESS) => false,
            // With `nolock` or `nobrl`, the lock of another host is invisible.
            Ok(()) => is_idle || name.starts_with(&own_prefix),
            Err(_) => is_idle,
        };
        if is_left_over {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_client::temporary::Scratch;
    use std::time::SystemTime;

    #[test]
    fn files_that_may_still_be_written_are_not_leftovers() -> Result<()> {
        let scratch = Scratch::create()?;
        let path = scratch.path().join("a.qcow2");
        let running = Target::create(&path, 0o644)?;
        let long_ago = SystemTime::now() - 2 * MAX_IDLE;
        running.file().set_modified(long_ago)?;
        let killed = format!("{}1.part", prefix_of_this_host());
        let cases = [
            (killed.as_str(), SystemTime::now(), false),
            (".luna-export-other-1.part", SystemTime::now(), true),
            (".luna-export-other-2.part", long_ago, false),
            (".luna-export-notes", long_ago, true),
        ];
        for (name, modified, _) in cases {
            File::create(scratch.path().join(name))?.set_modified(modified)?;
        }
        remove_leftovers(scratch.path());
        for (name, _, stays) in cases {
            assert_eq!(scratch.path().join(name).exists(), stays, "{name}");
        }
        running.publish(b"header")?;
        assert_eq!(std::fs::read(&path)?, b"header");
        Ok(())
    }

    #[test]
    fn a_file_that_appears_during_the_export_is_not_replaced() -> Result<()> {
        let scratch = Scratch::create()?;
        let path = scratch.path().join("a.qcow2");
        let target = Target::create(&path, 0o644)?;
        std::fs::write(&path, "earlier")?;
        assert!(target.publish(b"header").is_err_and(|error| error.kind() == ErrorKind::AlreadyExists));
        assert_eq!(std::fs::read(&path)?, b"earlier");
        assert_eq!(scratch.path().read_dir()?.count(), 1);
        Ok(())
    }
}

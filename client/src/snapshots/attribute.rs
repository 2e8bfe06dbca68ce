//! Reads the extended attributes that the daemon makes, and explains the errors of those that are commands.

use crate::escape::escaped;
use crate::images::lost_writes;
use crate::{daemon, mounts};
use anyhow::{Context, Result, bail};
use luna_control::disks::OpenDisk;
use luna_format::attribute::{EXTENTS, ExtentReport, MAKE, MakeAction, MakeRequest, TOKEN, VOLUME};
use rustix::{fs::XattrFlags, io::Errno};
use std::{
    fs::File,
    os::fd::AsRawFd,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Marks a snapshot that a schedule has taken, and will delete.
pub const SCHEDULE_MARK: &str = "user.luna.schedule";

/// The file system of this file does not know an attribute, usually because it is not Luna.
#[derive(Debug, thiserror::Error)]
#[error("{} is not a file on a Luna mount", escaped(.0))]
pub struct UnknownAttribute(PathBuf);

/// The daemon has refused a command, and has changed nothing, because an image is open or attached.
#[derive(Debug, thiserror::Error)]
#[error("{0}: stop the process that has it open, or detach it if it is attached")]
pub struct InUse(pub(super) String);

/// What shows the daemon that the caller may read the file.
pub fn token(file: &Path) -> Result<String> {
    Ok(String::from_utf8(read(file, TOKEN)?)?)
}

/// The UUID of the volume that holds a file, as 32 hexadecimal digits.
pub fn volume_of(file: &Path) -> Result<String> {
    Ok(String::from_utf8(read(file, VOLUME)?)?)
}

/// Whether a file is a snapshot, whatever its name.
pub fn is_snapshot(file: &Path) -> Result<bool> {
    // A report that begins past the end of the file examines no extents.
    let value = read(file, &format!("{EXTENTS}{}", u64::MAX))?;
    let report = ExtentReport::parse(&String::from_utf8_lossy(&value)).context("cannot parse the daemon's reply")?;
    Ok(report.is_snapshot)
}

/// Reads an extended attribute that the daemon makes.
pub fn read(file: &Path, name: &str) -> Result<Vec<u8>> {
    read_as(file, file, name)
}

/// `shown`: the name of the file for messages.
pub fn read_as(shown: &Path, file: &Path, name: &str) -> Result<Vec<u8>> {
    let mut value = vec![0; 64 << 10];
    let len = match rustix::fs::getxattr(file, name, &mut value[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => bail!(UnknownAttribute(shown.to_owned())),
        other => other.with_context(|| format!("cannot read {}", escaped(shown)))?,
    };
    value.truncate(len);
    Ok(value)
}

/// Turns an empty file into a snapshot or a clone. Its content is durable after the next fsync of a directory on this host.
pub fn make(target: &File, action: MakeAction<'_>) -> rustix::io::Result<()> {
    let request = MakeRequest { action, defers_sync: true };
    rustix::fs::fsetxattr(target, MAKE, request.to_string().as_bytes(), XattrFlags::empty())
}

/// Changes an existing image without opening it, which would count as using it.
pub fn change(image: &Path, action: MakeAction<'_>) -> rustix::io::Result<()> {
    let request = MakeRequest { action, defers_sync: false };
    rustix::fs::setxattr(image, MAKE, request.to_string().as_bytes(), XattrFlags::empty())
}

/// A path that leads to this open file, whatever its name is by now.
pub fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// `used`: the files that must not be in use.
pub fn explain(e: Errno, target: &Path, source: &Path, used: &[PathBuf]) -> anyhow::Error {
    let to = escaped(target);
    let from = escaped(source);
    match e {
        Errno::NOSPC => anyhow::anyhow!("no space is left, or recent writes to {from} are waiting for space; see 'luna status'"),
        Errno::STALE => {
            anyhow::anyhow!("{from} was removed, or its owner or permissions have changed in the meantime; run the command again")
        }
        Errno::BUSY => {
            let names: Vec<_> = used.iter().map(escaped).collect();
            let hosts = hosts_that_write(used);
            let on = if hosts.is_empty() { String::new() } else { format!(" on {}", hosts.join(" and ")) };
            InUse(format!("{} is in use{on}", names.join(" or "))).into()
        }
        Errno::IO if lost_writes::is_marked(source) => anyhow::anyhow!(lost_writes::describe(source)),
        Errno::PERM => anyhow::anyhow!(crate::file_flags::protected_message(target)),
        Errno::INVAL => {
            anyhow::anyhow!("{from} or {to} has the wrong type: only regular files can have snapshots, and only snapshots can be restored")
        }
        e => e.into(),
    }
}

/// Names of the hosts that have one of these files open for writing, as far as the daemon knows. If it runs but does not answer, any host may.
pub fn hosts_that_write(files: &[PathBuf]) -> Vec<String> {
    let Some(mount) = files.first().and_then(|file| mounts::above(file).ok()?) else { return Vec::new() };
    let (traffic, status) = match daemon::disks(&mount.dir).and_then(|traffic| Ok((traffic, daemon::status(&mount.dir)?))) {
        Ok(replies) => replies,
        Err(error) if daemon::may_be_serving(&error) => return vec!["an unknown host".into()],
        Err(_) => return Vec::new(),
    };
    let inodes: Vec<u64> = files.iter().filter_map(|file| Some(file.metadata().ok()?.ino())).collect();
    let uses = |t: &&OpenDisk| t.writers > 0 && inodes.contains(&t.inode);
    let slots: Vec<u16> = traffic.disks.iter().filter(uses).map(|t| t.slot).collect();
    status.members.iter().filter(|m| slots.contains(&m.slot)).map(|m| m.name.clone()).collect()
}

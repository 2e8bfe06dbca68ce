//! Attaches and detaches disk images. The daemon does the work (`node/src/commands/attach`).

use crate::absence::Absence;
use crate::escape::escaped;
use crate::refusal::Refusal;
use crate::snapshots::users;
use crate::{daemon, mounts};
use anyhow::{Context, Result, bail, ensure};
use luna_control::Command;
use luna_control::command::AttachOptions;
use luna_control::disks::{Attachment, Detached, HostUse};
use luna_control::reply::FailureKind;
use luna_control::status::AttachedDisk;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time limit of one request. The daemon may wait for a lock of another host.
const TIMEOUT: Duration = Duration::from_mins(2);
const MAX_HOLDER_BYTES: usize = 512;

/// A file on a Luna mount.
#[derive(Debug)]
pub struct Image {
    mount: PathBuf,
    ino: u64,
    /// Below the root of the volume.
    path: String,
}

/// Checks the value of `--holder`.
pub fn parse_holder(text: &str) -> Result<String> {
    ensure!((1..=MAX_HOLDER_BYTES).contains(&text.len()), "a holder must have 1 to {MAX_HOLDER_BYTES} bytes");
    ensure!(!text.contains(crate::paste::changes_layout), "a holder must not contain control characters");
    Ok(text.to_owned())
}

/// The inode number in the name of a device: `luna-VOLUME-INODE`, perhaps with another number.
fn inode_of(device: &str) -> Option<u64> {
    device.split('-').nth(2)?.parse().ok()
}

impl Image {
    /// The image with this path.
    pub fn find(file: &Path) -> Result<Self> {
        let shown = escaped(file);
        let full = file.canonicalize().with_context(|| format!("cannot find {shown}"))?;
        let mount = mounts::above(&full)?.with_context(|| format!("{shown} is not on a Luna mount"))?;
        let meta = full.metadata().with_context(|| format!("cannot read {shown}"))?;
        ensure!(meta.is_file(), "{shown} is not a regular file");
        let path = mount.path_from_root(&full).to_string_lossy().into_owned();
        Ok(Self { mount: mount.dir, ino: meta.ino(), path })
    }

    /// The image of an entry in the status of `mount`. It may have no name any more.
    pub fn of_attachment(mount: &Path, disk: &AttachedDisk) -> Option<Self> {
        Some(Self { mount: mount.to_owned(), ino: inode_of(&disk.device)?, path: disk.file.clone() })
    }

    /// The image that is attached as `device`.
    pub fn of_device(device: &Path) -> Result<Self> {
        let mut unanswered = None;
        for mount in mounts::all_luna()? {
            match daemon::status(&mount.dir) {
                Ok(status) => {
                    let disk = status.disks.iter().find(|disk| Path::new(&disk.device) == device);
                    if let Some(image) = disk.and_then(|disk| Self::of_attachment(&mount.dir, disk)) {
                        return Ok(image);
                    }
                }
                Err(error) if Absence::of(&error) == Some(Absence::Exited) => {}
                Err(error) => unanswered = Some(error),
            }
        }
        match unanswered {
            Some(error) => Err(error.context(format!("cannot tell whether {} is attached", escaped(device)))),
            None => bail!("{} is not an attached image on this host; 'luna status' lists the attached images", escaped(device)),
        }
    }

    /// How the hosts that answer use it.
    pub fn users(&self) -> Result<Vec<HostUse>> {
        Ok(users::openers(&self.mount, self.ino)?.hosts)
    }

    /// Its attachment on this host.
    pub fn attachment(&self) -> Result<Option<AttachedDisk>> {
        Ok(daemon::status(&self.mount)?.fields.disks.into_iter().find(|disk| inode_of(&disk.device) == Some(self.ino)))
    }

    /// Attaches the image, or grows its device.
    pub fn attach(&self, options: AttachOptions) -> Result<Attachment> {
        let command = Command::Attach { ino: self.ino, path: self.path.clone(), options };
        let reply = daemon::ask_recent::<Option<Attachment>>(&self.mount, &command, TIMEOUT).map_err(|error| self.name_holders(error))?;
        reply.fields.with_context(|| format!("cannot parse the daemon's reply: {}", reply.json))
    }

    /// A lock reveals only its host, so the hosts are asked for their holders.
    fn name_holders(&self, error: anyhow::Error) -> anyhow::Error {
        let kind = Refusal::kind_of(&error);
        if kind != Some(FailureKind::Locked) {
            return error;
        }
        let hosts = self.users().unwrap_or_default();
        let holders: Vec<String> =
            hosts.iter().filter_map(|user| Some(format!("on {}, by {}", user.host, user.holder.as_ref()?))).collect();
        if holders.is_empty() {
            return error;
        }
        let reason = format!("the image is in use {}; stop that first", escaped(holders.join(", and ")));
        Refusal { dir: escaped(&self.mount), reason, kind }.into()
    }

    /// Removes the device and releases the lock. Fails while the device is open.
    pub fn detach(&self) -> Result<()> {
        daemon::ask_with_timeout::<Detached>(&self.mount, &Command::Detach(self.ino), TIMEOUT).map(drop)
    }
}

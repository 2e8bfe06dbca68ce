//! Reads the quota of a file, and sends requests about it to the daemon. The kernel allows both only to root.

use crate::escape::escaped;
use anyhow::{Context, Result};
use luna_format::attribute::{QUOTA, QuotaId, QuotaRequest};
use rustix::{fs::XattrFlags, io::Errno};
use std::path::Path;

/// The quota that applies to a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    /// Which quota it is. It may belong to a directory above the file.
    pub id: QuotaId,
    /// The limit on allocated blocks, if there is one.
    pub max_blocks: Option<u64>,
    /// The limit on files and directories, if there is one.
    pub max_files: Option<u64>,
    /// The blocks that all hosts have allocated in it.
    pub used_blocks: u64,
    /// The files and directories that count toward it.
    pub used_files: u64,
    /// Some files below its directory are not counted yet.
    pub is_counting: bool,
}

impl Quota {
    /// Reads the value of the attribute. `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [id, dir, blocks, files, used_blocks, used_files, counting] = words[..] else { return None };
        let limit = |text: &str| if text == "none" { Some(None) } else { text.parse().ok().map(Some) };
        // after a crash of an older kind, fsck corrects numbers below zero
        let used = |text: &str| text.parse::<i64>().ok().map(|n| n.max(0) as u64);
        Some(Self {
            id: QuotaId { block: id.parse().ok()?, dir: dir.parse().ok()? },
            max_blocks: limit(blocks)?,
            max_files: limit(files)?,
            used_blocks: used(used_blocks)?,
            used_files: used(used_files)?,
            is_counting: counting != "0",
        })
    }
}

/// The quota toward which a file counts, if any. Follows no symbolic link.
pub fn read(file: &Path) -> Result<Option<Quota>> {
    read_with(file, |value| rustix::fs::lgetxattr(file, QUOTA, value))
}

fn read_with(file: &Path, get_attribute: impl FnOnce(&mut [u8]) -> rustix::io::Result<usize>) -> Result<Option<Quota>> {
    let mut value = [0; 512];
    match get_attribute(&mut value) {
        Ok(len) => {
            let text = String::from_utf8_lossy(&value[..len]);
            Ok(Some(
                Quota::parse(&text)
                    .with_context(|| format!("the daemon of {} runs a different version of luna than this command", escaped(file)))?,
            ))
        }
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => Ok(None),
        Err(e) => Err(e).with_context(|| format!("cannot read the quota of {}", escaped(file))),
    }
}

/// Sends a request about a file. Follows no symbolic link.
pub fn write(file: &Path, request: QuotaRequest) -> rustix::io::Result<()> {
    rustix::fs::lsetxattr(file, QUOTA, request.to_string().as_bytes(), XattrFlags::empty())
}

/// Whether the volume or the quota at one of these paths has no room for the snapshots that backups and replication build on.
pub fn is_too_full_for_bases(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> bool {
    // The source of a VM that shares its directory does not exist.
    let space_at = |path: &Path| path.ancestors().take(2).find_map(|existing| rustix::fs::statvfs(existing).ok());
    let mut spaces = paths.into_iter().filter_map(|path| space_at(path.as_ref()));
    spaces.any(|found| !luna_format::pressure::Space { total_blocks: found.f_blocks, free_blocks: found.f_bavail }.allows_replication())
}

/// Makes a file count toward the same quota as `model`, whichever directory it is in. Only root may do that, so it does nothing for other users.
pub fn charge_like(file: &std::fs::File, model: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let quota = read_with(model, |value| rustix::fs::getxattr(model, QUOTA, value))?.map_or_default(|quota| quota.id);
    match rustix::fs::fsetxattr(file, QUOTA, QuotaRequest::Join(quota).to_string().as_bytes(), XattrFlags::empty()) {
        // The volume has no quotas, or this process is root only in a container.
        Err(Errno::OPNOTSUPP | Errno::PERM) if quota == QuotaId::default() => Ok(()),
        done => Ok(done?),
    }
}

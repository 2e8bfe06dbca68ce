//! The quotas, QoS limits, flags and extended attributes that a backup keeps beside the content.
//!
//! Invariant: a restore sets them last, so that none of them slows it down or makes it fail.

use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::{progress, quota};
use luna_format::attribute::{CSI_RECORD, IMPORT_SOURCE, LIMIT, QuotaRequest, SHARED};
use rustix::fs::{IFlags, XattrFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX` of Linux.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// The settings of one file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSettings {
    /// The extended attributes that hold text.
    attributes: BTreeMap<String, String>,
    immutable: bool,
    append_only: bool,
}

/// Luna's other attributes are commands, and the other namespaces grant privileges. Neither may come from a share.
fn is_kept(name: &str) -> bool {
    [LIMIT, SHARED, IMPORT_SOURCE, CSI_RECORD].contains(&name) || name.starts_with("user.") && !name.starts_with("user.luna.")
}

impl FileSettings {
    /// A file that has been deleted since its snapshot has none.
    pub(crate) fn of(path: &Path) -> Self {
        let Ok(file) = File::open(path) else { return Self::default() };
        let mut buffer = vec![0; MAX_ATTRIBUTE_BYTES];
        let length = rustix::fs::flistxattr(&file, &mut buffer[..]).unwrap_or(0);
        let names = String::from_utf8_lossy(&buffer[..length]).into_owned();
        let read = |name: &str| {
            let length = rustix::fs::fgetxattr(&file, name, &mut buffer[..]).ok()?;
            Some((name.to_owned(), str::from_utf8(&buffer[..length]).ok()?.to_owned()))
        };
        let flags = ioctl_getflags(&file).unwrap_or(IFlags::empty());
        Self {
            attributes: names.split('\0').filter(|name| is_kept(name)).filter_map(read).collect(),
            immutable: flags.contains(IFlags::IMMUTABLE),
            append_only: flags.contains(IFlags::APPEND),
        }
    }

    /// The destination may lack extended attributes, so a failure is only a warning.
    pub(crate) fn apply_attributes(&self, file: &File, shown: &Path) {
        for (name, value) in self.attributes.iter().filter(|(name, _)| is_kept(name)) {
            if let Err(error) = rustix::fs::fsetxattr(file, name, value.as_bytes(), XattrFlags::empty()) {
                progress::warn(format!("cannot restore the attribute {name} of {}: {error}", escaped(shown)));
            }
        }
    }

    /// The file must have its final name.
    pub(crate) fn apply_flags(&self, path: &Path) -> Result<()> {
        let mut flags = IFlags::empty();
        flags.set(IFlags::IMMUTABLE, self.immutable);
        flags.set(IFlags::APPEND, self.append_only);
        if flags.is_empty() {
            return Ok(());
        }
        let applied = File::open(path).and_then(|file| Ok(ioctl_setflags(&file, ioctl_getflags(&file)? | flags)?));
        applied.with_context(|| format!("cannot restore the flags of {}", escaped(path)))
    }
}

/// The limits of a directory's own quota.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct QuotaLimits {
    blocks: Option<u64>,
    files: Option<u64>,
}

fn own_quota(directory: &Path) -> Option<quota::Quota> {
    let inode = directory.symlink_metadata().ok()?.ino();
    quota::read(directory).ok()?.filter(|quota| quota.id.dir == inode)
}

impl QuotaLimits {
    pub(crate) fn of(directory: &Path) -> Option<Self> {
        own_quota(directory).map(|quota| Self { blocks: quota.max_blocks, files: quota.max_files })
    }

    /// Gives a new, empty directory a quota without limits. By that, [`Self::apply`] recognizes it even after an interruption.
    pub(crate) fn prepare(directory: &Path) -> rustix::io::Result<()> {
        quota::write(directory, QuotaRequest::Limit { blocks: None, files: None })?;
        quota::write(directory, QuotaRequest::Counted)
    }

    /// Limits that the directory has by now stay.
    pub(crate) fn apply(self, directory: &Path) -> Result<()> {
        let shown = escaped(directory);
        let quota =
            own_quota(directory).with_context(|| format!("{shown} had a quota at the time of the backup; set it with 'luna quota'"))?;
        if quota.max_blocks.is_some() || quota.max_files.is_some() {
            return Ok(());
        }
        if self.blocks.is_some_and(|limit| quota.used_blocks >= limit) {
            progress::warn(format!("the quota of {shown} is full; raise it with 'luna quota' before you start its VMs"));
        }
        quota::write(directory, QuotaRequest::Limit { blocks: self.blocks, files: self.files })
            .with_context(|| format!("cannot restore the quota of {shown}"))
    }
}

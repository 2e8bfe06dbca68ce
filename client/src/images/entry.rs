//! One regular file of the inventory, and what it is.

use super::backing::backing_file;
use crate::escape::escaped;
use crate::snapshots::attribute::is_snapshot;
use anyhow::{Context, Result};
use luna_format::image::{MIN_IMAGE_BYTES, Temporary};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A file with one of these extensions is an image whatever its size, because a VM also needs its EFI variables, TPM state and overlays.
pub const IMAGE_EXTENSIONS: [&str; 5] = ["raw", "img", "qcow2", "vmdk", "fd"];
/// A header, a refcount table and a refcount block, with the smallest clusters.
const MIN_QCOW2_BYTES: u64 = 3 * 512;

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|extension| extensions.iter().any(|known| extension.eq_ignore_ascii_case(known)))
}

/// See [`IMAGE_EXTENSIONS`].
pub fn has_image_extension(path: &Path) -> bool {
    has_extension(path, &IMAGE_EXTENSIONS)
}

/// Whether a file is an installation medium or an archive. However large it is, it does not make its directory a VM.
pub fn is_medium(path: &Path) -> bool {
    has_extension(path, &["iso", "ova"])
        || path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"vzdump-"))
        || path.parent().is_some_and(|directory| directory.ends_with("template/iso") || directory.ends_with("template/cache"))
}

/// Whether a file has the name of an [`Auxiliary`] volume.
pub fn is_auxiliary(path: &Path) -> bool {
    Auxiliary::of(path).is_some()
}

/// Whether a file has the name of one that a Luna command is filling.
pub fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| Temporary::of(name.as_encoded_bytes()).is_some())
}

/// What a file is to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A writable file of at least [`MIN_IMAGE_BYTES`].
    Image,
    /// A smaller one with the extension of an image, such as an EFI or TPM disk, or a new qcow2 overlay with any name.
    SmallImage,
    /// A snapshot, whatever its name.
    Snapshot,
    /// It looks like an image, but a VM can be restored without it.
    Auxiliary(Auxiliary),
    /// A command is writing it, or has left it behind.
    Temporary(Temporary),
    /// Any other file, such as a VM's configuration.
    Other,
}

/// The volumes that Proxmox VE creates for its own purposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auxiliary {
    /// `vm-ID-state-NAME`: the memory of a VM, saved with a snapshot or for hibernation.
    SavedMemory,
    /// `vm-ID-fleece-N`: exists only during a backup.
    Fleecing,
    /// `vm-ID-cloudinit`: generated from the VM's configuration.
    CloudInit,
}

impl Auxiliary {
    fn of(path: &Path) -> Option<Self> {
        let stem = path.file_stem().filter(|_| has_image_extension(path))?.to_str()?;
        let (id, purpose) = stem.strip_prefix("vm-")?.split_once('-')?;
        id.parse::<u32>().ok()?;
        match purpose.split_once('-') {
            Some(("state", _)) => Some(Self::SavedMemory),
            Some(("fleece", number)) if number.parse::<u32>().is_ok() => Some(Self::Fleecing),
            _ => (purpose == "cloudinit").then_some(Self::CloudInit),
        }
    }
}

/// A regular file that a search has found. Another host may delete it at any time.
#[derive(Debug)]
pub struct Entry {
    /// Begins with the directory that was searched.
    pub path: PathBuf,
    /// All hard links of a file have the same number.
    pub inode: u64,
    directory_device: u64,
    metadata: OnceLock<Metadata>,
}

impl Entry {
    pub(super) fn new(path: PathBuf, inode: u64, directory_device: u64) -> Self {
        Self { path, inode, directory_device, metadata: OnceLock::new() }
    }

    /// Its attributes, which are read once.
    pub fn metadata(&self) -> Result<&Metadata> {
        if let Some(metadata) = self.metadata.get() {
            return Ok(metadata);
        }
        let metadata = self.path.symlink_metadata().with_context(|| format!("cannot read {}", escaped(&self.path)))?;
        Ok(self.metadata.get_or_init(|| metadata))
    }

    /// Asks the daemon, because snapshots can be renamed and images can have an `@` in their names.
    pub fn is_snapshot(&self) -> Result<bool> {
        is_snapshot(&self.path)
    }

    /// Whether its name has the form `IMAGE@NAME`. That proves nothing; see [`Self::is_snapshot`].
    pub fn is_named_like_snapshot(&self) -> bool {
        self.name().contains(&b'@')
    }

    /// Classifies the file, which must be on a Luna mount.
    pub fn kind(&self) -> Result<Kind> {
        self.classify(self.is_snapshot()?)
    }

    /// [`Self::kind`], for a caller that knows whether the file is a snapshot.
    pub fn classify(&self, is_snapshot: bool) -> Result<Kind> {
        Ok(if let Some(temporary) = Temporary::of(self.name()) {
            Kind::Temporary(temporary)
        } else if is_snapshot {
            Kind::Snapshot
        } else if let Some(auxiliary) = Auxiliary::of(&self.path) {
            Kind::Auxiliary(auxiliary)
        } else if self.is_on_volume_with(MIN_IMAGE_BYTES)? {
            Kind::Image
        } else if has_image_extension(&self.path) || self.is_overlay()? {
            Kind::SmallImage
        } else {
            Kind::Other
        })
    }

    /// libvirt names an overlay after its snapshot. The header only gets the file itself copied, so it need not be trusted.
    pub(super) fn is_overlay(&self) -> Result<bool> {
        Ok(self.is_on_volume_with(MIN_QCOW2_BYTES)? && matches!(backing_file(&self.path), Ok(Some(_))))
    }

    /// Whether it has at least this size, and no file of another file system is mounted over it.
    pub(super) fn is_on_volume_with(&self, min_bytes: u64) -> Result<bool> {
        self.metadata().map(|metadata| metadata.len() >= min_bytes && metadata.dev() == self.directory_device)
    }

    fn name(&self) -> &[u8] {
        self.path.file_name().unwrap_or_default().as_encoded_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn the_files_of_a_vm_are_told_apart() -> Result<()> {
        let scratch = Scratch::create()?;
        for (name, bytes, is_snapshot, kind) in [
            ("mail@example", MIN_IMAGE_BYTES, false, Kind::Image),
            ("renamed.raw", MIN_IMAGE_BYTES, true, Kind::Snapshot),
            ("vm-100-disk-1.raw", 528 << 10, false, Kind::SmallImage),
            ("vm-100-state-pre.raw", MIN_IMAGE_BYTES, false, Kind::Auxiliary(Auxiliary::SavedMemory)),
            ("vm-100-fleece-0.raw", MIN_IMAGE_BYTES, false, Kind::Auxiliary(Auxiliary::Fleecing)),
            ("vm-100-cloudinit.qcow2", 4 << 20, false, Kind::Auxiliary(Auxiliary::CloudInit)),
            ("vm-web-state-db.raw", MIN_IMAGE_BYTES, false, Kind::Image),
            (".luna-new-0a.part", MIN_IMAGE_BYTES, true, Kind::Temporary(Temporary::NewVersion)),
            ("100.conf", 500, false, Kind::Other),
        ] {
            let entry = Entry::new(scratch.path().join(name), 1, scratch.path().metadata()?.dev());
            std::fs::File::create(&entry.path)?.set_len(bytes)?;
            assert_eq!(entry.classify(is_snapshot)?, kind, "{name}");
        }
        Ok(())
    }
}

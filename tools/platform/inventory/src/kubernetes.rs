//! What the CSI driver records about the images and snapshots that it creates, and how other tools recognize them.
//!
//! The image of a claim is `DIRECTORY/NAMESPACE/pvc-UID/disk.raw` below the root of its volume.
//!
//! Invariant: when its PersistentVolume is bound to another claim, only the `NAMESPACE` in that path changes.

use anyhow::bail;
use luna_client::escape::escaped;
use luna_format::attribute::CSI_RECORD;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The file name of every claim's image. Its extension keeps Luna from guessing the format from the guest's data.
pub const IMAGE_NAME: &str = "disk.raw";
/// Begins the holders of all locks of the driver.
pub const HOLDER_PREFIX: &str = "Kubernetes ";
/// Begins the names that the provisioner chooses. They are never used again.
pub const PROVISIONED_PREFIX: &str = "pvc-";
/// CDI makes a clone under such a claim in the namespace of its source, and then binds its PersistentVolume to the real claim.
const TEMPORARY_CLAIM_PREFIX: &str = "tmp-pvc-";
/// A clone that still has its temporary claim after this time may be in use, with a controller that has failed to notice.
const MAX_TRANSIT_MS: u64 = 3_600_000;

/// Whose a file is, and how it was created. The field names are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Record {
    /// `NAMESPACE/NAME` of the PersistentVolumeClaim or the VolumeSnapshot.
    pub claim: Option<String>,
    /// The ID of the volume or snapshot that it was cloned from.
    pub source: Option<String>,
    /// It was requested with `volumeMode: Filesystem`.
    pub has_file_system: bool,
    /// In milliseconds since 1970.
    pub created_ms: i64,
    /// No pod has used it while it was in the directory of another namespace. That is unknown for an image of 0.4.0.
    pub follows_claim: bool,
}

impl Record {
    /// Reads the value of the attribute. `None` if it is damaged.
    pub fn parse(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }

    /// `None` if the driver has not recorded anything about this file.
    pub fn read(file: &Path) -> io::Result<Option<Self>> {
        let mut value = [0; 4096];
        match rustix::fs::lgetxattr(file, CSI_RECORD, &mut value[..]) {
            Ok(len) => Ok(Self::parse(&value[..len])),
            Err(Errno::NODATA) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Stores the record on a file without opening it, which would disturb a host that has attached it.
    pub fn write(&self, file: &Path) -> io::Result<()> {
        Ok(rustix::fs::lsetxattr(file, CSI_RECORD, &serde_json::to_vec(self)?, XattrFlags::empty())?)
    }

    /// The namespace of the claim.
    pub fn namespace(&self) -> Option<&str> {
        self.claim.as_ref()?.split('/').next()
    }

    /// Whether CDI has created the claim only to make a clone.
    pub fn has_temporary_claim(&self) -> bool {
        self.claim.as_ref().and_then(|claim| claim.split_once('/')).is_some_and(|(_, name)| name.starts_with(TEMPORARY_CLAIM_PREFIX))
    }

    /// How the image with this record stands to its claim. `directory` is that of the image, relative to the root of the volume.
    pub fn standing(&self, directory: &Path, now_ms: i64) -> Standing {
        let Some((location, namespace)) = Location::parse(directory).zip(self.namespace()) else { return Standing::Settled };
        let is_new = self.follows_claim && now_ms.abs_diff(self.created_ms) < MAX_TRANSIT_MS;
        let is_beside_claim = location.namespace == namespace;
        match self.has_temporary_claim() {
            true if is_beside_claim && is_new => Standing::InTransit,
            false if !is_beside_claim => Standing::Misplaced,
            _ => Standing::Settled,
        }
    }
}

/// Whether an image is where it will stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// No move is expected.
    Settled,
    /// CDI is still making this clone. A copy of it would stay behind under the wrong namespace.
    InTransit,
    /// The driver has not been able to move it to the namespace of its claim.
    Misplaced,
}

/// The directory of an image that can move between namespaces.
#[derive(Clone, Copy, Debug)]
pub struct Location<'a> {
    driver_directory: &'a str,
    namespace: &'a str,
    /// The name of its PersistentVolume.
    pub name: &'a str,
}

impl<'a> Location<'a> {
    /// Takes the path of the directory or of its image, relative to the root of the volume.
    pub fn parse(path: &'a Path) -> Option<Self> {
        let parts: Vec<&str> = path.to_str().filter(|text| text.contains(PROVISIONED_PREFIX))?.split('/').collect();
        let ([driver_directory, namespace, name] | [driver_directory, namespace, name, IMAGE_NAME]) = parts[..] else { return None };
        name.starts_with(PROVISIONED_PREFIX).then_some(Self { driver_directory, namespace, name })
    }
}

/// Whether two paths, relative to the root of a volume, are those of the same PersistentVolume in different namespaces.
pub fn is_move(from: &str, to: &str) -> bool {
    let Some((from, to)) = Location::parse(from.as_ref()).zip(Location::parse(to.as_ref())) else { return false };
    from.driver_directory == to.driver_directory && from.name == to.name && from.namespace != to.namespace
}

/// The directory that a PersistentVolume has now, if it has left the one that was at `former` below the `root` of its volume.
pub fn moved_directory(root: &Path, former: &str) -> Option<PathBuf> {
    let location = Location::parse(former.as_ref()).filter(|_| matches!(root.join(former).try_exists(), Ok(false)))?;
    let namespaces = root.join(location.driver_directory).read_dir().ok()?.flatten();
    namespaces.map(|namespace| namespace.path().join(location.name)).find(|directory| directory.join(IMAGE_NAME).is_file())
}

/// Fails if restoring a file to `path` below `root` would give two images the same ID. The driver would then refuse both.
pub fn require_not_moved(root: &Path, path: &str) -> anyhow::Result<()> {
    let Some(directory) = moved_directory(root, path) else { return Ok(()) };
    bail!(
        "{} has the same ID as {}, because its claim has moved; if the latter is outdated, move it out of the driver's directory and try \
         again, or else restore this copy into another directory",
        escaped(path),
        escaped(directory)
    )
}

/// The claim that an image belongs to. Images with other names cost no request.
pub fn claim_of(image: &Path) -> Option<String> {
    if image.ends_with(IMAGE_NAME) { Record::read(image).ok()??.claim } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_namespace_changes_in_a_move() {
        assert!(is_move("k/images/pvc-1", "k/shop/pvc-1"));
        assert!(is_move("k/images/pvc-1/disk.raw", "k/shop/pvc-1/disk.raw"));
        for other in ["k/images/pvc-1", "k/shop/pvc-2", "other/shop/pvc-1", "k/shop/pvc-1/other.raw", "k/pvc-1"] {
            assert!(!is_move("k/images/pvc-1", other), "{other}");
        }
        assert!(!is_move("vms/alice/web", "vms/bob/web"));
    }

    #[test]
    fn a_clone_is_in_transit_only_while_it_is_new_and_beside_its_source() {
        for (claim, follows_claim, now_ms, standing) in [
            ("images/tmp-pvc-2", true, 0, Standing::InTransit),
            ("images/tmp-pvc-2", true, MAX_TRANSIT_MS.cast_signed(), Standing::Settled),
            ("images/tmp-pvc-2", false, 0, Standing::Settled),
            ("other/tmp-pvc-2", true, 0, Standing::Settled),
            ("images/web", true, 0, Standing::Settled),
            ("shop/web", true, 0, Standing::Misplaced),
        ] {
            let record = Record { claim: Some(claim.into()), follows_claim, ..Record::default() };
            assert_eq!(record.standing("k/images/pvc-1".as_ref(), now_ms), standing, "{claim}");
        }
    }
}

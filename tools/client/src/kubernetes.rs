//! What the CSI driver records about the images and snapshots that it creates.

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::Path;

/// The file name of every claim's image. Its extension keeps Luna from guessing the format from the guest's data.
pub const IMAGE_NAME: &str = "disk.raw";
/// Holds a [`Record`] as JSON. Clones and snapshots do not inherit it.
const ATTRIBUTE: &str = "user.luna.csi";

/// The request that has created a file. The field names are a stored format.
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
}

impl Record {
    /// `None` if the driver has not created this file.
    pub fn read(file: &Path) -> io::Result<Option<Self>> {
        let mut value = [0; 4096];
        match rustix::fs::lgetxattr(file, ATTRIBUTE, &mut value[..]) {
            Ok(len) => Ok(serde_json::from_slice(&value[..len]).ok()),
            Err(Errno::NODATA) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Stores the record on a file.
    pub fn write(&self, file: &File) -> io::Result<()> {
        Ok(rustix::fs::fsetxattr(file, ATTRIBUTE, &serde_json::to_vec(self)?, XattrFlags::empty())?)
    }
}

/// The claim that an image was created for. Images with other names cost no request.
pub fn claim_of(image: &Path) -> Option<String> {
    if image.ends_with(IMAGE_NAME) { Record::read(image).ok()??.claim } else { None }
}

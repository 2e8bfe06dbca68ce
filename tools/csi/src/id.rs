//! The IDs of images, `LABEL/NAME`, and of snapshots, `LABEL/NAME@SNAPSHOT`. Kubernetes stores them, so their form must never change.
//!
//! Invariant: each part of an ID is one plain file name, so no ID leads outside the driver's directory.

use crate::error::{coded, require};
use anyhow::{Context, Result, ensure};
use std::fmt;

/// The three limits keep a new ID within the 128 bytes of CSI. Those of the names fit `pvc-UID` and `snapshot-UID`.
pub(crate) const MAX_LABEL_BYTES: usize = 40;
const MAX_IMAGE_NAME_BYTES: usize = 40;
const MAX_SNAPSHOT_NAME_BYTES: usize = 45;
/// The longest name of a Kubernetes object.
const MAX_PLAIN_BYTES: usize = 253;
/// Begins a name that stands for another one.
const HASH_PREFIX: &str = "hash_";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ImageId {
    label: String,
    name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotId {
    image: ImageId,
    name: String,
}

pub(crate) fn is_plain(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=MAX_PLAIN_BYTES).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

pub(crate) fn parse_plain(name: &str) -> Result<String> {
    ensure!(is_plain(name), "use 1 to {MAX_PLAIN_BYTES} letters, digits, '-', '_' and '.', and do not begin with a '.'");
    Ok(name.to_owned())
}

/// The name itself if it is plain and short enough, and otherwise its hash.
pub(crate) fn file_name(name: &str, max_bytes: usize) -> String {
    if is_plain(name) && name.len() <= max_bytes && !name.starts_with(HASH_PREFIX) {
        return name.to_owned();
    }
    format!("{HASH_PREFIX}{}", &blake3::hash(name.as_bytes()).to_hex()[..32])
}

impl ImageId {
    /// The ID for the name in a `CreateVolume` request.
    pub(crate) fn for_name(label: &str, name: &str) -> Result<Self> {
        Self::of_existing(&format!("{label}/{}", file_name(name, MAX_IMAGE_NAME_BYTES)))
    }

    /// `None` if no image can have this ID.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (label, name) = text.split_once('/').filter(|(label, name)| is_plain(label) && is_plain(name))?;
        Some(Self { label: label.to_owned(), name: name.to_owned() })
    }

    /// Parses the ID in a request that needs the image to exist.
    pub(crate) fn of_existing(text: &str) -> Result<Self> {
        require("volume ID", text)?;
        Self::parse(text).with_context(|| coded!(NotFound, "a volume ID has the form LABEL/NAME, unlike '{text}'"))
    }

    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

impl SnapshotId {
    /// The ID for the name in a `CreateSnapshot` request.
    pub(crate) fn for_name(image: ImageId, name: &str) -> Self {
        Self { image, name: file_name(name, MAX_SNAPSHOT_NAME_BYTES) }
    }

    /// `None` if no snapshot can have this ID.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (image, name) = text.split_once('@').filter(|(_, name)| is_plain(name))?;
        Some(Self { image: ImageId::parse(image)?, name: name.to_owned() })
    }

    pub(crate) fn image(&self) -> &ImageId {
        &self.image
    }

    /// Its name in the directory of its image.
    pub(crate) fn file_name(&self) -> String {
        format!("{}@{}", luna_inventory::kubernetes::IMAGE_NAME, self.name)
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.label, self.name)
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.image, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::{Component, Path};

    fn random_text(random: &mut fastrand::Rng) -> String {
        let pieces = ["a", "b", "/", "@", ".", "..", "\0", "\n", "é", "-", HASH_PREFIX, "0123456789abcdefghij"];
        (0..random.usize(0..8)).map(|_| pieces[random.usize(..pieces.len())]).collect()
    }

    #[test]
    fn every_accepted_id_consists_of_single_file_names() {
        let mut random = fastrand::Rng::with_seed(1);
        let accepted: Vec<SnapshotId> = (0..200_000).filter_map(|_| SnapshotId::parse(&random_text(&mut random))).collect();
        assert!(accepted.len() > 20);
        for id in accepted {
            for part in [id.image.label(), id.image.name(), &id.file_name()] {
                assert!(Path::new(part).components().eq([Component::Normal(part.as_ref())]), "{id:?}");
            }
        }
    }

    #[test]
    fn every_name_gets_a_valid_id_of_its_own() -> Result<()> {
        let mut random = fastrand::Rng::with_seed(2);
        let mut names_by_id = std::collections::BTreeMap::new();
        for text in (0..5000).map(|_| random_text(&mut random)) {
            for name in [file_name(&text, 0), text] {
                let id = SnapshotId::for_name(ImageId::for_name(&"l".repeat(MAX_LABEL_BYTES), &name)?, &name);
                assert!(id.to_string().len() <= 128);
                assert_eq!(SnapshotId::parse(&id.to_string()).as_ref(), Some(&id));
                assert_eq!(*names_by_id.entry(id.image.to_string()).or_insert_with(|| name.clone()), name);
            }
        }
        Ok(())
    }
}

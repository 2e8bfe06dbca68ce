//! The manifest of a recovery point. Both sites store the same bytes.

use crate::error::{Error, from_json, require};
use crate::primary::{MAX_COUNTER, Order, Primary};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The daemon's limit on the images of one atomic snapshot.
pub const MAX_IMAGES: usize = 32;
/// Enough for the longest names and paths, even if JSON escapes all of their characters.
pub const MAX_MANIFEST_BYTES: usize = 96 << 10;
/// Leaves room for `@before-` and the name of a recovery point in a file name.
const MAX_NAME_BYTES: usize = 200;
const MAX_PATH_BYTES: usize = 1024;
const MAX_IMAGE_BYTES: u64 = 1 << 60;

/// What a recovery point consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The time in UTC and a random number, such as `20261222T101500Z-9f1c22ab`.
    pub name: String,
    /// When it was taken, by the sender's clock.
    pub time_ms: i64,
    /// The site that took it.
    pub primary: Primary,
    /// Its number within the epoch.
    pub sequence: u64,
    /// Its images.
    pub images: Vec<Image>,
}

/// An image of a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The last component of `path`.
    pub name: String,
    /// Relative to the root of the volume.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// The permissions.
    pub mode: u32,
}

impl Manifest {
    /// Parses and checks a manifest.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let manifest: Self = from_json(bytes, MAX_MANIFEST_BYTES)?;
        require(is_point_name(&manifest.name), "the name of a recovery point is invalid")?;
        manifest.primary.check()?;
        require(manifest.sequence <= MAX_COUNTER, "the sequence number is too high")?;
        require((1..=MAX_IMAGES).contains(&manifest.images.len()), "a recovery point must have 1 to 32 images")?;
        let mut names = BTreeSet::new();
        for image in &manifest.images {
            check_path(&image.path)?;
            require(image.path.rsplit('/').next() == Some(&image.name), "the name of an image does not match its path")?;
            require(names.insert(&image.name), "two images have the same name")?;
            require(image.size <= MAX_IMAGE_BYTES, "an image is too large")?;
            require(image.mode <= 0o777, "an image has set-ID bits")?;
        }
        Ok(manifest)
    }

    /// Its position among the recovery points of the set.
    pub fn order(&self) -> Order {
        Order { epoch: self.primary.epoch, sequence: self.sequence }
    }

    /// The image with this name.
    pub fn image(&self, name: &str) -> Option<&Image> {
        self.images.iter().find(|image| image.name == name)
    }
}

/// Checks the path of an image, relative to the root of its volume.
pub fn check_path(path: &str) -> Result<(), Error> {
    require(path.len() <= MAX_PATH_BYTES, "the path is longer than 1,024 bytes")?;
    require(!path.chars().any(char::is_control), "the path contains a control character")?;
    require(path.split('/').all(|part| !matches!(part, "" | "." | "..")), "the path leaves the volume, or is not in normal form")?;
    let name = path.rsplit('/').next().unwrap_or(path);
    require(name.len() <= MAX_NAME_BYTES, "the file name is longer than 200 bytes")?;
    require(!name.starts_with('.') && !name.contains('@'), "the file name begins with a dot or contains '@'")
}

/// Whether this has the form of [`Manifest::name`]. Replication deletes no snapshot with another name.
pub fn is_point_name(name: &str) -> bool {
    const PATTERN: &[u8] = b"ddddddddTddddddZ-xxxxxxxx";
    let is_match = |(byte, expected): (u8, &u8)| match expected {
        b'd' => byte.is_ascii_digit(),
        b'x' => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        literal => byte == *literal,
    };
    name.len() == PATTERN.len() && name.bytes().zip(PATTERN).all(is_match)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(paths: &[&str]) -> Manifest {
        let image = |path: &&str| Image { name: path.rsplit('/').next().expect("name").into(), path: (*path).into(), size: 1, mode: 0o640 };
        let primary = Primary { epoch: 1, volume: "a".repeat(32), host: "kvm1".into(), since_ms: 0 };
        Manifest { name: "20261222T101500Z-9f1c22ab".into(), time_ms: 0, primary, sequence: 1, images: paths.iter().map(image).collect() }
    }

    fn is_accepted(manifest: &Manifest) -> bool {
        Manifest::parse(&serde_json::to_vec_pretty(manifest).expect("JSON")).is_ok()
    }

    #[test]
    fn no_path_leaves_the_volume_or_collides_with_a_snapshot() {
        assert!(is_accepted(&manifest(&["images/100/vm 100 $(x).raw", "Büro.raw", "a@b/.c/d"])));
        for path in ["/etc/passwd", "../a", "a/../../b", "a//b", "a/", "", ".lock", "a@b", "a\nb", "a\0", &"n".repeat(201)] {
            assert!(!is_accepted(&manifest(&[path])), "{path}");
        }
        assert!(!is_accepted(&manifest(&["a/disk", "b/disk"])) && !is_accepted(&manifest(&[])));
        let changes: [fn(&mut Manifest); 4] = [
            |m| m.name = "../20261222T101500Z-9f1c2".into(),
            |m| m.images[0].name = "../disk".into(),
            |m| m.images[0].mode = 0o4755,
            |m| m.images[0].size = u64::MAX,
        ];
        for change in changes {
            let mut changed = manifest(&["disk"]);
            change(&mut changed);
            assert!(!is_accepted(&changed), "{changed:?}");
        }
    }

    #[test]
    fn the_largest_set_fits() {
        let paths: Vec<String> = (0..MAX_IMAGES).map(|n| format!("{}/{n:02}{}", "\"".repeat(823), "\"".repeat(198))).collect();
        assert!(is_accepted(&manifest(&paths.iter().map(String::as_str).collect::<Vec<_>>())));
    }
}

//! The manifest of a recovery point. Both sites store the same bytes.

use crate::rules::error::{Error, from_json, require};
use crate::rules::primary::{MAX_COUNTER, Order, Primary, is_id};
use luna_client::images::has_image_extension;
use luna_client::rights::Rights;
use luna_format::image::MIN_IMAGE_BYTES;
use luna_inventory::vm_files::FileId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
    /// The ID of the set, in case `set.json` is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// What its VM had beyond these images. Release 0.2.0 does not record that.
    #[serde(flatten)]
    pub gaps: Gaps,
}

/// What a recovery point does not contain. Each list has at most [`MAX_IMAGES`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The paths of the files on the volume that its disks refer to, such as a template. Another set may have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// A hash of samples for each of those files that could be read, in the same order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fingerprints: Vec<Option<String>>,
    /// A sentence for each needed file that no set can have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The paths of the disks that have left the set without an acknowledgment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<String>,
    /// The symbolic links through which the VM reaches its files, by their paths. Their contents are not checked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
}

/// An image of a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The last component of `path`, or its [qualified name](Self::qualified_name).
    pub name: String,
    /// Relative to the root of the volume.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// The permissions, for a site that does not apply `rights`.
    pub mode: u32,
    /// The permissions of its directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory_mode: Option<u32>,
    /// Who may use it. Releases before 0.8.0 do not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rights: Option<Rights>,
    /// Likewise for its directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory_rights: Option<Rights>,
    /// Its identity on the volume of the site that took the recovery point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<FileId>,
    /// Whether its VM uses it as a disk. Without this, its name and size decide.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<bool>,
}

impl Image {
    /// The last component of its path.
    pub fn file_name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }

    /// Its name if another image of the set has the same file name, as the disks of OpenNebula do.
    pub fn qualified_name(&self) -> String {
        format!("{}-{}", &luna_inventory::jobs::short_hash(&[&self.path])[..8], self.file_name())
    }

    /// Who may use a copy. No image is a program.
    pub fn rights(&self) -> Rights {
        let from_modes = || Rights::of_bare_mode(self.mode).behind(self.directory_mode.map(Rights::of_bare_mode));
        self.rights.clone().unwrap_or_else(from_modes).within_mode(0o666)
    }

    /// Who may use the directory of a copy. The other site cannot make it writable for everybody.
    pub fn directory_rights(&self) -> Option<Rights> {
        let rights = self.directory_rights.clone().or(self.directory_mode.map(|mode| Rights::of_bare_mode(mode | 0o700)))?;
        Some(if rights.mode() & 0o002 == 0 { rights } else { rights.within_mode(0o775) })
    }

    /// Whether it is a disk image, rather than a file such as the VM's configuration.
    pub fn is_disk(&self) -> bool {
        self.disk.unwrap_or_else(|| self.size >= MIN_IMAGE_BYTES || has_image_extension(self.name.as_ref()))
    }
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
        let mut paths = BTreeSet::new();
        for image in &manifest.images {
            check_path(&image.path)?;
            require(
                image.name == image.file_name() || image.name == image.qualified_name(),
                "the name of an image does not match its path",
            )?;
            require(names.insert(&image.name) && paths.insert(&image.path), "two images have the same name")?;
            require(image.size <= MAX_IMAGE_BYTES, "an image is too large")?;
            require(image.mode <= 0o777, "an image has set-ID bits")?;
        }
        require(manifest.set.as_deref().is_none_or(is_id), "the ID of the set is invalid")?;
        let Gaps { needs, missing, departed, fingerprints, links } = &manifest.gaps;
        require(links.len() <= MAX_IMAGES, "the list of symbolic links is too long")?;
        require(fingerprints.len() <= needs.len(), "a fingerprint belongs to no file")?;
        require([needs, missing, departed].iter().all(|list| list.len() <= MAX_IMAGES), "a list of absent files is too long")?;
        needs.iter().chain(departed).chain(links.keys()).try_for_each(|path| check_path(path))?;
        Ok(manifest)
    }

    /// Its position among the recovery points of the set.
    pub fn order(&self) -> Order {
        Order { epoch: self.primary.epoch, sequence: self.sequence }
    }

    /// Its disk images.
    pub fn disks(&self) -> impl Iterator<Item = &Image> {
        self.images.iter().filter(|image| image.is_disk())
    }

    /// Whether one of its disks has been deleted or replaced in a later recovery point.
    pub fn loses_disk_in(&self, later: &Self) -> bool {
        let continues = |disk: &Image, image: &Image| {
            let has_ids = self.primary.volume == later.primary.volume && disk.id.is_some() && image.id.is_some();
            if has_ids { disk.id == image.id } else { disk.path == image.path }
        };
        self.disks().any(|disk| !later.images.iter().any(|image| continues(disk, image)))
    }

    /// The image with this path.
    pub fn image_at(&self, path: &str) -> Option<&Image> {
        self.images.iter().find(|image| image.path == path)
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
        let image = |path: &&str| Image {
            name: path.rsplit('/').next().expect("name").into(),
            path: (*path).into(),
            size: 1,
            mode: 0o640,
            ..Image::default()
        };
        let primary = Primary { epoch: 1, volume: "a".repeat(32), host: "kvm1".into(), since_ms: 0 };
        Manifest {
            name: "20261222T101500Z-9f1c22ab".into(),
            time_ms: 0,
            primary,
            sequence: 1,
            images: paths.iter().map(image).collect(),
            set: None,
            gaps: Gaps::default(),
        }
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

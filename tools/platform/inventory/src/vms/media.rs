//! Which VMs copy a file that is in a CD-ROM or floppy drive, such as a cloud-init seed.
//!
//! Invariant: at most one VM replicates a medium, because a failover refuses two sets with the same file.

use super::catalog::Catalog;
use luna_client::images::has_image_extension;
use luna_client::snapshots::names::dir_of;
use std::path::Path;

/// A larger medium is an installation image, which every full backup would store again.
pub(super) const MAX_MEDIUM_BYTES: u64 = luna_format::image::MIN_IMAGE_BYTES - 1;

/// The source of the only guest that has this file in a drive, unless the file belongs to another VM.
pub(super) fn sole_user<'a>(catalog: &'a Catalog, file: &Path) -> Option<&'a Path> {
    let relative = file.strip_prefix(catalog.root()).ok()?;
    let mut users = catalog.descriptions().iter().filter(|(_, guest)| guest.has_medium(relative));
    let (source, _) = users.next()?;
    let belongs_to_other = match catalog.owner_of(file).or_else(|| catalog.owner_of(dir_of(file))) {
        Some(owner) => owner != source,
        // The directory rule takes it for a disk.
        None => has_image_extension(file),
    };
    (users.next().is_none() && !belongs_to_other).then_some(source)
}

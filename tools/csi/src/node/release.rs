//! Detaches the images that no pod uses any more, which ends their locks.
//!
//! A mount can outlive the last target: KubeVirt binds the `disk.img` of a hot-plugged claim into the pod of its VM. No call follows the end
//! of such a mount, so the node also looks for unused attachments by itself.
//!
//! Invariants:
//! - What an administrator has attached stays. The daemon refuses to detach a device that is open.
//! - Nothing here looks at an image, because it may have been deleted, and the LUN may be unreachable.

use super::{admission, target};
use crate::config::Config;
use crate::error::if_exists;
use crate::id::ImageId;
use crate::store::{labels, mount_of};
use crate::workers::Workers;
use anyhow::{Context, Result};
use luna_client::absence::Absence;
use luna_client::attach::Image;
use luna_client::daemon;
use luna_client::failure::one_line;
use luna_client::refusal::Refusal;
use luna_control::reply::FailureKind;
use luna_inventory::kubernetes::IMAGE_NAME;
use luna_sys::mapper::split_number;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3);

/// An attachment of the driver whose device is mounted nowhere.
struct Unmounted {
    id: ImageId,
    image: Image,
}

/// `file` is the path that the image had when it was attached.
fn id_of(config: &Config, label: &str, file: &str) -> Option<ImageId> {
    let [directory, _namespace, name, IMAGE_NAME] = file.split('/').collect::<Vec<_>>()[..] else { return None };
    ImageId::parse(&format!("{label}/{name}")).filter(|_| directory == config.directory)
}

fn find_unmounted(config: &Config, label: &str) -> Result<Vec<Unmounted>> {
    let Some(mount) = mount_of(config, label)? else { return Ok(Vec::new()) };
    let status = match daemon::status(&mount.dir) {
        // Any other daemon that does not answer may still hold its locks.
        Err(error) if Absence::of(&error) == Some(Absence::Exited) => return Ok(Vec::new()),
        reply => reply?,
    };
    let mounted = target::mounted_devices()?;
    let mut found = Vec::new();
    for disk in status.disks.iter().filter(|disk| admission::is_ours(disk)) {
        let Some(id) = id_of(config, label, &disk.file) else { continue };
        let node = if_exists(Path::new(&disk.device).metadata())?;
        if node.is_none_or(|node| !mounted.contains(&split_number(node.rdev()))) {
            found.push(Unmounted { id, image: Image::of_attachment(&mount.dir, disk).context("the device has an unknown kind of name")? });
        }
    }
    Ok(found)
}

/// The caller has the turn of this image.
pub(super) fn detach_if_unused(config: &Config, id: &ImageId) -> Result<()> {
    for unmounted in find_unmounted(config, id.label())?.iter().filter(|unmounted| unmounted.id == *id) {
        match unmounted.image.detach() {
            Err(error) if Refusal::kind_of(&error) == Some(FailureKind::NotAttached) => {}
            detached => detached.with_context(|| format!("cannot detach {id}"))?,
        }
    }
    Ok(())
}

/// Runs as long as the node plugin does. It acts only on what it finds twice, so that it does not take the turn of the kubelet's own calls.
pub(crate) fn sweep(config: &Config, workers: &Workers) -> ! {
    let mut suspects = BTreeSet::new();
    loop {
        std::thread::sleep(SWEEP_INTERVAL);
        // The kubelet's calls report a volume that is not available.
        let found = labels(config).into_iter().flatten().flat_map(|label| find_unmounted(config, &label).unwrap_or_default());
        let found: BTreeSet<ImageId> = found.map(|unmounted| unmounted.id).collect();
        for id in found.intersection(&suspects) {
            let Ok(_turn) = workers.take_turn(id.to_string()) else { continue };
            if let Err(error) = detach_if_unused(config, id)
                && Refusal::kind_of(&error) != Some(FailureKind::InUse)
            {
                tracing::warn!("{}", one_line(&error));
            }
        }
        suspects = &found - &suspects;
    }
}

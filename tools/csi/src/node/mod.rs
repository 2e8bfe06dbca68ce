//! The Node service. The host's daemon attaches and locks an image, and the driver only mounts its device where the kubelet wants it.
//!
//! Invariant: an image is attached before its first target is mounted, and detached only after the last one is gone.

mod admission;
mod holder;
pub(crate) mod release;
mod target;

use crate::access::Access;
use crate::config::Config;
use crate::error::{coded, require};
use crate::ext4;
use crate::id::ImageId;
use crate::parameters::ObjectName;
use crate::placement;
use crate::protocol::node::{ExpandRequest, ExpandResponse, PublishRequest, PublishedVolume, StatsResponse};
use crate::store::Store;
use admission::Admission;
use anyhow::{Context, Result, ensure};
use luna_client::attach::Image;
use luna_control::command::AttachOptions;
use release::detach_if_unused;
use std::path::PathBuf;
use target::{Published, Target};

pub(crate) fn publish(config: &Config, request: &PublishRequest) -> Result<()> {
    let target = Target::parse(&request.target_path)?;
    let capability = request.volume_capability.as_ref().with_context(|| coded!(InvalidArgument, "the request has no volume capability"))?;
    let mut access = Access::parse(capability)?;
    let mut options = capability.mount.as_ref().map_or_default(|mount| ext4::split_options(&mount.mount_flags));
    // The container runtime keeps only a pod with `readOnly` from writing to a device, whatever the access mode of its claim.
    options.extend((request.readonly || access.is_read_only && access.has_file_system).then(|| "ro".to_owned()));
    access.is_read_only = options.iter().any(|option| option == "ro");
    let id = ImageId::of_existing(&request.volume_id)?;
    Store::with(config, id.label(), |store| {
        let path = match ObjectName::parse(&request.volume_context, "pod.")? {
            Some(pod) => placement::follow_pod(store, &id, &pod.namespace)?,
            None => store.image(&id)?,
        };
        ensure!(
            path.metadata()?.len().is_multiple_of(512),
            coded!(FailedPrecondition, "{id} does not end at a sector boundary; convert it to a raw image with 'luna import'")
        );
        let image = Image::find(&path)?;
        if target.published()?.is_none() {
            // An interrupted call may have left the lock of another pod. If the device is in use, that lock decides.
            let _ = detach_if_unused(config, &id);
            let attachment = image.attachment()?;
            let admission = Admission::plan(config, request, access, &image, attachment.as_ref())?;
            let device = attach(&image, &id, admission.options.clone())?;
            let cleared = if attachment.is_none() { target::unbind_predecessors(&device) } else { Ok(()) };
            let admitted = cleared.and_then(|()| admission.confirm(&image));
            let mounted =
                admitted.and_then(|()| if access.has_file_system { target.mount(&device, &options) } else { target.bind(&device) });
            if let Err(error) = mounted {
                // After a final error, the kubelet does not unpublish.
                let undone = target.remove().and_then(|()| detach_if_unused(config, &id));
                return undone.with_context(|| coded!(Unavailable, "{error:#}")).and(Err(error));
            }
        }
        finish_publishing(&image, &id, &target, access)
    })
}

fn attach(image: &Image, id: &ImageId, options: AttachOptions) -> Result<PathBuf> {
    let device = image.attach(options).with_context(|| format!("cannot attach {id}"))?;
    if let Some(warning) = &device.warning {
        tracing::info!("{id}: {warning}");
    }
    Ok(device.device.into())
}

/// Checks what this call or an earlier one has mounted.
fn finish_publishing(image: &Image, id: &ImageId, target: &Target, access: Access) -> Result<()> {
    let published = target.published()?.context("the target has just been unmounted")?;
    let device = live_device(&published, image)?;
    let is_same =
        published.has_file_system == access.has_file_system && (!access.has_file_system || published.is_read_only == access.is_read_only);
    ensure!(is_same, coded!(AlreadyExists, "{id} is already published there in another mode"));
    // A clone may be larger than its source. The kernel refuses to grow a damaged file system, which must not keep a pod from its data.
    if let Err(error) = published.grow_file_system(&device) {
        tracing::warn!("{id} is mounted with less than its full size: {error:#}");
    }
    Ok(())
}

/// The current device of an image, if a target has it.
fn live_device(published: &Published, image: &Image) -> Result<PathBuf> {
    let device = image.attachment()?.map(|disk| PathBuf::from(disk.device)).filter(|device| published.has(device));
    device.context("the target has another device, as after a crash of Luna's daemon; delete the pod")
}

/// Succeeds even if the mount is missing or dead, so that its pods can be deleted. Their locks have ended with the daemon.
pub(crate) fn unpublish(config: &Config, request: &PublishedVolume) -> Result<()> {
    require("volume ID", &request.volume_id)?;
    let target = Target::parse(&request.path)?;
    target.remove()?;
    ImageId::parse(&request.volume_id).map_or(Ok(()), |id| detach_if_unused(config, &id))
}

fn find_published(volume_id: &str, path: &str) -> Result<(ImageId, Published)> {
    require("volume path", path)?;
    let id = ImageId::of_existing(volume_id)?;
    let published = Target::parse(path).map_or(Ok(None), |target| target.published())?;
    Ok((id, published.with_context(|| coded!(NotFound, "{volume_id} is not published on {path}"))?))
}

pub(crate) fn expand(config: &Config, request: &ExpandRequest) -> Result<ExpandResponse> {
    let (id, published) = find_published(&request.volume_id, &request.volume_path)?;
    Store::with(config, id.label(), |store| {
        let image = Image::find(&store.image(&id)?)?;
        let device = live_device(&published, &image)?;
        let capacity_bytes = image.attach(AttachOptions::default())?.bytes.cast_signed();
        let required_bytes = request.capacity_range.as_ref().map_or(0, |range| range.required_bytes);
        ensure!(capacity_bytes >= required_bytes, coded!(OutOfRange, "{id} has only {capacity_bytes} bytes, not {required_bytes}"));
        published.grow_file_system(&device)?;
        Ok(ExpandResponse { capacity_bytes })
    })
}

/// Needs neither the daemon nor the LUN, because the kubelet asks for each volume every minute.
pub(crate) fn statistics(_config: &Config, request: &PublishedVolume) -> Result<StatsResponse> {
    let (_, published) = find_published(&request.volume_id, &request.path)?;
    Ok(StatsResponse { usage: published.usage()? })
}

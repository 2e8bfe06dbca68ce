//! The calls that grow an image, or only ask about images.

use super::size::SizeRange;
use crate::access::Access;
use crate::config::Config;
use crate::error::{coded, require};
use crate::id::ImageId;
use crate::lock::NameLock;
use crate::parameters::Parameters;
use crate::protocol::controller::{
    CapacityRequest, CapacityResponse, Confirmed, ExpandRequest, ExpandResponse, ValidateRequest, ValidateResponse,
};
use crate::store::{Store, only_label};
use anyhow::{Context, Result, ensure};
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_inventory::kubernetes::Record;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

/// Never shrinks the image.
pub(crate) fn expand(config: &Config, request: &ExpandRequest) -> Result<ExpandResponse> {
    ensure!(request.capacity_range.is_some(), coded!(InvalidArgument, "the request has no capacity range"));
    let sizes = SizeRange::parse(request.capacity_range.as_ref())?;
    let id = ImageId::of_existing(&request.volume_id)?;
    Store::with(config, id.label(), |store| {
        let _lock = NameLock::take(store, id.name())?;
        let file = File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_DIRECT).open(store.image(&id)?);
        let file = file.with_context(|| format!("cannot open {id}"))?;
        let old_bytes = file.metadata()?.len();
        let bytes = sizes.fit(old_bytes)?;
        if bytes > old_bytes {
            held_locks::require_those_of_thread()?;
            file.set_len(bytes).with_context(|| format!("cannot grow {id} to {bytes} bytes"))?;
        }
        file.sync_all()?;
        Ok(ExpandResponse { capacity_bytes: bytes.cast_signed(), node_expansion_required: true })
    })
}

pub(crate) fn validate(config: &Config, request: &ValidateRequest) -> Result<ValidateResponse> {
    require("volume ID", &request.volume_id)?;
    ensure!(!request.volume_capabilities.is_empty(), coded!(InvalidArgument, "the request has no volume capability"));
    let id = ImageId::of_existing(&request.volume_id)?;
    let record = Store::with(config, id.label(), |store| Ok(Record::read(&store.image(&id)?)?))?;
    Ok(match confirm(request.clone(), record) {
        Ok(confirmed) => ValidateResponse { confirmed: Some(confirmed), message: String::new() },
        Err(error) => ValidateResponse { confirmed: None, message: one_line(&error) },
    })
}

fn confirm(request: ValidateRequest, record: Option<Record>) -> Result<Confirmed> {
    let ValidateRequest { volume_context, volume_capabilities, parameters, .. } = request;
    let access = Access::widest(&volume_capabilities)?;
    ensure!(!access.has_file_system || record.is_none_or(|record| record.has_file_system), "the image was created without a file system");
    Parameters::parse(&volume_context)?;
    Parameters::parse(&parameters)?;
    Ok(Confirmed { volume_context, volume_capabilities, parameters })
}

pub(crate) fn capacity(config: &Config, request: &CapacityRequest) -> Result<CapacityResponse> {
    let label = Parameters::parse(&request.parameters)?.label.map_or_else(|| only_label(config), Ok)?;
    Ok(CapacityResponse { available_capacity: Store::with(config, &label, Store::available_bytes)?.cast_signed() })
}

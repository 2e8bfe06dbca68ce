//! `CreateVolume`: an empty image, or a clone of an image or a snapshot.

use super::draft::Draft;
use super::size::SizeRange;
use crate::access::{Access, Sharing};
use crate::config::Config;
use crate::error::{coded, require};
use crate::ext4;
use crate::id::{ImageId, SnapshotId};
use crate::lock::NameLock;
use crate::parameters::{ObjectName, Parameters};
use crate::protocol::controller::{ContentSource, CreateVolumeRequest, CreateVolumeResponse, Volume};
use crate::store::{Store, only_label};
use anyhow::{Context, Result, bail, ensure};
use luna_client::local_time::now_ms;
use luna_client::qos::limit_of;
use luna_client::snapshots::new_file::NewKind;
use luna_format::attribute::{LIMIT, Limit, SHARED};
use luna_inventory::kubernetes::{IMAGE_NAME, Record};
use rustix::fs::{XattrFlags, fsetxattr};
use std::path::{Path, PathBuf};

/// The directory for requests that name no claim. No Kubernetes namespace can have this name.
const NO_NAMESPACE: &str = "_";

/// The image or snapshot to clone.
struct Origin {
    id: String,
    image: ImageId,
    file_name: String,
}

/// A checked request.
struct NewImage {
    id: ImageId,
    claim: Option<ObjectName>,
    access: Access,
    sizes: SizeRange,
    parameters: Parameters,
    origin: Option<Origin>,
}

pub(crate) fn create(config: &Config, request: &CreateVolumeRequest) -> Result<CreateVolumeResponse> {
    let image = NewImage::parse(config, request)?;
    let bytes = Store::with(config, image.id.label(), |store| {
        let _lock = NameLock::take(store, image.id.name())?;
        let bytes = match store.file_of(&image.id, IMAGE_NAME)? {
            Some(existing) => image.compare_with(&existing)?,
            None => image.create_in(store)?,
        };
        store.sync()?;
        Ok(bytes)
    })?;
    let volume = Volume {
        capacity_bytes: bytes.cast_signed(),
        volume_id: image.id.to_string(),
        volume_context: image.parameters.volume_context(),
        content_source: request.volume_content_source.clone(),
    };
    Ok(CreateVolumeResponse { volume: Some(volume) })
}

impl Origin {
    fn parse(source: &ContentSource) -> Result<Self> {
        match (&source.volume, &source.snapshot) {
            (Some(image), None) => Ok(Self { id: image.id.clone(), image: ImageId::of_existing(&image.id)?, file_name: IMAGE_NAME.into() }),
            (None, Some(snapshot)) => {
                let id = SnapshotId::parse(&snapshot.id);
                let id =
                    id.with_context(|| coded!(NotFound, "a snapshot ID has the form LABEL/NAME@SNAPSHOT, unlike '{}'", snapshot.id))?;
                Ok(Self { id: id.to_string(), image: id.image().clone(), file_name: id.file_name() })
            }
            _ => bail!(coded!(InvalidArgument, "the content source must be either a volume or a snapshot")),
        }
    }

    fn path(&self, store: &Store) -> Result<PathBuf> {
        store.file_of(&self.image, &self.file_name)?.with_context(|| coded!(NotFound, "the source {} does not exist", self.id))
    }
}

impl NewImage {
    fn parse(config: &Config, request: &CreateVolumeRequest) -> Result<Self> {
        require("name", &request.name)?;
        ensure!(request.mutable_parameters.is_empty(), coded!(InvalidArgument, "volume attributes classes are not supported"));
        let access = Access::widest(&request.volume_capabilities)?;
        let sizes = SizeRange::parse(request.capacity_range.as_ref())?;
        let parameters = Parameters::parse(&request.parameters)?;
        let claim = ObjectName::parse(&request.parameters, "pvc/")?;
        let origin = request.volume_content_source.as_ref().map(Origin::parse).transpose()?;
        let origin_label = origin.as_ref().map(|origin| origin.image.label().to_owned());
        let label = parameters.label.clone().or(origin_label.clone()).map_or_else(|| only_label(config), Ok)?;
        if let Some(other) = origin_label.filter(|other| *other != label) {
            bail!(coded!(
                InvalidArgument,
                "the source is on the Luna volume {other}, not on {label}; use a storage class for {other}, or CDI's 'cloneStrategy: copy'"
            ));
        }
        Ok(Self { id: ImageId::for_name(&label, &request.name)?, claim, access, sizes, parameters, origin })
    }

    fn record(&self, created_ms: i64) -> Record {
        Record {
            claim: self.claim.as_ref().map(ToString::to_string),
            source: self.origin.as_ref().map(|origin| origin.id.clone()),
            has_file_system: self.access.has_file_system,
            created_ms,
            follows_claim: true,
        }
    }

    /// Returns the size of the image, if the same request has created it.
    fn compare_with(&self, existing: &Path) -> Result<u64> {
        let bytes = existing.metadata()?.len();
        let is_same =
            Record::read(existing)?.is_some_and(|record| self.record(record.created_ms) == Record { follows_claim: true, ..record });
        ensure!(
            is_same && self.sizes.contains(bytes) && limit_of(existing)? == self.parameters.limit,
            coded!(AlreadyExists, "{} already exists, with another size, source, mode, limit or claim", self.id)
        );
        Ok(bytes)
    }

    fn create_in(&self, store: &Store) -> Result<u64> {
        let source = self.origin.as_ref().map(|origin| origin.path(store)).transpose()?;
        let namespace = store.dir.join(self.claim.as_ref().map_or(NO_NAMESPACE, |claim| &claim.namespace));
        store.create_directory(&namespace)?;
        let dir = store.directory_of(&self.id)?.unwrap_or_else(|| namespace.join(self.id.name()));
        store.create_directory(&dir)?;
        // After a final error, no `DeleteVolume` follows.
        self.write(&dir, source.as_deref()).inspect_err(|_| _ = std::fs::remove_dir(&dir))
    }

    fn write(&self, dir: &Path, source: Option<&Path>) -> Result<u64> {
        let draft = Draft::create(dir)?;
        let bytes = if let Some(source) = source {
            draft.fill(NewKind::Clone, source)?;
            self.sizes.fit(draft.file.metadata()?.len())?
        } else {
            self.sizes.or_default().fit(if self.access.has_file_system { ext4::MIN_BYTES } else { 0 })?
        };
        draft.file.set_len(bytes).with_context(|| format!("cannot create an image of {bytes} bytes"))?;
        if self.access.has_file_system && source.is_none() {
            ext4::format(&draft.path)?;
        } else if self.access.has_file_system {
            ensure!(ext4::is_in(&draft.file)?, coded!(InvalidArgument, "the source has no ext4 file system; use 'volumeMode: Block'"));
        }
        self.record(now_ms()).write(&draft.path)?;
        if self.parameters.limit != Limit::default() {
            fsetxattr(&draft.file, LIMIT, self.parameters.limit.to_string().as_bytes(), XattrFlags::empty())
                .context("cannot set the limit")?;
        }
        if self.access.sharing == Sharing::ManyNodes && self.parameters.has_many_writers {
            fsetxattr(&draft.file, SHARED, b"1", XattrFlags::empty())?;
        }
        draft.file.sync_all()?;
        draft.publish(&dir.join(IMAGE_NAME))?;
        Ok(bytes)
    }
}

//! Creates, deletes and lists snapshots. A snapshot stays in the directory of its image, even after that is deleted.

use super::delete::{remove_file, remove_if_empty};
use super::draft::Draft;
use crate::config::Config;
use crate::error::{coded, if_exists, require};
use crate::id::{ImageId, SnapshotId};
use crate::lock::NameLock;
use crate::parameters::{ObjectName, RESERVED_PREFIX};
use crate::protocol::Reference;
use crate::protocol::controller::{CreateSnapshotRequest, ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, SnapshotEntry, Timestamp};
use crate::store::{Store, labels, regular_file, subdirectories};
use anyhow::{Context, Result, bail, ensure};
use luna_client::concurrent;
use luna_client::escape::escaped;
use luna_client::local_time::now_ms;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::NewKind;
use luna_inventory::kubernetes::{IMAGE_NAME, Record};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Keeps a reply below the 4 MiB that gRPC clients accept.
const MAX_PAGE_ENTRIES: usize = 10_000;

pub(crate) fn create(config: &Config, request: &CreateSnapshotRequest) -> Result<SnapshotEntry> {
    require("name", &request.name)?;
    if let Some(key) = request.parameters.keys().find(|key| !key.starts_with(RESERVED_PREFIX)) {
        bail!(coded!(InvalidArgument, "a snapshot class takes no parameters; remove '{key}'"));
    }
    let claim = ObjectName::parse(&request.parameters, "volumesnapshot/")?.map(|name| name.to_string());
    let id = SnapshotId::for_name(ImageId::of_existing(&request.source_volume_id)?, &request.name);
    let file_name = id.file_name();
    Store::with(config, id.image().label(), |store| {
        let _name_lock = NameLock::take(store, &file_name)?;
        let _image_lock = NameLock::take(store, id.image().name())?;
        let path = if let Some(existing) = store.file_of(id.image(), &file_name)? {
            ensure!(Record::read(&existing)?.is_some(), coded!(AlreadyExists, "{id} exists, but the driver has not created it"));
            existing
        } else {
            let image = store.image(id.image())?;
            let dir = dir_of(&image);
            require_new_name(dir_of(dir), &file_name)?;
            let draft = Draft::create(dir)?;
            Record { claim, created_ms: now_ms(), ..Record::default() }.write(&draft.path)?;
            draft.fill(NewKind::Snapshot, &image)?;
            draft.publish(&dir.join(&file_name))?;
            dir.join(&file_name)
        };
        store.sync()?;
        describe(&id, &path)?.with_context(|| format!("{id} has just been deleted"))
    })
}

/// A VolumeSnapshot is in the namespace of its claim, so no other namespace can have its name.
fn require_new_name(namespace: &Path, file_name: &str) -> Result<()> {
    let check = |image: String| {
        let is_new = if_exists(namespace.join(&image).join(file_name).symlink_metadata())?.is_none();
        ensure!(is_new, coded!(AlreadyExists, "a snapshot of {image} already has this name"));
        Ok(())
    };
    concurrent::map(subdirectories(namespace)?, check).into_iter().collect()
}

/// `None` if the file does not exist, or is not a snapshot.
fn describe(id: &SnapshotId, path: &Path) -> Result<Option<SnapshotEntry>> {
    let Some(metadata) = regular_file(path)? else { return Ok(None) };
    let created_ms = match if_exists(Record::read(path))? {
        Some(Some(record)) => record.created_ms,
        Some(None) if is_snapshot(path)? => metadata.ctime().saturating_mul(1000),
        _ => return Ok(None),
    };
    let snapshot = Snapshot {
        // CDI restores into a claim of this size, so it must not be the space in use.
        size_bytes: metadata.len().cast_signed(),
        snapshot_id: id.to_string(),
        source_volume_id: id.image().to_string(),
        creation_time: Some(Timestamp { seconds: created_ms.div_euclid(1000), nanos: created_ms.rem_euclid(1000) as i32 * 1_000_000 }),
        ready_to_use: true,
    };
    Ok(Some(SnapshotEntry { snapshot: Some(snapshot) }))
}

pub(crate) fn delete(config: &Config, request: &Reference) -> Result<()> {
    require("snapshot ID", &request.id)?;
    let Some(id) = SnapshotId::parse(&request.id) else { return Ok(()) };
    Store::with(config, id.image().label(), |store| {
        let _lock = NameLock::take(store, id.image().name())?;
        if let Some(dir) = store.directory_of(id.image())? {
            let path = dir.join(id.file_name());
            if regular_file(&path)?.is_some() {
                ensure!(is_snapshot(&path)?, coded!(FailedPrecondition, "{} is not a snapshot; move it away", escaped(&path)));
                remove_file(&path)?;
            }
            remove_if_empty(&dir)?;
        }
        store.sync()
    })
}

/// A part of the list, which is ordered by label, image and name. Its token is the last ID, which stays valid if that snapshot is deleted.
struct Page {
    after: Option<SnapshotId>,
    max_entries: usize,
    reply: ListSnapshotsResponse,
}

impl Page {
    fn is_complete(&self) -> bool {
        !self.reply.next_token.is_empty()
    }

    fn add(&mut self, id: SnapshotId, path: &Path) -> Result<()> {
        if self.is_complete() || self.after.as_ref().is_some_and(|after| id <= *after) {
            return Ok(());
        }
        let Some(entry) = describe(&id, path)? else { return Ok(()) };
        match &self.after {
            Some(last) if self.reply.entries.len() == self.max_entries => self.reply.next_token = last.to_string(),
            _ => self.reply.entries.push(entry),
        }
        self.after = Some(id);
        Ok(())
    }

    fn add_image(&mut self, image: &ImageId, dir: &Path) -> Result<()> {
        if self.is_complete() || self.after.as_ref().is_some_and(|after| image < after.image()) {
            return Ok(());
        }
        let mut ids = Vec::new();
        for entry in if_exists(dir.read_dir())?.into_iter().flatten() {
            let entry = entry?;
            let name = entry.file_name();
            let suffix = name.to_str().and_then(|name| name.strip_prefix(IMAGE_NAME)?.strip_prefix('@'));
            if entry.file_type()?.is_file() {
                ids.extend(suffix.and_then(|suffix| SnapshotId::parse(&format!("{image}@{suffix}"))));
            }
        }
        ids.sort();
        ids.into_iter().try_for_each(|id| self.add(id.clone(), &dir.join(id.file_name())))
    }

    fn add_volume(&mut self, store: &Store, label: &str) -> Result<()> {
        let mut images = Vec::new();
        for namespace in subdirectories(&store.dir)?.into_iter().map(|name| store.dir.join(name)) {
            let names = subdirectories(&namespace)?.into_iter();
            images.extend(names.filter_map(|name| Some((ImageId::parse(&format!("{label}/{name}"))?, namespace.join(name)))));
        }
        images.sort();
        images.iter().try_for_each(|(image, dir)| self.add_image(image, dir))
    }
}

/// Includes the snapshots that `luna snapshot` has taken, so that they can be imported as VolumeSnapshots.
pub(crate) fn list(config: &Config, request: &ListSnapshotsRequest) -> Result<ListSnapshotsResponse> {
    let max_entries = usize::try_from(request.max_entries).with_context(|| coded!(InvalidArgument, "max_entries is negative"))?;
    let max_entries = if max_entries == 0 { MAX_PAGE_ENTRIES } else { max_entries.min(MAX_PAGE_ENTRIES) };
    let after = SnapshotId::parse(&request.starting_token);
    ensure!(after.is_some() || request.starting_token.is_empty(), coded!(Aborted, "the starting token is not valid"));
    let mut page = Page { after, max_entries, reply: ListSnapshotsResponse::default() };
    let source = &request.source_volume_id;
    if !request.snapshot_id.is_empty() {
        if let Some(id) = SnapshotId::parse(&request.snapshot_id).filter(|id| source.is_empty() || id.image().to_string() == *source) {
            let add = |store: &Store| store.file_of(id.image(), &id.file_name())?.map_or(Ok(()), |path| page.add(id.clone(), &path));
            Store::with(config, id.image().label(), add)?;
        }
    } else if let Some(image) = ImageId::parse(source) {
        Store::with(config, image.label(), |store| store.directory_of(&image)?.map_or(Ok(()), |dir| page.add_image(&image, &dir)))?;
    } else if source.is_empty() {
        labels(config)?.iter().try_for_each(|label| Store::with(config, label, |store| page.add_volume(store, label)))?;
    }
    Ok(page.reply)
}

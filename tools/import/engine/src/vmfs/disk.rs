//! One virtual disk of a VM: its descriptor, its flat file, and whether they are safe to import.
//!
//! Invariant: a [`Disk`] was read while no ESXi host had it open, and its [`Stamp`] changes whenever a host writes to it.

use super::{old_lun::OldDatastore, text::printable};
use luna_descriptors::text;
use luna_descriptors::vmdk::{self, Descriptor};
use luna_vmfs::{Error, Extent, File, Kind};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::{fmt, hash::Hasher};

/// Why a disk cannot be imported. The strings are file names unless noted otherwise.
#[derive(Debug)]
pub(super) enum Obstacle {
    InUse(String),
    Snapshots,
    /// The verdict on the descriptor, which is the same for every way of import.
    Descriptor(String, vmdk::Obstacle),
    Elsewhere(String),
    Missing(String),
    /// The file is damaged or unsupported. The second string is the reason.
    Uncertain(String, String),
    /// A read from the LUN failed. The string is the error message.
    Unreadable(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&match self {
            Self::InUse(file) => format!(
                "is in use: an ESXi host has {file} open; shut down the VM in VMware first. If that host has crashed, start and stop the VM once"
            ),
            Self::Snapshots => "has snapshots, or is a linked clone; delete all snapshots in VMware, or make a full clone".into(),
            Self::Descriptor(file, obstacle) => format!("{file} {obstacle}"),
            Self::Elsewhere(file) => format!("{file} is on another datastore; add its LUN: vmfs:LUN,LUN"),
            Self::Missing(file) => format!("{file} does not exist"),
            Self::Uncertain(file, why) => format!("cannot read {file} reliably: {why}; copy it over HTTPS (import.md)"),
            Self::Unreadable(why) => why.clone(),
        }))
    }
}

/// A fingerprint of a disk's state on the datastore. It is stored in migration records, so the field names must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// A hash of the metadata that identifies the disk's content. VMware changes the CID in the descriptor at the first write after
    /// power-on.
    pub(super) content: u64,
    /// The version of the flat file's lock, which increases even if a host only reads.
    pub(super) lock: u64,
    /// The modification time, in seconds since the Unix epoch.
    pub(super) modified: u64,
}

#[derive(Debug)]
pub(super) struct Disk {
    /// The path of the descriptor, in the form `/vmfs/volumes/UUID/...`.
    pub(super) path: String,
    pub(super) bytes: u64,
    pub(super) extents: Vec<Extent>,
    pub(super) stamp: Stamp,
}

/// A directory: the datastore, and the path from its root.
type Dir<'a> = (&'a OldDatastore<'a>, &'a str);

/// Resolves `name` relative to `dir`, and returns its datastore and its path components.
fn resolve<'a>(stores: &'a [OldDatastore<'a>], (here, dir): Dir<'a>, name: &'a str) -> Option<(&'a OldDatastore<'a>, Vec<&'a str>)> {
    let (store, dir, name) = match name.strip_prefix("/vmfs/volumes/").and_then(|rest| rest.split_once('/')) {
        // Labels need not be unique.
        Some((id, rest)) => match stores.iter().filter(|store| store.uuid() == id || store.label() == id).collect::<Vec<_>>()[..] {
            [store] => (store, "", rest),
            _ => return None,
        },
        None if name.starts_with('/') => return None,
        None => (here, dir, name),
    };
    let mut parts = Vec::new();
    for part in dir.split('/').chain(name.split('/')) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            _ => parts.push(part),
        }
    }
    Some((store, parts))
}

pub(super) fn find(store: &OldDatastore<'_>, parts: &[&str]) -> luna_vmfs::Result<Option<File>> {
    let mut file = store.root()?;
    for part in parts {
        let entries = if file.kind == Kind::Directory { store.entries(&file)? } else { Vec::new() };
        let Some(entry) = entries.iter().find(|entry| entry.name == *part) else { return Ok(None) };
        file = store.file(entry)?;
    }
    Ok(Some(file))
}

impl Disk {
    /// Reads the disk whose descriptor is `name`, relative to `dir`.
    pub(super) fn read(stores: &[OldDatastore<'_>], dir: Dir<'_>, name: &str) -> Result<Self, Obstacle> {
        let short = || name.rsplit('/').next().unwrap_or(name).to_owned();
        let uncertain = |why: String| Obstacle::Uncertain(short(), why);
        let failed = |e: Error| if matches!(e, Error::Io { .. }) { Obstacle::Unreadable(e.to_string()) } else { uncertain(e.to_string()) };
        let open = |dir: Dir<'_>, name: &str| {
            let (store, parts) = resolve(stores, dir, name).ok_or_else(|| Obstacle::Elsewhere(name.into()))?;
            let file = find(store, &parts).map_err(failed)?.ok_or_else(|| Obstacle::Missing(name.into()))?;
            let index = stores.iter().position(|other| std::ptr::eq(other, store)).unwrap_or(0);
            if file.lock.is_held { Err(Obstacle::InUse(short())) } else { Ok((&stores[index], parts.join("/"), file)) }
        };
        let (store, path, descriptor) = open(dir, name)?;
        let bytes = store.read(&descriptor).map_err(failed)?;
        let parsed = Descriptor::parse(&bytes);
        let declared = &parsed.extents;
        let own = (store, path.rsplit_once('/').map_or("", |(dir, _)| dir));
        let [vmdk::Extent { file: Some(data_name), .. }] = &declared[..] else {
            let why = format!("its descriptor names {} files instead of one", declared.len());
            return Err(obstacle(&parsed, &short()).unwrap_or_else(|| uncertain(why)));
        };
        let (data_store, _, data) = match (open(own, data_name), obstacle(&parsed, &short())) {
            (Err(in_use @ Obstacle::InUse(_)), _) => return Err(in_use),
            (_, Some(obstacle)) => return Err(obstacle),
            (Ok((_, _, data)), _) if data.kind == Kind::Mapping => {
                return Err(Obstacle::Descriptor(short(), vmdk::Obstacle::DeviceMapping));
            }
            (opened, None) => opened?,
        };
        if data.kind != Kind::Regular
            || !declared[0].is_flat()
            || declared[0].offset != 0
            || declared[0].bytes != data.bytes
            || data.bytes == 0
        {
            return Err(uncertain(format!("its descriptor does not match its flat file of {} bytes", data.bytes)));
        }
        let extents = data_store.extents(&data).map_err(failed)?;
        // An ESXi host may have opened the file while its block map was being read.
        let (_, _, reread) = open(own, data_name)?;
        if reread.lock != data.lock {
            return Err(Obstacle::InUse(short()));
        }
        let content = hash(data_store.uuid(), &text::decode(&bytes).text, &data, &extents);
        let stamp = Stamp { content, lock: data.lock.version, modified: data.modified.max(descriptor.modified) };
        Ok(Self { path: format!("/vmfs/volumes/{}/{path}", store.uuid()), bytes: data.bytes, extents, stamp })
    }

    /// The size of the ranges that have been written.
    pub(super) fn data_bytes(&self) -> u64 {
        written(&self.extents)
    }

    /// The space that a copy is expected to need. A fully written disk may be mostly zeros, which take no space, so it counts as 0.
    pub(super) fn needed_bytes(&self) -> u64 {
        Some(self.data_bytes()).filter(|data| *data < self.bytes).unwrap_or(0)
    }
}

fn written(extents: &[Extent]) -> u64 {
    extents.iter().filter(|extent| extent.location.is_some()).map(|extent| extent.bytes).sum()
}

/// Checks the descriptor of the disk `name` for features that prevent an import.
fn obstacle(descriptor: &Descriptor, name: &str) -> Option<Obstacle> {
    if descriptor.is_delta() {
        return Some(Obstacle::Snapshots);
    }
    if let Err(obstacle) = descriptor.judge() {
        return Some(Obstacle::Descriptor(name.into(), obstacle));
    }
    let why = "its descriptor has no version, or does not say whether it has a parent";
    (!descriptor.has_full_header()).then(|| Obstacle::Uncertain(name.into(), why.into()))
}

/// Computes [`Stamp::content`]. Device names contain this hash, so it must be the same on all hosts and in all releases. It does not depend
/// on the order or the partitioning of the LUNs.
fn hash(store: &str, text: &str, data: &File, extents: &[Extent]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write([store, text].concat().as_bytes());
    [data.id.address, data.id.generation, data.bytes, data.modified, written(extents)]
        .iter()
        .for_each(|number| hasher.write(&number.to_le_bytes()));
    hasher.finish()
}

/// What has happened to a disk in VMware since its [`Stamp`] was taken.
pub(super) enum Change {
    /// A host has had it open, but there is no sign of a write.
    Opened(String),
    /// The disk was written, is in use, or no longer exists.
    Changed(String),
    /// The disk's LUN was not specified, or is unreachable.
    Unknown(String),
}

impl Change {
    pub(super) fn into_text(self) -> String {
        let (Self::Opened(text) | Self::Changed(text) | Self::Unknown(text)) = self;
        text
    }
}

/// The result of [`compare`].
pub(super) struct Comparison {
    /// `None` if the disk is untouched.
    pub(super) change: Option<Change>,
    /// The disk in its current state, if it can be read.
    pub(super) disk: Option<Disk>,
}

/// Compares the disk at `path`, a [`Disk::path`], with an earlier `stamp`.
pub(super) fn compare(stores: &[OldDatastore<'_>], path: &str, stamp: &Stamp) -> Comparison {
    let unreadable = |change| Comparison { change: Some(change), disk: None };
    let name = printable(path.rsplit('/').next().unwrap_or(path));
    let now = match stores.first().ok_or(Obstacle::Elsewhere(path.into())).and_then(|first| Disk::read(stores, (first, ""), path)) {
        Ok(now) => now,
        Err(Obstacle::InUse(_)) => {
            return unreadable(Change::Changed(format!("the VM was started in VMware: a host has {name} open")));
        }
        Err(Obstacle::Snapshots) => return unreadable(Change::Changed(format!("a snapshot of {name} was taken in VMware"))),
        Err(other @ (Obstacle::Elsewhere(_) | Obstacle::Unreadable(_))) => return unreadable(Change::Unknown(other.to_string())),
        Err(other) => return unreadable(Change::Changed(other.to_string())),
    };
    let time = jiff::Timestamp::from_second(now.stamp.modified as i64).unwrap_or_default().to_zoned_datetime(jiff::tz::TimeZone::system());
    let change = if now.stamp.content != stamp.content {
        Some(Change::Changed(format!("the VM was started or changed in VMware: {name} was written at {}", time.strftime("%F %R"))))
    } else {
        (now.stamp.lock != stamp.lock)
            .then(|| Change::Opened(format!("an ESXi host has opened {name} in the meantime, to start or back up the VM")))
    };
    Comparison { change, disk: Some(now) }
}

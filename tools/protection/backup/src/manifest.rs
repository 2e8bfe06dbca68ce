//! What one backup consists of. It is stored as `NAME.json` beside the exports.

use super::settings::{FileSettings, QuotaLimits};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::rights::Rights;
use luna_guests::owners::Sighting;
use luna_inventory::links;
use luna_inventory::vm_files::{FileId, Role, Usage};
use luna_inventory::vms::GuestNumber;
use luna_inventory::vms::description::DESCRIPTION_SUFFIX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

pub(crate) const FORMAT: u32 = 1;
/// A day in milliseconds.
pub(crate) const DAY_MS: i64 = 86_400_000;

/// One backup of a VM.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// Changes if an earlier release would misread the file.
    pub format: u32,
    /// `SEQUENCE-TIME`. Only the sequence number orders the backups, because a clock can be wrong.
    pub name: String,
    /// When the snapshots were taken.
    pub time_ms: i64,
    /// The UUID of the volume.
    pub volume: String,
    /// The VM's directory, or its first image, relative to the root of the volume.
    pub source: String,
    /// The retention of the set, as long as this is its newest backup.
    pub keep_days: u32,
    /// All show the same instant.
    pub files: Vec<SavedFile>,
    /// Those of the directories above them, by their paths.
    pub directories: BTreeMap<String, Rights>,
    /// A sentence for each file that the VM needs, but the backup lacks.
    pub missing: Vec<String>,
    /// For each of those, the paths of the files that it makes unusable. Earlier releases have not recorded them.
    #[serde(default)]
    pub affected: Vec<BTreeSet<String>>,
    /// The files that were in its CD-ROM and floppy drives, by their paths.
    #[serde(default)]
    pub media: BTreeMap<String, Usage>,
    /// A sentence for each thing that was left out on purpose, or is uncertain.
    #[serde(default)]
    pub notes: Vec<String>,
    /// What its platform calls the VM.
    #[serde(default)]
    pub names: Vec<String>,
    /// What its definition said about its guest. Releases before 0.6.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestFacts>,
    /// Whose backup it is. Releases before 0.7.0 do not record it, so reading a set fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<GuestNumber>,
    /// Its VM, as the other fields describe it.
    #[serde(skip)]
    pub sighting: Sighting,
    /// It was made while a disk was being filled, and a later backup has the result. It never stands for a period.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_premature: bool,
    /// The symbolic links that the VM needs, each with its content.
    #[serde(default)]
    pub links: BTreeMap<String, String>,
    /// Those of the directories, by their paths.
    #[serde(default)]
    pub quotas: BTreeMap<String, QuotaLimits>,
}

/// One file of the VM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedFile {
    /// Relative to the root of the volume.
    pub path: String,
    /// What it is, whatever its name.
    pub id: FileId,
    /// Why the VM needs it.
    pub role: Role,
    /// In bytes.
    pub size: u64,
    /// Who may use it.
    pub rights: Rights,
    /// Its QoS limit, its flags and its extended attributes.
    #[serde(default)]
    pub settings: FileSettings,
    /// Its template, if it has one, and then the full export. The last one is the file to restore.
    pub chain: Vec<Export>,
    /// When all its data was last read, to be exported or to be compared with its backup. Releases before 0.8.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_ms: Option<i64>,
}

impl SavedFile {
    /// The exports up to the full one, on which a differential export builds.
    pub(crate) fn base(&self) -> &[Export] {
        let has_template = self.chain.len() > 1 && self.chain[0].template_key().is_some();
        &self.chain[..self.chain.len().min(1 + usize::from(has_template))]
    }

    /// When all its data was last read. An earlier release has done that for each full export.
    pub(crate) fn last_read_ms(&self) -> i64 {
        self.read_ms.or_else(|| time_of(&self.base().last()?.file)).unwrap_or_default()
    }

    /// The number of backups from the last full or differential export on. A differential one skips the backups after the full one.
    pub(crate) fn cycle_length(&self) -> usize {
        let own = &self.chain[self.base().len().saturating_sub(1)..];
        let sequence = |index: usize| sequence_of(&own.get(index)?.file);
        let has_differential = sequence(0).zip(sequence(1)).is_some_and(|(full, next)| next > full.saturating_add(1));
        own.len() - usize::from(has_differential)
    }
}

/// Which earlier backups a backup needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    /// None.
    Full,
    /// Only a full one.
    Differential,
    /// The previous one.
    Incremental,
}

impl BackupKind {
    /// As the commands print it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Differential => "differential",
            Self::Incremental => "incremental",
        }
    }
}

/// Follows the index of the file in the name of an export that clones share.
const TEMPLATE_TAG: &str = "-template";

/// The name of the template with this key, for the file `index` of a backup.
pub(crate) fn template_name(backup: &str, index: usize, key: &str) -> String {
    format!("{backup}.{index}{TEMPLATE_TAG}.{key}.qcow2")
}

/// The key in a name that [`template_name`] has made.
pub(crate) fn template_key_in(name: &str) -> Option<&str> {
    match name.split('.').collect::<Vec<_>>()[..] {
        [_, index, key, "qcow2"] if index.ends_with(TEMPLATE_TAG) => Some(key),
        _ => None,
    }
}

impl Export {
    /// What identifies its content, if it is a template.
    pub(crate) fn template_key(&self) -> Option<&str> {
        template_key_in(&self.file)
    }
}

/// What a definition said about its guest. It ties the backups that 0.6.0 has made to their owners.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestFacts {
    pub(crate) uuids: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uid: Option<String>,
    pub(crate) is_container: Option<bool>,
    pub(crate) addresses: BTreeSet<String>,
    pub(crate) names: BTreeSet<String>,
    /// See [`Sighting::first_copy`].
    pub(crate) first_copy: u64,
}

/// One qcow2 file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Export {
    /// Relative to the directory of the set.
    pub file: String,
    /// Its length.
    pub bytes: u64,
    /// See [`luna_export::checksum_of`]. The script of earlier releases recorded none.
    pub checksum: Option<String>,
}

impl Manifest {
    /// Refuses paths that would lead out of the set or out of the destination of a restore.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        let manifest: Self = serde_json::from_slice(bytes)?;
        ensure!(manifest.format == FORMAT, "it was written by a newer release of luna");
        ensure!(manifest.keep_days > 0 && !manifest.files.is_empty(), "it is incomplete");
        let is_plain = |path: &str| !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
        for file in &manifest.files {
            let has_chain = !file.chain.is_empty() && file.chain.iter().all(|export| is_plain(&export.file) && !export.file.contains('/'));
            ensure!(is_plain(&file.path) && has_chain, "its entry for {} is invalid", escaped(&file.path));
        }
        for path in manifest.links.keys().chain(manifest.quotas.keys()) {
            ensure!(is_plain(path), "its entry for {} is invalid", escaped(path));
        }
        Ok(manifest)
    }

    /// The name of a libvirt domain or a Kubernetes claim, or that of a Proxmox VE guest, which follows its ID.
    pub fn guest_name(&self) -> Option<&String> {
        if self.is_from_proxmox() { self.names.last() } else { self.names.first() }
    }

    fn is_from_proxmox(&self) -> bool {
        self.definition().is_some_and(|definition| definition.ends_with(".conf"))
    }

    /// The path of its saved definition, if that has a description.
    pub(crate) fn definition(&self) -> Option<&str> {
        let mut described = self.files.iter().filter_map(|file| file.path.strip_suffix(DESCRIPTION_SUFFIX));
        described.next().filter(|_| !self.names.is_empty())
    }

    /// The saved directories above a path.
    pub(crate) fn directories_above<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = Rights> {
        path.ancestors().skip(1).filter_map(|above| self.directories.get(above.to_str()?)).cloned()
    }

    /// Who could use a file. Releases before 0.8.0 have recorded its directories only beside it.
    pub(crate) fn rights_of(&self, file: &SavedFile) -> Rights {
        if file.rights.is_complete() { file.rights.clone() } else { file.rights.clone().behind(self.directories_above(file.path.as_ref())) }
    }

    /// The files with [`Role::Disk`].
    pub fn disks(&self) -> impl Iterator<Item = &SavedFile> {
        self.files.iter().filter(|file| file.role == Role::Disk)
    }

    /// Its disks, or if it has none, as with `backup=0`, its other files.
    pub(crate) fn essential_files(&self) -> impl Iterator<Item = &SavedFile> {
        let role = if self.disks().next().is_some() { Role::Disk } else { Role::Other };
        self.files.iter().filter(move |file| file.role == role)
    }

    /// Drops the defects that are known to affect none of these files.
    pub(crate) fn keep_defects_of(&mut self, paths: &BTreeSet<&str>) {
        if self.affected.len() != self.missing.len() {
            // Any image may be the one that lacks its backing file.
            if self.files.iter().all(|file| file.role == Role::Other) {
                self.missing.clear();
            }
            return;
        }
        let defects = std::mem::take(&mut self.missing).into_iter().zip(std::mem::take(&mut self.affected));
        (self.missing, self.affected) = defects.filter(|(_, affected)| affected.iter().any(|path| paths.contains(path.as_str()))).unzip();
    }

    /// Whether it is older than its retention by the calendar.
    pub(crate) fn has_expired_at(&self, time_ms: i64) -> bool {
        time_ms.saturating_sub(self.time_ms) > i64::from(self.keep_days) * DAY_MS
    }

    /// The content of a link in a copy below `root`.
    pub(crate) fn link_target_below(&self, target: &str, root: &Path) -> PathBuf {
        links::target_below(root, self.files.iter().map(|file| &file.path).chain(self.links.keys()).map(String::as_str), target)
    }

    /// All exports that a restore reads.
    pub fn exports(&self) -> impl Iterator<Item = &Export> {
        self.files.iter().flat_map(|file| &file.chain)
    }

    /// The space that this backup has added.
    pub fn added_bytes(&self) -> u64 {
        self.files.iter().filter_map(|file| file.chain.last()).fold(0, |sum, export| sum.saturating_add(export.bytes))
    }

    /// Whether it needs no earlier backup.
    pub fn is_full(&self) -> bool {
        self.files.iter().all(|file| file.chain.len() == file.base().len())
    }

    /// What it builds on.
    pub fn kind(&self) -> BackupKind {
        if self.is_full() {
            BackupKind::Full
        } else if self.begins_cycle() {
            BackupKind::Differential
        } else {
            BackupKind::Incremental
        }
    }

    /// Whether it needs no earlier backup but a full one. That makes it a full or a differential backup.
    pub(crate) fn begins_cycle(&self) -> bool {
        self.files.iter().all(|file| file.cycle_length() == 1)
    }
}

/// The sequence number with which the names of a backup's files begin.
pub(crate) fn sequence_of(name: &str) -> Option<u64> {
    let (number, time) = name.split('.').next()?.split_once('-')?;
    number.parse().ok().filter(|_| time.len() == "20261228T010000Z".len() && time.ends_with('Z'))
}

/// The time with which the name of a backup ends.
pub(crate) fn time_in_name(time_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(time_ms).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// The time in the name of a backup, or of one of its files.
pub(crate) fn time_of(name: &str) -> Option<i64> {
    let (_, text) = name.split('.').next()?.split_once('-')?;
    let time = jiff::civil::DateTime::strptime("%Y%m%dT%H%M%SZ", text).ok()?;
    Some(jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_millisecond())
}

//! What the planner answers. `sentences.rs` puts it into words.

use crate::facts::{Identity, Kind, Platform, PlatformRecord, Reference, SavedMemory};
use serde::Serialize;
use std::path::PathBuf;

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// It is created from the copy.
    Create,
    /// It gets the content of the copy, after its own has been kept.
    Replace,
    /// It stays as it is.
    Keep,
}

/// What is done after the files are in place, in this order. `definition` and `guest` are positions in the facts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Step {
    /// The header of an image gets the path of its restored backing file.
    Rebase { image: PathBuf, backing_file: PathBuf },
    /// A file of this host gets the UEFI variables or the TPM state of the copy.
    InstallFirmware { definition: usize, path: PathBuf },
    /// Proxmox VE gets the firewall rules of the copy.
    InstallFirewall { definition: usize, name: String },
    /// The platform gets the definition, under the name that the guest has now.
    Define { definition: usize, name: String },
    /// The guest learns at its next start that it has been set back in time.
    RenewGenerationId { guest: usize, name: String },
}

/// How the platform on this host stands to a guest afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// It does not know the guest.
    Unknown,
    /// It has just been given the definition.
    Registered,
    /// It already has this definition.
    Unchanged,
    /// It has another definition for this ID or name.
    Different,
}

/// What the administrator must know before starting a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Note {
    /// A disk stays as it is, because it is shared with these guests.
    SharedDiskKept { path: PathBuf, guests: Vec<String> },
    /// A disk changes without the rest of its guest.
    DiskChanges { path: PathBuf, guest: String },
    /// The file was last a disk of another guest, which no host has reported since.
    DiskOfUndefined { path: PathBuf, guest: String },
    /// The guest has a disk that the copy lacks, which stays as it is.
    NewerDisk { path: PathBuf, guest: String },
    /// The restored definition no longer has this disk.
    DiskUnused { path: PathBuf, guest: String },
    /// The guest keeps a definition without this restored disk.
    DiskNotAttached { path: PathBuf, guest: String },
    /// A check has been overridden.
    Overridden(Cause),
    /// A header leads out of the restored files.
    StrayReference(Reference),
    /// The definition among the copied files still names the real disks.
    NamesOriginalDisks { guest: String },
    /// Other hosts keep their own definition and firmware state.
    DefinedElsewhere { guest: String, hosts: Vec<String> },
    /// No platform knows the guest of this disk.
    Undefined { guest: String },
    /// The guest runs on another host, so it is not defined here.
    RunsElsewhere { guest: String, host: String },
    /// These devices were taken out of the definition.
    DevicesRemoved { guest: String, devices: Vec<String> },
    /// The copy with this file has no definition that could be registered.
    NothingToRegister { path: PathBuf },
    /// The copy has no firmware state.
    NoFirmware { guest: String },
    /// The guest does not get the firewall rules that it had. `is_saved`: the copy has them.
    OtherFirewall { guest: String, is_saved: bool },
    /// A snapshot or a checkpoint of the platform no longer matches the disks.
    StaleRecord { guest: Identity, record: PlatformRecord },
    /// The guest is defined anew, without what its platform keeps outside the definition.
    SettingsLost { guest: String, platform: Platform },
    /// Another Luna volume has the copies of this disk.
    DiskElsewhere { label: String, guest: String },
}

/// What to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// One for each file.
    pub actions: Vec<Action>,
    /// What follows.
    pub steps: Vec<Step>,
    /// One for each definition, unless the files are only copied or shown.
    pub standings: Vec<Standing>,
    /// Warnings.
    pub notes: Vec<Note>,
    /// A registered guest cannot start until these exist.
    pub missing_disks: Vec<PathBuf>,
}

/// Why a recovery would go wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Cause {
    /// A file has other content, and may not be replaced.
    Exists { path: PathBuf },
    /// A template has other content.
    TemplateDiffers { path: PathBuf },
    /// Another guest has this disk. `is_still_used`: so has the recovered one.
    DiskTaken { path: PathBuf, guest: String, is_still_used: bool },
    /// All disks are shared, so the recovery would do nothing.
    OnlySharedDisks { path: PathBuf },
    /// An overlay would read other data.
    Overlay { path: PathBuf, overlay: PathBuf },
    /// Another guest has this file as a backing file or as a read-only disk.
    ReadByOther { path: PathBuf, guest: String },
    /// The definition would make the guest write to a disk that is not set back, and that has an overlay with newer data.
    OverlayDropped { path: PathBuf, guest: String },
    /// A disk has a newer overlay that belongs to no other guest.
    UnknownOverlay { path: PathBuf, overlay: PathBuf },
    /// An overlay would return to a backing file that has been modified since.
    BaseModified { path: PathBuf, base: PathBuf },
    /// Proxmox VE is working on the guest.
    Locked { guest: String, task: String },
    /// The guest would keep a definition that does not lead to this restored disk.
    OtherDisks { path: PathBuf, guest: String },
    /// The guest would resume memory that does not match its disks.
    SavedMemory { guest: Identity, place: SavedMemory },
    /// The guest must be stopped.
    Running { guest: String, host: String },
    /// Its definition and its firmware state are on these hosts.
    WrongHost { guest: String, hosts: Vec<String> },
    /// Another guest has the name or the ID.
    NameTaken { holder: Identity, title: Option<String> },
    /// Another guest keeps its firmware state in this file.
    FirmwareTaken { path: PathBuf, guest: String },
    /// The copy would make root write to a path of its own choice.
    UnusualFirmwarePath { path: PathBuf },
    /// A header leads to the original files, and cannot be changed.
    StrayReference(Reference),
    /// Two drives with different sources would get the same file.
    MergedDisks { path: PathBuf, sources: [PathBuf; 2] },
    /// A new guest needs exactly one definition.
    NoDefinition,
}

/// Nothing may be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The way out depends on the command.
    pub kind: Kind,
    /// The first obstacle.
    pub cause: Cause,
}

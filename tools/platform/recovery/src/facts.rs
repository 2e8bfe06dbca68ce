//! What the planner knows. All paths are those of this host, without symbolic links.

use luna_inventory::vms::GuestNumber;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What the administrator is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// A VM returns from a backup to its real paths.
    #[default]
    Restore,
    /// A VM returns to one of its snapshots.
    Rollback,
    /// A VM arrives from the other site, so the copy is normally newer than what is here.
    Failover,
    /// A host takes over a VM whose files stay as they are.
    Registration,
    /// One image returns to a snapshot.
    ImageRollback,
    /// A deleted image returns, with the content that it had last.
    Undelete,
    /// The files are copied to another directory.
    Copy,
    /// Likewise, and they become a new guest.
    NewVm,
    /// The files are shown read-only in another directory.
    View,
}

/// The checks that the administrator has turned off.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides {
    /// A file is replaced although overlays build on it.
    pub ignores_overlays: bool,
    /// Disks are replaced although a guest has saved memory.
    pub ignores_saved_memory: bool,
    /// Disks that other guests use are replaced too.
    pub overwrites_shared: bool,
    /// Such disks stay as they are, even if they are not marked as shareable.
    pub keeps_shared: bool,
}

/// The command line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request {
    /// The command.
    pub kind: Kind,
    /// What exists may be replaced.
    pub replaces: bool,
    /// The platform may be given the definition of the copy.
    pub registers: bool,
    /// See [`Overrides`].
    pub overrides: Overrides,
}

impl Request {
    /// Whether the guest will have the definition of the copy. `present` is that guest as it is now.
    pub fn defines(&self, definition: &Definition, present: Option<&PresentGuest>) -> bool {
        let is_needed = definition.supersedes_broken_one || present.is_none_or(|guest| !guest.is_here);
        self.registers && (self.replaces || is_needed)
    }

    /// A guest that has been renamed or defined anew keeps its name and its UUID, unless the copy is the more recent.
    pub fn identity<'a>(&self, definition: &'a Definition, present: Option<&'a PresentGuest>) -> &'a Identity {
        present.filter(|guest| guest.is_here || self.kind != Kind::Failover).map_or(&definition.identity, |guest| &guest.identity)
    }
}

/// What a path holds now, compared with the copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    /// Nothing.
    #[default]
    Absent,
    /// The same content.
    Same,
    /// Other content.
    Different,
    /// The copy only names the file, which therefore stays as it is.
    Uncopied,
}

/// What a file was to its VM when it was copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// One of its own images, or another file of its directory.
    #[default]
    Own,
    /// It belonged to another VM or to none: a template, or a shared disk.
    Borrowed,
    /// Luna's copy of its definition or firmware state, or its description.
    Saved,
}

/// An image that builds on a file, and that the command does not restore.
#[derive(Clone, Debug, Default)]
pub struct Overlay {
    /// Where it is.
    pub path: PathBuf,
    /// Its backing file was written later than itself.
    pub is_outdated: bool,
}

/// A file of the copy.
#[derive(Clone, Debug, Default)]
pub struct File {
    /// Where it goes.
    pub path: PathBuf,
    /// What it was.
    pub role: Role,
    /// What is there now.
    pub presence: Presence,
    /// What builds on that.
    pub overlays: Vec<Overlay>,
    /// Its backing file, if the copy lacks that, and it has been modified since.
    pub modified_base: Option<PathBuf>,
    /// What is there now is another image, and a disk of another guest than that of the copy.
    pub is_of_successor: bool,
}

/// A name in the header of a restored image that would not lead to a restored file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reference {
    /// The image.
    pub image: PathBuf,
    /// As it stands in the header.
    pub name: PathBuf,
    /// The restored file that it stood for, if the copy has that.
    pub meant: Option<PathBuf>,
    /// It names the backing file of a qcow2 image, whose header has room for the new name.
    pub is_rewritable: bool,
    /// The guest writes to that file.
    pub is_written: bool,
}

/// What manages a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Platform {
    /// Each host has its own definitions.
    #[default]
    Libvirt,
    /// All nodes share them.
    Proxmox,
}

/// What a platform calls a guest. Names, IDs and even UUIDs change and are reused, so this does not say which guest it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// What manages it.
    pub platform: Platform,
    /// Its name in libvirt, or its ID in Proxmox VE.
    pub name: String,
    /// That of the domain, or of its SMBIOS.
    pub uuid: Option<String>,
}

impl Identity {
    pub(crate) fn has_name_of(&self, other: &Self) -> bool {
        self.platform == other.platform && self.name == other.name
    }
}

/// A disk to which a guest writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// Its top layer.
    pub path: PathBuf,
    /// Its definition says that other guests write to it too.
    pub is_shareable: bool,
}

/// Where the memory of a hibernated guest is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SavedMemory {
    /// The platform on this host would resume it.
    Here,
    /// This other member of the cluster has last reported it.
    On(String),
}

/// What the platform has recorded about the past of a guest's disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlatformRecord {
    /// A snapshot whose data is in the images, and its time in seconds since the Unix epoch.
    Snapshot(String, u64),
    /// A checkpoint of libvirt, since which it tracks the changes for incremental backups.
    Checkpoint(String),
}

/// A guest as it is now.
#[derive(Clone, Debug, Default)]
pub struct PresentGuest {
    /// What it is called.
    pub identity: Identity,
    /// The name that a guest of Proxmox VE has beside its ID.
    pub title: Option<String>,
    /// Which one it is. `None` if no copy can be its own.
    pub owner: Option<GuestNumber>,
    /// Its snapshots and checkpoints on this host.
    pub records: Vec<PlatformRecord>,
    /// The platform on this host has its definition.
    pub is_here: bool,
    /// The other hosts that have one.
    pub other_hosts: Vec<String>,
    /// The host on which it runs.
    pub running_on: Option<String>,
    /// The task for which Proxmox VE has locked it.
    pub lock: Option<String>,
    /// What its next start would resume.
    pub saved_memory: Option<SavedMemory>,
    /// What it writes to.
    pub disks: Vec<Disk>,
    /// The backing files of those, and its read-only disks.
    pub backing_files: BTreeSet<PathBuf>,
    /// Its files with [`Role::Saved`].
    pub saved_files: BTreeSet<PathBuf>,
    /// The files and directories of this host with its UEFI variables and TPM state.
    pub firmware: Vec<PathBuf>,
    /// It has a VM generation ID.
    pub has_generation_id: bool,
    /// The same command recovers it from a copy of its own.
    pub is_recovered_too: bool,
}

impl PresentGuest {
    /// Whether any platform could start it. Its description on the volume outlives that.
    pub fn is_defined(&self) -> bool {
        self.is_here || !self.other_hosts.is_empty() || self.running_on.is_some()
    }

    /// Whether the image is the top layer of one of its disks.
    pub fn writes(&self, path: &Path) -> bool {
        self.disks.iter().any(|disk| disk.path == path)
    }

    /// Whether this file is part of one of its disks.
    pub fn uses(&self, path: &Path) -> bool {
        self.writes(path) || self.backing_files.contains(path)
    }
}

/// A file of the copy with UEFI variables or TPM state.
#[derive(Clone, Debug, Default)]
pub struct Firmware {
    /// Where the guest will look for it.
    pub path: PathBuf,
    /// What is there now.
    pub presence: Presence,
    /// Only the copy vouches for this path, and libvirt would not have chosen it.
    pub is_unusual: bool,
}

/// A definition of the copy, adapted so that it names the restored files.
#[derive(Clone, Debug, Default)]
pub struct Definition {
    /// What its guest was called, or what the new guest is called.
    pub identity: Identity,
    /// Whose it was. `None` for a new guest.
    pub owner: Option<GuestNumber>,
    /// What the guest will write to.
    pub disks: Vec<Disk>,
    /// Each file of the copy that a drive will get, with the source that the saved definition has for it, unless a description links the two.
    pub guessed_sources: Vec<(PathBuf, PathBuf)>,
    /// The labels of the disks that another Luna volume copies.
    pub disks_elsewhere: Vec<String>,
    /// How the firewall rules in Proxmox VE compare with those of the copy. `None` if the copy has none, and the guest needs none.
    pub firewall: Option<Presence>,
    /// The disks that neither the copy nor this host has.
    pub missing_disks: Vec<PathBuf>,
    /// The devices and media that were taken out of it.
    pub removed_devices: Vec<String>,
    /// Its state on the host.
    pub firmware: Vec<Firmware>,
    /// It has UEFI variables or a TPM, but the copy lacks their state.
    pub lacks_firmware: bool,
    /// The platform on this host has an equivalent one.
    pub is_installed: bool,
    /// The present one has a further disk that no longer exists, as after the loss of the volume.
    pub supersedes_broken_one: bool,
}

/// All that decides the recovery of one VM.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// What is wanted.
    pub request: Request,
    /// An earlier command has not finished. It may have set back the files that look unchanged now.
    pub was_begun: bool,
    /// When the disks were copied from this site, in seconds since the Unix epoch, or 0 if that is unknown.
    pub time_seconds: u64,
    /// What the copy has.
    pub files: Vec<File>,
    /// See [`Reference`].
    pub references: Vec<Reference>,
    /// A single disk has none, and a directory that once counted as one VM can have several.
    pub definitions: Vec<Definition>,
    /// At least those that have anything in common with the copy.
    pub guests: Vec<PresentGuest>,
}

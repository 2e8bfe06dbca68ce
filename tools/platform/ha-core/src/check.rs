//! The one answer to "may this VM start on this host?". The hook, every restart, placement and the failover reserve all ask [`check`].
//!
//! Invariant: a start by a user is refused only on positive evidence of damage. A start that nobody has asked for also waits for what is
//! unknown.

use crate::record::{Doubt, Record};
use crate::rules::Rule;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Who starts the VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Starter {
    /// `virsh start`, with the definition and the saved memory of this host.
    User,
    /// The same, but by libvirt as it boots.
    Autostart,
    /// The service. Away from the home, it installs the stored definition and discards saved memory.
    Service,
}

/// What replication knows about the images of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Site {
    /// The sets have not been read.
    #[default]
    Unknown,
    /// No other site could have taken the VM over.
    Only,
    /// The administrator has ended the replication.
    Ended,
    /// This site has been the primary one.
    Primary {
        /// When the other site has last confirmed that.
        confirmed_ms: i64,
    },
    /// The VM has failed over, according to this replica directory.
    Standby(String),
}

/// The last write to a disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The earliest time at which it can have happened.
    pub time_ms: i64,
    /// The path of the image.
    pub image: String,
}

/// What one host sees of the definition that it would start. The default is a host that knows nothing.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Another live host on which the VM is running or starting.
    pub rival: Option<String>,
    /// Another domain of this host has the same name, or the same file for its UEFI variables.
    pub is_name_taken: bool,
    /// A file that the definition needs.
    pub missing_file: Option<String>,
    /// A bridge, an interface or a network of libvirt that the definition needs.
    pub missing_network: Option<String>,
    /// The images that the guest would write to.
    pub images: BTreeSet<String>,
    /// The part of [`Images::left`](crate::Images::left) whose successors still exist.
    pub left_images: BTreeMap<String, String>,
    /// A drive that had another image in a run that [`Images`](crate::Images) has missed.
    pub unexplained_drive: Option<String>,
    /// The definition differs from the stored one, and was written before it.
    pub has_older_definition: bool,
    /// The store has UEFI variables or a TPM state that this host lacks, or has only in an earlier version.
    pub has_older_firmware: bool,
    /// When this host has saved the memory of the VM.
    pub saved_memory_ms: Option<i64>,
    /// The latest one of all its disks.
    pub last_change: Option<Change>,
    /// Which site may run it.
    pub site: Site,
}

/// Why a VM must not start on a host. The hosts publish these as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Refusal {
    /// It is running or starting on this other host.
    Active(String),
    /// It has failed over, according to this replica directory.
    Standby(String),
    /// It has run on this host since the definition was written.
    OutdatedDefinition(String),
    /// It has run on this host since its memory was saved.
    OutdatedMemory(String),
    /// This image has changed since its memory was saved.
    ChangedDisk(String),
    /// The guest would lose its writes to the successor, and corrupt that if it is an overlay.
    LeftImage {
        /// The image that the definition names.
        image: String,
        /// The image that has replaced it in a running QEMU.
        successor: String,
    },
    /// This drive may have left the image that the definition names.
    UnexplainedDrive(String),
    /// It may not be meant to run any more.
    Doubt(Doubt),
    /// See [`Facts::is_name_taken`].
    NameTaken,
    /// The host lacks this file, or this storage pool or secret of libvirt.
    MissingFile(String),
    /// The host lacks this bridge, interface, network or network filter.
    MissingNetwork(String),
    /// Neither the host nor the volume has a definition.
    NoDefinition,
}

/// The UEFI variables and the TPM state with which a VM may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// Those of the host.
    Own,
    /// The stored ones, where they are later.
    Latest,
    /// The stored ones, because the VM has run elsewhere.
    Stored,
}

fn refuse_if(rule: Rule, refusal: Option<Refusal>) -> Result<(), Refusal> {
    match refusal {
        Some(refusal) if rule.applies() => Err(refusal),
        _ => Ok(()),
    }
}

/// `record` is `None` on a volume without HA.
pub fn check(record: Option<&Record>, host: &str, starter: Starter, facts: &Facts) -> Result<Firmware, Refusal> {
    let covered = record.filter(|record| record.is_covered() && !record.home.is_empty());
    let is_elsewhere = covered.is_some_and(|record| !record.is_current_on(host));
    if let Some(record) = covered.filter(|_| starter != Starter::Service) {
        check_against_record(record, host, facts)?;
    }
    if let Some(record) = record.filter(|record| starter == Starter::Autostart && !record.is_left_alone() && !record.home.is_empty()) {
        check_doubt(record, facts)?;
    }
    if let Site::Standby(set) = &facts.site {
        refuse_if(Rule::RefuseStandby, Some(Refusal::Standby(set.clone())))?;
    }
    let is_forced = record.is_some_and(|record| record.is_forced);
    if !is_forced {
        // Two disks that have taken turns in one drive can both be used.
        let left = facts.left_images.iter().find(|(image, successor)| facts.images.contains(*image) && !facts.images.contains(*successor));
        refuse_if(
            Rule::RefuseLeftImage,
            left.map(|(image, successor)| Refusal::LeftImage { image: image.clone(), successor: successor.clone() }),
        )?;
    }
    let discards_memory = starter == Starter::Service && record.is_some_and(|record| record.home != host);
    if let Some(saved_ms) = facts.saved_memory_ms
        && !discards_memory
    {
        let later = facts.last_change.as_ref().filter(|change| change.time_ms > saved_ms);
        refuse_if(Rule::RefuseChangedDisk, later.map(|change| Refusal::ChangedDisk(change.image.clone())))?;
    }
    if starter == Starter::Service {
        record.map_or(Ok(()), |record| check_doubt(record, facts))?;
        if !is_forced {
            refuse_if(Rule::RefuseUnexplainedDrive, facts.unexplained_drive.clone().map(Refusal::UnexplainedDrive))?;
        }
        refuse_if(Rule::RefuseTakenName, facts.is_name_taken.then_some(Refusal::NameTaken))?;
        refuse_if(Rule::RefuseMissingFile, facts.missing_file.clone().map(Refusal::MissingFile))?;
        refuse_if(Rule::RefuseMissingNetwork, facts.missing_network.clone().map(Refusal::MissingNetwork))?;
    }
    Ok(if is_elsewhere && Rule::InstallFirmware.applies() {
        Firmware::Stored
    } else if facts.has_older_firmware && Rule::InstallLaterFirmware.applies() {
        Firmware::Latest
    } else {
        Firmware::Own
    })
}

/// These rules need no clock, and so hold even where the times of the files mislead.
fn check_against_record(record: &Record, host: &str, facts: &Facts) -> Result<(), Refusal> {
    refuse_if(Rule::RefuseSecondStart, facts.rival.clone().map(Refusal::Active))?;
    let outdated_definition = || Refusal::OutdatedDefinition(record.home.clone());
    refuse_if(Rule::RefuseFormerHome, record.stale.contains(host).then(outdated_definition))?;
    // Even the home has an older one after a restore on another host.
    refuse_if(Rule::RefuseOlderDefinition, facts.has_older_definition.then(outdated_definition))?;
    let has_foreign_memory = record.home != host && facts.saved_memory_ms.is_some();
    refuse_if(Rule::RefuseSavedMemory, has_foreign_memory.then(|| Refusal::OutdatedMemory(record.home.clone())))
}

fn check_doubt(record: &Record, facts: &Facts) -> Result<(), Refusal> {
    let Some(doubt) = record.doubt else { return Ok(()) };
    let (rule, is_resolved) = match (doubt, &facts.site) {
        (Doubt::ColdStart { confirmed_ms: before_ms, .. }, Site::Primary { confirmed_ms }) => (Rule::AwaitSite, *confirmed_ms > before_ms),
        (Doubt::ColdStart { .. }, Site::Ended) => (Rule::AwaitSite, true),
        // A failback also makes this site the only one, but then the user starts the VM.
        (Doubt::ColdStart { was_site_unknown, .. }, site) => (Rule::AwaitSite, was_site_unknown && *site == Site::Only),
        (Doubt::Reverted, _) => (Rule::HoldReverted, false),
        (Doubt::Unmounted, _) => (Rule::HoldUnmounted, false),
    };
    refuse_if(rule, (!is_resolved).then_some(Refusal::Doubt(doubt)))
}

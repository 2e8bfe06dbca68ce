//! Puts steps, notes and refusals into words. Nothing decides by these.

use crate::facts::{Kind, Platform, PlatformRecord, Reference, SavedMemory};
use crate::outcome::{Cause, Note, Refusal, Step};
use luna_client::escape::escaped;
use luna_client::paste;
use std::fmt::{self, Display, Formatter};

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&escaped(match self {
            Self::Rebase { image, backing_file } => format!("{} gets the backing file {}", image.display(), backing_file.display()),
            Self::InstallFirmware { path, .. } => format!("{} gets the saved firmware state", path.display()),
            Self::InstallFirewall { name, .. } => format!("guest {name} gets the saved firewall rules"),
            Self::Define { name, .. } => format!("guest {name} gets the saved definition"),
            Self::RenewGenerationId { name, .. } => format!("guest {name} gets a new VM generation ID"),
        }))
    }
}

fn stray(reference: &Reference) -> String {
    format!("{} refers to {}, which is not one of the restored files", reference.image.display(), reference.name.display())
}

/// It is not escaped.
impl Display for Note {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::SharedDiskKept { path, guests } => {
                let sharers = if guests.is_empty() { "other guests".to_owned() } else { format!("guest {}", guests.join(" and guest ")) };
                write!(f, "{} is shared with {sharers}, so it stays as it is; --overwrite-shared would set it back too", path.display())
            }
            Self::DiskChanges { path, guest } => {
                write!(f, "{} is a disk of guest {guest}, whose other disks and firmware state stay as they are", path.display())
            }
            Self::DiskOfUndefined { path, guest } => {
                write!(f, "{} was last a disk of another guest ({guest}), which is no longer defined on any known host", path.display())
            }
            Self::NewerDisk { path, guest } => write!(f, "guest {guest} also has {}, which stays as it is", path.display()),
            Self::DiskUnused { path, guest } => {
                write!(f, "guest {guest} no longer uses {}; Luna does not delete it", path.display())
            }
            Self::DiskNotAttached { path, guest } => {
                write!(f, "guest {guest} does not use {}; --replace --register would give it the restored definition", path.display())
            }
            Self::Overridden(cause) => f.write_str(&cause.problem()),
            Self::StrayReference(reference) if reference.is_written => {
                write!(f, "{}; a VM would write to that file, so change that path in the header before you start it", stray(reference))
            }
            Self::StrayReference(reference) => {
                write!(f, "{}; check that file, or change the name with 'qemu-img rebase -u'", stray(reference))
            }
            Self::NamesOriginalDisks { guest } => {
                write!(
                    f,
                    "the copied definition of guest {guest} names the real disks, so do not use it; --as NAME creates a VM that you can start"
                )
            }
            Self::DefinedElsewhere { guest, hosts } => write!(
                f,
                "guest {guest} has a definition and firmware state of its own on {}; before it starts there, run 'luna vm register DIR VM' on that \
                host, or undefine it there",
                hosts.join(" and ")
            ),
            Self::Undefined { guest } => write!(f, "guest {guest} is not defined on any host; 'luna vm register' defines it again"),
            Self::RunsElsewhere { guest, host } => write!(f, "guest {guest} is running on {host}, so it is left alone"),
            Self::DevicesRemoved { guest, devices } => write!(f, "guest {guest} is defined without {}", devices.join(", ")),
            Self::NothingToRegister { path } => write!(f, "no definition was saved with {}, so no guest is registered", path.display()),
            Self::OtherFirewall { guest, is_saved: true } => {
                write!(f, "guest {guest} does not have the saved firewall rules; --replace --register would install them")
            }
            Self::OtherFirewall { guest, .. } => {
                write!(f, "no firewall rules were saved for guest {guest}; check them before you start it")
            }
            Self::StaleRecord { guest, record } => {
                let id = paste::word(&guest.name);
                let (kind, name) = match record {
                    PlatformRecord::Snapshot(name, _) => ("snapshot", name),
                    PlatformRecord::Checkpoint(name) => ("checkpoint", name),
                };
                let command = match guest.platform {
                    Platform::Libvirt => format!("virsh {kind}-delete --metadata {id} {}", paste::word(name)),
                    Platform::Proxmox => format!("qm delsnapshot {id} {} --force", paste::word(name)),
                };
                write!(
                    f,
                    "the {kind} {name} of guest {} no longer matches its disks, so do not use it; remove it with: {command}",
                    guest.name
                )
            }
            Self::SettingsLost { guest, platform } => {
                let settings = match platform {
                    Platform::Libvirt => "autostart, snapshots and checkpoints",
                    Platform::Proxmox => "permissions, pool, HA resource, snapshots, and backup and replication jobs",
                };
                write!(f, "the {settings} of guest {guest} are not saved; set up again what it needs")
            }
            Self::DiskElsewhere { label, guest } => {
                write!(f, "the disk {label} of guest {guest} is on another Luna volume; recover the VM there too before you start it")
            }
            Self::NoFirmware { guest } => {
                write!(
                    f,
                    "the UEFI variables or the TPM state of guest {guest} were not saved, so it uses what this host has, or blank ones"
                )
            }
        }
    }
}

impl Cause {
    fn problem(&self) -> String {
        match self {
            Self::Exists { path } => format!("{} exists with other content", path.display()),
            Self::TemplateDiffers { path } => format!("{} exists with other content, and other VMs may build on it", path.display()),
            Self::DiskTaken { path, guest, is_still_used: true } => format!("{} is also a disk of guest {guest}", path.display()),
            Self::DiskTaken { path, guest, .. } => format!("{} now belongs to another VM, guest {guest}", path.display()),
            Self::OnlySharedDisks { path } => format!("{} is shared with other guests, and the VM has no disk of its own", path.display()),
            Self::Overlay { path, overlay } => {
                format!(
                    "{} builds on {}, and will be corrupt unless it was created on the restored content",
                    overlay.display(),
                    path.display()
                )
            }
            Self::ReadByOther { path, guest } => format!("a disk of guest {guest} builds on {}, and would change with it", path.display()),
            Self::OverlayDropped { path, guest } => {
                format!("the saved definition of guest {guest} names {}, but the newer data of that disk is in an overlay", path.display())
            }
            Self::UnknownOverlay { path, overlay } => {
                format!("{} builds on {} and may have newer data, but the saved definition lacks it", overlay.display(), path.display())
            }
            Self::BaseModified { path, base } => {
                format!("{} builds on {}, which has been modified or restored since this copy was made", path.display(), base.display())
            }
            Self::Locked { guest, task } => format!("Proxmox VE has locked guest {guest} ({task})"),
            Self::OtherDisks { path, guest } => format!("guest {guest} now has an overlay or another disk in place of {}", path.display()),
            Self::SavedMemory { guest, place } => {
                let host = if let SavedMemory::On(host) = place { format!(" on {host}") } else { String::new() };
                format!("guest {} has saved memory{host}, which would corrupt its disks if it were resumed afterwards", guest.name)
            }
            Self::Running { guest, host } => format!("guest {guest} is running, or its disks are in use, on {host}"),
            Self::WrongHost { guest, hosts } => format!("guest {guest} is defined on {}, but not on this host", hosts.join(" and ")),
            Self::NameTaken { holder, title } => {
                let which = match (title, &holder.uuid) {
                    (Some(title), _) => format!(" (it is called {title})"),
                    (None, Some(uuid)) => format!(" (its UUID is {uuid})"),
                    (None, None) => String::new(),
                };
                format!("another guest has the name or ID {}{which}", holder.name)
            }
            Self::FirmwareTaken { path, guest } => format!("guest {guest} also keeps its firmware state in {}", path.display()),
            Self::UnusualFirmwarePath { path } => {
                format!("the definition has its firmware state in {}, which is outside libvirt's directories", path.display())
            }
            Self::StrayReference(reference) => stray(reference),
            Self::MergedDisks { path, sources: [one, other] } => {
                format!("the definition has both {} and {}, and either could be {}", one.display(), other.display(), path.display())
            }
            Self::NoDefinition => "this copy does not have the definition of exactly one guest".to_owned(),
        }
    }
}

/// The advice that leaves the other guest alone comes first.
fn way_around_name(platform: Platform, kind: Kind) -> String {
    let (argument, last_resort) = match platform {
        Platform::Libvirt => ("NAME", "rename that guest if it has files of its own, or else undefine it"),
        Platform::Proxmox => ("ID", "remove that guest if you no longer need it"),
    };
    match kind {
        Kind::Restore => format!("restore this one as a new VM with --as {argument}, or {last_resort}"),
        Kind::Failover => format!("start this one as a new VM with 'luna replica test --as {argument}', or {last_resort}"),
        _ => last_resort.to_owned(),
    }
}

impl Refusal {
    fn way_out(&self) -> String {
        let or_new_vm = match self.kind {
            Kind::Restore => ", or restore this one as a new VM with --as NAME",
            Kind::Failover => ", or start this one as a new VM with 'luna replica test --as NAME'",
            _ => "",
        };
        match (&self.cause, self.kind) {
            (Cause::Exists { .. }, Kind::Failover) => "use --replace, which keeps that content as a snapshot".into(),
            (Cause::Exists { .. }, _) => "add --replace, which keeps that content as a snapshot, or choose another --into".into(),
            (Cause::TemplateDiffers { .. }, _) => format!("first restore that file by itself with --replace{or_new_vm}"),
            (Cause::DiskTaken { .. }, Kind::Copy | Kind::NewVm) => "choose another --into, or add --overwrite-shared".into(),
            (Cause::DiskTaken { .. }, Kind::Registration) => "detach it from that guest, or let both use it with --keep-shared".into(),
            (Cause::DiskTaken { is_still_used: true, .. } | Cause::OnlySharedDisks { .. }, _) => {
                "set it back for all of them with --overwrite-shared, or leave it as it is with --keep-shared".into()
            }
            (Cause::DiskTaken { .. }, _) => {
                format!("detach it from that guest first{or_new_vm}; --overwrite-shared would replace that guest's data")
            }
            (Cause::Overlay { .. } | Cause::ReadByOther { .. }, Kind::ImageRollback) => {
                "roll back the whole VM with 'luna vm rollback', or add --ignore-overlays".into()
            }
            (Cause::Overlay { .. } | Cause::ReadByOther { .. }, _) => {
                "recover the VM of that overlay as a whole, make it independent with 'qemu-img rebase', or add --ignore-overlays".into()
            }
            (Cause::OverlayDropped { .. }, _) => {
                format!("commit that overlay first, or add --ignore-overlays and put it into the definition before the start{or_new_vm}")
            }
            (Cause::UnknownOverlay { .. }, _) => {
                "add --ignore-overlays, and if the guest has last used that overlay, put it into the definition before the start".into()
            }
            (Cause::BaseModified { .. }, _) => {
                "recover the whole VM, or add --ignore-overlays if that file has its old content again".into()
            }
            (Cause::Locked { .. }, _) => "wait for that task, or unlock the guest".into(),
            (Cause::OtherDisks { .. }, _) => format!("give it the restored definition with --replace --register{or_new_vm}"),
            (Cause::SavedMemory { guest, place }, _) => {
                let name = paste::word(&guest.name);
                match (guest.platform, place) {
                    (Platform::Proxmox, _) => format!("discard it with 'qm unlock {name}' and 'qm set {name} --delete vmstate'"),
                    (_, SavedMemory::Here) => format!("discard it with: virsh managedsave-remove {name}"),
                    _ => format!(
                        "run 'virsh managedsave-remove {name}' there, unless that host is lost for good, and add --ignore-saved-memory"
                    ),
                }
            }
            (Cause::Running { .. }, _) => format!("stop it first{or_new_vm}"),
            (Cause::WrongHost { .. }, _) => "run the command there, or first bring it here with 'luna vm register'".into(),
            (Cause::NameTaken { .. }, Kind::NewVm) => "choose another one".into(),
            (Cause::NameTaken { holder, .. }, kind) => way_around_name(holder.platform, kind),
            (Cause::FirmwareTaken { .. }, _) => format!("give that guest a file of its own with 'virsh edit'{or_new_vm}"),
            (Cause::UnusualFirmwarePath { .. }, _) => {
                "omit --register, read the restored definition, and run 'luna vm register DIR VM'".into()
            }
            (Cause::StrayReference(_), _) => {
                "recover only the files, change that path in the header, and define the guest afterwards".into()
            }
            (Cause::MergedDisks { .. }, _) => "recover only the files, and define the guest yourself".into(),
            (Cause::NoDefinition, _) => "omit --as, copy the files with --into, and define a guest for them yourself".into(),
        }
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", escaped(self.cause.problem()), self.way_out())
    }
}

impl std::error::Error for Refusal {}

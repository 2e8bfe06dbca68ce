//! Generates the `qm create` script that defines an imported VM in Proxmox VE, and the command that moves a disk.

use super::{
    hardware::{Controller, Hardware, Slot},
    progress::MigratingDisk,
};
use anyhow::{Context, Result, ensure};
use luna_client::paste;
use luna_guests::storage_config;
use std::path::{Path, PathBuf};

const STORAGE_CONFIG: &str = "/etc/pve/storage.cfg";
const MAX_SCSI_DISKS: usize = 31;
const MAX_SATA_DISKS: usize = 6;

/// The ID of the Proxmox storage whose path is `dir`.
pub(super) fn storage(dir: &Path) -> Result<String> {
    let text =
        std::fs::read_to_string(STORAGE_CONFIG).with_context(|| format!("--vmid is for Proxmox VE; cannot read {STORAGE_CONFIG}"))?;
    storage_in(&text, dir).with_context(|| format!("{} is not the path of a storage in {STORAGE_CONFIG}", dir.display()))
}

fn storage_in(text: &str, dir: &Path) -> Option<String> {
    let is_dir = |path: &str| Path::new(path) == dir || Path::new(path).canonicalize().is_ok_and(|real| real == dir);
    storage_config::parse(text).iter().find(|section| section.get("path").is_some_and(is_dir)).map(|section| section.id.into())
}

/// Fails unless `dir` is a storage and no VM or container has this VMID.
pub(super) fn require_free(dir: &Path, id: u32) -> Result<()> {
    storage(dir)?;
    let nodes = Path::new("/etc/pve/nodes").read_dir().into_iter().flatten().flatten();
    let is_taken =
        nodes.flat_map(|node| ["qemu-server", "lxc"].map(|kind| node.path().join(format!("{kind}/{id}.conf")))).any(|file| file.exists());
    ensure!(!is_taken, "VMID {id} is in use; 'pvesh get /cluster/nextid' prints a free one");
    Ok(())
}

pub(super) fn script(dir: &Path, id: u32) -> PathBuf {
    dir.join(format!("create-{id}.sh"))
}

/// Generates the script. `files` holds the image for each slot. Proxmox VE allows one type of SCSI controller per VM, and does not offer
/// LSI SAS.
pub(super) fn definition(storage: &str, id: u32, name: &str, hardware: &Hardware, slots: &[Slot], files: &[PathBuf]) -> Result<String> {
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let name = Some(name.trim_matches('-')).filter(|name| !name.is_empty()).unwrap_or("vm");
    let Hardware { memory_mib, cpus, cores, .. } = hardware;
    let system = if hardware.is_windows { "win10" } else { "l26" };
    let mut lines = vec![format!(
        "qm create {id} --name {name} --memory {memory_mib} --sockets {} --cores {cores} --cpu x86-64-v2-AES --ostype {system} --scsihw pvscsi",
        cpus / cores
    )];
    lines.extend(hardware.uuid.iter().map(|uuid| format!("--smbios1 uuid={uuid}")));
    let mut scsi = 0;
    let mut sata = 0;
    let mut order = Vec::new();
    for (slot, file) in slots.iter().zip(files) {
        let (bus, count) = if slot.controller == Controller::Pvscsi { ("scsi", &mut scsi) } else { ("sata", &mut sata) };
        let key = format!("{bus}{count}");
        let file = file.file_name().unwrap_or_default().to_string_lossy();
        let identity = slot.short_serial().zip(slot.wwn()).map_or_default(|(serial, wwn)| format!(",serial={serial},wwn=0x{wwn}"));
        *count += 1;
        lines.push(format!(
            "--{key} {}",
            paste::word(&format!("{storage}:{id}/{file},cache=none,discard=on,werror=stop,rerror=stop{identity}"))
        ));
        order.push(key);
    }
    ensure!(
        scsi <= MAX_SCSI_DISKS && sata <= MAX_SATA_DISKS,
        "Proxmox VE supports at most {MAX_SATA_DISKS} SATA and {MAX_SCSI_DISKS} SCSI disks; choose disks with --only"
    );
    lines.push(format!("--boot {}", paste::word(&format!("order={}", order.join(";")))));
    for (n, nic) in hardware.nics.iter().enumerate() {
        let address = nic.address.as_ref().map_or_default(|address| format!("={address}"));
        let connection = nic.network.as_ref().map_or("bridge=vmbr0,link_down=1".into(), |bridge| format!("bridge={bridge}"));
        lines.push(format!("--net{n} {}", paste::word(&format!("{}{address},{connection}", nic.model))));
    }
    if hardware.is_uefi {
        let disk = format!("{storage}:1,efitype=4m,pre-enrolled-keys={}", u8::from(hardware.has_secure_boot));
        lines.push(format!("--machine q35 --bios ovmf --efidisk0 {}", paste::word(&disk)));
    }
    Ok(format!("#!/bin/sh\n! qm status {id} >/dev/null 2>&1 || exit 0\n{}\n", lines.join(" \\\n    ")))
}

pub(super) fn run_command(dir: &Path, id: u32) -> String {
    format!("sh {} && qm start {id}", paste::path(&script(dir, id)))
}

/// The command that moves a disk. Its slot is taken from the script, if that still exists.
pub(super) fn copy_command(dir: &Path, id: u32, disk: &MigratingDisk) -> String {
    let text = std::fs::read_to_string(script(dir, id)).unwrap_or_default();
    let file = disk.overlay();
    let file = format!("/{},", file.file_name().unwrap_or_default().to_string_lossy());
    let slot = text.lines().find(|line| line.contains(&file)).and_then(|line| line.split_whitespace().next()?.strip_prefix("--"));
    let storage = storage(dir).unwrap_or_else(|_| "STORAGE".into());
    format!("qm disk move {id} {} {} --format raw --delete 1", paste::word(slot.unwrap_or("DISK")), paste::word(&storage))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storage_is_found_by_its_path() {
        let text = "dir: local\n\tpath /var/lib/vz\n\n# luna: old\nluna: vms\n\tcontent images\n\tpath /srv/vms/\n";
        assert_eq!(["/srv/vms", "/srv"].map(|dir| storage_in(text, Path::new(dir))), [Some("vms".into()), None]);
    }
}

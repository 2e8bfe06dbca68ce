//! Generates the libvirt definition of an imported VM, and the commands that start it and copy its disks.

use super::{
    domain::Domain,
    hardware::{Controller, Hardware, Nic, Slot},
    progress::{MigratingDisk, Record, Stage, write_text},
    virsh::{self, escape},
};
use crate::event::{Event, Report};
use anyhow::{Context, Result, bail};
use luna_client::paste;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The block copy stays sparse only with `detect_zeroes`. The error policies pause the VM if it loses a LUN.
const DRIVER: &str = "cache='none' discard='unmap' detect_zeroes='unmap' error_policy='stop' rerror_policy='stop'";
const SATA_PORTS: usize = 6;

/// Stands for a directory whose name libvirt cannot store.
pub(super) const PLACEHOLDER_DIR: &str = "/DIRECTORY-OF-THE-IMAGES";

/// Whether a path survives in libvirt's XML files, which are UTF-8, and in which libvirt does not escape control characters.
pub(super) fn can_store(path: &Path) -> bool {
    path.to_str().is_some_and(|text| !text.contains(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}')))
}

fn path(path: &Path) -> String {
    let stored = if can_store(path) { path.to_owned() } else { Path::new(PLACEHOLDER_DIR).join(path.file_name().unwrap_or_default()) };
    escape(&stored.display().to_string())
}

/// The file that `source` stands for in a definition in `dir`.
pub(super) fn real_path(dir: &Path, source: &Path) -> PathBuf {
    let path = source.strip_prefix(PLACEHOLDER_DIR).map_or_else(|_| source.to_owned(), |name| dir.join(name));
    // The definition may reach the directory through a symbolic link.
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(path.file_name()).map_or_else(|| path.clone(), |(parent, name)| parent.join(name))
}

pub(super) fn definition_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.xml"))
}

/// The XML that describes the destination of `virsh blockcopy`.
pub(super) fn copy_target(raw: &Path) -> String {
    format!("<disk type='file'>\n  <driver type='raw'/>\n  <source file='{}'/>\n</disk>\n", path(raw))
}

pub(super) fn has_kvm() -> bool {
    Path::new("/dev/kvm").exists()
}

/// The elements of a `<disk>` that select a raw image.
pub(super) fn raw_source(raw: &Path) -> String {
    format!("      <driver name='qemu' type='raw' {DRIVER}/>\n      <source file='{}'/>\n", path(raw))
}

pub(super) fn overlay_source(disk: &MigratingDisk) -> String {
    format!(
        "      <driver name='qemu' type='qcow2' {DRIVER}/>
      <source file='{}'/>
      <backingStore type='block'>
        <format type='raw'/>
        <source dev='{}'/>
        <backingStore/>
      </backingStore>\n",
        path(&disk.overlay()),
        path(&disk.device_path())
    )
}

/// sda to sdz, then sdaa.
fn device_name(n: usize) -> String {
    let letter = |n: usize| char::from(b'a' + (n % 26) as u8);
    if n < 26 { format!("sd{}", letter(n)) } else { format!("sd{}{}", letter(n / 26 - 1), letter(n)) }
}

fn disks(slots: &[Slot], sources: &[String], is_uefi: bool) -> String {
    let mut xml = String::new();
    let mut controllers = BTreeMap::new();
    let mut sata = 0;
    for (n, (slot, source)) in slots.iter().zip(sources).enumerate() {
        let (bus, controller, target, unit) = if slot.controller == Controller::Sata || is_uefi && n == 0 {
            sata += 1;
            ("sata", (sata - 1) / SATA_PORTS, 0, (sata - 1) % SATA_PORTS)
        } else {
            // libvirt would fill gaps in the numbers with controllers of its own
            let next = (controllers.len(), if slot.controller == Controller::Pvscsi { "vmpvscsi" } else { "lsisas1068" });
            let (index, _) = *controllers.entry(slot.controller_number).or_insert(next);
            ("scsi", index, slot.unit, 0)
        };
        // libvirt rejects a WWN on a SATA disk.
        let identity = if bus == "scsi" {
            slot.serial.as_ref().zip(slot.wwn()).map(|(serial, wwn)| format!("      <serial>{serial}</serial>\n      <wwn>{wwn}</wwn>\n"))
        } else {
            slot.short_serial().map(|serial| format!("      <serial>{serial}</serial>\n"))
        };
        let identity = identity.unwrap_or_default();
        xml += &format!(
            "    <disk type='file' device='disk'>\n{source}      <target dev='{}' bus='{bus}'/>
{identity}      <boot order='{}'/>
      <address type='drive' controller='{controller}' bus='0' target='{target}' unit='{unit}'/>
    </disk>\n",
            device_name(n),
            n + 1
        );
    }
    controllers.values().for_each(|(index, model)| xml += &format!("    <controller type='scsi' index='{index}' model='{model}'/>\n"));
    xml
}

fn is_bridge(name: &str) -> bool {
    !name.contains('/') && Path::new("/sys/class/net").join(name).join("bridge").exists()
}

/// Fails if one of these bridges or networks does not exist on this host, because the VM could not start.
pub(super) fn require_networks(names: &[String]) -> Result<()> {
    let Some(wrong) = names.iter().find(|name| !is_bridge(name) && virsh::run(&["net-info", "--network", name]).is_err()) else {
        return Ok(());
    };
    let all = Path::new("/sys/class/net")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    let bridges = all.filter(|name| is_bridge(name)).collect::<Vec<_>>().join(", ");
    let bridges = if bridges.is_empty() { "it has none" } else { &bridges };
    bail!("'{wrong}' is neither a bridge on this host ({bridges}) nor a libvirt network ('virsh net-list'); specify one with --network")
}

fn nic(nic: &Nic) -> String {
    let (kind, source) = match nic.network.as_deref() {
        Some(name) if is_bridge(name) => ("bridge", format!("<source bridge='{}'/>", escape(name))),
        Some(name) => ("network", format!("<source network='{}'/>", escape(name))),
        // A tap device that is not connected to anything.
        None => ("ethernet", "<link state='down'/>".into()),
    };
    let address = nic.address.as_ref().map_or_default(|address| format!("      <mac address='{address}'/>\n"));
    format!("    <interface type='{kind}'>\n{address}      {source}\n      <model type='{}'/>\n    </interface>\n", nic.model)
}

/// Generates the domain XML. `sources` holds the result of [`raw_source`] or [`overlay_source`] for each slot.
pub(super) fn definition(name: &str, title: &str, hardware: &Hardware, slots: &[Slot], sources: &[String]) -> String {
    let Hardware { memory_mib, cpus, cores, .. } = hardware;
    let (kind, cpu) = if has_kvm() { ("kvm", " mode='host-model'") } else { ("qemu", "") };
    let uuid = hardware.uuid.as_ref().map_or_default(|uuid| format!("  <uuid>{uuid}</uuid>\n"));
    let keys = if hardware.has_secure_boot { "yes" } else { "no" };
    let features = format!("    <firmware>\n      <feature enabled='{keys}' name='enrolled-keys'/>\n    </firmware>\n");
    let (firmware, features) = if hardware.is_uefi { (" firmware='efi'", features.as_str()) } else { ("", "") };
    format!(
        "<domain type='{kind}'>
  <name>{name}</name>
{uuid}  <title>{}</title>
  <memory unit='MiB'>{memory_mib}</memory>
  <vcpu>{cpus}</vcpu>
  <cpu{cpu}>
    <topology sockets='{}' cores='{cores}' threads='1'/>
  </cpu>
  <os{firmware}>
    <type arch='x86_64' machine='q35'>hvm</type>
{features}  </os>
  <features>
    <acpi/>
    <apic/>
  </features>
  <clock offset='{}'/>
  <devices>
{}{}    <input type='tablet' bus='usb'/>
    <graphics type='vnc' autoport='yes' listen='127.0.0.1'/>
    <video>
      <model type='vga'/>
    </video>
    <memballoon model='none'/>
  </devices>
</domain>\n",
        escape(title),
        cpus / cores,
        if hardware.is_windows { "localtime" } else { "utc" },
        disks(slots, sources, hardware.is_uefi),
        hardware.nics.iter().map(nic).collect::<String>(),
    )
}

/// Points the definition file at the images that have the newest data, writes the destination XML for the block copies, and returns the
/// definition's path.
///
/// Only text that Luna generated is replaced, so the administrator's edits are preserved. An edited disk that uses the wrong image causes a
/// warning.
pub(super) fn update(dir: &Path, record: &Record, report: Report<'_>) -> Result<PathBuf> {
    let file = definition_path(dir, &record.name);
    let old = match std::fs::read_to_string(&file) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", file.display()))?,
    };
    let mut new = old.clone();
    for disk in &record.disks {
        let overlay = overlay_source(disk);
        let raw = raw_source(&disk.raw);
        let (from, to, wrong) =
            if disk.stage(None)? == Stage::Raw { (overlay, raw, disk.overlay()) } else { (raw, overlay, disk.raw.clone()) };
        new = new.replace(&from, &to);
        // libvirt rejects a file that is not well-formed, so such a file cannot start the wrong image.
        if Domain::parse(&new).is_ok_and(|domain| domain.has_source(&wrong)) {
            report(Event::DefinitionEdited { path: &file, wrong_image: &wrong, xml: &to });
        }
        if disk.stage(None)? == Stage::Overlay && !disk.target().exists() {
            write_text(&disk.target(), &copy_target(&disk.raw))?;
        }
    }
    if new != old {
        write_text(&file, &new)?;
    }
    Ok(file)
}

pub(super) fn run_command(definition: &Path, name: &str) -> String {
    format!("virsh define {} && virsh start {}", paste::path(definition), paste::word(name))
}

/// The command that copies a disk. It returns when the copy is complete, and does not pivot: only `--finish` records the switch on the
/// volume, where it survives a failure of this host.
///
/// `--synchronous-writes` is omitted because QEMU 10.0 corrupts its memory and crashes if such a copy is canceled while the guest writes.
pub(super) fn copy_command(name: &str, disk: &MigratingDisk) -> String {
    let name = paste::word(name);
    let overlay = paste::path(&disk.overlay());
    let target = paste::path(&disk.target());
    format!("virsh blockcopy {name} {overlay} --xml {target} --reuse-external --transient-job --wait --verbose")
}

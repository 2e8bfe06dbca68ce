//! The virtual hardware in a `.vmx` file. The guest has drivers for it, so the new VM gets the same devices wherever QEMU emulates them.

use super::settings::Settings;
use luna_descriptors::vmdk::Descriptor;
use uuid::Uuid;

/// The bus types, in the boot order of VMware's firmware.
const BUSES: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
/// The number of targets that QEMU's LSI controller supports.
const MAX_LSI_TARGETS: u32 = 8;

/// The kind of controller on the new hypervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Controller {
    Pvscsi,
    LsiSas,
    /// The fallback for all other controllers, because every guest has a SATA driver.
    Sata,
}

impl Controller {
    /// Its name in QEMU.
    pub(super) fn device(self) -> &'static str {
        match self {
            Self::Pvscsi => "pvscsi",
            Self::LsiSas => "mptsas1068",
            Self::Sata => "ich9-ahci",
        }
    }
}

/// Where a disk is attached to its VM.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    /// For example `scsi0:1`.
    pub(super) name: String,
    /// The path of the disk's descriptor, as written in the `.vmx` file.
    pub(super) file: String,
    pub(super) controller: Controller,
    /// The 0 in `scsi0:1`.
    pub(super) controller_number: u32,
    /// The 1 in `scsi0:1`.
    pub(super) unit: u32,
    /// The serial number that the guest sees, as 32 hexadecimal digits. It comes from the descriptor, so [`slots`] leaves it empty.
    pub(super) serial: Option<String>,
}

impl Slot {
    /// The serial number, cut to the 20 characters that ATA and Proxmox VE allow.
    pub(super) fn short_serial(&self) -> Option<&str> {
        self.serial.as_ref()?.get(..20)
    }

    /// VMware's WWN is the whole serial number, but QEMU takes only its first 64 bits.
    pub(super) fn wwn(&self) -> Option<&str> {
        self.serial.as_ref()?.get(..16)
    }

    pub(super) fn file_name(&self) -> &str {
        self.file.rsplit('/').next().unwrap_or_default()
    }

    pub(super) fn stem(&self) -> &str {
        self.file_name().strip_suffix(".vmdk").unwrap_or(self.file_name())
    }
}

/// The slots that hold disks, with the boot disk first.
pub(super) fn slots(vmx: &Settings) -> Vec<Slot> {
    let slot = |key: &str| {
        let name = key.strip_suffix(".filename")?;
        let (controller, unit) = name.split_once(':')?;
        let bus = BUSES.iter().position(|bus| controller.starts_with(bus))?;
        let controller_number = u32::from(controller[BUSES[bus].len()..].parse::<u8>().ok()?);
        let unit = u32::from(unit.parse::<u8>().ok()?);
        let kind = vmx.get(&format!("{name}.devicetype")).unwrap_or_default().to_ascii_lowercase();
        let is_present = vmx.flag(&format!("{name}.present"))? && vmx.flag(&format!("{controller}.present")) != Some(false);
        let controller = match vmx.get(&format!("{controller}.virtualdev")).unwrap_or_default().to_ascii_lowercase().as_str() {
            "pvscsi" => Controller::Pvscsi,
            // QEMU's UEFI firmware has no driver for this controller.
            "lsisas1068" if !is_uefi(vmx) && unit < MAX_LSI_TARGETS => Controller::LsiSas,
            _ => Controller::Sata,
        };
        let slot = Slot { name: name.into(), file: vmx.get(key)?.into(), controller, controller_number, unit, serial: None };
        (is_present && !kind.contains("cdrom") && !kind.contains("passthru")).then_some((bus, slot))
    };
    let first = vmx.get("bios.hddorder").and_then(|order| order.split(',').next()).unwrap_or_default().to_ascii_lowercase();
    let mut all: Vec<_> = vmx.keys().filter_map(slot).collect();
    all.sort_by_key(|(bus, slot)| (slot.name != first, *bus, slot.controller_number, slot.unit));
    all.into_iter().map(|(_, slot)| slot).collect()
}

pub(super) fn is_uefi(vmx: &Settings) -> bool {
    vmx.get("firmware").is_some_and(|firmware| firmware.eq_ignore_ascii_case("efi"))
}

/// Whether the guest sees the UUIDs of its disks, as their serial numbers and WWNs.
pub(super) fn shows_disk_uuids(vmx: &Settings) -> bool {
    vmx.flag("disk.enableuuid") == Some(true)
}

/// The serial number that VMware derives from the UUID in a disk's descriptor.
pub(super) fn serial(descriptor: &Descriptor) -> Option<String> {
    Uuid::try_parse(&descriptor.uuid()?.replace([' ', '-'], "")).ok().map(|uuid| uuid.simple().to_string())
}

/// A virtual network adapter.
pub(super) struct Nic {
    pub(super) model: &'static str,
    pub(super) address: Option<String>,
    /// The bridge or network on the new host, or `None` if the NIC is disconnected.
    pub(super) network: Option<String>,
}

pub(super) struct Hardware {
    pub(super) memory_mib: u64,
    pub(super) cpus: u64,
    /// The number of cores per socket.
    pub(super) cores: u64,
    pub(super) is_uefi: bool,
    pub(super) has_secure_boot: bool,
    pub(super) is_windows: bool,
    /// The SMBIOS UUID, as the guest displays it.
    pub(super) uuid: Option<String>,
    pub(super) nics: Vec<Nic>,
}

impl Hardware {
    /// Connects the first NICs to `networks`. The others stay disconnected, because they may belong to a different security zone.
    pub(super) fn of(vmx: &Settings, networks: &[String]) -> Self {
        let present = (0..32).map(|n| format!("ethernet{n}")).filter(|nic| vmx.flag(&format!("{nic}.present")) == Some(true));
        let cpus = vmx.number("numvcpus").unwrap_or(1).max(1);
        // vSphere 8 chooses the topology itself, and notes it in the cookie. The fallback is one socket, because desktop editions of Windows
        // use at most two.
        let mut cores = ["cpuid.corespersocket", "cpuid.corespersocket.cookie"].into_iter().filter_map(|key| vmx.number(key));
        Self {
            memory_mib: vmx.number("memsize").unwrap_or(1024),
            cpus,
            cores: cores.find(|cores| *cores > 0 && cpus.is_multiple_of(*cores)).unwrap_or(cpus),
            is_uefi: is_uefi(vmx),
            has_secure_boot: is_uefi(vmx) && vmx.flag("uefi.secureboot.enabled") == Some(true),
            is_windows: vmx.get("guestos").is_some_and(|system| system.to_ascii_lowercase().starts_with("win")),
            uuid: uuid(vmx),
            nics: present.enumerate().map(|(n, name)| nic(vmx, &name, networks.get(n))).collect(),
        }
    }

    /// Warnings about the features that the new VM lacks.
    pub(super) fn warnings(&self, vmx: &Settings) -> Vec<String> {
        let is_on = |start: &str| vmx.keys().any(|key| key.starts_with(start) && key.ends_with(".present") && vmx.flag(key) == Some(true));
        let is_shared = vmx.keys().any(|key| key.ends_with(".sharing") && vmx.get(key) == Some("multi-writer"))
            || vmx.keys().any(|key| key.ends_with(".sharedbus") && vmx.get(key).is_some_and(|how| !how.eq_ignore_ascii_case("none")));
        let has_device = |property: &str, word: &str| {
            let is_match = |key: &&str| vmx.get(key).is_some_and(|value| value.to_ascii_lowercase().contains(word));
            let mut devices = vmx.keys().filter(is_match).filter_map(|key| key.strip_suffix(property));
            devices.any(|device| vmx.flag(&format!("{device}.present")) == Some(true))
        };
        let all = [
            (self.nics.iter().any(|nic| nic.network.is_none()), "not all NICs are connected; pass --network once for each NIC"),
            (is_on("vtpm"), "its TPM state is not imported; BitLocker will ask for its recovery key"),
            (is_on("pcipassthru"), "its PCI passthrough devices are not imported"),
            (has_device(".devicetype", "passthru"), "its SCSI passthrough devices are not imported"),
            (is_on("nvdimm"), "its NVDIMMs and their data are not imported"),
            (has_device(".mode", "nonpersistent"), "its nonpersistent disks become persistent, and keep their changes at power-off"),
            (shows_disk_uuids(vmx), "its disks keep their serial numbers as far as QEMU allows, but their names in /dev/disk/by-id change"),
            (is_shared, "it may share disks with other VMs; each import creates a separate copy"),
        ];
        all.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.into()).collect()
    }
}

fn nic(vmx: &Settings, name: &str, network: Option<&String>) -> Nic {
    let get = |key: &str| vmx.get(&format!("{name}.{key}"));
    let model = ["vmxnet3", "e1000e"].into_iter().find(|model| get("virtualdev").is_some_and(|dev| dev.eq_ignore_ascii_case(model)));
    let is_fixed = get("addresstype").is_some_and(|kind| kind.eq_ignore_ascii_case("static"));
    let address = if is_fixed { get("address") } else { get("generatedaddress").or(get("address")) };
    let is_address =
        |text: &&str| text.len() == 17 && text.split(':').all(|two| two.len() == 2 && two.bytes().all(|b| b.is_ascii_hexdigit()));
    let network = network.filter(|_| vmx.flag(&format!("{name}.startconnected")) != Some(false)).cloned();
    Nic { model: model.unwrap_or("e1000"), address: address.filter(is_address).map(str::to_ascii_lowercase), network }
}

/// `uuid.bios` holds the raw bytes of the SMBIOS table. From hardware version 13 on, guests read its first three fields as little-endian.
pub(super) fn uuid(vmx: &Settings) -> Option<String> {
    let bytes = hex::decode(vmx.get("uuid.bios")?.replace([' ', '-'], "")).ok()?.try_into().ok()?;
    let is_little_endian = vmx.number("virtualhw.version").is_some_and(|version| version >= 13);
    Some(if is_little_endian { Uuid::from_bytes_le(bytes) } else { Uuid::from_bytes(bytes) }.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_that_are_present_count() {
        let mut text =
            "scsi0.virtualDev = pvscsi\nscsi1.virtualDev = lsisas1068\nscsi2.present = FALSE\nbios.hddOrder = scsi1:0\n".to_owned();
        for name in ["scsi0:10", "scsi0:2", "scsi1:0", "scsi1:9", "scsi2:0", "nvme0:0", "ide1:0", "sata0:0", "sata0:1", "floppy0"] {
            text += &format!("{name}.fileName = a.vmdk\n{name}.present = TRUE\n");
        }
        text += "sata0:0.deviceType = cdrom-image\nsata0:1.present = FALSE\n";
        let found: Vec<_> = slots(&Settings::parse(text.as_bytes())).iter().map(|s| format!("{} {:?}", s.name, s.controller)).collect();
        assert_eq!(found, ["scsi1:0 LsiSas", "ide1:0 Sata", "scsi0:2 Pvscsi", "scsi0:10 Pvscsi", "scsi1:9 Sata", "nvme0:0 Sata"]);
    }

    #[test]
    fn the_guest_sees_the_same_uuid() {
        let of = |version| {
            let text = format!("virtualHW.version = {version}\nuuid.bios = \"42 1c 00 11 22 33 44 55-66 77 88 99 aa bb cc dd\"");
            uuid(&Settings::parse(text.as_bytes())).expect("a UUID")
        };
        assert_eq!([of(11), of(13)], ["421c0011-2233-4455-6677-8899aabbccdd", "11001c42-3322-5544-6677-8899aabbccdd"]);
    }
}

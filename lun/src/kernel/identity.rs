//! Reads the identifiers of a block device from sysfs. An array gives other ones to each snapshot, clone and replica of a LUN.
//!
//! | device | identifiers |
//! |---|---|
//! | SCSI disk | the NAA designators of the logical unit in VPD page 0x83, or else its EUI-64 designators |
//! | NVMe namespace | NGUID, EUI-64 and UUID |
//! | multipath map, partition | those of the disks below it |
//! | LVM logical volume | its UUID, which survives `pvmove` |
//! | anything else | none |
//!
//! Invariant: an identifier belongs to the storage, and not to the way in which one host reaches it. So there is none for a virtio serial
//! number or a vendor-specific designator, which a hypervisor chooses for each VM. Nothing here sends a command to the device.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

const DESIGNATOR_EUI_64: u8 = 2;
const DESIGNATOR_NAA: u8 = 3;
/// The UUID of a logical volume in device-mapper consists of `LVM-`, 32 characters for its volume group, and 32 for itself.
const LV_UUID: std::ops::Range<usize> = 36..68;

/// The identifiers of the block device at `path`, such as `naa.6001405…`, sorted. Files have none.
pub fn identifiers(path: &Path) -> Vec<String> {
    let Some(device) = path.metadata().ok().filter(|meta| meta.file_type().is_block_device()) else { return Vec::new() };
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device.rdev()), rustix::fs::minor(device.rdev()));
    let mut found = of_device(Path::new(&link));
    found.sort();
    found.dedup();
    found
}

fn of_device(dir: &Path) -> Vec<String> {
    if dir.join("partition").exists() {
        return of_device(&dir.join(".."));
    }
    let map_uuid = read_text(&dir.join("dm/uuid"));
    if map_uuid.starts_with("LVM-") {
        return map_uuid.get(LV_UUID).map(|uuid| format!("lvm.{uuid}")).into_iter().collect();
    }
    // kpartx names a partition `partN-` and the UUID of its map.
    if map_uuid.starts_with("mpath-") || map_uuid.starts_with("part") {
        let below = std::fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten();
        return below.flat_map(|device| of_device(&device.path())).collect();
    }
    match std::fs::read(dir.join("device/vpd_pg83")) {
        Ok(page) => of_scsi_disk(&page),
        Err(_) => of_namespace(dir),
    }
}

/// Parses the Device Identification page. The attribute `wwid` shows only one of its designators, and kernels differ in which one.
fn of_scsi_disk(page: &[u8]) -> Vec<String> {
    let mut naa = Vec::new();
    let mut eui = Vec::new();
    let mut rest = page.get(4..).unwrap_or_default();
    while let Some((&[_, kind, _, length], body)) = rest.split_first_chunk::<4>()
        && let Some((designator, next)) = body.split_at_checked(usize::from(length))
    {
        rest = next;
        // The other associations describe the port or the whole target.
        let is_of_logical_unit = kind & 0x30 == 0;
        if !is_of_logical_unit || designator.len() > 16 || designator.iter().all(|byte| *byte == 0) {
            continue;
        }
        let hex = hex::encode(designator);
        match kind & 0x0f {
            DESIGNATOR_NAA => naa.push(format!("naa.{hex}")),
            DESIGNATOR_EUI_64 => eui.push(format!("eui.{hex}")),
            _ => {}
        }
    }
    if naa.is_empty() { eui } else { naa }
}

/// The kernel hides the attributes that a namespace does not report.
fn of_namespace(dir: &Path) -> Vec<String> {
    let digits = |attribute: &str| read_text(&dir.join(attribute)).replace(['-', ' '], "");
    let all = [("eui", digits("nguid")), ("eui", digits("eui")), ("uuid", read_text(&dir.join("uuid")))];
    let reported = all.into_iter().filter(|(_, value)| value.contains(|digit| !matches!(digit, '0' | '-')));
    reported.map(|(scheme, value)| format!("{scheme}.{value}")).collect()
}

fn read_text(attribute: &Path) -> String {
    std::fs::read_to_string(attribute).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// A T10 vendor ID, an EUI-64 and an NAA designator of the logical unit, and an NAA designator of the target port.
    const PAGE: &[u8] = b"\0\x83\0\x2c\
        \x02\x01\0\x04IET \
        \x01\x02\0\x08\x11\x11\x11\x11\x11\x11\x11\x11\
        \x01\x03\0\x08\x50\x01\x40\x50\0\0\0\x01\
        \x61\x93\0\x08\x50\x01\x40\x50\0\0\0\xff";

    #[test]
    fn only_designators_of_the_logical_unit_count() {
        assert_eq!(of_scsi_disk(PAGE), ["naa.5001405000000001"]);
        assert_eq!(of_scsi_disk(&PAGE[..30]), ["eui.1111111111111111"], "a truncated page");
        assert!(of_scsi_disk(&PAGE[..12]).is_empty() && of_scsi_disk(&[]).is_empty());
    }

    #[test]
    fn stacked_devices_have_the_identifiers_of_their_storage() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let root = scratch.path();
        let logical_volume = format!("LVM-{}{}\n", "g".repeat(32), "v".repeat(32));
        for (attribute, content) in [
            ("sda/device/vpd_pg83", PAGE),
            ("sda/sda1/partition", b"1\n"),
            ("map/dm/uuid", b"mpath-35001405000000001\n"),
            ("kpartx/dm/uuid", b"part1-mpath-35001405000000001\n"),
            ("crypt/dm/uuid", b"CRYPT-LUKS2-1\n"),
            ("lv/dm/uuid", logical_volume.as_bytes()),
            ("vda/serial", b"disk1"),
            ("nvme0n1/nguid", b"6c756e61-2d73-616e-3a61-727261792d30\n"),
            ("nvme0n1/eui", b"00 25 38 b5 01 02 03 04\n"),
            ("nvme0n1/uuid", b"00000000-0000-0000-0000-000000000000\n"),
        ] {
            let path = root.join(attribute);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, content).expect("an attribute");
        }
        for (upper, lower) in [("map", "sda"), ("kpartx", "map"), ("crypt", "sda"), ("lv", "sda")] {
            let slaves = root.join(upper).join("slaves");
            fs::create_dir(&slaves).expect("a directory");
            std::os::unix::fs::symlink(root.join(lower), slaves.join(lower)).expect("a link");
        }
        let of = |device: &str| of_device(&root.join(device));
        for device in ["sda", "sda/sda1", "map", "kpartx"] {
            assert_eq!(of(device), ["naa.5001405000000001"], "{device}");
        }
        assert_eq!(of("lv"), [format!("lvm.{}", "v".repeat(32))]);
        assert_eq!(of("nvme0n1"), ["eui.6c756e612d73616e3a61727261792d30", "eui.002538b501020304"]);
        assert!(of("crypt").is_empty() && of("vda").is_empty() && identifiers(&root.join("vda/serial")).is_empty());
    }
}

//! `luna udev DEVICE`: prints type, label and id of a Luna volume as udev properties.
//!
//! The udev rule `61-luna.rules` runs this for every device that blkid does not recognize. So `lsblk -f`, `/dev/disk/by-label` and
//! `mount LABEL=` work, and other tools do not treat the LUN as empty. A copy of a LUN gets only the type, because it must not take
//! the links of the original.
//!
//! The rule also runs it for loop devices. One whose file is on Luna is switched to direct I/O, whoever has created it. Otherwise the kernel
//! would serve its requests one at a time, and the container on it would have a queue depth of 1.

use anyhow::{Context, Result};
use luna_client::mounts;
use luna_sys::loop_device;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Runs the command. Without a Luna volume it fails, and udev then imports no properties.
pub fn run(device: &Path) -> Result<()> {
    if let Err(error) = use_direct_io_on_luna(device) {
        eprintln!("luna: {} keeps serving one request at a time: {error:#}", device.display());
    }
    let (id, label) = luna_client::luns::find::volume_on(device.to_owned()).context("no Luna volume on this device")?;
    let uuid = luna_client::luns::find::uuid(&id);
    println!("ID_FS_TYPE=luna\nID_FS_USAGE=filesystem");
    if luna_label::devices::origin(&luna_lun::LunSpec::Path(device.to_owned())).is_copy() {
        return Ok(());
    }
    println!("ID_FS_UUID={uuid}\nID_FS_UUID_ENC={uuid}");
    if !label.is_empty() {
        println!("ID_FS_LABEL={}\nID_FS_LABEL_ENC={}", encoded(&label, |_| "_".into()), encoded(&label, |byte| format!("\\x{byte:02x}")));
    }
    Ok(())
}

fn use_direct_io_on_luna(path: &Path) -> Result<()> {
    // Closing a writable handle would make udev run this again.
    let Ok(device) = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path) else { return Ok(()) };
    let Some(backing) = loop_device::buffered_backing(&device) else { return Ok(()) };
    if mounts::all_luna()?.iter().any(|mount| mounts::parse_number(&mount.device) == Some(backing)) {
        loop_device::enable_direct_io(&device).context("cannot switch it to direct I/O")?;
    }
    Ok(())
}

/// A label as a file name for /dev/disk/by-label. `other` replaces characters that udev does not allow there.
fn encoded(label: &str, other: impl Fn(u8) -> String) -> String {
    let one = |c: char| {
        if c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c) || !c.is_ascii() { c.to_string() } else { other(c as u8) }
    };
    label.chars().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_encoded_as_file_names() {
        assert_eq!(encoded("vm disks/1", |b| format!("\\x{b:02x}")), "vm\\x20disks\\x2f1");
        assert_eq!(encoded("vm disks", |_| "_".into()), "vm_disks");
        assert_eq!(encoded("Größe", |_| "_".into()), "Größe");
    }
}

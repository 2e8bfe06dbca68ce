//! Edits the configuration of a Proxmox VE guest. Its sections describe snapshots and pending changes.

use super::relocation::{Edited, Relocation, Target};
use crate::guest::{Disk, Guest};
use crate::proxmox::option;
use std::path::Path;

/// These refer to snapshots, to saved memory or to a task of the past, none of which is restored.
const STALE_KEYS: [&str; 5] = ["parent", "lock", "vmstate", "snapstate", "snaptime"];
/// Saved memory has its machine type and CPU in keys that begin with this.
const STALE_KEY_PREFIX: &str = "running";
/// A new guest would share these with its original. All keys are given without their numbers.
const HOST_DEVICE_KEYS: [&str; 11] = ["net", "hostpci", "usb", "dev", "mp", "virtiofs", "ivshmem", "parallel", "args", "hookscript", "lxc"];
const ORIGINAL_ONLY_KEYS: [&str; 4] = ["onboot", "protection", "unused", "template"];
/// The members of the setting `meta` that identify a guest. The others determine the machine version of a Windows guest.
const IDENTITY_MEMBERS: [&str; 2] = ["rtime=", "uid="];

fn key_of(line: &[u8]) -> &str {
    line.split(|byte| *byte == b':').next().and_then(|key| str::from_utf8(key).ok()).unwrap_or_default()
}

fn value_of(line: &[u8]) -> Option<&str> {
    Some(str::from_utf8(line).ok()?.split_once(':')?.1.trim())
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

fn current_lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    lines(text).take_while(|line| !line.starts_with(b"["))
}

fn sections(text: &[u8]) -> &[u8] {
    &text[current_lines(text).map(<[u8]>::len).sum()..]
}

pub(super) fn setting<'a>(text: &'a [u8], key: &str) -> Option<&'a str> {
    value_of(current_lines(text).find(|line| key_of(line) == key)?)
}

/// The name and the time of each snapshot.
pub(super) fn snapshots(text: &[u8]) -> Vec<(String, u64)> {
    let parse = |section: &str| {
        let (name, settings) = section.trim_start_matches('[').split_once("]\n")?;
        Some((name.to_owned(), setting(settings.as_bytes(), "snaptime")?.parse().ok()?))
    };
    String::from_utf8_lossy(sections(text)).split("\n[").filter_map(parse).collect()
}

/// The configuration with which the guest boots from its restored disks.
pub(super) fn bootable(text: &[u8]) -> Vec<u8> {
    let is_stale = |key: &str| STALE_KEYS.contains(&key) || key.starts_with(STALE_KEY_PREFIX);
    current_lines(text).filter(|line| !is_stale(key_of(line))).flatten().copied().collect()
}

/// `None` if the guest has no generation ID. `vmgenid: 0` turns it off.
pub(super) fn with_generation_id(text: &[u8], id: &str) -> Option<Vec<u8>> {
    setting(text, "vmgenid").filter(|old| old.contains('-'))?;
    let renewed = format!("vmgenid: {id}\n");
    let current = current_lines(text).map(|line| if key_of(line) == "vmgenid" { renewed.as_bytes() } else { line });
    Some(current.chain([sections(text)]).flatten().copied().collect())
}

fn is_identity(member: &&str) -> bool {
    IDENTITY_MEMBERS.iter().any(|name| member.starts_with(name))
}

fn meta_members(text: &[u8]) -> impl Iterator<Item = &str> {
    current_lines(text).filter(|line| key_of(line) == "meta").last().and_then(value_of).unwrap_or_default().split(',')
}

/// The configuration with the identity that `other` has in place of its own.
pub(super) fn with_identity_of(text: &[u8], other: &[u8]) -> Vec<u8> {
    let kept = meta_members(text).filter(|member| !member.is_empty() && !is_identity(member));
    let members = Vec::from_iter(kept.chain(meta_members(other).filter(is_identity)));
    let meta = if members.is_empty() { String::new() } else { format!("meta: {}\n", members.join(",")) };
    let mut current = Vec::from_iter(current_lines(text));
    // Proxmox VE sorts the settings, which follow the description.
    let position = current.iter().position(|line| !line.starts_with(b"#") && key_of(line) >= "meta");
    current.retain(|line| key_of(line) != "meta");
    let is_complete = |line: &&[u8]| line.ends_with(b"\n");
    current.insert(position.unwrap_or_else(|| current.iter().copied().filter(is_complete).count()), meta.as_bytes());
    current.into_iter().chain([sections(text)]).flatten().copied().collect()
}

/// Proxmox VE gives such a guest a new identity when it next writes the configuration.
pub(super) fn without_identity(text: &[u8]) -> Vec<u8> {
    with_identity_of(text, b"")
}

/// The snapshots of the `present` configuration still exist on the volume, so Proxmox VE must not forget them.
pub(super) fn with_snapshots_of(restored: &[u8], present: &[u8]) -> Vec<u8> {
    let mut text = [restored.trim_ascii_end(), b"\n"].concat();
    text.extend(current_lines(present).filter(|line| key_of(line) == "parent").flatten());
    let mut is_snapshot = false;
    for line in lines(sections(present)) {
        if line.starts_with(b"[") {
            is_snapshot = !line.starts_with(b"[PENDING]") && !line.starts_with(b"[pve:pending]");
        }
        text.extend(line.iter().filter(|_| is_snapshot));
    }
    text
}

fn moved_disk(value: &str, disk: &Disk, image: &Path, volume_id: Option<String>) -> String {
    // Proxmox VE takes a path without a storage for a raw image.
    let needs_format = volume_id.is_none() && option(value, "format").is_none();
    let format = ["qcow2", "vmdk"].into_iter().find(|format| needs_format && image.extension().is_some_and(|own| own == *format));
    let moved = value.replacen(&disk.source, &volume_id.unwrap_or_else(|| image.display().to_string()), 1);
    moved + &format.map_or_default(|format| format!(",format={format}"))
}

/// `volume_id` names an image by its storage.
pub(super) fn relocate(guest: &Guest, relocation: &Relocation<'_>, volume_id: &dyn Fn(&Path) -> Option<String>) -> Edited {
    let mut edited = Edited { text: Vec::new(), removed_devices: Vec::new() };
    let mut text = bootable(&guest.configuration);
    if relocation.new_uuid.is_some() {
        text = without_identity(&text);
    }
    for line in lines(&text) {
        let key = key_of(line);
        let value = value_of(line).unwrap_or_default();
        let family = key.split(|character: char| character.is_ascii_digit() || character == '.').next().unwrap_or_default();
        let disk = guest.disks.iter().find(|disk| disk.label == key);
        let target = disk.and_then(|disk| Some((disk, (relocation.target)(&disk.source, disk.path.as_deref()?))));
        let is_cloud_init = option(value, "media") == Some("cdrom") && value.contains("-cloudinit");
        let is_host_port = family == "serial" && value.starts_with('/');
        let is_shared = disk.is_some() || is_cloud_init || is_host_port || HOST_DEVICE_KEYS.contains(&family);
        let medium = guest.media.iter().find(|medium| !key.starts_with('#') && value.split([',', '=']).any(|item| item == medium.source));
        let lost_medium =
            medium.filter(|medium| medium.path.as_deref().is_some_and(|path| (relocation.target)(&medium.source, path) == Target::Missing));
        edited.removed_devices.extend(lost_medium.map(|medium| format!("the medium {}, which is missing", medium.source)));
        let new_value = match (target, relocation.new_uuid) {
            _ if lost_medium.is_some() => Some("none,media=cdrom".to_owned()),
            (Some((disk, Target::Moved(image))), _) => Some(moved_disk(value, disk, &image, volume_id(&image))),
            (_, None) => None,
            _ if ORIGINAL_ONLY_KEYS.contains(&family) => continue,
            _ if is_shared && key != "lxc.idmap" => {
                edited.removed_devices.push(key.to_owned());
                continue;
            }
            (_, Some(uuid)) if key == "smbios1" => option(value, "uuid").map(|old| value.replacen(old, uuid, 1)),
            _ => matches!(key, "name" | "hostname").then(|| format!("{value}-{}", relocation.name)),
        };
        edited.text.extend(new_value.map_or_else(|| line.to_vec(), |value| format!("{key}: {value}\n").into_bytes()));
    }
    edited
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::GuestId;
    use crate::proxmox::{self, Storages};

    #[test]
    fn a_new_guest_has_its_own_name_uuid_and_disks_and_no_network() {
        let original = "cores: 2\nide2: vms:100/vm-100-cloudinit.qcow2,media=cdrom\nmeta: ctime=1,rtime=2,uid=a\nname: web\nnet0: virtio\nonboot: 1\nparent: a\n\
            scsi0: vms:100/a.raw,size=1G\nscsi1: vms:100/b.qcow2\nscsi2: lvm:vm-100-disk-2\nsmbios1: uuid=1-1\nunused0: vms:100/c.raw\n[a]\ncores: 1\n";
        let guest = proxmox::parse(GuestId::Proxmox(100), original.as_bytes(), &Storages::default()).expect("a guest");
        let target = |_: &str, path: &Path| Target::Moved(Path::new("/new").join(path));
        let volume_id = |image: &Path| image.ends_with("a.raw").then(|| "vms:900/a.raw".to_owned());
        let edited = relocate(
            &guest,
            &Relocation { name: "900", new_uuid: Some("2-2"), present_uuid: None, is_clone: false, target: &target },
            &volume_id,
        );
        let expected =
            "cores: 2\nmeta: ctime=1\nname: web-900\nscsi0: vms:900/a.raw,size=1G\nscsi1: /new/b.qcow2,format=qcow2\nsmbios1: uuid=2-2\n";
        assert_eq!(String::from_utf8_lossy(&edited.text), expected);
        assert_eq!(edited.removed_devices, ["ide2", "net0", "scsi2"]);
    }

    #[test]
    fn the_identity_changes_and_the_rest_of_meta_stays() {
        let present = "meta: ctime=9,rtime=2,uid=b\n[a]\nmeta: uid=c\n";
        for (saved, other, expected) in [
            (
                "memory: 1\nmeta: creation-qemu=9,ctime=1,rtime=1,uid=a\nname: x\n",
                "",
                "memory: 1\nmeta: creation-qemu=9,ctime=1\nname: x\n",
            ),
            ("meta: ctime=1,rtime=1,uid=a\nname: x\n", present, "meta: ctime=1,rtime=2,uid=b\nname: x\n"),
            ("#z: note\narch: amd64\nrootfs: a\n", present, "#z: note\narch: amd64\nmeta: rtime=2,uid=b\nrootfs: a\n"),
            ("arch: amd64", present, "meta: rtime=2,uid=b\narch: amd64"),
            ("arch: amd64\nmeta: rtime=1,uid=a\n[s]\nmeta: ctime=1\n", "", "arch: amd64\n[s]\nmeta: ctime=1\n"),
        ] {
            assert_eq!(String::from_utf8_lossy(&with_identity_of(saved.as_bytes(), other.as_bytes())), expected);
        }
    }

    #[test]
    fn only_sections_with_a_time_are_snapshots() {
        let found = snapshots(b"cores: 4\n[a]\nsnaptime: 5\n\n[PENDING]\ncores: 8\n[b]\ncores: 1\nsnaptime: 7\n");
        assert_eq!(found, [("a".into(), 5), ("b".into(), 7)]);
    }

    #[test]
    fn a_replaced_configuration_keeps_its_snapshots_but_not_its_pending_changes() {
        let present = b"cores: 4\nparent: a\nvmgenid: 1-1\n[PENDING]\ncores: 8\n[a]\nvmgenid: 1-1\n";
        let merged = with_snapshots_of(b"cores: 2\nvmgenid: 1-1\n\n", present);
        assert_eq!(with_generation_id(&merged, "2-2").as_deref(), Some(&b"cores: 2\nvmgenid: 2-2\nparent: a\n[a]\nvmgenid: 1-1\n"[..]));
        assert_eq!(with_generation_id(b"vmgenid: 0\n", "2-2"), None);
    }
}

//! Edits the XML of a libvirt domain. All other bytes stay as they are.

use super::relocation::{Edited, Relocation, Target};
use crate::elements::{DEVICE_LINKS, child, path_of};
use crate::host::Host;
use crate::libvirt::{BOOT_FILES, escape, source_name};
use anyhow::{Context, Result};
use roxmltree::{Document, Node};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A new guest keeps these as they are, because they use nothing of the host that its original needs.
const PRIVATE_DEVICES: [&str; 11] =
    ["emulator", "controller", "video", "sound", "audio", "memballoon", "rng", "watchdog", "panic", "hub", "iommu"];
const CHARACTER_DEVICES: [&str; 4] = ["serial", "console", "channel", "parallel"];
const SHARED_NETWORKS: [&str; 4] = ["network", "bridge", "direct", "user"];
const PRIVATE_BACKENDS: [&str; 6] = ["pty", "null", "vc", "spicevmc", "spiceport", "qemu-vdagent"];

/// Where libvirt keeps the UEFI variables if the definition does not say.
pub(crate) fn default_nvram(host: &Host, name: &str) -> PathBuf {
    host.root.join(format!("var/lib/libvirt/qemu/nvram/{name}_VARS.fd"))
}

/// Replacements of byte ranges. One that lies within another is dropped.
#[derive(Default)]
struct Edits(Vec<(Range<usize>, String)>);

impl Edits {
    fn remove(&mut self, node: Node<'_, '_>) {
        self.0.push((node.range(), String::new()));
    }

    fn set_text(&mut self, node: Node<'_, '_>, text: &str) {
        self.0.extend(node.first_child().filter(|old| old.is_text() && old.text() != Some(text)).map(|old| (old.range(), escape(text))));
    }

    /// Replaces an attribute, if it is there, with these.
    fn replace_attribute(&mut self, node: Node<'_, '_>, old: &str, new: &[(&str, &str)]) {
        let text: Vec<String> = new.iter().map(|(name, value)| format!("{name}='{}'", escape(value))).collect();
        self.0.extend(node.attribute_node(old).map(|attribute| (attribute.range(), text.join(" "))));
    }

    fn set_attribute(&mut self, node: Node<'_, '_>, name: &str, value: &str) {
        self.replace_attribute(node, name, &[(name, value)]);
    }

    fn apply(mut self, text: &str) -> Vec<u8> {
        self.0.sort_by_key(|(range, _)| range.start);
        let mut edited = String::new();
        let mut end = 0;
        for (range, replacement) in self.0 {
            if range.start >= end {
                edited.extend([&text[end..range.start], &replacement]);
                end = range.end;
            }
        }
        (edited + &text[end..]).into_bytes()
    }
}

/// `None` if the domain has no generation ID.
pub(super) fn with_generation_id(definition: &[u8], id: &str) -> Option<Vec<u8>> {
    let text = str::from_utf8(definition).ok()?;
    let document = Document::parse(text).ok()?;
    let mut edits = Edits::default();
    edits.set_text(child(document.root_element(), "genid")?, id);
    Some(edits.apply(text))
}

struct Editor<'a> {
    host: &'a Host,
    relocation: &'a Relocation<'a>,
    edits: Edits,
    removed_devices: Vec<String>,
}

pub(super) fn relocate(host: &Host, definition: &[u8], relocation: &Relocation<'_>) -> Result<Edited> {
    let text = str::from_utf8(definition)?;
    let document = Document::parse(text)?;
    let domain = document.root_element();
    let mut editor = Editor { host, relocation, edits: Edits::default(), removed_devices: Vec::new() };
    editor.edits.set_text(child(domain, "name").context("the domain has no name")?, relocation.name);
    child(domain, "os").iter().flat_map(Node::children).for_each(|node| editor.edit_firmware(node));
    for device in child(domain, "devices").iter().flat_map(Node::children).filter(Node::is_element) {
        match device.tag_name().name() {
            "disk" => editor.edit_disk(device),
            "tpm" => editor.edit_tpm(device),
            _ if editor.is_new_guest() => editor.isolate(device),
            _ => {}
        }
    }
    if let Some(uuid) = relocation.new_uuid.or(relocation.present_uuid) {
        let smbios = domain.descendants().filter(|node| node.has_tag_name("entry") && node.attribute("name") == Some("uuid"));
        smbios.chain(child(domain, "uuid")).chain(child(domain, "hwuuid")).for_each(|node| editor.edits.set_text(node, uuid));
    }
    if editor.is_new_guest() {
        // They can name disks and networks too.
        child(domain, "commandline").into_iter().for_each(|node| editor.remove_device(node, "its QEMU arguments".into()));
    }
    Ok(Edited { text: editor.edits.apply(text), removed_devices: editor.removed_devices })
}

impl Editor<'_> {
    fn is_new_guest(&self) -> bool {
        self.relocation.new_uuid.is_some()
    }

    fn target_of(&self, path: &str) -> Target {
        (self.relocation.target)(path, Path::new(path))
    }

    fn remove_device(&mut self, node: Node<'_, '_>, label: String) {
        self.edits.remove(node);
        if !self.removed_devices.contains(&label) {
            self.removed_devices.push(label);
        }
    }

    fn edit_firmware(&mut self, node: Node<'_, '_>) {
        let is_state = node.has_tag_name("nvram") || node.has_tag_name("varstore");
        if !is_state && !BOOT_FILES.contains(&node.tag_name().name()) {
            return;
        }
        let needs_own = is_state && self.is_new_guest();
        let source = child(node, "source");
        let Some(path) = source.map_or(node.attribute("path").or(node.text()), |source| source.attribute("file")) else {
            if needs_own && source.is_some() {
                self.remove_device(node, "its UEFI variables".into());
            }
            return;
        };
        let new = match self.target_of(path) {
            Target::Moved(new) => new,
            _ if needs_own => {
                default_nvram(self.host, self.relocation.name).with_extension(Path::new(path).extension().unwrap_or_default())
            }
            _ => return,
        };
        match source {
            Some(source) => self.edits.set_attribute(source, "file", &new.to_string_lossy()),
            None if node.has_attribute("path") => self.edits.set_attribute(node, "path", &new.to_string_lossy()),
            None => self.edits.set_text(node, &new.to_string_lossy()),
        }
    }

    fn edit_tpm(&mut self, tpm: Node<'_, '_>) {
        let Some(backend) = child(tpm, "backend").filter(|backend| backend.attribute("type") == Some("emulator")) else {
            return if self.is_new_guest() {
                self.isolate(tpm)
            };
        };
        let Some(source) = child(backend, "source") else { return };
        match source.attribute("path").map(|path| self.target_of(path)) {
            Some(Target::Moved(new)) => self.edits.set_attribute(source, "path", &new.to_string_lossy()),
            _ if !self.is_new_guest() => {}
            _ if source.attribute("type") == Some("file") => {
                let own = default_nvram(self.host, self.relocation.name).with_extension("tpm");
                self.edits.set_attribute(source, "path", &own.to_string_lossy());
            }
            // libvirt then uses a directory with the new UUID.
            _ => self.edits.remove(source),
        }
    }

    fn edit_disk(&mut self, disk: Node<'_, '_>) {
        let is_removable = matches!(disk.attribute("device"), Some("cdrom" | "floppy"));
        let is_read_only = disk.attribute("device") == Some("cdrom") || child(disk, "readonly").is_some();
        for source in disk.descendants().filter(|node| node.has_tag_name("source")) {
            let name = source_name(source).unwrap_or_default();
            let is_top = source.parent() == Some(disk);
            match path_of(self.host, source).map_or(Target::Foreign, |path| (self.relocation.target)(name, &path)) {
                Target::Moved(new) => self.move_source(source, &new),
                Target::Missing if is_top && is_removable => self.remove_device(source, format!("the medium {name}, which is missing")),
                _ if is_top && self.is_new_guest() && !is_read_only => {
                    self.remove_device(disk, format!("the disk {name}, which was not copied"))
                }
                _ => {}
            }
        }
    }

    fn move_source(&mut self, source: Node<'_, '_>, new: &Path) {
        let new = new.to_string_lossy();
        if source.attribute("dev").is_some_and(|device| Path::new(device).starts_with(DEVICE_LINKS)) {
            return self.edits.set_attribute(source, "dev", &format!("{DEVICE_LINKS}{new}"));
        }
        ["file", "dev", "volume"].into_iter().for_each(|old| self.edits.replace_attribute(source, old, &[("file", &new)]));
        ["pool", "mode"].into_iter().for_each(|old| self.edits.replace_attribute(source, old, &[]));
        source.parent().into_iter().for_each(|layer| self.edits.set_attribute(layer, "type", "file"));
    }

    /// Keeps a new guest from the networks, the ports, the files and the hardware of its original.
    fn isolate(&mut self, device: Node<'_, '_>) {
        let kind = device.tag_name().name();
        let backend = device.attribute("type").unwrap_or("pty");
        let has_source = child(device, "source").is_some();
        match kind {
            _ if PRIVATE_DEVICES.contains(&kind) => {}
            "input" | "redirdev" | "memory" if !has_source => {}
            _ if CHARACTER_DEVICES.contains(&kind) => {
                child(device, "log").into_iter().for_each(|log| self.edits.remove(log));
                if PRIVATE_BACKENDS.contains(&backend) {
                    return;
                }
                let endpoints = device.children().filter(|node| node.has_tag_name("source") || node.has_tag_name("protocol"));
                endpoints.for_each(|node| self.edits.remove(node));
                // libvirt chooses the socket of a channel itself.
                if (kind, backend) != ("channel", "unix") {
                    self.edits.set_attribute(device, "type", "pty");
                }
            }
            "graphics" => {
                ["port", "tlsPort", "websocket"].into_iter().for_each(|port| self.edits.set_attribute(device, port, "-1"));
                self.edits.set_attribute(device, "autoport", "yes");
                device.descendants().for_each(|node| self.edits.replace_attribute(node, "socket", &[]));
            }
            "interface" if self.relocation.is_clone && SHARED_NETWORKS.contains(&backend) => {
                // libvirt chooses a MAC address, a tap device and a port of the switch.
                let is_unique =
                    |node: &Node<'_, '_>| ["mac", "target", "parameters", "ip", "portForward"].contains(&node.tag_name().name());
                device.descendants().filter(is_unique).for_each(|node| self.edits.remove(node));
            }
            "interface" => self.remove_device(device, "a network".into()),
            _ => self.remove_device(device, format!("its <{kind}>")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLONE_UUID: &str = "3";

    fn edited(parent: &str, content: &str, new_uuid: Option<&str>) -> Result<String> {
        let target = |_: &str, path: &Path| match path.strip_prefix("/old") {
            Ok(name) => Target::Moved(Path::new("/n&w").join(name)),
            Err(_) if path.is_relative() => Target::Moved(Path::new("/pool").join(path)),
            Err(_) if path.starts_with("/gone") => Target::Missing,
            Err(_) => Target::Foreign,
        };
        let xml = format!("<domain><name>a</name><{parent}>{content}</{parent}></domain>");
        let text = String::from_utf8(
            relocate(
                &Host::default(),
                xml.as_bytes(),
                &Relocation { name: "b", new_uuid, present_uuid: None, is_clone: new_uuid == Some(CLONE_UUID), target: &target },
            )?
            .text,
        )?;
        Document::parse(&text)?;
        Ok(text.replace(&format!("<domain><name>b</name><{parent}>"), "").replace(&format!("</{parent}></domain>"), ""))
    }

    #[test]
    fn a_definition_follows_its_files() -> Result<()> {
        for (parent, before, after) in [
            ("devices", "<disk><source file='/old/a'/></disk>", "<disk><source file='/n&amp;w/a'/></disk>"),
            ("devices", "<disk><source dev='/dev/luna/old/a'/></disk>", "<disk><source dev='/dev/luna/n&amp;w/a'/></disk>"),
            ("devices", "<disk type='volume'><source volume='a' pool='-'/></disk>", "<disk type='file'><source file='/pool/a' /></disk>"),
            (
                "devices",
                "<disk><backingStore><source file='/old/a'/></backingStore></disk>",
                "<disk><backingStore><source file='/n&amp;w/a'/></backingStore></disk>",
            ),
            ("devices", "<disk device='cdrom'><source file='/gone/a'/></disk>", "<disk device='cdrom'></disk>"),
            ("os", "<nvram>/old/a</nvram><kernel>/k</kernel>", "<nvram>/n&amp;w/a</nvram><kernel>/k</kernel>"),
        ] {
            assert_eq!([edited(parent, before, None)?, edited(parent, before, Some("2"))?], [after; 2]);
        }
        Ok(())
    }

    #[test]
    fn a_clone_keeps_its_networks_without_the_addresses_of_its_original() -> Result<()> {
        let bridge = "<interface type='bridge'><mac address='1'/><source bridge='b'/><target dev='t'/><vlan/></interface>";
        let devices = format!("{bridge}<interface type='hostdev'><source/></interface>");
        assert_eq!(edited("devices", &devices, Some(CLONE_UUID))?, "<interface type='bridge'><source bridge='b'/><vlan/></interface>");
        Ok(())
    }

    #[test]
    fn only_a_new_guest_gives_up_what_its_original_uses() -> Result<()> {
        for (parent, before, after) in [
            ("uuid", "1", "2"),
            ("sysinfo", "<entry name='uuid'>1</entry>", "<entry name='uuid'>2</entry>"),
            ("os", "<nvram>/a.fd</nvram>", "<nvram>/var/lib/libvirt/qemu/nvram/b_VARS.fd</nvram>"),
            ("os", "<varstore path='/a.json'/>", "<varstore path='/var/lib/libvirt/qemu/nvram/b_VARS.json'/>"),
            ("devices", "<interface/><hostdev/><filesystem/><future/><video/>", "<video/>"),
            ("devices", "<disk><source dev='/dev/sdb'/></disk><disk><source protocol='rbd' name='a'/></disk>", ""),
            ("devices", "<tpm><backend type='passthrough'/></tpm>", ""),
            (
                "devices",
                "<tpm><backend type='emulator'><source path='/t'/></backend></tpm>",
                "<tpm><backend type='emulator'></backend></tpm>",
            ),
            ("devices", "<serial type='file'><source path='/s'/><log file='/l'/></serial>", "<serial type='pty'></serial>"),
            ("devices", "<channel type='unix'><source path='/s'/></channel>", "<channel type='unix'></channel>"),
            ("devices", "<graphics port='5901' autoport='no'/>", "<graphics port='-1' autoport='yes'/>"),
        ] {
            assert_eq!([edited(parent, before, None)?, edited(parent, before, Some("2"))?], [before, after]);
        }
        Ok(())
    }
}

//! What a libvirt domain needs from the host on which it starts.
//!
//! [`of_element`] follows libvirt's schema `domaincommon.rng`: each element or attribute that names a path or an object of the host has a
//! case there, or is left out for one of these reasons.
//! - A `<hostdev>` excludes the domain from high availability.
//! - Luna installs the UEFI variables and the state of an emulated TPM, so neither they nor their templates need to exist.
//! - The start succeeds without it: a `<downscript>`, an audio device, a socket with `<reconnect>`, or an optional disk.
//! - Only containers and other hypervisors use it.

use crate::elements::{child, path_of};
use crate::host::Host;
use crate::traits::Requirement;
use roxmltree::Node;
use std::path::Path;

/// libvirt creates the directories below these when it starts a domain.
const OWN_DIRECTORIES: [&str; 4] = ["/var/lib/libvirt/qemu", "/run/libvirt", "/var/run/libvirt", "/var/log/libvirt"];

fn existing(path: Option<&str>) -> Option<Requirement> {
    Some(Requirement::Path(path?.into()))
}

/// libvirt or QEMU creates this file, but not its directory.
fn created(path: Option<&str>) -> Option<Requirement> {
    let directory = Path::new(path?).parent()?;
    (!OWN_DIRECTORIES.iter().any(|own| directory.starts_with(own))).then(|| Requirement::Path(directory.into()))
}

fn listening(path: Option<&str>) -> Option<Requirement> {
    Some(Requirement::Socket(path?.into()))
}

fn named(kind: fn(String) -> Requirement, name: Option<&str>) -> Option<Requirement> {
    name.map(|name| kind(name.to_owned()))
}

fn socket(source: Node<'_, '_>) -> Option<Requirement> {
    let path = source.attribute("path");
    match source.attribute("mode") {
        Some("bind" | "server") => created(path),
        _ if child(source, "reconnect").is_some_and(|reconnect| reconnect.attribute("enabled") == Some("yes")) => None,
        _ => listening(path),
    }
}

fn character_source(source: Node<'_, '_>, device: Node<'_, '_>) -> Option<Requirement> {
    let path = source.attribute("path");
    match device.attribute("type")? {
        "dev" => existing(path),
        "file" => created(path),
        "pipe" => Some(Requirement::Pipe(path?.into())),
        "unix" | "external" => socket(source),
        _ => None,
    }
}

fn network_source(source: Node<'_, '_>, interface: Node<'_, '_>) -> Option<Requirement> {
    match interface.attribute("type")? {
        "network" => named(Requirement::Network, source.attribute("network")),
        "bridge" => named(Requirement::Interface, source.attribute("bridge")),
        "vdpa" => existing(source.attribute("dev")),
        "direct" | "user" => named(Requirement::Interface, source.attribute("dev")),
        "vhostuser" => socket(source).or_else(|| named(Requirement::Tap, source.attribute("dev"))),
        _ => None,
    }
}

/// The source of a disk, of its backing file or of its data file.
fn storage_source(host: &Host, source: Node<'_, '_>) -> Vec<Option<Requirement>> {
    let image = path_of(host, source).map(Requirement::Path);
    vec![named(Requirement::Pool, source.attribute("pool")), image, existing(source.attribute("dir")), socket(source)]
}

fn of_element(host: &Host, node: Node<'_, '_>, parent: Node<'_, '_>) -> Vec<Option<Requirement>> {
    let paths = |attributes: &[&str]| Vec::from_iter(attributes.iter().map(|name| existing(node.attribute(*name))));
    match (parent.tag_name().name(), node.tag_name().name()) {
        ("os", "loader" | "kernel" | "initrd" | "shim" | "dtb") | ("acpi", "table") | ("devices", "emulator") => {
            vec![existing(node.text())]
        }
        ("smartcard", "database") | ("rng", "backend") => vec![existing(node.text())],
        // These are a block device with an I/O weight, and the file of an NVDIMM, which QEMU would replace by an empty one.
        ("device" | "source", "path") => vec![existing(node.text())],
        ("pstore", "path") => vec![created(node.text())],
        ("disk" | "backingStore" | "dataStore", "source") => storage_source(host, node),
        ("reservations", "source") => vec![socket(node)],
        ("filesystem", "source") => [paths(&["dir", "file", "dev"]), vec![listening(node.attribute("socket"))]].concat(),
        ("input", "source") => paths(&["dev", "evdev"]),
        ("interface", "source") => vec![network_source(node, parent)],
        ("serial" | "parallel" | "console" | "channel" | "redirdev" | "smartcard" | "backend", "source") => {
            vec![character_source(node, parent)]
        }
        ("source", "host" | "identity") => paths(&["socket", "keyfile", "agentsock"]),
        ("source", "config") | ("sysinfo", "entry") | ("interface", "rom") => paths(&["file"]),
        ("source", "knownHosts") | ("filesystem", "binary") | ("interface", "script") => paths(&["path"]),
        ("lease", "target") | ("shmem", "server") | ("backend", "device") => paths(&["path"]),
        (_, "gl" | "acceleration") => paths(&["rendernode"]),
        (_, "log") => vec![created(node.attribute("file"))],
        ("devices", "audio") => vec![created(node.attribute("path"))],
        ("devices", "graphics") | ("graphics", "listen") => {
            vec![created(node.attribute("socket")), named(Requirement::Network, node.attribute("network"))]
        }
        ("interface", "backend") => {
            vec![existing(node.attribute("tap")), existing(node.attribute("vhost")), created(node.attribute("logFile"))]
        }
        ("interface", "target") if node.attribute("managed") == Some("no") => vec![named(Requirement::Tap, node.attribute("dev"))],
        ("interface", "filterref") => vec![named(Requirement::NetworkFilter, node.attribute("filter"))],
        ("auth" | "encryption", "secret") => vec![named(Requirement::Secret, node.attribute("uuid").or(node.attribute("usage")))],
        ("backend", "encryption") => vec![named(Requirement::Secret, node.attribute("secret"))],
        _ => Vec::new(),
    }
}

/// Whether the start can do without this element and all that it contains.
fn is_dispensable(node: Node<'_, '_>) -> bool {
    let is_optional = child(node, "source").is_some_and(|source| source.attribute("startupPolicy") == Some("optional"));
    is_optional || ["metadata", "mirror", "hostdev"].contains(&node.tag_name().name())
}

pub(crate) fn of_domain(host: &Host, domain: Node<'_, '_>) -> Vec<Requirement> {
    let mut all = Vec::new();
    let mut parents = vec![domain];
    while let Some(parent) = parents.pop() {
        for node in parent.children().filter(|node| node.is_element() && !is_dispensable(*node)) {
            all.extend(of_element(host, node, parent).into_iter().flatten());
            parents.push(node);
        }
    }
    all.retain(|requirement| !matches!(requirement, Requirement::Path(path) if !path.is_absolute()));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_device_needs_what_its_start_would_open() {
        for (device, expected) in [
            ("<filesystem><source dir='/share'/><binary path='/fsd'/><target dir='/tag'/></filesystem>", "Path(/share) Path(/fsd)"),
            (
                "<disk><source file='/a'/><backingStore><source file='/b'/></backingStore><mirror><source file='/c'/></mirror></disk>",
                "Path(/a) Path(/b)",
            ),
            ("<disk><source file='/a' startupPolicy='optional'/></disk>", ""),
            ("<disk><source pool='no such pool' volume='a.iso'/></disk>", "Pool(no such pool)"),
            ("<disk type='dir'><source dir='/fat'/></disk>", "Path(/fat)"),
            (
                "<disk><source protocol='rbd' name='a'><config file='/ceph'/><auth><secret usage='key'/></auth></source></disk>",
                "Path(/ceph) Secret(key)",
            ),
            ("<disk><encryption><secret uuid='1-2'/></encryption></disk>", "Secret(1-2)"),
            ("<serial type='file'><source path='/logs/a'/></serial>", "Path(/logs)"),
            ("<serial type='dev'><source path='/dev/ttyS4'/><log file='/var/log/libvirt/qemu/a'/></serial>", "Path(/dev/ttyS4)"),
            ("<serial type='pipe'><source path='/p'/></serial>", "Pipe(/p)"),
            ("<console type='pty'><source path='/dev/pts/3'/></console>", ""),
            ("<channel type='unix'><source mode='bind' path='/run/libvirt/qemu/channel/1-a/agent'/></channel>", ""),
            ("<channel type='unix'><source mode='connect' path='/s'/></channel>", "Socket(/s)"),
            ("<channel type='unix'><source mode='connect' path='/s'><reconnect enabled='yes'/></source></channel>", ""),
            (
                "<interface type='network'><source network='n' bridge='b'/><filterref filter='f'/></interface>",
                "Network(n) NetworkFilter(f)",
            ),
            ("<interface type='bridge'><source bridge='b'/><target dev='vnet0'/><rom file='/rom'/></interface>", "Interface(b) Path(/rom)"),
            ("<interface type='ethernet'><target dev='tap0' managed='no'/><script path='up'/></interface>", "Tap(tap0)"),
            ("<interface type='vhostuser'><source type='unix' path='/ovs/a' mode='server'/></interface>", "Path(/ovs)"),
            ("<rng><backend model='random'>/dev/hwrng</backend></rng>", "Path(/dev/hwrng)"),
            ("<tpm><backend type='emulator'><source type='dir' path='/t'/><encryption secret='3-4'/></backend></tpm>", "Secret(3-4)"),
            ("<tpm><backend type='passthrough'><device path='/dev/tpm0'/></backend></tpm>", "Path(/dev/tpm0)"),
            ("<memory model='nvdimm'><source><path>/nv</path></source></memory>", "Path(/nv)"),
            ("<graphics type='vnc'><listen type='network' network='n'/></graphics>", "Network(n)"),
            ("<graphics type='spice'><gl rendernode='/dev/dri/a'/></graphics>", "Path(/dev/dri/a)"),
        ] {
            let xml = format!("<domain><metadata><log file='/other/a'/></metadata><devices>{device}</devices></domain>");
            let document = roxmltree::Document::parse(&xml).expect("XML");
            let found = of_domain(&Host::default(), document.root_element());
            assert_eq!(Vec::from_iter(found.iter().map(|one| format!("{one:?}").replace('"', ""))).join(" "), expected, "{device}");
        }
    }
}

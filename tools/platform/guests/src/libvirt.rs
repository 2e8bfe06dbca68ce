//! The domains of libvirt. Their XML is read from libvirt's own files where possible, which saves a virsh process for each one.
//!
//! Invariant: only this file, `elements.rs` and `requirements.rs` read the XML of domains, and only `recovery/domain.rs` edits it.

use crate::elements::{child, path_of};
use crate::guest::{Disk, Guest, GuestId, Medium, Mirror, State};
use crate::host::{Host, entries};
use crate::requirements;
use crate::traits::{Activity, PoolVolume, Traits};
use anyhow::{Context, Result, ensure};
use luna_client::images::{Format, is_medium};
use luna_inventory::vms::description::Layer;
use roxmltree::{Document, Node};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(crate) const DEFINITIONS: &str = "etc/libvirt/qemu";
pub(crate) const STATES: &str = "run/libvirt/qemu";
const TPM_STATES: &str = "var/lib/libvirt/swtpm";
pub(crate) const BOOT_FILES: [&str; 4] = ["loader", "kernel", "initrd", "dtb"];
const MAX_LISTING_TIME: Duration = Duration::from_secs(30);

/// Which XML of which domains is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// All domains, as they would start, and with the further disks that they have now.
    Defined,
    /// The running ones, with the disks that they have now.
    Live,
}

/// Escapes text for XML in the same way as libvirt.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;").replace('"', "&quot;")
}

/// libvirt does not probe: without a type, the image is raw.
fn format_in(node: Node<'_, '_>, element: &str) -> Format {
    child(node, element).and_then(|element| element.attribute("type")).map_or(Format::Raw, Format::named)
}

pub(crate) fn source_name<'a>(source: Node<'a, '_>) -> Option<&'a str> {
    ["file", "dev", "volume", "name"].into_iter().find_map(|key| source.attribute(key))
}

fn holds_medium(disk: Node<'_, '_>) -> bool {
    let is_read_only_iso =
        child(disk, "readonly").is_some() && child(disk, "source").and_then(source_name).is_some_and(|name| is_medium(name.as_ref()));
    is_read_only_iso || matches!(disk.attribute("device"), Some("cdrom" | "floppy"))
}

fn parse_medium(host: &Host, disk: Node<'_, '_>) -> Option<Medium> {
    let source = child(disk, "source").filter(|_| holds_medium(disk))?;
    Some(Medium { source: source_name(source).filter(|name| !name.is_empty())?.to_owned(), path: path_of(host, source) })
}

fn parse_disk(host: &Host, disk: Node<'_, '_>) -> Option<Disk> {
    let source = child(disk, "source").filter(|_| !holds_medium(disk))?;
    let name = source_name(source).or(disk.attribute("type"))?;
    let stores = std::iter::successors(child(disk, "backingStore"), |store| child(*store, "backingStore"));
    let layer = |store| Some(Layer { path: path_of(host, child(store, "source")?)?, format: format_in(store, "format") });
    let is_writable = child(disk, "readonly").is_none();
    Some(Disk {
        label: child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or("?").to_owned(),
        source: name.to_owned(),
        path: path_of(host, source),
        format: format_in(disk, "driver"),
        backing: stores.filter_map(layer).collect(),
        skips_backup: false,
        is_optional: false,
        is_writable,
        is_shareable: child(disk, "shareable").is_some(),
        mirror: child(disk, "mirror").and_then(parse_mirror),
    })
}

/// `None` for a block job that is no copy to a file.
fn parse_mirror(mirror: Node<'_, '_>) -> Option<Mirror> {
    if mirror.attribute("job") != Some("copy") {
        return None;
    }
    let destination = Layer { path: mirror.attribute("file")?.into(), format: Format::named(mirror.attribute("format")?) };
    Some(Mirror { destination, is_ready: mirror.attribute("ready") == Some("yes") })
}

fn activity(status: Node<'_, '_>) -> Activity {
    match (status.attribute("state"), status.attribute("reason")) {
        (Some("paused"), Some("ioerror" | "post-copy failed" | "watchdog" | "panicked")) | (Some("crashed"), _) => Activity::Stuck,
        (Some("running"), Some("post-copy failed")) => Activity::Stuck,
        (Some("running" | "pmsuspended"), _) => Activity::Running,
        (Some("paused"), Some("starting up" | "migration" | "post-copy" | "shutdown")) => Activity::InTransition,
        (Some("paused"), _) => Activity::Paused,
        _ => Activity::InTransition,
    }
}

fn pool_volume(source: Node<'_, '_>) -> Option<PoolVolume> {
    let is_optional = source.attribute("startupPolicy") == Some("optional");
    Some(PoolVolume { pool: source.attribute("pool")?.to_owned(), name: source.attribute("volume")?.to_owned(), is_optional })
}

fn parse_traits(host: &Host, domain: Node<'_, '_>) -> Traits {
    let devices = child(domain, "devices").into_iter().flat_map(|devices| devices.children());
    let drives = devices.clone().filter(|device| device.has_tag_name("disk"));
    let disks = drives.clone().filter(|disk| child(*disk, "readonly").is_none());
    let sources = drives.flat_map(|drive| drive.descendants()).filter(|node| node.has_tag_name("source"));
    let is_fixed_owner = |node: Node<'_, '_>| node.attribute("model") == Some("dac") && node.attribute("relabel") == Some("no");
    let is_direct = |driver: Node<'_, '_>| matches!(driver.attribute("cache"), Some("none" | "directsync"));
    let mut namespaces = domain.descendants().filter_map(|node| node.tag_name().namespace());
    let text = |name| child(domain, name)?.text();
    Traits {
        title: text("title").map(str::to_owned),
        // libvirt always writes KiB.
        memory_bytes: text("memory").and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0).saturating_mul(1024),
        activity: domain.parent_element().map_or(Activity::Stopped, activity),
        has_other_manager: namespaces.any(|namespace| namespace.starts_with("http://openstack.org/xmlns/libvirt/nova/")),
        has_host_device: devices.clone().any(|device| device.has_tag_name("hostdev") || device.attribute("type") == Some("hostdev")),
        is_uncached: disks.clone().all(|disk| child(disk, "driver").is_some_and(is_direct)),
        keeps_owners: disks.clone().all(|disk| disk.descendants().any(is_fixed_owner)),
        selects_uefi: child(domain, "os").is_some_and(|os| os.attribute("firmware") == Some("efi")),
        requirements: requirements::of_domain(host, domain),
        pool_volumes: sources.filter_map(pool_volume).collect(),
    }
}

fn add_firmware(guest: &mut Guest, os: Node<'_, '_>) {
    guest.boot_files.extend(BOOT_FILES.iter().filter_map(|name| Some(PathBuf::from(child(os, name)?.text()?))));
    guest.states.extend(child(os, "varstore").and_then(|store| store.attribute("path")).map(|path| State::Nvram(path.into())));
    let Some(nvram) = child(os, "nvram") else { return };
    match child(nvram, "source").map(|source| source.attribute("file")) {
        Some(None) => guest.notes.push("its UEFI variables are not in a file, so they are not saved".into()),
        source => guest.states.extend(source.flatten().or(nvram.text()).map(|path| State::Nvram(path.into()))),
    }
}

fn add_tpm(host: &Host, guest: &mut Guest, backend: Node<'_, '_>) {
    if backend.attribute("type") != Some("emulator") {
        guest.notes.push("libvirt does not emulate its TPM, so the state of that is not saved".into());
        return;
    }
    let source = child(backend, "source").and_then(|source| source.attribute("type").zip(source.attribute("path")));
    let version = if backend.attribute("version") == Some("1.2") { "tpm1.2" } else { "tpm2" };
    guest.states.extend(match source {
        Some(("file", path)) => Some(State::TpmFile(path.into())),
        Some((_, path)) => Some(State::TpmDirectory(path.into())),
        None => guest.uuid.as_ref().map(|uuid| State::TpmDirectory(host.root.join(TPM_STATES).join(uuid).join(version))),
    });
}

/// `None` if this is not the XML of the domain `name`.
pub(crate) fn parse(host: &Host, name: &str, text: &str) -> Option<Guest> {
    parse_any(host, text).filter(|guest| matches!(&guest.id, GuestId::Libvirt(own) if own == name))
}

/// Reads a definition, or libvirt's status file of a running domain.
pub(crate) fn parse_any(host: &Host, text: &str) -> Option<Guest> {
    let document = Document::parse(text).ok()?;
    let status = child(document.root(), "domstatus").unwrap_or(document.root());
    let domain = child(status, "domain")?;
    let name = child(domain, "name")?.text().filter(|name| !name.contains('/'))?;
    let devices = child(domain, "devices").into_iter().flat_map(|devices| devices.children());
    let drives = devices.clone().filter(|device| device.has_tag_name("disk"));
    let disks = drives.clone().filter_map(|disk| parse_disk(host, disk)).collect();
    let is_migrating = child(status, "job").is_some_and(|job| job.attribute("async") == Some("migration out"));
    let mut guest = Guest {
        // The watchdog could not thaw it on the other host.
        freeze_obstacle: is_migrating.then_some("it is being migrated"),
        media: drives.filter_map(|drive| parse_medium(host, drive)).collect(),
        uuid: child(domain, "uuid").and_then(|uuid| uuid.text()).map(str::to_owned),
        traits: parse_traits(host, domain),
        ..Guest::new(GuestId::Libvirt(name.to_owned()), format!("{}\n", &text[domain.range()]).as_bytes(), disks)
    };
    if let Some(os) = child(domain, "os") {
        add_firmware(&mut guest, os);
    }
    for backend in devices.filter(|device| device.has_tag_name("tpm")).filter_map(|tpm| child(tpm, "backend")) {
        add_tpm(host, &mut guest, backend);
    }
    if domain.descendants().any(|node| node.has_tag_name("encryption")) {
        guest.notes.push("a disk or its TPM is encrypted with a secret of libvirt, which is not saved".into());
    }
    Some(guest)
}

/// The time in the XML of a snapshot, in seconds since the Unix epoch.
pub(crate) fn creation_time(xml: &[u8]) -> Option<u64> {
    child(Document::parse(str::from_utf8(xml).ok()?).ok()?.root_element(), "creationTime")?.text()?.parse().ok()
}

/// What a revert to a snapshot does with the images that the domain had then.
#[derive(Default)]
pub(crate) struct Revert {
    /// It is the snapshot that was last created or reverted to.
    pub(crate) is_current: bool,
    /// The definition names these again.
    pub(crate) reused_images: Vec<PathBuf>,
    /// QEMU loads the memory with these, and only then gets new overlays.
    pub(crate) interim_images: Vec<PathBuf>,
}

/// Reads libvirt's own file of a snapshot.
pub(crate) fn parse_revert(host: &Host, xml: &str) -> Option<Revert> {
    let document = Document::parse(xml).ok()?;
    let snapshot = document.root_element();
    let is_external = |node: Node<'_, '_>| node.attribute("snapshot") == Some("external");
    let drives = child(snapshot, "disks").into_iter().flat_map(|disks| disks.children());
    let external_drives = Vec::from_iter(drives.filter(|drive| is_external(*drive)).filter_map(|drive| drive.attribute("name")));
    let has_memory = child(snapshot, "memory").is_some_and(is_external);
    let devices = child(child(snapshot, "domain")?, "devices")?;
    let mut revert = Revert { is_current: child(snapshot, "active").and_then(|active| active.text()) == Some("1"), ..Revert::default() };
    for disk in devices.children().filter(|device| device.has_tag_name("disk")).filter_map(|disk| parse_disk(host, disk)) {
        if !external_drives.contains(&disk.label.as_str()) {
            revert.reused_images.extend(disk.path);
        } else if has_memory {
            revert.interim_images.extend(disk.path);
        }
    }
    Some(revert)
}

/// A running domain needs both what it has now and what it would start with.
pub(crate) fn merge(defined: &mut Guest, live: Guest) {
    let inactive = std::mem::replace(&mut defined.disks, live.disks);
    for disk in inactive {
        if defined.disks.iter().all(|live| live.path != disk.path || disk.path.is_none() && live.source != disk.source) {
            defined.disks.push(disk);
        }
    }
    defined.media.retain(|medium| !live.media.contains(medium));
    defined.media.extend(live.media);
    // With automatic selection of the firmware, only the live XML may have the path of the variables.
    if !live.states.is_empty() {
        defined.states = live.states;
    }
}

pub(crate) fn definition_file(host: &Host, id: &GuestId) -> PathBuf {
    host.root.join(DEFINITIONS).join(id.file_name())
}

pub(crate) fn names(host: &Host, view: View) -> Result<Vec<String>> {
    let text = host.ask_virsh(if view == View::Live { &["list", "--name"] } else { &["list", "--all", "--name"] })?;
    Ok(text.lines().filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

fn read(host: &Host, name: &str, view: View, deadline: Instant) -> Result<Guest> {
    let directory = host.root.join(if view == View::Live { STATES } else { DEFINITIONS });
    let options: &[&str] = if view == View::Live { &[] } else { &["--inactive", "--security-info"] };
    let text = fs::read_to_string(directory.join(format!("{name}.xml"))).or_else(|_| {
        ensure!(Instant::now() < deadline, "libvirt responds too slowly");
        host.ask_virsh(&[&["dumpxml"], options, &["--domain", name]].concat())
    })?;
    parse(host, name, &text).context("its XML is not valid")
}

/// A host that has only the client of libvirt, or not even that, has no domains.
pub(crate) fn guests(host: &Host, view: View, is_wanted: &dyn Fn(&GuestId) -> bool) -> Result<Vec<Result<Guest>>> {
    let has_domains = |name| entries(&host.root.join(name)).is_ok_and(|paths| paths.iter().any(|path| GuestId::of_file(path).is_some()));
    let running = match names(host, View::Live) {
        Err(_) if !has_domains(DEFINITIONS) && !has_domains(STATES) => return Ok(Vec::new()),
        other => other.context("cannot list the domains of libvirt")?,
    };
    let mut all = if view == View::Live { running.clone() } else { names(host, view)? };
    all.retain(|name| is_wanted(&GuestId::Libvirt(name.clone())));
    let deadline = Instant::now() + MAX_LISTING_TIME;
    Ok(luna_client::concurrent::map(&all, |name| {
        let read = |view| read(host, name, view, deadline).with_context(|| format!("cannot read the libvirt domain {name}"));
        let mut guest = Guest { is_running: running.contains(name), ..read(view)? };
        if guest.is_running && view == View::Defined {
            merge(&mut guest, read(View::Live)?);
        }
        Ok(guest)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn domain(os: &str, devices: &str) -> Guest {
        let xml = format!("<domain><name>a</name><uuid>u</uuid><os>{os}</os><devices>{devices}</devices></domain>");
        parse(&Host::default(), "a", &xml).expect("a domain")
    }

    #[test]
    fn a_drive_has_a_disk_or_a_medium() {
        for (device, content, disk, medium) in [
            ("disk", "<source file='/v/a'/>", Some("/v/a"), None),
            ("disk", "<source dev='/dev/luna/v/a'/>", Some("/v/a"), None),
            ("disk", "<source file='/v/a.iso'/>", Some("/v/a.iso"), None),
            ("disk", "<source file='/v/a.iso'/><readonly/>", None, Some("/v/a.iso")),
            ("cdrom", "<source file='/v/seed'/>", None, Some("/v/seed")),
            ("floppy", "<source file='/v/a.img'/>", None, Some("/v/a.img")),
            ("cdrom", "<source index='2'/>", None, None),
            ("cdrom", "", None, None),
        ] {
            let guest = domain("", &format!("<disk type='file' device='{device}'>{content}</disk>"));
            assert_eq!(guest.disks.first().and_then(|disk| disk.path.as_deref()), disk.map(Path::new), "{content}");
            assert_eq!(guest.media.first().map(|medium| medium.source.as_str()), medium, "{content}");
        }
    }

    #[test]
    fn the_firmware_state_is_found_in_each_of_its_forms() {
        let nvram = || Some(State::Nvram("/vars".into()));
        for (os, tpm, state) in [
            ("<nvram>/vars</nvram>", "", nvram()),
            ("<nvram type='file'><source file='/vars'/></nvram>", "", nvram()),
            ("<nvram type='network'><source protocol='iscsi'/></nvram>", "", None),
            ("<varstore template='/template.json' path='/vars'/>", "", nvram()),
            ("<varstore template='/template.json'/>", "", None),
            ("", "<backend type='emulator'/>", Some(State::TpmDirectory("/var/lib/libvirt/swtpm/u/tpm2".into()))),
            ("", "<backend type='emulator'><source type='file' path='/t'/></backend>", Some(State::TpmFile("/t".into()))),
            ("", "<backend type='passthrough'/>", None),
        ] {
            assert_eq!(domain(os, &format!("<tpm>{tpm}</tpm>")).states, Vec::from_iter(state), "{os}{tpm}");
        }
    }
}

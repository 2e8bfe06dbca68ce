//! The domains of libvirt. Their XML is read from libvirt's own files where possible, which saves a virsh process for each one.

use crate::guest::{Disk, Guest, GuestId};
use crate::host::{Host, entries};
use anyhow::{Context, Result, ensure};
use roxmltree::{Document, Node};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const DEFINITIONS: &str = "etc/libvirt/qemu";
const STATES: &str = "run/libvirt/qemu";
/// Luna's hook makes `/dev/luna/PATH` the block device of the image `/PATH`.
const DEVICE_LINKS: &str = "/dev/luna";
const MAX_LISTING_TIME: Duration = Duration::from_secs(30);

/// Which XML of which domains is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// All domains, as they would start.
    Defined,
    /// The running ones, with the disks that they have now.
    Live,
}

fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

fn pool_directory(host: &Host, pool: &str) -> Option<PathBuf> {
    let text = fs::read_to_string(host.root.join("etc/libvirt/storage").join(Path::new(&format!("{pool}.xml")).file_name()?)).ok()?;
    Some(child(child(Document::parse(&text).ok()?.root_element(), "target")?, "path")?.text()?.into())
}

fn parse_disk(host: &Host, disk: Node<'_, '_>) -> Option<Disk> {
    let source = child(disk, "source").filter(|_| !matches!(disk.attribute("device"), Some("cdrom" | "floppy")))?;
    let file = source.attribute("file").or(source.attribute("dev"));
    let volume = source.attribute("volume");
    let path = match file.map(Path::new) {
        Some(path) => Some(Path::new("/").join(path.strip_prefix(DEVICE_LINKS).unwrap_or(path))),
        None => source.attribute("pool").zip(volume).map(|(pool, volume)| pool_directory(host, pool).unwrap_or_default().join(volume)),
    };
    Some(Disk {
        label: child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or("?").to_owned(),
        source: file.or(volume).or(source.attribute("name")).or(disk.attribute("type"))?.to_owned(),
        is_needed: path.as_ref().and_then(|path| path.extension()).is_none_or(|extension| extension != "iso"),
        is_writable: child(disk, "readonly").is_none(),
        path,
    })
}

/// `None` if this is not the XML of the domain `name`.
pub(crate) fn parse(host: &Host, name: &str, text: &str) -> Option<Guest> {
    let document = Document::parse(text).ok()?;
    let status = child(document.root(), "domstatus").unwrap_or(document.root());
    let domain = child(status, "domain")?;
    child(domain, "name").filter(|node| node.text() == Some(name) && !name.contains('/'))?;
    let devices = child(domain, "devices").into_iter().flat_map(|devices| devices.children());
    let disks = devices.filter(|device| device.has_tag_name("disk")).filter_map(|disk| parse_disk(host, disk)).collect();
    let nvram = child(domain, "os").and_then(|os| child(os, "nvram"));
    let is_migrating = child(status, "job").is_some_and(|job| job.attribute("async") == Some("migration out"));
    Some(Guest {
        // The watchdog could not thaw it on the other host.
        freeze_obstacle: is_migrating.then_some("it is being migrated"),
        uuid: child(domain, "uuid").and_then(|uuid| uuid.text()).map(str::to_owned),
        nvram: nvram.and_then(|nvram| child(nvram, "source").map_or(nvram.text(), |source| source.attribute("file"))).map(PathBuf::from),
        ..Guest::new(GuestId::Libvirt(name.to_owned()), format!("{}\n", &text[domain.range()]).as_bytes(), disks)
    })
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
pub(crate) fn guests(host: &Host, view: View) -> Result<Vec<Result<Guest>>> {
    let has_domains = |name| entries(&host.root.join(name)).is_ok_and(|paths| paths.iter().any(|path| GuestId::of_file(path).is_some()));
    let running = match names(host, View::Live) {
        Err(_) if !has_domains(DEFINITIONS) && !has_domains(STATES) => return Ok(Vec::new()),
        other => other.context("cannot list the domains of libvirt")?,
    };
    let all = if view == View::Live { running.clone() } else { names(host, view)? };
    let deadline = Instant::now() + MAX_LISTING_TIME;
    Ok(luna_client::concurrent::map(&all, |name| {
        let guest = read(host, name, view, deadline).with_context(|| format!("cannot read the libvirt domain {name}"))?;
        Ok(Guest { is_running: running.contains(name), ..guest })
    }))
}

//! Parses a libvirt domain definition, to learn which image files a VM uses and whether a block copy is running.

use anyhow::{Context, Result};
use roxmltree::{Document, Node};
use std::path::{Path, PathBuf};

/// Which of the two files of a migrating disk the VM uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// The overlay, and no block copy to the raw image is running.
    Overlay,
    /// The overlay, while the block copy makes its first pass.
    Copying,
    /// The overlay, while the block copy is in its mirroring phase. The raw image may lag behind the latest writes.
    Copied,
    Raw,
    Neither,
}

/// The identity and the file-backed disks of a domain.
#[derive(Debug)]
pub(super) struct Domain {
    pub(super) name: Option<String>,
    pub(super) title: Option<String>,
    pub(super) uuid: Option<String>,
    disks: Vec<DomainDisk>,
}

#[derive(Debug)]
struct DomainDisk {
    /// The active image, not one of its backing files.
    source: PathBuf,
    mirror: Option<Mirror>,
}

/// A block copy to a raw file.
#[derive(Debug)]
struct Mirror {
    destination: PathBuf,
    is_ready: bool,
}

/// Only direct children are searched, because `<backingStore>` and `<mirror>` have `<source>` elements of their own.
fn child<'a, 'input>(parent: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    parent.children().find(|node| node.has_tag_name(name))
}

impl DomainDisk {
    /// Returns `None` if the disk is not backed by a file.
    fn parse(disk: Node<'_, '_>) -> Option<Self> {
        let source = child(disk, "source")?.attribute("file")?;
        Some(Self { source: source.into(), mirror: child(disk, "mirror").and_then(Mirror::parse) })
    }
}

impl Mirror {
    /// Returns `None` for any other kind of block job.
    fn parse(mirror: Node<'_, '_>) -> Option<Self> {
        let is_raw_copy = mirror.attribute("job") == Some("copy") && mirror.attribute("format") == Some("raw");
        let destination = mirror.attribute("file").filter(|_| is_raw_copy)?;
        Some(Self { destination: destination.into(), is_ready: mirror.attribute("ready") == Some("yes") })
    }
}

impl Domain {
    pub(super) fn parse(xml: &str) -> Result<Self> {
        let document = Document::parse(xml).context("cannot parse the libvirt domain XML")?;
        let devices = child(document.root_element(), "devices").into_iter().flat_map(|devices| devices.children());
        let disks = devices.filter(|device| device.has_tag_name("disk")).filter_map(DomainDisk::parse).collect();
        let text = |name| child(document.root_element(), name)?.text().map(String::from);
        Ok(Self { name: text("name"), title: text("title"), uuid: text("uuid"), disks })
    }

    /// The active image of each disk.
    pub(super) fn sources(&self) -> impl Iterator<Item = &Path> {
        self.disks.iter().map(|disk| disk.source.as_path())
    }

    /// Whether `file` is the active image of one of the disks.
    pub(super) fn has_source(&self, file: &Path) -> bool {
        self.sources().any(|source| source == file)
    }

    pub(super) fn use_of(&self, overlay: &Path, raw: &Path) -> Use {
        let Some(disk) = self.disks.iter().find(|disk| disk.source == raw || disk.source == overlay) else { return Use::Neither };
        match disk.mirror.as_ref().filter(|mirror| mirror.destination == raw) {
            _ if disk.source == raw => Use::Raw,
            Some(mirror) if mirror.is_ready => Use::Copied,
            Some(_) => Use::Copying,
            None => Use::Overlay,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A domain as `virsh dumpxml` prints it. The files other than `source` must not be mistaken for the active image.
    fn dump(source: &str, mirror: &str) -> String {
        format!(
            "<domain type='kvm' id='1'>
  <metadata>
    <disk><source file='/a&amp;b/web.raw'/></disk>
  </metadata>
  <devices>
    <!-- <disk><source file='/a&amp;b/web.raw'/></disk> -->
    <disk type='file' device='cdrom'>
      <target dev='sdb' bus='sata'/>
    </disk>
    <disk type='file' device='disk'>
      <backingStore type='file'>
        <source file='/a&amp;b/web.qcow2'/>
      </backingStore>
      <mirror type='file' {mirror}>
        <source file='/a&amp;b/web.raw'/>
      </mirror>
      <source file='/a&amp;b/{source}' index='1'/>
    </disk>
  </devices>
</domain>\n"
        )
    }

    #[test]
    fn the_active_image_is_found_in_any_formatting() {
        for (source, mirror, wanted) in [
            ("web.qcow2", "", Use::Overlay),
            ("web.qcow2", "file='/a&amp;b/web.raw' format='raw' job='copy'", Use::Copying),
            ("web.qcow2", "file='/a&amp;b/web.raw' format='raw' job='copy' ready='pivot'", Use::Copying),
            ("web.qcow2", "file='/a&amp;b/web.raw' format='raw' job='copy' ready='yes'", Use::Copied),
            ("web.qcow2", "ready='yes' job='copy' format='raw' file='/a&#38;b/web.raw'", Use::Copied),
            ("web.qcow2", "file='/a&amp;b/web.raw' format='qcow2' job='copy' ready='yes'", Use::Overlay),
            ("web.qcow2", "file='/a&amp;b/web.raw' format='raw' job='active-commit' ready='yes'", Use::Overlay),
            ("web.qcow2", "file='/a&amp;b/other.raw' format='raw' job='copy' ready='yes'", Use::Overlay),
            ("web.raw", "", Use::Raw),
            ("web.snap1", "", Use::Neither),
        ] {
            let xml = dump(source, mirror);
            for xml in [xml.replace('\n', ""), xml.replace("  ", "\t"), xml.replace('\'', "\""), xml] {
                let domain = Domain::parse(&xml).expect("well-formed XML");
                assert_eq!(domain.use_of(Path::new("/a&b/web.qcow2"), Path::new("/a&b/web.raw")), wanted, "{xml}");
            }
        }
    }

    #[test]
    fn truncated_xml_is_an_error() {
        assert!(Domain::parse(&dump("web.raw", "").replace("</domain>", "")).is_err());
    }
}

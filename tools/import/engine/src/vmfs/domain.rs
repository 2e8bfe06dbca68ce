//! Learns from a libvirt domain which image files a VM uses and whether a block copy is running.

use anyhow::{Context, Result};
use luna_client::images::Format;
use luna_guests::Host;
use luna_guests::domains;
use std::path::Path;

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

/// A domain, as an import looks at it.
pub(super) struct Domain(pub(super) domains::Domain);

impl Domain {
    pub(super) fn parse(xml: &str) -> Result<Self> {
        domains::Domain::parse(&Host::default(), xml.as_bytes()).map(Self).context("cannot parse the libvirt domain XML")
    }

    /// The active image of each drive.
    pub(super) fn sources(&self) -> impl Iterator<Item = &Path> {
        self.0.disks().iter().filter_map(|disk| disk.path.as_deref()).chain(self.0.media())
    }

    /// Whether `file` is the active image of one of the disks.
    pub(super) fn has_source(&self, file: &Path) -> bool {
        self.sources().any(|source| source == file)
    }

    pub(super) fn use_of(&self, overlay: &Path, raw: &Path) -> Use {
        let Some(disk) = self.0.disks().iter().find(|disk| [Some(raw), Some(overlay)].contains(&disk.image())) else { return Use::Neither };
        match disk.mirror.as_ref().filter(|mirror| mirror.destination.path == raw && mirror.destination.format == Format::Raw) {
            _ if disk.image() == Some(raw) => Use::Raw,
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
  <name>web</name>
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

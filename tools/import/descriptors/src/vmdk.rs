//! Reads a VMDK descriptor, the text that lists the extents of a disk, and judges whether those extents hold the disk's data.
//!
//! Every way of importing a VMDK asks [`Descriptor::judge`], so a disk gets the same verdict from a file, a package, a URL and a datastore.

use crate::text::{self, Position};
use std::collections::BTreeMap;

/// The usual first line of a descriptor.
pub const FIRST_LINE: &[u8] = b"# Disk DescriptorFile";
/// The largest descriptor. qemu-img silently ignores everything beyond this size.
pub const MAX_BYTES: u64 = (1 << 20) - 1;
/// The most extents of one disk. A disk of 8 TiB, the maximum of VMware Workstation, has at most 4,098.
pub const MAX_EXTENTS: usize = 8192;
/// The access modes, one of which starts each extent line.
pub const ACCESS: [&str; 3] = ["RW", "RDONLY", "NOACCESS"];
/// The unit of sizes and offsets.
pub const SECTOR: u64 = 512;
/// The magic number of a sparse extent, which can embed a descriptor.
pub const SPARSE_MAGIC: &[u8] = b"KDMV";
/// Version 3 adds changed block tracking, and version 5 adds I/O filters.
const VERSIONS: [&str; 4] = ["1", "2", "3", "5"];
/// I/O filters that only throttle or replicate writes: Storage I/O Control, VMware's lightweight deltas, and Veeam CDP. Any other filter
/// could transform the data, or hold the newest writes in a cache.
const TRANSPARENT_FILTERS: [&str; 3] = ["spm", "vmwarelwd", "veecdp"];
const DEVICE_CREATE_TYPES: [&str; 5] = ["vmfsrawdevicemap", "vmfspassthroughrawdevicemap", "vmfsraw", "fulldevice", "partitioneddevice"];

/// Why a disk cannot be imported. Each message continues a sentence that starts with the name of the disk, and includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The descriptor exceeds [`MAX_BYTES`].
    #[error("is a VMDK descriptor that exceeds the limit of 1 MiB; copy it again, or clone the disk in VMware and import the clone")]
    TooLarge,
    /// The descriptor exceeds [`MAX_EXTENTS`].
    #[error("exceeds the limit of {MAX_EXTENTS} extents; clone the disk to a single file in VMware, and import the clone")]
    TooManyExtents,
    /// The descriptor is damaged in this way.
    #[error("is a damaged VMDK descriptor: {0}; copy it again")]
    Damaged(String),
    /// The bytes of the descriptor do not match the encoding that it declares, so its file names are uncertain.
    #[error("is a VMDK descriptor in the wrong encoding: {0}; correct its line 'encoding=', or copy it again")]
    Encoding(text::Error),
    /// The data is useless without a key that VMware keeps.
    #[error("is encrypted by VMware; decrypt the VM there first (in vSphere, assign it a storage policy without encryption)")]
    Encrypted,
    /// The disk has this I/O filter.
    #[error(
        "has the I/O filter '{0}', so its files may not hold the data that the guest sees; assign it a storage policy without filters, or \
         export the VM with ovftool"
    )]
    Filter(String),
    /// The data is in an object store.
    #[error(
        "only points to an object on vSAN or a vVol datastore; export the VM with ovftool, or migrate it to a VMFS or NFS datastore first"
    )]
    Object,
    /// The data is on a LUN or a physical disk.
    #[error(
        "is a raw device mapping, which only points to a LUN; delete any snapshots of the VM, map the LUN to this host, and import that \
         block device: luna import /dev/mapper/THAT-LUN DIR/NAME.raw"
    )]
    DeviceMapping,
    /// The descriptor has this version.
    #[error("has an unknown version ({0}) of the VMDK format; export the VM with ovftool, and import the result")]
    Version(String),
    /// The partition table and the file systems of the guest depend on another sector size.
    #[error("cannot be imported, because its sector size is not 512 bytes; copy its content to a disk with 512-byte sectors in the guest")]
    SectorSize,
}

/// One extent line, such as `RW 83886080 VMFS "web-flat.vmdk" 0`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The size, or 0 if the line is damaged.
    pub bytes: u64,
    /// The type, in uppercase.
    pub kind: String,
    /// An extent without a file reads as zeros.
    pub file: Option<String>,
    /// Where the extent begins in a flat file.
    pub offset: u64,
}

impl Extent {
    /// Whether the extent's file holds raw data, without a header.
    pub fn is_flat(&self) -> bool {
        matches!(&*self.kind, "FLAT" | "VMFS")
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        words.next().filter(|word| ACCESS.iter().any(|access| word.eq_ignore_ascii_case(access)))?;
        let sectors = |word: &str| word.parse::<u64>().ok()?.checked_mul(SECTOR).filter(|bytes| i64::try_from(*bytes).is_ok());
        let bytes = words.next().and_then(sectors);
        let kind = words.next().unwrap_or_default().to_ascii_uppercase();
        let quoted = line.split_once('"').and_then(|(_, rest)| rest.split_once('"'));
        let offset_word = quoted.and_then(|(_, rest)| rest.split_whitespace().next()).filter(|word| !word.starts_with('#'));
        let offset = offset_word.map_or(Some(0), sectors);
        let file = quoted.map(|(name, _)| name.to_owned()).filter(|name| !name.is_empty());
        let is_sound = offset.is_some() && (file.is_some() || kind == "ZERO");
        Some(Self { bytes: bytes.filter(|_| is_sound).unwrap_or(0), kind, file, offset: offset.unwrap_or(0) })
    }
}

/// Parses only the extent lines of a descriptor.
pub fn extents(text: &str) -> Vec<Extent> {
    text.split(['\n', '\r']).filter_map(Extent::parse).collect()
}

/// Whether a file that starts with `head` is a descriptor. Unlike the probe of qemu-img, this does not depend on the version.
pub fn is_descriptor(head: &[u8]) -> bool {
    let starts_with = |line: &[u8], start: &[u8]| line.get(..start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start));
    let head = text::decode(head).text;
    let text = head.as_bytes().split(|byte| *byte == 0).next().unwrap_or_default();
    let lines = text.split(|byte| matches!(byte, b'\n' | b'\r')).map(<[u8]>::trim_ascii);
    let is_binary = |line: &[u8]| line.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t');
    lines.take_while(|line| !is_binary(line)).any(|line| starts_with(line, FIRST_LINE) || starts_with(line, b"createType"))
}

/// A parsed descriptor.
#[derive(Debug)]
pub struct Descriptor {
    /// The extents, in the order of the disk.
    pub extents: Vec<Extent>,
    /// All values of each lowercase key. Empty values are omitted.
    values: BTreeMap<String, Vec<String>>,
    /// The descriptor is part of a sparse extent, which holds the data whatever the descriptor says about other files.
    is_embedded: bool,
    is_too_large: bool,
    encoding_error: Option<text::Error>,
    /// The first NUL byte, if more text follows it.
    zeroed_at: Option<Position>,
    /// The first extent line without a valid size, file or offset.
    invalid_extent_at: Option<Position>,
}

impl Descriptor {
    /// Parses a descriptor file. Pass at least one byte more than [`MAX_BYTES`] if the file has that many.
    pub fn parse(bytes: &[u8]) -> Self {
        let decoded = text::decode(&bytes[..bytes.len().min(MAX_BYTES as usize)]);
        // Old VMware products and qemu-img declare no encoding, and write a file name as whatever bytes it has.
        let encoding_error = if decoded.encoding.is_some() { decoded.error } else { None };
        let text = text::without_padding(&decoded.text);
        // qemu-img stops at a NUL byte. VMware pads a descriptor with them, and can leave a line break after the padding.
        let (text, rest) = text.split_once('\0').unwrap_or((text, ""));
        let mut values = BTreeMap::<String, Vec<String>>::new();
        for line in text.split(['\n', '\r']).map(str::trim).filter(|line| !line.starts_with('#') && Extent::parse(line).is_none()) {
            let Some((key, value)) = line.split_once('=') else { continue };
            let value = value.trim();
            let value = value.strip_prefix('"').map_or_else(|| value.split_whitespace().next(), |rest| rest.split('"').next());
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                values.entry(key.trim().to_ascii_lowercase()).or_default().push(value.into());
            }
        }
        let is_zeroed = rest.contains(|c: char| c != '\0' && !c.is_whitespace());
        let invalid_extent = text.split(['\n', '\r']).find(|line| Extent::parse(line).is_some_and(|extent| extent.bytes == 0));
        Self {
            extents: extents(text),
            values,
            is_embedded: false,
            is_too_large: bytes.len() as u64 > MAX_BYTES,
            encoding_error,
            zeroed_at: is_zeroed.then(|| Position::after(text)),
            invalid_extent_at: invalid_extent.and_then(|line| text.substr_range(line)).map(|line| Position::after(&text[..line.start])),
        }
    }

    /// Finds the descriptor of the image that starts with `head`: the file itself, or the text that a sparse extent embeds.
    pub fn of_image(head: &[u8]) -> Option<Self> {
        if !head.starts_with(SPARSE_MAGIC) {
            return is_descriptor(head).then(|| Self::parse(head));
        }
        let field = |at: usize| usize::try_from(u64::from_le_bytes(head.get(at..at + 8)?.try_into().ok()?).checked_mul(SECTOR)?).ok();
        let rest = head.get(field(28).filter(|offset| *offset > 0)?..)?;
        Some(Self { is_embedded: true, ..Self::parse(&rest[..field(36)?.min(rest.len())]) })
    }

    fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.values.get(key).into_iter().flatten().map(String::as_str)
    }

    fn has_extent_of(&self, kinds: &[&str]) -> bool {
        self.extents.iter().any(|extent| kinds.contains(&&*extent.kind))
    }

    /// Whether the descriptor states its version and whether it has a parent, as every descriptor that VMware writes does.
    pub fn has_full_header(&self) -> bool {
        self.values.contains_key("version") && self.values.contains_key("parentcid")
    }

    /// The content ID, which VMware changes when the disk is written.
    pub fn content_id(&self) -> Option<u32> {
        u32::from_str_radix(self.values("cid").next()?, 16).ok()
    }

    /// The content ID that the parent had when this disk was created from it.
    pub fn parent_content_id(&self) -> Option<u32> {
        u32::from_str_radix(self.values("parentcid").next()?, 16).ok().filter(|id| *id != u32::MAX)
    }

    /// The UUID of the disk, as VMware writes it: `60 00 C2 9a ...`.
    pub fn uuid(&self) -> Option<&str> {
        self.values("ddb.uuid").last()
    }

    /// Whether the disk contains only the changes to a parent.
    pub fn is_delta(&self) -> bool {
        self.values.contains_key("parentfilenamehint")
            || self.values("parentcid").any(|id| !id.eq_ignore_ascii_case("ffffffff"))
            || self.has_extent_of(&["SESPARSE", "VMFSSPARSE"])
    }

    /// The disk's only extent, if its file is a raw image of the whole disk.
    pub fn whole_flat_extent(&self) -> Option<&Extent> {
        match &self.extents[..] {
            [extent] if extent.is_flat() && extent.offset == 0 && !self.is_delta() => Some(extent),
            _ => None,
        }
    }

    /// Decides whether the extents, together with any parent, hold the data that the guest sees.
    ///
    /// # Errors
    /// They do not, or that is uncertain.
    pub fn judge(&self) -> Result<(), Obstacle> {
        let mut filters = self.values("ddb.iofilters").flat_map(|list| list.split([':', ',', ';', ' '])).filter(|name| !name.is_empty());
        let has_key = self.values.keys().any(|key| key.contains("encryption") || key == "keyid");
        if has_key || self.values("ddb.iofilters").any(|list| list.to_ascii_lowercase().contains("crypt")) {
            return Err(Obstacle::Encrypted);
        }
        if self.values("ddb.logicalsectorsize").any(|bytes| bytes != "512") {
            return Err(Obstacle::SectorSize);
        }
        // An export reads the disk through its filters, so it has the guest's data even if it still lists them.
        if self.is_embedded {
            return Ok(());
        }
        let create_type = self.values("createtype").next().unwrap_or_default().to_ascii_lowercase();
        let is_object = |extent: &Extent| extent.file.as_ref().is_some_and(|file| file.contains("://"));
        if self.is_too_large {
            Err(Obstacle::TooLarge)
        } else if self.extents.len() > MAX_EXTENTS {
            Err(Obstacle::TooManyExtents)
        } else if self.extents.iter().any(is_object) || self.has_extent_of(&["VSANSPARSE"]) {
            Err(Obstacle::Object)
        } else if self.has_extent_of(&["VMFSRDM", "VMFSRAW"]) || DEVICE_CREATE_TYPES.contains(&&*create_type) {
            Err(Obstacle::DeviceMapping)
        } else if let Some(filter) = filters.find(|name| !TRANSPARENT_FILTERS.iter().any(|known| name.eq_ignore_ascii_case(known))) {
            Err(Obstacle::Filter(filter.chars().take(64).collect()))
        } else if let Some(version) = self.values("version").find(|version| !VERSIONS.contains(version)) {
            Err(Obstacle::Version(version.chars().take(64).collect()))
        } else if let Some(position) = self.zeroed_at {
            Err(Obstacle::Damaged(format!("it contains NUL bytes at {position}")))
        } else if let Some(error) = &self.encoding_error {
            Err(Obstacle::Encoding(error.clone()))
        } else if self.extents.is_empty() {
            Err(Obstacle::Damaged("it lists no extents".into()))
        } else if let Some(position) = self.invalid_extent_at {
            Err(Obstacle::Damaged(format!("the extent at {position} has no valid size, file or offset")))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str =
        "# Disk DescriptorFile\nversion=1\nCID=1a\nparentCID=ffffffff\ncreateType=\"vmfs\"\nRW 8 VMFS \"a-flat.vmdk\"\n#DDB\n";

    #[test]
    fn extents_are_found_however_the_lines_are_written() {
        let text = "# RW 1 FLAT \"no\" 0\r\n\r\nRW 8 VMFS \"a b-flat.vmdk\"\r\n\t rdonly  4 FLAT \"c\" 63\rRW 2 ZERO\nRWX 1\n";
        let extent = |sectors, kind: &str, file: Option<&str>, offset| Extent {
            bytes: sectors * SECTOR,
            kind: kind.into(),
            file: file.map(str::to_owned),
            offset: offset * SECTOR,
        };
        assert_eq!(
            extents(text),
            [extent(8, "VMFS", Some("a b-flat.vmdk"), 0), extent(4, "FLAT", Some("c"), 63), extent(2, "ZERO", None, 0)]
        );
    }

    #[test]
    fn each_kind_of_disk_gets_its_verdict() {
        let many_extents = "RW 1 ZERO\n".repeat(MAX_EXTENTS);
        let long_comment = "#".repeat(1 << 20);
        for (from, to, wanted) in [
            ("version=1", "version=5", Ok(())),
            ("# Disk DescriptorFile\n", "\n", Ok(())),
            ("a-flat", "encryption=on-flat", Ok(())),
            ("#DDB", "ddb.iofilters = \"spm:vmwarelwd\"\n#ddb.iofilters = \"cache\"\n\0\0", Ok(())),
            ("#DDB", "ddb.iofilters = \"spm:cache\"", Err(Obstacle::Filter("cache".into()))),
            ("#DDB", "ddb.iofilters = \"spm:vmwarevmcrypt\"", Err(Obstacle::Encrypted)),
            ("#DDB", "encryption.keySafe = \"vmware:key\"", Err(Obstacle::Encrypted)),
            ("#DDB", "ddb.logicalSectorSize = \"4096\"", Err(Obstacle::SectorSize)),
            ("a-flat.vmdk", "vsan://52a1/7c", Err(Obstacle::Object)),
            ("a-flat.vmdk", "vvol://52a1/naa.60", Err(Obstacle::Object)),
            ("VMFS", "VMFSRDM", Err(Obstacle::DeviceMapping)),
            ("\"vmfs\"", "\"fullDevice\"", Err(Obstacle::DeviceMapping)),
            ("version=1", "version=9", Err(Obstacle::Version("9".into()))),
            ("#DDB", &many_extents, Err(Obstacle::TooManyExtents)),
            ("#DDB", &long_comment, Err(Obstacle::TooLarge)),
            ("#DDB", "\0\0RW 1 ZERO", Err(Obstacle::Damaged("it contains NUL bytes at line 7, column 1".into()))),
            ("RW 8", "# 8", Err(Obstacle::Damaged("it lists no extents".into()))),
            ("RW 8", "RW 8x", Err(Obstacle::Damaged("the extent at line 6, column 1 has no valid size, file or offset".into()))),
        ] {
            let text = PLAIN.replace(from, to);
            let utf16: Vec<u8> = format!("\u{feff}{text}").replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), &utf16] {
                assert_eq!(Descriptor::of_image(bytes).expect("a descriptor").judge(), wanted, "{from}");
            }
        }
    }

    #[test]
    fn only_a_declared_encoding_must_match() {
        let text = |declaration: &str| PLAIN.replace("a-flat", "Büro-flat").replace("#DDB", declaration);
        let verdict = |bytes: &[u8]| Descriptor::parse(bytes).judge();
        let in_windows_1252 = |declaration: &str| verdict(&encoding_rs::WINDOWS_1252.encode(&text(declaration)).0);
        let position = Position { line: 6, column: 13 };
        assert_eq!(in_windows_1252(""), Ok(()));
        assert_eq!(in_windows_1252("encoding=\"windows-1252\""), Ok(()));
        assert_eq!(in_windows_1252("encoding=\"UTF-8\""), Err(Obstacle::Encoding(text::Error::Invalid("UTF-8", position))));
        let converted = text("encoding=\"windows-1252\"");
        assert_eq!(verdict(converted.as_bytes()), Err(Obstacle::Encoding(text::Error::Misdeclared("windows-1252", position))));
    }

    #[test]
    fn the_descriptor_in_a_sparse_extent_is_judged() {
        let mut image = vec![0; 512];
        image[..4].copy_from_slice(SPARSE_MAGIC);
        assert!(Descriptor::of_image(&image).is_none());
        image[28] = 1;
        image[36] = 20;
        image.extend(PLAIN.replace("ffffffff", "2b").replace("#DDB", "encryptionKeys=\"key\"").bytes());
        let descriptor = Descriptor::of_image(&image).expect("a descriptor");
        assert_eq!((descriptor.content_id(), descriptor.parent_content_id()), (Some(0x1a), Some(0x2b)));
        assert_eq!(descriptor.judge(), Err(Obstacle::Encrypted));
    }
}

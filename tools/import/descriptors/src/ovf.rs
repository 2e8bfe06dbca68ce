//! Reads what an OVF descriptor (DMTF DSP0243) says about the disks of a VM.
//!
//! Elements and attributes are matched by their local names, because the namespace differs between OVF versions and producers.
//!
//! Invariant: in an [`Envelope`], every reference is resolved, and every chain of parents ends within [`MAX_PARENTS`] steps.

use crate::{text, xml};
use roxmltree::{Document, Node};
use std::collections::{BTreeMap, BTreeSet};

/// The most disks, and the most files, in one descriptor.
pub const MAX_DISKS: usize = 4096;
/// The most parents below one disk.
pub const MAX_PARENTS: usize = 255;
/// The longest ID, file name or property value that is used.
const MAX_VALUE_BYTES: usize = 4096;

/// Why a descriptor cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The XML is damaged or exceeds a limit.
    #[error(transparent)]
    Xml(#[from] xml::Error),
    /// The text is some other XML.
    #[error("it is damaged or is not an OVF descriptor: it has no Envelope element")]
    NoEnvelope,
    /// The descriptor exceeds [`MAX_DISKS`].
    #[error("it exceeds the limit of {MAX_DISKS} disks or files")]
    TooManyDisks,
    /// An attribute of a file or a disk is unreasonably long.
    #[error("an attribute exceeds the limit of {MAX_VALUE_BYTES} bytes")]
    LongValue,
    /// Two files or two disks have this ID.
    #[error("it defines the ID '{0}' twice")]
    Duplicate(String),
    /// A disk refers to this file ID, which is not defined.
    #[error("a disk refers to the file '{0}', which it does not define")]
    UnknownFile(String),
    /// A disk refers to this parent, which is not defined.
    #[error("a disk contains only the changes to the parent '{0}', which it does not define")]
    UnknownParent(String),
    /// The chain of parents of this disk does not end.
    #[error("the parents of the disk '{0}' form a loop, or exceed the limit of {MAX_PARENTS}")]
    EndlessParents(String),
    /// An attribute has a value that the standard does not define.
    #[error("{attribute}=\"{value}\" is invalid or not supported")]
    Value {
        /// The name of the attribute.
        attribute: &'static str,
        /// Its value.
        value: String,
    },
}

/// Why the size of a disk is unknown. This matters only if the disk has no file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownCapacity {
    /// The disk has no capacity attribute.
    #[error("it has no ovf:capacity")]
    Missing,
    /// The size is chosen at deployment, through this property.
    #[error("it depends on the property '{0}', which has no unique default value")]
    Property(String),
    /// The number or its unit, as written, is invalid or too large.
    #[error("'{0}' is not a valid size")]
    Invalid(String),
}

/// A file of the package.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct File {
    /// A relative URL. Many producers do not percent-encode it.
    pub href: String,
    /// The size as stored: after compression, and summed over all chunks.
    pub bytes: Option<u64>,
    /// The file is declared as compressed with gzip.
    pub is_gzip: bool,
    /// The file is split into chunks of this size.
    pub chunk_bytes: Option<u64>,
}

/// A virtual disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The `ovf:diskId`, which may be empty.
    pub id: String,
    /// `None` if the disk starts out empty, or identical to its parent.
    pub file: Option<File>,
    /// The virtual size in bytes.
    pub capacity: Result<u64, UnknownCapacity>,
    /// The index in [`Envelope::disks`] of the disk to which this one contains only the changes.
    pub parent: Option<usize>,
    /// The file is declared as a stream-optimized VMDK. Other declarations are unreliable: oVirt calls raw images sparse VMDKs.
    pub is_stream_optimized: bool,
}

/// The content of a descriptor.
#[derive(Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The disks, in the order of the descriptor.
    pub disks: Vec<Disk>,
    /// The files that no disk refers to, such as ISO images and NVRAM.
    pub other_files: Vec<File>,
}

/// Whether a file that starts with `head` appears to be an OVF descriptor.
pub fn is_descriptor(head: &[u8]) -> bool {
    let head = text::decode(head).text;
    let text = head.split('\0').next().unwrap_or_default();
    text.trim_start().starts_with('<') && (text.contains("<Envelope") || text.contains(":Envelope"))
}

/// Parses a descriptor.
///
/// # Errors
/// The descriptor is damaged, contradicts itself, or exceeds a limit.
pub fn parse(bytes: &[u8]) -> Result<Envelope, Error> {
    xml::parse(bytes, read_envelope)?
}

fn elements<'a>(parent: Node<'a, 'a>, name: &'static str) -> impl Iterator<Item = Node<'a, 'a>> {
    parent.descendants().filter(move |node| node.has_tag_name(name))
}

/// An empty attribute counts as absent: VMware writes `ovf:fileRef=""` for an empty disk, and oVirt `ovf:parentRef=""` for a whole one.
fn attribute<'a>(node: Node<'a, 'a>, name: &str) -> Option<&'a str> {
    node.attribute(name).map(str::trim).filter(|value| !value.is_empty())
}

fn read_envelope(document: &Document<'_>) -> Result<Envelope, Error> {
    let root = document.root();
    let is_disk = |node: &Node<'_, '_>| ["diskId", "fileRef", "capacity"].iter().any(|name| node.attribute(*name).is_some());
    let disk_nodes: Vec<_> = elements(root, "Disk").filter(is_disk).collect();
    let file_nodes: Vec<_> = elements(root, "File").filter(|node| attribute(*node, "href").is_some()).collect();
    if disk_nodes.is_empty() && elements(root, "Envelope").next().is_none() {
        return Err(Error::NoEnvelope);
    }
    if disk_nodes.len().max(file_nodes.len()) > MAX_DISKS {
        return Err(Error::TooManyDisks);
    }
    if disk_nodes.iter().chain(&file_nodes).flat_map(Node::attributes).any(|attribute| attribute.value().len() > MAX_VALUE_BYTES) {
        return Err(Error::LongValue);
    }
    let files = file_nodes.iter().map(|node| read_file(*node)).collect::<Result<Vec<_>, _>>()?;
    let file_ids = index_by(&file_nodes, "id")?;
    let disk_ids = index_by(&disk_nodes, "diskId")?;
    let properties = default_properties(root);
    let mut used_files = BTreeSet::new();
    let mut disks = Vec::new();
    for node in disk_nodes {
        // oVirt refers to a file by its href.
        let with_href = |href: &str| {
            let mut indexes = (0..files.len()).filter(|index| files[*index].href == href);
            indexes.next().filter(|_| indexes.next().is_none())
        };
        let find_file = |id: &str| file_ids.get(id).copied().or_else(|| with_href(id)).ok_or_else(|| Error::UnknownFile(id.into()));
        // oVirt writes a parent as IMAGE/VOLUME, where VOLUME is the ID of the disk.
        let find_parent = |id: &str| {
            let found = disk_ids.get(id).or_else(|| disk_ids.get(id.rsplit('/').next()?));
            found.copied().ok_or_else(|| Error::UnknownParent(id.into()))
        };
        let file = attribute(node, "fileRef").map(find_file).transpose()?;
        used_files.extend(file);
        disks.push(Disk {
            id: attribute(node, "diskId").unwrap_or_default().into(),
            file: file.map(|index| files[index].clone()),
            capacity: capacity(node, &properties),
            parent: attribute(node, "parentRef").map(find_parent).transpose()?,
            is_stream_optimized: attribute(node, "format").is_some_and(|format| format.ends_with("#streamOptimized")),
        });
    }
    for disk in &disks {
        if std::iter::successors(disk.parent, |index| disks[*index].parent).nth(MAX_PARENTS).is_some() {
            return Err(Error::EndlessParents(disk.id.clone()));
        }
    }
    let other_files = files.into_iter().enumerate().filter(|(index, _)| !used_files.contains(index)).map(|(_, file)| file).collect();
    Ok(Envelope { disks, other_files })
}

/// Maps the value of the attribute `key` to the index of its element.
fn index_by<'a>(nodes: &[Node<'a, 'a>], key: &str) -> Result<BTreeMap<&'a str, usize>, Error> {
    let mut indexes = BTreeMap::new();
    for (index, node) in nodes.iter().enumerate() {
        if let Some(id) = attribute(*node, key)
            && indexes.insert(id, index).is_some()
        {
            return Err(Error::Duplicate(id.into()));
        }
    }
    Ok(indexes)
}

fn read_file(node: Node<'_, '_>) -> Result<File, Error> {
    let invalid = |attribute, value: &str| Error::Value { attribute, value: value.into() };
    // Exporters that stream their files write 0 or -1, because they do not know the size yet.
    let size = |name| match attribute(node, name) {
        None | Some("0" | "-1") => Ok(None),
        Some(value) => value.parse::<u64>().map(|bytes| (bytes > 0).then_some(bytes)).map_err(|_| invalid(name, value)),
    };
    let is_gzip = match attribute(node, "compression") {
        None => false,
        Some(value) if value.eq_ignore_ascii_case("identity") => false,
        Some(value) if value.eq_ignore_ascii_case("gzip") => true,
        Some(value) => return Err(invalid("compression", value)),
    };
    Ok(File { href: attribute(node, "href").unwrap_or_default().into(), bytes: size("size")?, is_gzip, chunk_bytes: size("chunkSize")? })
}

/// The values of all properties in the default deployment configuration, by their plain and their qualified keys.
fn default_properties<'a>(root: Node<'a, 'a>) -> BTreeMap<String, BTreeSet<&'a str>> {
    let configurations: Vec<_> = elements(root, "Configuration").filter(|node| attribute(*node, "id").is_some()).collect();
    let marked = configurations.iter().find(|node| matches!(attribute(**node, "default"), Some("true" | "1")));
    let default = marked.or(configurations.first()).and_then(|node| attribute(*node, "id"));
    let is_default =
        |node: &Node<'a, 'a>| attribute(*node, "configuration").is_some_and(|ids| ids.split_whitespace().any(|id| Some(id) == default));
    let mut properties = BTreeMap::<String, BTreeSet<&str>>::new();
    for node in elements(root, "Property") {
        let short = |node, name| attribute(node, name).filter(|value| value.len() <= MAX_VALUE_BYTES);
        let specific = node.children().find(is_default).and_then(|child| short(child, "value"));
        let (Some(key), Some(value)) = (short(node, "key"), specific.or(short(node, "value"))) else { continue };
        let of_section = |name| node.parent().and_then(|section| attribute(section, name)).filter(|value| value.len() <= 255);
        let qualified: Vec<&str> = [of_section("class"), Some(key), of_section("instance")].into_iter().flatten().collect();
        properties.entry(key.into()).or_default().insert(value);
        properties.entry(qualified.join(".")).or_default().insert(value);
    }
    properties
}

fn capacity(disk: Node<'_, '_>, properties: &BTreeMap<String, BTreeSet<&str>>) -> Result<u64, UnknownCapacity> {
    let mut number = attribute(disk, "capacity").ok_or(UnknownCapacity::Missing)?;
    let mut followed = 0;
    // The value of a property can refer to a property of the enclosing vApp.
    while let Some(key) = number.strip_circumfix("${", '}') {
        let mut values = properties.get(key).into_iter().flatten().filter(|value| **value != number);
        followed += 1;
        number = match (values.next(), values.next()) {
            (Some(value), None) if followed <= xml::MAX_DEPTH => value,
            _ => return Err(UnknownCapacity::Property(key.into())),
        };
    }
    let unit = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
    let bytes = number.parse::<u64>().ok().zip(unit_bytes(unit)).and_then(|(count, factor)| count.checked_mul(factor));
    bytes.filter(|bytes| i64::try_from(*bytes).is_ok()).ok_or_else(|| UnknownCapacity::Invalid(format!("{number} {unit}")))
}

/// Evaluates a programmatic unit (DMTF DSP0004) such as `byte * 2^30`, or one of the words that preceded those.
fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase().replace(char::is_whitespace, "");
    let mut factors = unit.split('*');
    let base: u64 = match factors.next()?.trim_end_matches('s') {
        "byte" => 1,
        "kilobyte" | "kb" | "kib" => 1 << 10,
        "megabyte" | "mb" | "mib" => 1 << 20,
        "gigabyte" | "gb" | "gib" => 1 << 30,
        "terabyte" | "tb" | "tib" => 1 << 40,
        _ => return None,
    };
    factors.try_fold(base, |product, factor| {
        let (number, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
        product.checked_mul(number.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESCRIPTOR: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1">
  <References>
    <File ovf:href="Büro%201.vmdk" ovf:id="file1" ovf:size="7" ovf:compression="gzip" ovf:chunkSize="4"/>
    <File ovf:href="web.nvram" ovf:id="file2" ovf:size="0"/>
  </References>
  <DiskSection><Info>Disks</Info>
    <Disk ovf:diskId="system" ovf:fileRef="file1" ovf:parentRef="" ovf:capacity="512"/>
    <Disk ovf:diskId="logs" ovf:fileRef="" ovf:parentRef="system" ovf:capacity="10" ovf:capacityAllocationUnits="byte * 2^30"/>
  </DiskSection>
</Envelope>
"#;

    fn assert_is_read(bytes: &[u8]) {
        let file = File { href: "Büro%201.vmdk".into(), bytes: Some(7), is_gzip: true, chunk_bytes: Some(4) };
        let disks = vec![
            Disk { id: "system".into(), file: Some(file), capacity: Ok(512), parent: None, is_stream_optimized: false },
            Disk { id: "logs".into(), file: None, capacity: Ok(10 << 30), parent: Some(0), is_stream_optimized: false },
        ];
        let wanted = Envelope { disks, other_files: vec![File { href: "web.nvram".into(), ..File::default() }] };
        assert_eq!(parse(bytes).expect("a readable descriptor"), wanted, "{}", String::from_utf8_lossy(bytes));
        assert!(is_descriptor(bytes));
    }

    #[test]
    fn formatting_and_namespaces_do_not_matter() {
        for text in [
            DESCRIPTOR.to_owned(),
            DESCRIPTOR.replace('\n', ""),
            DESCRIPTOR.replace('\n', "\r\n").replace(" ovf:", "\n\tovf:"),
            DESCRIPTOR.replace('"', "'"),
            DESCRIPTOR.replace("envelope/1", "envelope/2").replace("<Disk ", "<ovf:Disk "),
            DESCRIPTOR.replace(" ovf:", " "),
            DESCRIPTOR.replace('ü', "&#252;").replace("Disks", "R&amp;D"),
            DESCRIPTOR.replace("Disks", "<![CDATA[R&D <Disk ovf:fileRef='text'/>]]><!-- <Disk ovf:fileRef='comment'/> -->"),
            DESCRIPTOR.replace("UTF-8", "utf-16"),
            format!("{DESCRIPTOR}\0\0\0"),
        ] {
            assert_is_read(text.as_bytes());
        }
    }

    #[test]
    fn other_encodings_are_read() {
        let marked = format!("\u{feff}{DESCRIPTOR}");
        assert_is_read(marked.as_bytes());
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_is_read(&marked.encode_utf16().flat_map(order).collect::<Vec<u8>>());
        }
        assert_is_read(&encoding_rs::WINDOWS_1252.encode(&DESCRIPTOR.replace("UTF-8", "windows-1252")).0);
        let undeclared = parse(&encoding_rs::WINDOWS_1252.encode(DESCRIPTOR).0).expect_err("a wrong declaration");
        assert_eq!(undeclared.to_string(), "it is not valid UTF-8 at line 4, column 22");
        assert_is_read(&encoding_rs::GBK.encode(&DESCRIPTOR.replace("UTF-8", "GBK")).0);
    }

    #[test]
    fn damage_and_limits_are_named() {
        let attributes: String = (0..300).map(|n| format!(" a{n}=''")).collect();
        for (text, wanted) in [
            ("<html/>".into(), "no Envelope"),
            (String::new(), "line 1, column 1: the document does not have a root node"),
            ("\0".repeat(4096), "line 1, column 1: the document does not have a root node"),
            (DESCRIPTOR.replace("</Envelope>\n", ""), "not well-formed XML at line 11, column 1"),
            (DESCRIPTOR.replace("Disks", "R&D"), "line 7, column 23: malformed entity reference"),
            (DESCRIPTOR.replace("Disks", "\u{1b}"), "line 7, column 22: a non-XML character"),
            (DESCRIPTOR.replace("Info>", "vmw:Info>"), "line 7, column 17: an unknown namespace prefix 'vmw'"),
            (DESCRIPTOR.replace("UTF-8", "windows-1252"), "contains UTF-8 at line 4, column 22"),
            (DESCRIPTOR.replace("<Info>Disks</Info>", "\0\0\0\0"), "NUL bytes at line 7, column 16"),
            (DESCRIPTOR.replace("<Envelope", "<!DOCTYPE a [<!ENTITY b 'c'>]><Envelope"), "line 2, column 1: XML with DTD"),
            (" ".repeat(xml::MAX_BYTES as usize + 1), "limit of 16 MiB"),
            ("<a b='/>'><!-- </a> -->".repeat(1000), "100 levels"),
            ("<a/>".repeat(xml::MAX_ELEMENTS + 1), "200000 elements"),
            (format!("<a{attributes}/>"), "256 attributes"),
            (format!("<Envelope>{}</Envelope>", "<Disk capacity='1'/>".repeat(MAX_DISKS + 1)), "4096 disks"),
            (DESCRIPTOR.replace("file2", "file1"), "'file1' twice"),
            (DESCRIPTOR.replace("fileRef=\"file1", "fileRef=\"file3"), "the file 'file3'"),
            (DESCRIPTOR.replace("parentRef=\"system", "parentRef=\"base"), "the parent 'base'"),
            (DESCRIPTOR.replace("parentRef=\"\"", "parentRef=\"logs\""), "form a loop"),
            (DESCRIPTOR.replace("gzip", "xz"), "compression=\"xz\""),
            (DESCRIPTOR.replace("size=\"7", "size=\"7k"), "size=\"7k\""),
        ] {
            let error = parse(text.as_bytes()).expect_err(wanted).to_string();
            assert!(error.contains(wanted), "{wanted}: {error}");
        }
    }

    #[test]
    fn capacities_follow_units_and_properties() {
        let properties = "<Configuration id='small'/><Configuration id='large' default='true'/>
            <ProductSection class='app' instance='1'>
              <Property key='data' value='3'/><Property key='alias' value='${data}'/><Property key='open'/><Property key='two' value='1'/>
              <Property key='sized' value='1'><Value configuration='small' value='2'/><Value configuration='huge large' value='8'/></Property>
              <Property key='a' value='${b}'/><Property key='b' value='${a}'/>
            </ProductSection><ProductSection><Property key='two' value='2'/></ProductSection>";
        for (number, unit, wanted) in [
            ("5", "", Some(5)),
            ("5", "byte*10^9", Some(5_000_000_000)),
            ("5", "byte * 1024 * 2^10", Some(5 << 20)),
            ("5", "GigaBytes", Some(5 << 30)),
            ("${data}", "byte * 2^20", Some(3 << 20)),
            ("${app.data.1}", "", Some(3)),
            ("${alias}", "", Some(3)),
            ("${sized}", "", Some(8)),
            ("${open}", "", None),
            ("${two}", "", None),
            ("${a}", "", None),
            ("-1", "", None),
            ("5", "bit", None),
            ("9", "byte * 2^60", None),
        ] {
            let text = format!("<Envelope><Disk capacity='{number}' capacityAllocationUnits='{unit}'/>{properties}</Envelope>");
            assert_eq!(parse(text.as_bytes()).expect("a descriptor").disks[0].capacity.clone().ok(), wanted, "{number} {unit}");
        }
    }
}

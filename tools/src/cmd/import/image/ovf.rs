//! Reads the OVF descriptor of an OVA, to learn which files of the archive are disk images.
//!
//! Descriptors are often edited by hand or by scripts. Faults that leave their meaning clear are therefore repaired before parsing.

use anyhow::{Result, bail};
use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE};
use roxmltree::{Document, Error, ParsingOptions};
use std::collections::BTreeSet;

const MAX_UNDECLARED_PREFIXES: usize = 32;
/// The parser recurses into nested elements. A limit on the nodes, and a stack sized for it, keep a damaged file from overflowing the stack.
const MAX_NODES: u32 = 32_768;
const PARSER_STACK_BYTES: usize = MAX_NODES as usize * (8 << 10);

/// The file names of the disk images that the descriptor references: `<Disk ovf:fileRef="file1"/>` refers to
/// `<File ovf:id="file1" ovf:href="web-disk1.vmdk"/>`. ISO images, which VirtualBox also lists as disks, are omitted.
///
/// # Errors
/// The descriptor is not well-formed XML, has a DTD, or exceeds [`MAX_NODES`].
pub(super) fn disk_files(descriptor: &[u8]) -> Result<BTreeSet<String>> {
    let text = decode(descriptor);
    let parser = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn(move || parse(&text))?;
    parser.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Decodes UTF-16, and treats everything else as UTF-8. Invalid bytes are replaced as they are in the file names of the archive, so that
/// names in a legacy encoding still match. Control characters, which XML forbids and some tools use as padding, become spaces.
fn decode(descriptor: &[u8]) -> String {
    let without_bom = match descriptor {
        [b'<', 0, ..] => UTF_16LE,
        [0, b'<', ..] => UTF_16BE,
        _ => UTF_8,
    };
    // `decode` lets a byte order mark override the encoding.
    let (text, _, _) = without_bom.decode(descriptor);
    text.replace(|c: char| c.is_ascii_control() && !c.is_ascii_whitespace(), " ")
}

/// Parses the descriptor inside an extra root element, which declares any namespace prefixes that the descriptor forgot to declare.
fn parse(text: &str) -> Result<BTreeSet<String>> {
    let after_declaration = text.trim_start().strip_prefix("<?xml").and_then(|rest| rest.split_once("?>"));
    let body = after_declaration.map_or(text, |(_, body)| body);
    let mut declarations = String::new();
    for _ in 0..=MAX_UNDECLARED_PREFIXES {
        let wrapped = format!("<root{declarations}>{body}</root>");
        let options = ParsingOptions { nodes_limit: MAX_NODES, ..ParsingOptions::default() };
        match Document::parse_with_options(&wrapped, options) {
            Ok(document) => return Ok(referenced_files(&document)),
            Err(Error::UnknownNamespace(prefix, _)) => declarations += &format!(" xmlns:{prefix}='urn:undeclared:{prefix}'"),
            Err(error) => return Err(error.into()),
        };
    }
    bail!("more than {MAX_UNDECLARED_PREFIXES} namespace prefixes are undeclared")
}

/// Elements and attributes are matched by their local names, because the namespace differs between OVF versions and producers.
fn referenced_files(document: &Document<'_>) -> BTreeSet<String> {
    let elements = |name: &'static str| document.descendants().filter(move |node| node.has_tag_name(name));
    let mut names = BTreeSet::new();
    for id in elements("Disk").filter_map(|disk| disk.attribute("fileRef")) {
        let file = elements("File").find(|file| file.attribute("id") == Some(id));
        let href = file.and_then(|file| file.attribute("href")).unwrap_or(id);
        let name = href.rsplit('/').next().unwrap_or_default().replace("%20", " ");
        if !name.to_lowercase().ends_with(".iso") {
            names.insert(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESCRIPTOR: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1">
  <References>
    <File ovf:href="Büro%201.vmdk" ovf:id="file1"/>
    <File ovf:href="web.nvram" ovf:id="file2"/>
  </References>
  <DiskSection><Info>Disks</Info><Disk ovf:diskId="vmdisk1" ovf:fileRef="file1"/></DiskSection>
</Envelope>
"#;

    fn names(descriptor: &[u8]) -> Vec<String> {
        disk_files(descriptor).expect("a readable descriptor").into_iter().collect()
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
            DESCRIPTOR.replace(" ovf:", " undeclared:").replace("Info>", "vmw:Info>"),
            DESCRIPTOR.replace('ü', "&#252;"),
            DESCRIPTOR.replace("Disks", "<![CDATA[<Disk ovf:fileRef='text'/>]]><!-- <Disk ovf:fileRef='comment'/> -->\u{1b}"),
            format!("\n{DESCRIPTOR}\0\0\0"),
        ] {
            assert_eq!(names(text.as_bytes()), ["Büro 1.vmdk"], "{text}");
        }
    }

    #[test]
    fn other_encodings_are_read() {
        for bom in ["", "\u{feff}"] {
            let text = format!("{bom}{DESCRIPTOR}");
            let utf16 = |order: fn(u16) -> [u8; 2]| text.replace("UTF-8", "UTF-16").encode_utf16().flat_map(order).collect::<Vec<u8>>();
            for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(names(&bytes), ["Büro 1.vmdk"]);
            }
        }
        let text = DESCRIPTOR.replace("UTF-8", "ISO-8859-1");
        let (latin1, _, _) = encoding_rs::WINDOWS_1252.encode(&text);
        assert_eq!(names(&latin1), [String::from_utf8_lossy(b"B\xfcro 1.vmdk")]);
    }

    #[test]
    fn a_malformed_descriptor_is_an_error() {
        for text in [DESCRIPTOR.replace("</Envelope>", ""), DESCRIPTOR.replace("Disks", "R&D"), "<a>".repeat(1 << 20)] {
            assert!(disk_files(text.as_bytes()).is_err());
        }
    }
}

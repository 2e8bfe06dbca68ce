//! Targets for the text files that `luna import` reads: OVF descriptors, manifests and VMDK descriptors.
//!
//! Beyond the absence of panics, each target asserts what the importer relies on in a result.

use luna_descriptors::{manifest, ovf, vmdk};

const OVF: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns:ovf="urn:ovf"><References>
<File ovf:id="f1" ovf:href="a%201.vmdk" ovf:size="900" ovf:chunkSize="512" ovf:compression="gzip"/>
<File ovf:id="f2" ovf:href="b.vmdk"/></References><!-- <a> --><![CDATA[R&D]]>
<Disk ovf:diskId="d1" ovf:fileRef="f1" ovf:capacity="64" ovf:capacityAllocationUnits="byte * 2^30"/>
<Disk ovf:diskId="d2" ovf:fileRef="f2" ovf:parentRef="d1"/>
<Disk ovf:diskId="d3" ovf:fileRef="" ovf:parentRef="d2" ovf:capacity="${app.size}"/>
<Configuration ovf:id="big" ovf:default="true"/><ProductSection ovf:class="app">
<Property ovf:key="size" ovf:value="1"><Value ovf:configuration="big" ovf:value="2"/></Property></ProductSection></Envelope>"#;

const VMDK: &str = "# Disk DescriptorFile\nversion=5\nencoding=\"GBK\"\nCID=1a2b3c4d\nparentCID=ffffffff\ncreateType=\"vmfs\"\n\
    RW 131072 VMFS \"a-flat.vmdk\" 0\nddb.iofilters = \"spm:vmwarelwd\"\nddb.logicalSectorSize = \"512\"\n";

/// `text` as it is, and as Windows saves it.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![text.into(), windows.encode_utf16().flat_map(u16::to_le_bytes).collect(), windows.into()]
}

/// Descriptors that use every feature, and one that is nested almost to the limit.
pub fn ovf_seeds() -> Vec<Vec<u8>> {
    let nested = format!("<Envelope>{}{}</Envelope>", "<a b='/>'>".repeat(98), "</a>".repeat(98));
    [encodings(OVF), vec![nested.into()]].concat()
}

/// Parses an OVF descriptor.
pub fn ovf(input: &[u8]) {
    ovf::is_descriptor(input);
    let Ok(envelope) = ovf::parse(input) else { return };
    assert!(envelope.disks.len() <= ovf::MAX_DISKS);
    for disk in &envelope.disks {
        let parents = std::iter::successors(disk.parent, |index| envelope.disks[*index].parent);
        assert!(parents.take(ovf::MAX_PARENTS + 1).count() <= ovf::MAX_PARENTS);
        assert!(disk.capacity.clone().unwrap_or(0).checked_next_multiple_of(512).is_some());
        assert!(disk.file.as_ref().is_none_or(|file| !file.href.is_empty() && !file.href.contains('\0') && file.chunk_bytes != Some(0)));
    }
}

/// A manifest with each algorithm and each form of line.
pub fn manifest_seeds() -> Vec<Vec<u8>> {
    encodings(&format!("SHA1(a.ovf)= {}\nSHA256 (a (1).vmdk) = {}\n{}  b.vmdk\n", "0a".repeat(20), "1B".repeat(32), "2c".repeat(64)))
}

/// Parses a manifest. Writing the result out and reading it back must not change it.
pub fn manifest(input: &[u8]) {
    let Ok(checksums) = manifest::parse(input) else { return };
    let line = |checksum: &manifest::Checksum| format!("{}({})= {}\n", checksum.algorithm.name(), checksum.file, checksum.digest);
    assert_eq!(manifest::parse(checksums.iter().map(line).collect::<String>().as_bytes()), Ok(checksums));
}

/// A flat disk, a delta with several extents, and a descriptor inside a sparse extent.
pub fn vmdk_seeds() -> Vec<Vec<u8>> {
    let delta = format!("{VMDK}parentFileNameHint=\"b.vmdk\"\nRDONLY 36028797018963 SPARSE \"c\"\nRW 1 ZERO\n");
    let mut sparse = vec![0; 512];
    sparse[..4].copy_from_slice(vmdk::SPARSE_MAGIC);
    sparse[28] = 1;
    sparse[36] = 2;
    sparse.extend(VMDK.bytes());
    [encodings(VMDK), vec![delta.into(), sparse]].concat()
}

/// Finds, parses and judges a VMDK descriptor.
pub fn vmdk(input: &[u8]) {
    if let Some(found) = vmdk::Descriptor::of_image(input) {
        let _ = (found.judge(), found.content_id(), found.parent_content_id());
    }
    let descriptor = vmdk::Descriptor::parse(input);
    if descriptor.judge().is_err() {
        return;
    }
    assert!((1..=vmdk::MAX_EXTENTS).contains(&descriptor.extents.len()));
    for extent in &descriptor.extents {
        assert!(extent.bytes > 0 && extent.offset.checked_add(extent.bytes).is_some());
        assert!(extent.file.as_ref().map_or(extent.kind == "ZERO", |file| !file.contains("://")));
    }
    assert!(descriptor.whole_flat_extent().is_none() || descriptor.parent_content_id().is_none());
}

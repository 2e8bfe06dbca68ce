//! Damaged and unknown forms are refused, and the error names the structure and the field.

use super::{MIB, file};
use crate::sample::Sample;
use crate::{Datastore, Error, File, Kind, Result};

/// The structure in the sample; offset, width and new value of a field; the structure that the error names; words from its field.
type Form = (&'static str, u64, usize, u64, &'static str, &'static str);

const PARTITIONS: &str = "partition table";
const HEADER: &str = "partition header";
const VOLUME: &str = "volume descriptor";
const EXTENTS: &str = "extent table";
const SYSTEM: &str = "file system header";
const TABLE: &str = "system file header";
const FILE: &str = "file descriptor";
const POINTERS: &str = "pointer block";
const DIRECT: &str = "descriptor vm/direct";
const SINGLE: &str = "pointers vm/single 1 0";

fn read_all(store: &Datastore<'_, crate::sample::Image>, dir: &File) -> Result<()> {
    store.entries(dir)?.iter().try_for_each(|entry| match store.file(entry)? {
        found if found.kind == Kind::Directory => read_all(store, &found),
        found if found.kind != Kind::Regular => Ok(()),
        found if found.bytes > MIB => store.extents(&found).map(drop),
        found => store.read(&found).map(drop),
    })
}

fn refused(version: u8, forms: &[Form]) {
    let intact = Sample::varied(version).0;
    let mut wrong = Vec::new();
    let read = |sample: &Sample| Datastore::open_all(&sample.luns)?.iter().try_for_each(|store| read_all(store, &store.root()?));
    assert_eq!(read(&intact), Ok(()));
    for form @ (name, offset, width, value, named, words) in forms {
        let mut sample = intact.clone();
        sample.set(name, *offset, *width, *value);
        match read(&sample) {
            Err(Error::Unknown { structure, what, .. }) if structure == *named && what.contains(words) => {}
            other => wrong.push(format!("VMFS {version}, {form:x?}: {other:x?}")),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn partitions_and_volumes() {
    let forms = [
        ("mbr 0", 4096, 8, u64::from_le_bytes(*b"EFI PART"), PARTITIONS, "sector size"),
        ("gpt 0", 72, 8, 1 << 60, PARTITIONS, "sector of the entries"),
        ("gpt 0", 80, 4, 1 << 31, PARTITIONS, "number of entries"),
        ("gpt 0", 84, 4, 256, PARTITIONS, "entry size"),
        ("partitions 0", 168, 8, 1 << 30, PARTITIONS, "past the end"),
        ("partitions 0", 168, 8, u64::MAX, PARTITIONS, "past the end"),
        ("partitions 1", 168, 8, 1 << 20, EXTENTS, "inside the partition"),
        ("header 0", 4, 4, 4, HEADER, "version"),
        ("header 1", 4, 4, 7, HEADER, "version"),
        ("header 0", 0x5a, 4, 4096, HEADER, "sector size"),
        ("header 0", 0x66, 4, 2, HEADER, "number of volumes"),
        ("header 0", 0x6a, 4, 8193, HEADER, "number of extents"),
        ("header 0", 0x6a, 4, 1, VOLUME, "the size"),
        ("header 0", 0xbe, 4, 9, HEADER, "number of tables"),
        ("header 0", 0xc2, 8, 1 << 30, HEADER, "further tables"),
        ("volume 0", 0, 8, 5 << 30, VOLUME, "the size"),
        ("volume 0", 0x10, 4, 2, VOLUME, "the state"),
        ("volume 0", 0x90, 4, 0, VOLUME, "number of LUNs"),
        ("volume 0", 0x90, 4, 1, VOLUME, "number of LUNs"),
        ("volume 1", 0x90, 4, 33, VOLUME, "number of LUNs"),
        ("extents 0", 0, 1, 2, EXTENTS, "state"),
        ("extents 1", 0, 1, 0, VOLUME, "do not fit together"),
        ("extents 0", 5, 4, 1, EXTENTS, "volume of an extent"),
        ("extents 0", 9, 8, MIB, EXTENTS, "offset"),
        ("extents 0", 9, 8, 17 * MIB + 512, EXTENTS, "offset"),
        ("extents 0", 9, 8, 1 << 63, EXTENTS, "offset"),
        ("extents 1", 9, 8, 16 * MIB, HEADER, "start of the data"),
        ("extents 0", 128 + 9, 8, 1000 * MIB, VOLUME, "two extents"),
        ("extents 0", 0x11, 8, 1 << 63, EXTENTS, "start"),
        ("extents 1", 0x11, 8, 1023 * MIB, VOLUME, "do not fit together"),
        ("extents 1", 0x11, 8, 1025 * MIB, VOLUME, "do not fit together"),
        ("extents 0", 0x19, 8, 0, EXTENTS, "length"),
        ("extents 1", 0x19, 8, 1025 * MIB, EXTENTS, "length"),
    ];
    refused(5, &forms);
    refused(6, &forms);
    refused(6, &[("header 0", 0xca, 4, 512, HEADER, "metadata alignment"), ("header 0", 0xd2, 4, 1, HEADER, "system volume")]);
}

#[test]
fn headers_of_the_file_system_and_its_files() {
    let forms = [
        ("file system", 0, 4, 0x2fab_f15f, SYSTEM, "magic"),
        ("file system", 4, 4, 25, SYSTEM, "version"),
        ("file system", 0x9d, 4, 4096, SYSTEM, "sector size"),
        ("file system", 0xa1, 8, 8 * MIB, SYSTEM, "block size"),
        ("file system", 0xd9, 4, 4096, SYSTEM, "sub-block size"),
        ("file system", 0xb5, 1, 0x77, SYSTEM, "UUID"),
        ("file system", 0xd1, 4, 0, FILE, "lock type"),
        ("file system", 0xd5, 4, 1 << 31, FILE, "ends before it"),
        ("file system", 0xe1, 8, u64::MAX, FILE, "ends before it"),
        ("file system", 0xe9, 4, 4, FILE, "own address"),
        ("table .fdc.sf", 0, 4, 1025, TABLE, "number of items"),
        ("table .fdc.sf", 0, 4, 16, TABLE, "group size"),
        ("table .fdc.sf", 4, 4, 0, TABLE, "number of clusters"),
        ("table .fdc.sf", 8, 4, 0x20000, TABLE, "first group"),
        ("table .sbc.sf", 0xc, 4, 0, TABLE, "item size"),
        ("table .pb2.sf", 0x10, 4, 0, TABLE, "group size"),
    ];
    refused(5, &forms);
    refused(6, &forms);
    let six = [
        ("file system", 8, 1, 83, SYSTEM, "minor version"),
        ("file system", 0x134, 4, 512, SYSTEM, "metadata alignment"),
        ("file system", 0x138, 2, 8, SYSTEM, "large block"),
        ("file system", 0x144, 4, 1 << 17, SYSTEM, "never written"),
        ("table .sbc.sf", 0x20, 4, 0, TABLE, "signature"),
        ("table .sbc.sf", 0x28, 4, 6, TABLE, "flags"),
        ("descriptor .fdc.sf", 0x1600, 8, 0, FILE, "first address"),
        ("descriptor .sbc.sf", 0x1600, 8, 2, "system file", "depends on itself"),
        ("descriptor .sbc.sf", 0x1600, 8, 0x45, FILE, "an address"),
    ];
    refused(6, &six);
}

#[test]
fn descriptors() {
    for (version, base) in [(5, 512), (6, 4096)] {
        let forms = [
            (DIRECT, 0, 4, 0, FILE, "lock type"),
            (DIRECT, 4, 8, 0, FILE, "own offset"),
            (DIRECT, base, 4, 4, FILE, "own address"),
            (DIRECT, base + 4, 4, 999, FILE, "generation"),
            (DIRECT, base + 0xc, 4, 7, FILE, "the type"),
            (DIRECT, base + 0xc, 4, 2, FILE, "another type"),
            (DIRECT, base + 0x14, 8, u64::MAX, FILE, "the length"),
            (DIRECT, base + 0x14, 8, 321 * MIB, FILE, "too few addresses"),
            (DIRECT, base + 0x14, 8, 7 * MIB, FILE, "number of blocks"),
            (DIRECT, base + 0x1c, 8, 0, FILE, "block size"),
            (DIRECT, base + 0x24, 8, 7, FILE, "number of blocks"),
            (DIRECT, base + 0x44, 4, 4, FILE, "address type"),
            (DIRECT, base + 0x44, 4, 3, FILE, "an address"),
            (DIRECT, base + 0x44, 4, 0x10d1, FILE, "without blocks"),
            (DIRECT, base + 0x48, 4, 0, FILE, "unwritten"),
            (DIRECT, base + 0x54, 4, 1, FILE, "unwritten"),
            (DIRECT, base + 0x4c, 4, 1, FILE, "shares"),
            (DIRECT, base + 0x58, 4, 1, FILE, "shares"),
            ("descriptor vm/tiny", base + 0x14, 8, 3585, FILE, "small file"),
            ("descriptor vm/small", base + 0x14, 8, 70_000, FILE, "hole in a small file"),
        ];
        refused(version, &forms);
    }
    refused(6, &[(DIRECT, 0x1064, 4, 0, FILE, "signature")]);
}

#[test]
fn addresses() {
    for (version, first, width, unwritten, shared, outside) in [(5, 1024, 4, 0x20, 0x10, 1 << 18), (6, 0x1600, 8, 0x80, 0x20, 1 << 18)] {
        let sample = Sample::varied(version).0;
        let block = sample.get(SINGLE, width as u64, width);
        let pointers = sample.get("descriptor vm/single", first, width);
        let second = 2 * width as u64;
        let system = sample.get("descriptor .fdc.sf", first + width as u64, width);
        let forms = [
            (SINGLE, second, width, 0, FILE, "number of blocks"),
            (SINGLE, 0, width, block, FILE, "number of blocks"),
            (SINGLE, second, width, block, FILE, "used twice"),
            (SINGLE, second, width, 1, FILE, "used twice"),
            (SINGLE, second, width, system, FILE, "used twice"),
            (SINGLE, second, width, block | unwritten, FILE, "unwritten"),
            (SINGLE, second, width, block | shared, POINTERS, "an address"),
            (SINGLE, second, width, block | 8, POINTERS, "an address"),
            (SINGLE, second, width, outside | 1, POINTERS, "an address"),
            (SINGLE, second, width, 6, POINTERS, "an address"),
            (SINGLE, second, width, pointers, POINTERS, "an address"),
            ("descriptor vm/single", first, width, 0, FILE, "number of blocks"),
            ("descriptor vm/single", first, width, 4, FILE, "an address"),
            ("descriptor vm/single", first, width, block, FILE, "an address"),
            ("descriptor vm/single", first, width, pointers | 0x20, FILE, "an address"),
            ("descriptor vm/single", first, width, pointers | 0x3fc0, FILE, "an address"),
            ("descriptor vm/single", first + width as u64, width, pointers, FILE, "has twice"),
            ("pointers vm/double 2 0", 0, width, sample.get("descriptor vm/double", first, width), POINTERS, "has twice"),
            ("descriptor vm/small", first, width, block, FILE, "an address"),
        ];
        refused(version, &forms);
    }
    let six = [
        (SINGLE, 8, 8, 0x8101, POINTERS, "an address"),
        (SINGLE, 8, 8, 1 << 60 | 0x8001, POINTERS, "an address"),
        ("pointers vm/thick 1 0", 0, 8, 8 << 15 | 7, POINTERS, "an address"),
        ("pointers vm/thick 1 0", 8, 8, 6 << 15 | 7, POINTERS, "second large block"),
        ("descriptor vm/single", 0x1600, 8, 3, FILE, "an address"),
    ];
    refused(6, &six);
}

#[test]
fn directories() {
    for (version, name, entry, len, text, named) in
        [(5, "content many 0", 280, 140, 12, "file content"), (6, "content many 1", 4096 + 64, 288, 24, "directory block")]
    {
        let neighbour = Sample::varied(version).0.get(name, entry + len + 4, 4);
        let forms = [
            (name, entry, 4, 2, FILE, "another type"),
            (name, entry + 4, 4, 1, "directory", "an address"),
            (name, entry + 4, 4, 0xffc0_0004, "directory", "an address"),
            (name, entry + 4, 4, 0x03c0_0004, FILE, "lock type"),
            (name, entry + 4, 4, neighbour, FILE, "generation"),
            (name, entry + text, 1, 0, named, "valid name"),
            (name, entry + text, 1, b'/'.into(), named, "valid name"),
            (name, entry + text, 1, b'1'.into(), FILE, "has twice"),
        ];
        refused(version, &forms);
    }
    let head = "directory header";
    let block = "directory block";
    let six = [
        ("content many 0", 0, 4, 0xfd_c001, head, "version"),
        ("content many 0", 4, 4, 17, head, "number of entries"),
        ("content many 0", 0xc, 4, 128, head, "type map blocks"),
        ("content many 0", 0x10, 4, 1, block, "the type"),
        ("content many 0", 0x10, 4, u32::MAX.into(), FILE, "missing part"),
        ("content many 1", 64, 1, 0x30, head, "number of entries"),
        ("content many 1", 65, 1, 0x11, block, "the type"),
        ("content many 1", 4096 + 4, 2, 15, block, "slots"),
        ("content many 1", 4096 + 8, 1, 0, block, "valid name"),
        ("content many 1", 4096 + 8, 1, 5, head, "number of entries"),
    ];
    refused(6, &six);
}

#[test]
fn an_error_has_the_place_and_the_value_and_spares_other_files() {
    let mut sample = Sample::varied(6).0;
    sample.set(SINGLE, 8, 8, 6);
    let store = super::open(&sample.luns);
    let at = sample.structures[SINGLE].0.at - 18 * MIB;
    assert_eq!(
        store.extents(&file(&store, "vm/single")).unwrap_err().to_string(),
        format!("pointer block at offset {at:#x}: an address is 0x6")
    );
    assert!(store.extents(&file(&store, "vm/double")).is_ok());
}

//! Datastores without damage are read as they were written.

use super::{MIB, extents, file, open};
use crate::sample::{Block, Image, OLD_DATA, Partitions, Plan, Sample};
use crate::{Datastore, Error, Extent, Kind, Location, Lock};

fn data(bytes: u64, lun: usize, mib: u64) -> Extent {
    Extent { bytes, location: Some(Location { lun, at: mib * MIB }) }
}

fn gap(mib: u64) -> Extent {
    Extent { bytes: mib * MIB, location: None }
}

fn written(numbers: impl IntoIterator<Item = u64>) -> impl Iterator<Item = (u64, Block)> {
    numbers.into_iter().map(|n| (n, Block::Written(vec![n as u8 | 1])))
}

/// The volume begins at 18 MiB of each LUN. Its third GiB is on LUN 0 again, from 1058 MiB on.
#[test]
fn pieces_are_where_the_format_says() {
    for (version, far, end) in [(5, 2_500_000, 3 << 20), (6, 40_000_000, 42 << 20)] {
        let (Sample { luns, .. }, disks) = Sample::varied(version);
        let direct = [data(2 * MIB, 0, 1040), data(MIB, 1, 18), gap(2), data(MIB, 1, 20), gap(1), data(512, 1, 21)];
        assert_eq!(extents(&luns, "vm/direct"), direct);
        let single = [
            gap(1),
            data(2 * MIB, 1, 1040),
            data(MIB, 0, 1058),
            gap(16_996),
            data(2 * MIB, 0, 1060),
            gap(2998),
            data(MIB, 0, 1062),
            gap(479),
        ];
        assert_eq!(extents(&luns, "vm/single"), single);
        assert_eq!(extents(&luns, "vm/double"), [data(4 * MIB, 0, 1063), gap(far - 4), data(MIB, 0, 1067), gap(end - far - 1)]);
        disks.iter().for_each(|(path, wanted)| assert_eq!(extents(&luns, path), *wanted, "{path}"));
    }
}

#[test]
fn each_mib_of_a_large_block_is_written_or_not() {
    let wanted = [data(2 * MIB, 0, 2594), gap(298), data(MIB, 0, 2894), gap(210), data(MIB, 0, 3105), data(MIB, 0, 1068), gap(1)];
    assert_eq!(extents(&Sample::varied(6).0.luns, "vm/thick"), wanted);
    let mut sample = Sample::new(Plan::new(6, "a"));
    sample.put_thick_disk("disk", 1 << 30, written(0..1024));
    assert_eq!(extents(&sample.luns, "disk"), [data(512 * MIB, 0, 3602), data(512 * MIB, 0, 3090)]);
}

#[test]
fn old_data_is_in_no_piece() {
    for version in [5, 6] {
        let mut sample = Sample::new(Plan::new(version, "a"));
        sample.put_disk("disk", 2 * MIB, [(0, Block::Unwritten), (1, Block::Unwritten)]);
        let mut found = [0; 16];
        sample.luns[0].read(&mut found, 530 * MIB + MIB);
        assert_eq!((&found, extents(&sample.luns, "disk")), (OLD_DATA, vec![gap(2)]));
    }
}

#[test]
fn the_last_block_of_each_kind_of_addressing_is_found() {
    for (version, direct, single) in [(5, 256, 256 << 10), (6, 320, 320 << 13)] {
        let mut sample = Sample::new(Plan { is_scattered: true, ..Plan::new(version, "a") });
        for mib in [1, direct, direct + 1, single, single + 1, 62 << 20] {
            let wanted = sample.put_disk(&mib.to_string(), mib * MIB, written((mib.saturating_sub(40)..mib).filter(|n| n % 7 != 3)));
            assert_eq!(extents(&sample.luns, &mib.to_string()), wanted, "VMFS {version}, {mib} MiB");
            sample.put_disk(&format!("empty{mib}"), mib * MIB, []);
            assert_eq!(extents(&sample.luns, &format!("empty{mib}")), [gap(mib)]);
        }
    }
}

#[test]
fn places_count_from_the_start_of_the_lun() {
    for (partitions, start) in [(Partitions::Bare, 0), (Partitions::Gpt, MIB), (Partitions::Mbr, 63 * 512)] {
        for version in [5, 6] {
            let mut sample = Sample::new(Plan { partitions, ..Plan::new(version, "my store") });
            sample.put_disk("disk", MIB, written([0]));
            assert_eq!(extents(&sample.luns, "disk"), [Extent { bytes: MIB, location: Some(Location { lun: 0, at: start + 530 * MIB }) }]);
            let store = open(&sample.luns);
            assert_eq!((store.label(), store.uuid(), store.version(), store.bytes()), ("my store", &*sample.uuid(), version, 4 << 30));
        }
    }
}

#[test]
fn small_files_of_all_forms_have_their_content() {
    for version in [5, 6] {
        let mut sample = Sample::new(Plan::new(version, "a"));
        let content = |len: usize| (0..len).map(|n| (n % 251 + len) as u8).collect::<Vec<_>>();
        // so many that the higher bits of the addresses of sub-blocks are used
        let lengths = || [0, 1, 1024, 1025, 3584, 3585, 8192, 8193, 65_536, 65_537, 262_145, 1 << 20].into_iter().chain(4000..4040);
        lengths().chain([(1 << 20) + 1]).for_each(|len| sample.put(&format!("a/b/{len}"), &content(len)));
        let store = open(&sample.luns);
        lengths().for_each(|len| assert!(store.read(&file(&store, &format!("a/b/{len}"))).unwrap() == content(len), "{version}: {len}"));
        assert!(store.read(&file(&store, "a/b/1048577")).unwrap_err().to_string().contains("a small file is 0x100001"));
    }
}

#[test]
fn directories_have_all_names_in_order() {
    for version in [5, 6] {
        let mut sample = Sample::new(Plan::new(version, "a"));
        let mut names: Vec<_> = (0..150).map(|n| format!("b\u{fc}ro {n}")).chain(["x".repeat(127)]).collect();
        names.iter().for_each(|name| sample.put(&format!("dir/{name}"), name.as_bytes()));
        sample.put_mapping("mapping", MIB);
        names.sort();
        let store = open(&sample.luns);
        let entries = store.entries(&file(&store, "dir")).unwrap();
        assert_eq!(entries.iter().map(|entry| entry.name.clone()).collect::<Vec<_>>(), names);
        entries.iter().for_each(|entry| assert_eq!(store.read(&store.file(entry).unwrap()).unwrap(), entry.name.as_bytes()));
        let kinds = ["dir", "dir/b\u{fc}ro 0", "mapping", ".sbc.sf"].map(|path| file(&store, path).kind);
        assert_eq!(kinds, [Kind::Directory, Kind::Regular, Kind::Mapping, Kind::Other]);
        let mapping = file(&store, "mapping");
        assert!(store.read(&mapping).is_err() && store.extents(&mapping).is_err() && store.entries(&mapping).is_err());
    }
}

#[test]
fn locks_and_times_are_read() {
    for version in [5, 6] {
        let mut sample = Sample::varied(version).0;
        for (mode, count) in [1, 2, 3, 0].into_iter().zip(1..) {
            sample.lock("vm/direct", mode);
            sample.touch("vm/direct");
            let found = file(&open(&sample.luns), "vm/direct");
            assert_eq!((found.lock, found.modified), (Lock { is_held: mode != 0, version: 1 + count }, 1_700_000_000 + count * 3600));
        }
    }
}

#[test]
fn luns_may_come_in_any_order_but_each_once() {
    for version in [5, 6] {
        let sample = Sample::varied(version).0;
        let other = Sample::new(Plan::new(11 - version, "other"));
        let all = [&sample.luns[0], &sample.luns[1], &other.luns[0], &Image::new("empty", 1 << 30), &Image::new("tiny", 512)];
        let given = |order: &[usize]| order.iter().map(|n| all[*n].clone()).collect::<Vec<_>>();
        let luns = given(&[1, 2, 0]);
        assert_eq!(Datastore::open_all(&luns).unwrap().iter().map(Datastore::label).collect::<Vec<_>>(), ["varied", "other"]);
        assert_eq!(extents(&luns, "vm/direct")[..2], [data(2 * MIB, 2, 1040), data(MIB, 0, 18)]);
        let error = |order: &[usize]| Datastore::open_all(&given(order)).unwrap_err();
        assert_eq!(error(&[0]).to_string(), "varied has 2 LUNs, and 1 of them was given; ESXi calls the others naa.60001:1");
        assert_eq!(error(&[2, 1]).to_string(), "the datastore on lun1 has 2 LUNs, and 1 of them was given; the first one is missing");
        assert_eq!(error(&[0, 1, 1]), Error::Twice("lun1".into(), "lun1".into()));
        assert_eq!([error(&[0, 1, 3]), error(&[4])], [Error::NotVmfs("empty".into()), Error::NotVmfs("tiny".into())]);
    }
}

#[test]
fn a_header_outside_of_the_partitions_does_not_count() {
    let mut sample = Sample::new(Plan { partitions: Partitions::Bare, ..Plan::new(6, "a") });
    sample.luns[0].write(450, &[0x83]);
    sample.luns[0].write(510, &[0x55, 0xaa]);
    assert_eq!(Datastore::open_all(&sample.luns).unwrap_err(), Error::NotVmfs("lun0".into()));
}

#[test]
fn a_lun_that_is_cut_short_is_refused() {
    for partitions in [Partitions::Bare, Partitions::Gpt, Partitions::Mbr] {
        let mut sample = Sample::new(Plan { partitions, ..Plan::new(6, "a") });
        sample.luns[0].bytes -= 3 * MIB;
        let error = Datastore::open_all(&sample.luns).unwrap_err().to_string();
        assert!(error.contains("past the end of the LUN") || error.contains("must end inside the partition"), "{error}");
    }
}

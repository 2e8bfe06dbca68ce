//! Tests of `mkfs` and of reading the superblock.
//!
//! One test lets each write fail in turn, because neither the partly created nor the earlier volume may be mountable at any moment.

use super::*;
use luna_format::Stamp;
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK};
use luna_label::content::{Found, has_only_blocks_of, identify};
use luna_label::groups::add_groups;
use luna_label::luns::{LunsError, find, write_label};
use luna_label::superblock::read_superblock;
use luna_lun::memory::MemoryDisk;
use luna_lun::{LunSpec, OpenOptions};

fn options(slots: u32) -> MkfsOptions {
    MkfsOptions { label: "vol".into(), slots, volume: [9; 16], hash_key: [1; 16], link_secret: [2; 32], now_ns: 5 }
}

fn read_block(disk: &dyn Disk, block: u64) -> Block {
    let mut b = Block::zeroed();
    disk.read_at(&mut b.0, block * BLOCK_U64).unwrap();
    b
}

#[test]
fn volumes_of_all_sizes_are_created_and_read_back() {
    for (bytes, slots) in [(64 << 20, 4), ((64 << 20) + 4096, 1), (1 << 30, 16), (100 << 30, 64), (64 << 40, 16)] {
        let disk = MemoryDisk::new(bytes);
        let mut last = (0, 0);
        let begun = std::time::Instant::now();
        let made = run(&disk, &options(slots), &mut |done, of| {
            assert!(done > last.0 && done <= of, "{done} of {of}");
            last = (done, of);
        })
        .unwrap();
        println!("{bytes} bytes, {slots} slots: {} groups, {:?}, {} bytes written", made.sb.ag_count, begun.elapsed(), disk.used_bytes());
        assert_eq!(last.0, last.1);
        let (id, sb) = read_superblock(&disk).unwrap();
        assert_eq!((id, sb.label_text().as_str(), sb), ([9; 16], "vol", made.sb));
        assert!(made.free_bytes > made.total_bytes / 2);
        for ag in [0, sb.ag_count / 2, sb.ag_count - 1] {
            let start = sb.ag_region(ag).0;
            let expect = luna_format::Expect { kind: Kind::AgHeader, volume: id, block: start, owner: Some(ag) };
            luna_format::open(&read_block(&disk, start), &expect).unwrap();
        }
        for ino in [sb.root_ino, sb.orphan_dir(0), sb.orphan_dir(slots as u16 - 1)] {
            let b = read_block(&disk, ino);
            luna_format::open(&b, &luna_format::Expect { kind: Kind::Inode, volume: id, block: ino, owner: Some(ino) }).unwrap();
            assert_eq!(luna_format::inode::check(&b).unwrap().nlink, 2);
        }
        for s in 0..slots as u16 {
            assert!(luna_journal::inspect(&disk, id, sb.journal_region(s), s).is_ok());
        }
    }
}

#[test]
fn group_zero_counts_its_own_blocks() {
    let disk = MemoryDisk::new(1 << 30);
    let sb = run(&disk, &options(16), &mut |_, _| {}).unwrap().sb;
    let (start, blocks) = sb.ag_region(0);
    let used: u32 =
        (0..sb.bitmaps()).map(|m| read_block(&disk, start + 1 + m).0[HEADER_BYTES..].iter().map(|b| b.count_ones()).sum::<u32>()).sum();
    let beyond = sb.bitmaps() * ag::BITS_PER_BITMAP - blocks;
    assert_eq!(u64::from(used) - beyond, blocks - group_header(&sb, 0).free);
}

#[test]
fn one_superblock_copy_is_enough() {
    let disk = MemoryDisk::new(1 << 30);
    let sb = run(&disk, &options(7), &mut |_, _| {}).unwrap().sb;
    for keep in sb.copies() {
        let cut = disk.snapshot();
        for block in sb.copies().into_iter().filter(|b| *b != keep) {
            cut.write_at(&[0xa5; 4096], block * BLOCK_U64, Durability::Plain).unwrap();
        }
        assert_eq!(read_superblock(&cut).unwrap().1, sb, "only the copy at {keep}");
    }
}

#[test]
fn the_newest_copy_wins() {
    let disk = MemoryDisk::new(1 << 30);
    let mut sb = run(&disk, &options(4), &mut |_, _| {}).unwrap().sb;
    sb.made_ns = 77;
    disk.write_at(&sb.seal([9; 16], sb.copy_block, 2).0, sb.copy_block * BLOCK_U64, Durability::Plain).unwrap();
    assert_eq!(read_superblock(&disk).unwrap().1.made_ns, 77);
}

#[test]
fn rejected_luns_have_a_reason() {
    let disk = MemoryDisk::new(1 << 30);
    let text = |d: &MemoryDisk| read_superblock(d).map(|_| ()).unwrap_err().to_string();
    assert!(text(&disk).contains("found nothing"), "{}", text(&disk));
    assert_eq!(identify(&disk).unwrap(), Found::Nothing);
    let mut gpt = Block::zeroed();
    gpt.0[512..520].copy_from_slice(b"EFI PART");
    disk.write_at(&gpt.0, 0, Durability::Plain).unwrap();
    assert!(text(&disk).contains("GPT"), "{}", text(&disk));
    assert_eq!(identify(&disk).unwrap(), Found::Other("a GPT partition table"));
    let sb = run(&disk, &options(4), &mut |_, _| {}).unwrap().sb;
    assert_eq!(identify(&disk).unwrap(), Found::Luna(Some(([9; 16], "vol".into()))));
    let future = Superblock { format_version: 9, ..sb };
    let newer = disk.snapshot();
    newer.write_at(&future.seal([9; 16], 0, 2).0, 0, Durability::Plain).unwrap();
    assert!(text(&newer).contains("newer"), "{}", text(&newer));
    let torn = disk.snapshot();
    for block in sb.copies() {
        let mut b = read_block(&torn, block);
        b.0[2000] ^= 1;
        torn.write_at(&b.0, block * BLOCK_U64, Durability::Plain).unwrap();
    }
    assert!(text(&torn).contains("luna fsck -n"), "{}", text(&torn));
    assert_eq!(identify(&torn).unwrap(), Found::Luna(None));
    let small = MemoryDisk::new(512 << 20);
    small.write_at(&read_block(&disk, 0).0, 0, Durability::Plain).unwrap();
    assert!(text(&small).contains("original size"), "{}", text(&small));
}

#[test]
fn an_earlier_volume_cannot_be_mounted_after_an_interrupted_mkfs() {
    let disk = MemoryDisk::new(1 << 30);
    run(&disk, &options(64), &mut |_, _| {}).unwrap();
    for n in 0.. {
        let inner = std::sync::Arc::new(disk.snapshot());
        let failing = luna_lun::faulty::FaultyDisk::fail_after_writes(inner.clone(), n);
        let made = run(&failing, &MkfsOptions { volume: [8; 16], ..options(3) }, &mut |_, _| {});
        match read_superblock(&*inner) {
            Ok((id, _)) if made.is_ok() => {
                assert_eq!(id, [8; 16]);
                assert!(n > 10, "a volume cannot be created with {n} writes");
                return;
            }
            // only some of the old superblock copies are erased yet
            Ok(([9, ..], _)) => assert!(n < 6, "the old volume after {n} writes"),
            // only a superblock copy is missing
            Ok((_, sb)) => assert!(sb.slots == 3 && n > 10),
            Err(_) => assert!(made.is_err() && n > 2),
        }
    }
}

#[test]
fn options_are_checked() {
    let disk = MemoryDisk::new(1 << 30);
    let fail = |o: &MkfsOptions| run(&disk, o, &mut |_, _| {}).map(|_| ()).unwrap_err().to_string();
    assert!(fail(&options(0)).contains("1 to 64"));
    assert!(fail(&options(65)).contains("1 to 64"));
    assert!(fail(&MkfsOptions { label: "x".repeat(65), ..options(4) }).contains("64"));
    assert!(run(&MemoryDisk::new(1 << 20), &options(4), &mut |_, _| {}).unwrap_err().to_string().contains("too few"));
    assert_eq!(disk.used_bytes(), 0);
}

/// If the LUN was longer at an earlier time, old blocks of this volume are behind its end. Replay would prefer them to newer images in a
/// journal.
#[test]
fn new_groups_contain_no_old_blocks() {
    let disk = MemoryDisk::new(8 << 30);
    let made = run(&disk, &options(4), &mut |_, _| ()).unwrap();
    let new = geometry::grown(&made.sb, 8 << 30).unwrap_or(made.sb);
    let last = new.ag_count - 1;
    let (start, _) = new.ag_region(last);
    let mut old = Block::zeroed();
    luna_format::seal(
        &mut old,
        &Stamp { kind: Kind::AgBitmap, volume: [9; 16], block: start + 1, owner: last, version: 900, writer: 0, epoch: 0 },
    );
    disk.write_at(&old.0, (start + 1) * BLOCK_U64, Durability::Plain).unwrap();
    add_groups(&disk, [9; 16], &new, last..new.ag_count).unwrap();
    assert!(read_block(&disk, start + 1).0 == Block::zeroed().0);
    let expect = luna_format::Expect { kind: Kind::AgHeader, volume: [9; 16], block: start, owner: Some(last) };
    luna_format::open(&read_block(&disk, start), &expect).unwrap();
}

/// Otherwise `luna fsck` would repair one LUN as if it were the whole volume.
#[test]
fn damaged_maps_and_luns_that_were_left_are_recognized() {
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = temporary.path();
    let specs = ["a", "b"].map(|name| LunSpec::Path(dir.join(name)));
    let luns = specs.clone().map(|spec| {
        let LunSpec::Path(path) = &spec else { unreachable!() };
        std::fs::File::create(path).and_then(|f| f.set_len(1 << 30)).expect("a file");
        (luna_lun::open(&spec, &OpenOptions::default()).expect("a LUN"), spec.to_string())
    });
    let options = MkfsOptions { label: String::new(), slots: 2, volume: [9; 16], hash_key: [1; 16], link_secret: [2; 32], now_ns: 5 };
    let made = run_over(&luns, &options, (false, 0, Default::default()), &mut |_, _| {}).expect("a volume");
    for spec in &specs {
        assert_eq!(find(spec, &specs).expect("a volume").specs.iter().flatten().count(), 2);
    }
    let clear = |block| luns[0].0.disk.write_zeroes(block * BLOCK_U64, BLOCK_U64).expect("a write");
    let map = find(&specs[0], &specs).expect("a volume").map.expect("a map");
    clear(LABEL_BLOCK);
    assert_eq!(find(&specs[0], &specs).expect("a volume").specs.iter().flatten().count(), 2, "by the copy of the label");
    clear(LABEL_COPY_BLOCK);
    assert!(matches!(find(&specs[0], &specs), Err(LunsError::Label(_))), "without a label");
    write_label(&*luns[0].0.disk, options.volume, &map, Some(0)).expect("a write");
    clear(Map::half(&made.sb, 1));
    for spec in &specs {
        assert!(matches!(find(spec, &specs), Err(LunsError::Damaged(_))), "from {spec}");
    }
    // the host that erases a LUN fails before it is ready: another one can add the LUN again
    let lun = &*luns[1].0.disk;
    let old = read_block(lun, 0);
    assert!(!old.is_zero());
    write_label(lun, options.volume, &map, None).expect("a write");
    assert_eq!(identify(lun).expect("a LUN"), Found::Nothing);
    lun.write_at(&old.0, 0, Durability::Plain).expect("a write");
    assert_eq!(identify(lun).expect("a LUN"), Found::Nothing, "the rest of the volume that has left");
    lun.write_at(&[7; 4096], 0, Durability::Plain).expect("a write");
    assert_eq!(identify(lun).expect("a LUN"), Found::Other("unknown data"));
    // the host that prepares a LUN fails after the label
    lun.write_zeroes(0, BLOCK_U64).expect("a write");
    write_label(lun, options.volume, &map, Some(1)).expect("a write");
    assert!(has_only_blocks_of(lun, &options.volume).expect("a LUN"));
    lun.write_at(&[7; 4096], 0, Durability::Plain).expect("a write");
    assert!(!has_only_blocks_of(lun, &options.volume).expect("a LUN"), "something newer is there");
}

#[test]
fn large_volumes_have_no_inode_in_their_first_256_mib() {
    for bytes in [16 << 30, (17 << 30) + 4096, 32 << 30, 100 << 30, 128 << 30, 64 << 40] {
        for slots in 1..=64 {
            let sb = plan_size(&options(slots), bytes).unwrap().unwrap();
            assert!(sb.ag_start * BLOCK_U64 >= 256 << 20, "{bytes} bytes, {slots} slots");
            assert_eq!(sb.root_ino, sb.ag_start + 1 + sb.bitmaps());
        }
    }
    assert_eq!(plan_size(&options(1), 1 << 30).unwrap().unwrap().ag_start, geometry::plan(1 << 30, 1).unwrap().ag_start);
}

//! Tests of check and repair: each damage of the table is made, found and repaired, and nothing else changes; repairs are interrupted;
//! random damage.

use super::*;
use crate::check::{Repair as How, Severity};
use crate::corrupt::{self, Injection, Injector};
use crate::testkit::{VOLUME, assert_every_slot_mounts, kit_of, kit_on_a_longer_lun, write_newer};
use luna_format::attribute::{LOST_WRITES, LOST_WRITES_OVERFLOW};
use luna_format::dir::entries;
use luna_format::inode::{BODY_AT, Extent, Layout, is_dir};
use luna_format::quota::Amount;
use luna_format::superblock::Superblock;
use luna_format::tree::{ENTRIES_AT, NodeHeader};
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Ino, Kind};
use luna_fs::metadata::{alloc, extent, inode, quota, version, xattr};
use luna_fs::op::{Cred, create, link, mkdir, rmdir, symlink, unlink};
use luna_lun::Durability;
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event as Write, RecordingDisk};
use std::collections::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// A clean volume with all kinds of objects, and different data in every written block.
pub(crate) fn volume() -> Arc<MemoryDisk> {
    let kit = kit_of(256 << 20, 2);
    let (v, root, cred) = (&kit.vol, kit.sb().root_ino, Cred { umask: 0o022, ..Cred::default() });
    let file = |dir: Ino, name: &str| v.run(|tx| create(tx, dir, name.as_bytes(), 0o644, 0, &cred)).unwrap().ino;
    let dir = |dir: Ino, name: &str| v.run(|tx| mkdir(tx, dir, name.as_bytes(), 0o755, &cred)).unwrap().ino;
    let fill = |ino: Ino, at: u64, len: u64| {
        let mut pos = at;
        while pos < at + len {
            pos = v.run(|tx| extent::allocate(tx, ino, pos, at + len - pos, len)).unwrap();
        }
        v.run(|tx| extent::convert(tx, ino, at, len)).unwrap();
        v.run(|tx| inode::update(tx, ino, |i| i.size = i.size.max((at + len) * BLOCK_U64))).unwrap();
    };
    let deep = ["vms", "alice", "disks"].iter().fold(root, |d, name| dir(d, name));
    for n in 0..12 {
        let f = file(if n % 2 == 0 { deep } else { root }, &format!("disk {n}"));
        (0..=n % 4).for_each(|k| fill(f, k * 50, 3 + n));
    }
    for d in [root, deep] {
        dir(d, "empty");
        dir(d, "empty too");
        let f = file(d, "attributes");
        v.run(|tx| xattr::set(tx, f, b"user.one", b"value", 0)).unwrap();
        v.run(|tx| xattr::set(tx, f, b"user.two", b"other", 0)).unwrap();
        v.run(|tx| symlink(tx, d, b"link", b"vms/alice", &cred)).unwrap();
        let sparse = file(d, "sparse");
        (0..600).for_each(|n| fill(sparse, n * 3, 1));
        v.run(|tx| extent::allocate(tx, sparse, 10_000, 50, 50)).unwrap();
        let twice = file(d, "twice");
        fill(twice, 0, 2);
        v.run(|tx| link(tx, twice, root, format!("second {d}").as_bytes())).unwrap();
    }
    for d in ["big", "bigger"] {
        let d = dir(root, d);
        (0..300).for_each(|n| {
            file(d, &format!("an entry with a long name, number {n}"));
        });
    }
    for n in 0..3 {
        let name = format!("gone {n}");
        fill(file(root, &name), 0, 9);
        v.run(|tx| unlink(tx, root, name.as_bytes())).unwrap();
    }
    dir(root, "gone");
    v.run(|tx| rmdir(tx, root, b"gone")).unwrap();
    for (name, files) in [("versions", 9), ("many versions", 700)] {
        let d = dir(root, name);
        let disk = file(d, "disk");
        (0..files).for_each(|n| fill(disk, n * 3, 2));
        make_versions(v, disk, &|name| file(d, name), &|ino, at| fill(ino, at, 2));
    }
    // one quota above files and versions, one that only some of the other files have
    for name in ["limited", "vms/limited"] {
        let above = if name.contains('/') { deep } else { root };
        let d = dir(above, "limited");
        v.run(|tx| quota::set(tx, d, Amount { blocks: 100_000, files: 1000 })).unwrap();
        let disk = file(d, "disk");
        fill(disk, 0, 70);
        make_versions(v, disk, &|name| file(d, name), &|ino, at| fill(ino, at, 2));
        v.run(|tx| quota::end_counting(tx, d)).unwrap();
    }
    v.checkpoint().unwrap();
    v.journal.close().unwrap();
    let w = Injector::new(kit.disk.clone(), 0).unwrap();
    for (n, (ino, i, _)) in all(&w).into_iter().enumerate() {
        if n % 5 == 0 && i.layout == Layout::Empty as u8 {
            w.edit(ino, |b| {
                b.0[BODY_AT..BODY_AT + 100].fill(n as u8 | 1);
                inodes::edit(b, |i| (i.layout, i.inline_len, i.size) = (Layout::Inline as u8, 100, 100));
            })
            .unwrap();
        }
        for e in extents(&w, ino, &i) {
            for k in 0..u64::from(e.len) {
                let bytes: Vec<u8> = (ino * 1_000_003 + e.logical + k).to_le_bytes().repeat(512);
                kit.disk.write_at(&bytes, (e.physical + k) * BLOCK_U64, Durability::Plain).unwrap();
            }
        }
    }
    // Hosts in a cluster leave a membership record, which the mount above has not done.
    log::continue_log(&*kit.disk, VOLUME, &kit.sb(), 1, None).unwrap();
    assert_clean("the volume of the tests", &*kit.disk, &[]);
    kit.disk.clone()
}

/// Two snapshots of a disk, and two clones of the first one. All disks are changed after each step.
fn make_versions(v: &luna_fs::Volume, disk: Ino, file: &dyn Fn(&str) -> Ino, fill: &dyn Fn(Ino, u64)) {
    let change = |ino: Ino, at: u64| {
        let mut from = Some(at);
        while let Some(start) = from {
            from = v.run(|tx| extent::punch(tx, ino, start, at + 2, 10)).unwrap();
        }
        fill(ino, at);
    };
    let mut disks = vec![disk];
    for (n, name) in ["disk@one", "clone", "other clone", "disk@two"].into_iter().enumerate() {
        let new = file(name);
        v.checkpoint().unwrap();
        if name.contains('@') {
            v.run(|tx| version::snapshot(tx, disk, new)).unwrap();
        } else {
            let one = v.run(|tx| inode::get(tx, disks[0])).unwrap().origin;
            v.run(|tx| version::inherit(tx, new, one)).unwrap();
            disks.push(new);
        }
        for d in &disks {
            change(*d, n as u64 * 3);
            // also where the snapshot has a hole
            fill(*d, 50_000 + n as u64 * 3);
        }
    }
}

/// All names on the volume: inode number, inode and path.
fn all(w: &Injector) -> Vec<(Ino, luna_format::inode::Inode, String)> {
    let sb = w.superblock();
    let (mut out, mut queue, mut seen) = (Vec::new(), vec![(sb.root_ino, String::new())], BTreeSet::new());
    while let Some((dir, path)) = queue.pop() {
        // a damaged volume may have loops
        if !seen.insert(dir) {
            continue;
        }
        for (block, at, used) in w.record_areas(dir).unwrap() {
            let b = w.read(block).unwrap();
            for e in entries(block, &b.0[at..at + used]).flatten() {
                let path = format!("{path}/{}", e.name.escape_ascii());
                let inode = w.inode(e.head.ino).unwrap();
                if is_dir(inode.mode) {
                    queue.push((e.head.ino, path.clone()));
                }
                out.push((e.head.ino, inode, path));
            }
        }
    }
    out
}

fn extents(w: &Injector, ino: Ino, i: &luna_format::inode::Inode) -> Vec<Extent> {
    let b = w.read(ino).unwrap();
    let list = |b: &Block, at: usize, n: usize| -> Vec<Extent> { (0..n).filter_map(|k| b.view::<Extent>(at + k * 24).copied()).collect() };
    match Layout::from_u8(i.layout) {
        Some(Layout::Extents) => list(&b, BODY_AT, i.count as usize),
        Some(Layout::ExtentTree) => {
            let leaf = |l: BlockNo| {
                let b = w.read(l).unwrap();
                let n = b.view::<NodeHeader>(HEADER_BYTES).unwrap().count as usize;
                list(&b, ENTRIES_AT, n)
            };
            w.leaves(&b, *i).unwrap().into_iter().flat_map(leaf).collect()
        }
        _ => Vec::new(),
    }
}

/// The content of a volume as users see it: a hash of each inode (fields, content, attributes), by path and by inode number.
#[derive(PartialEq, Eq, Debug)]
struct VolumeContent {
    paths: BTreeMap<String, u64>,
    inodes: BTreeMap<Ino, u64>,
    /// The files that are marked as damaged. The mark is not part of their hash.
    marked: BTreeSet<Ino>,
}

fn attributes(w: &Injector, i: &luna_format::inode::Inode) -> Vec<(Vec<u8>, Vec<u8>)> {
    if i.xattr_block == 0 {
        return Vec::new();
    }
    let block = w.read(i.xattr_block).unwrap();
    let used = *block.view::<u64>(luna_format::xattr::USED_AT).unwrap() as usize;
    let records = luna_format::xattr::entries(i.xattr_block, &block.0[luna_format::xattr::RECORDS_AT..][..used]).unwrap();
    records.into_iter().map(|(name, value)| (name.to_vec(), value.to_vec())).collect()
}

fn snapshot_content(disk: &Arc<MemoryDisk>) -> VolumeContent {
    let w = Injector::new(disk.clone(), 0).unwrap();
    let mut p = VolumeContent { paths: BTreeMap::new(), inodes: BTreeMap::new(), marked: BTreeSet::new() };
    // versions share most of their blocks
    let mut blocks: HashMap<BlockNo, u32> = HashMap::new();
    let mut data = Block::zeroed();
    let mut crc = |at: BlockNo| {
        disk.read_at(&mut data.0, at * BLOCK_U64).unwrap();
        luna_format::block::crc(0, &data.0)
    };
    for (ino, i, path) in all(&w) {
        let mut h = DefaultHasher::new();
        (i.mode, i.uid, i.gid, i.generation, i.mtime_ns, i.rdev).hash(&mut h);
        if !is_dir(i.mode) {
            (i.size, i.nlink).hash(&mut h);
            if i.layout == Layout::Inline as u8 {
                w.read(ino).unwrap().0[BODY_AT..BODY_AT + i.inline_len as usize].hash(&mut h);
            }
            for e in extents(&w, ino, &i).iter().filter(|e| !e.unwritten()) {
                for k in 0..u64::from(e.len) {
                    let at = e.physical + k;
                    let content = *blocks.entry(at).or_insert_with(|| crc(at));
                    (e.logical + k, content).hash(&mut h);
                }
            }
        }
        for (name, value) in attributes(&w, &i) {
            if name == LOST_WRITES.as_bytes() {
                p.marked.insert(ino);
            } else {
                (name, value).hash(&mut h);
            }
        }
        p.paths.insert(path, h.finish());
        p.inodes.insert(ino, h.finish());
    }
    p
}

/// Counts the differences: paths, and inodes independent of their paths.
fn count_changes(before: &VolumeContent, after: &VolumeContent) -> (usize, usize) {
    let paths = before.paths.iter().filter(|(p, h)| after.paths.get(*p) != Some(h)).count();
    (paths, before.inodes.iter().filter(|(i, h)| after.inodes.get(i) != Some(h)).count())
}

fn check_codes(disk: &dyn Disk) -> (Summary, BTreeSet<Code>) {
    let mut codes = BTreeSet::new();
    let s = check::run(disk, &CheckOptions::default(), &mut |f| {
        codes.insert(f.code);
    })
    .expect("checks");
    (s, codes)
}

fn repair(disk: &dyn Disk, level: Level) -> (Outcome, Vec<Did>) {
    let mut done = Vec::new();
    let out = run(disk, &RepairOptions { level, now_ns: 1, is_clustered: true, progress: None }, &mut |e| {
        if let Event::Did(d) = e {
            done.push(d);
        }
    });
    (out.expect("repairs"), done)
}

fn assert_clean(what: &str, disk: &dyn Disk, done: &[Did]) {
    let mut left = Vec::new();
    let s = check::run(disk, &CheckOptions::default(), &mut |f| left.push(f.to_string())).expect("checks");
    let did: Vec<String> = done.iter().take(20).map(ToString::to_string).collect();
    assert!(s.is_clean(), "{what}: left {left:#?}\nafter {did:#?}");
}

/// All codes whose damage can be made, and the codes that may appear with them.
pub(crate) fn damage_codes() -> Vec<(Code, &'static [Code])> {
    let made = |c: &Code| match c.injection() {
        Injection::Made(_, with) => Some((*c, with)),
        Injection::Cannot(_) => None,
    };
    Code::ALL.iter().filter_map(made).collect()
}

#[test]
fn each_damage_is_found_and_repaired_and_nothing_else_changes() {
    let clean = volume();
    let before = snapshot_content(&clean);
    let mut wrong = Vec::new();
    for (code, with) in damage_codes() {
        for seed in 0..if std::env::var("LUNA_DEEP").is_ok() { 8 } else { 1 } {
            let disk = Arc::new(clean.snapshot());
            let what = match corrupt::run(disk.clone(), code, seed) {
                Ok(text) => format!("{code} (seed {seed}): {text}"),
                Err(e) => {
                    wrong.push(format!("{code}: {e}"));
                    continue;
                }
            };
            let (s, found) = check_codes(&*disk);
            let notes = |c: &&Code| c.severity() > Severity::Note || **c == code;
            let allowed: BTreeSet<Code> = with.iter().copied().chain([code]).collect();
            let loud: BTreeSet<Code> = found.iter().filter(notes).copied().collect();
            if !found.contains(&code)
                || !loud.is_subset(&allowed)
                || s.is_clean()
                    != (code.severity() == Severity::Note && with.iter().all(|c| !found.contains(c) || c.severity() == Severity::Note))
            {
                wrong.push(format!("{what}: found {found:?}"));
                continue;
            }
            let (out, done) = repair(&*disk, Level::All);
            if let How::Nothing(_) = code.repair() {
                if code.severity() == Severity::Error && (out.refused.is_none() || !done.is_empty()) {
                    wrong.push(format!("{what}: not refused: {done:?}"));
                }
                continue;
            }
            if out.refused.is_some() || !check_codes(&*disk).0.is_clean() {
                let lines: Vec<String> = done.iter().take(20).map(ToString::to_string).collect();
                let (mut left, options) = (Vec::new(), CheckOptions::default());
                check::run(&*disk, &options, &mut |f| left.push(f.to_string())).unwrap();
                left.truncate(10);
                wrong.push(format!("{what}: {:?}, left {left:#?} after {lines:#?}", out.refused));
                continue;
            }
            assert_every_slot_mounts(&what, &disk);
            if !done.iter().any(|d| allowed.contains(&d.code)) {
                wrong.push(format!("{what}: no repair reported for it: {done:?}"));
            }
            let (paths, inodes) = count_changes(&before, &snapshot_content(&disk));
            // if a directory has two names, the wrong one may be kept, so all paths below it may change
            if (paths > 1 && code != Code::D12) || inodes > 1 {
                let lines: Vec<String> = done.iter().take(20).map(ToString::to_string).collect();
                wrong.push(format!("{what}: {paths} names and {inodes} inodes changed; {lines:#?}"));
            }
            let (again, done) = repair(&*disk, Level::All);
            if again.written != 0 || !done.is_empty() {
                wrong.push(format!("{what}: repaired again: {done:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Regression: with an empty log, the repair said "clean", and the next host could not open its journal.
#[test]
fn an_impossible_number_of_inherited_blocks_is_repaired() {
    let disk = volume();
    let before = snapshot_content(&disk);
    let injector = Injector::new(disk.clone(), 0).unwrap();
    for (ino, ..) in all(&injector).into_iter().filter(|(_, inode, _)| !is_dir(inode.mode) && inode.family == 0).take(3) {
        injector.edit_inode(ino, |inode| inode.inherited = i64::MAX).unwrap();
    }
    let (_, done) = repair(&*disk, Level::All);
    assert_clean("inherited blocks", &*disk, &done);
    assert_eq!(count_changes(&before, &snapshot_content(&disk)).1, 0);
}

#[test]
fn every_slot_mounts_after_the_membership_log_is_lost() {
    for is_unmounted in [true, false] {
        let kit = kit_of(64 << 20, 2).remount();
        if is_unmounted {
            kit.vol.journal.close().unwrap();
        }
        let disk = kit.disk.snapshot();
        disk.write_zeroes(0, 1 << 20).unwrap();
        let (out, done) = repair(&disk, Level::All);
        assert_eq!(out.refused, None, "{done:#?}");
        assert_every_slot_mounts("a lost log", &disk);
    }
}

/// Regression: such blocks counted as damaged, and the repair said that it had cleared them.
#[test]
fn blocks_of_a_newer_format_are_not_cleared() {
    let kit = kit_of(64 << 20, 1);
    kit.vol.journal.close().unwrap();
    let sb = kit.sb();
    for (kind, block) in [(Kind::Beat, sb.beat_start), (Kind::Paxos, sb.px_start), (Kind::Record, sb.log_start + 1)] {
        let disk = kit.disk.snapshot();
        write_newer(&disk, kind, block);
        for level in [Level::Safe, Level::All] {
            let (out, done) = repair(&disk, level);
            assert!(out.refused.as_ref().is_some_and(|r| r.starts_with("B07")), "{kind:?}: {:?}", out.refused);
            assert!(out.written == 0 && done.is_empty(), "{kind:?}: {done:?}");
        }
        assert_eq!(mark::fence_members(&disk).is_err(), kind == Kind::Record, "no record may follow one of a newer format");
    }
}

#[test]
fn an_attribute_that_fills_its_block_is_not_duplicated() {
    let kit = kit_of(256 << 20, 2);
    let file = kit.vol.run(|tx| create(tx, kit.sb().root_ino, b"file", 0o644, 0, &Cred::default())).unwrap().ino;
    kit.vol.run(|tx| xattr::set(tx, file, b"user.large", &[7; 3000], 0)).unwrap();
    kit.vol.checkpoint().unwrap();
    let result = corrupt::run(Arc::new(kit.disk.snapshot()), Code::I08, 0);
    assert!(matches!(result, Err(corrupt::InjectError::NoTarget(_))), "{result:?}");
}

#[test]
fn the_safe_level_makes_only_repairs_without_loss() {
    let clean = volume();
    let before = snapshot_content(&clean);
    for (code, with) in damage_codes() {
        let disk = Arc::new(clean.snapshot());
        let text = corrupt::run(disk.clone(), code, 3).unwrap();
        let (s, found) = check_codes(&*disk);
        let safe = found.iter().all(|c| c.severity() == Severity::Note || c.repair().is_safe());
        let (out, done) = repair(&*disk, Level::Safe);
        let what = format!("{code} with {with:?}: {text}");
        if s.is_clean() && !found.contains(&Code::J05) {
            assert_eq!(out.repairs, 0, "{what}");
        } else if safe {
            assert_clean(&what, &*disk, &done);
            assert_eq!(out.refused, None, "{what}");
            assert_every_slot_mounts(&what, &disk);
            assert!(done.iter().all(|d| d.lost.is_none()), "{what}: {done:?}");
            let after = snapshot_content(&disk);
            assert_eq!((count_changes(&before, &after).1, after.marked.len()), (0, 0), "{what}");
        } else {
            assert!(out.refused.is_some() && done.is_empty(), "{what}: {done:?}");
        }
    }
}

/// Interrupts a repair after each write and repairs again: the volume must be clean, with the same content as after a complete repair.
#[test]
fn a_repair_can_be_interrupted_after_any_write() {
    let clean = volume();
    let deep = std::env::var("LUNA_DEEP").is_ok();
    for (code, _) in damage_codes().into_iter().filter(|(c, _)| !matches!(c.repair(), How::Nothing(_))) {
        let broken = Arc::new(clean.snapshot());
        corrupt::run(broken.clone(), code, 1).unwrap();
        let end = Arc::new(broken.snapshot());
        let recording = RecordingDisk::new(end.clone());
        repair(&recording, Level::All);
        let want = snapshot_content(&end);
        let log = recording.take();
        let writes: Vec<usize> = (0..log.len()).filter(|n| !matches!(log[*n], Write::Flush)).collect();
        // only some points of a long repair, unless LUNA_DEEP is set
        let step = if deep { 1 } else { writes.len().div_ceil(4).max(1) };
        for n in writes.iter().step_by(step) {
            let disk = Arc::new(broken.snapshot());
            RecordingDisk::replay(&log[..*n], &*disk).unwrap();
            let (_, done) = repair(&*disk, Level::All);
            assert_clean(&format!("{code} cut off after {n}"), &*disk, &done);
            assert_every_slot_mounts(&format!("{code} cut off after {n}"), &disk);
            let got = snapshot_content(&disk);
            let (paths, inodes) = count_changes(&want, &got);
            assert_eq!((paths, inodes), (0, 0), "{code} cut off after {n} of {}: {done:#?}", log.len());
            assert_eq!(got.marked, want.marked, "{code} cut off after {n}");
        }
    }
}

#[test]
fn all_owners_of_a_block_are_marked_wherever_the_repair_is_interrupted() {
    let broken = volume();
    let w = Injector::new(broken.clone(), 0).unwrap();
    let files = all(&w);
    let find = |wanted: &str| files.iter().find(|(.., path)| path == wanted).unwrap();
    let (intruder, ..) = find("/twice");
    for victim in ["/disk 1", "/versions/disk@one"] {
        let (ino, fields, _) = find(victim);
        let block = extents(&w, *ino, fields).last().unwrap().physical;
        let owns = |(ino, fields, _): &&(Ino, _, String)| extents(&w, *ino, fields).iter().any(|extent| extent.physical == block);
        let expected: BTreeSet<Ino> = files.iter().filter(owns).map(|(ino, ..)| *ino).chain([*intruder]).collect();
        let broken = Arc::new(broken.snapshot());
        let point_to_block = |b: &mut Block| b.view_mut::<Extent>(BODY_AT).unwrap().physical = block;
        Injector::new(broken.clone(), 0).unwrap().edit(*intruder, point_to_block).unwrap();
        let recording = RecordingDisk::new(Arc::new(broken.snapshot()));
        repair(&recording, Level::All);
        let log = recording.take();
        for end in 0..=log.len() {
            let disk = Arc::new(broken.snapshot());
            RecordingDisk::replay(&log[..end], &*disk).unwrap();
            let (_, done) = repair(&*disk, Level::All);
            assert_clean(victim, &*disk, &done);
            assert_eq!(snapshot_content(&disk).marked, expected, "{victim} cut off after {end}");
            let w = Injector::new(disk, 0).unwrap();
            let root = w.inode(w.superblock().root_ino).unwrap();
            assert!(attributes(&w, &root).iter().any(|(name, _)| name == LOST_WRITES_OVERFLOW.as_bytes()), "{victim} after {end}");
        }
    }
}

/// Points the first extent of a leaf that versions share outside of the volume, or to metadata.
#[test]
fn all_versions_that_lose_a_shared_extent_are_marked() {
    let clean = volume();
    let w = Injector::new(clean.clone(), 0).unwrap();
    let mut leaves = Vec::new();
    for (ino, fields, _) in versions_of(&w).into_iter().filter(|(_, fields, _)| fields.depth == 1) {
        let entries = super::records::node_entries(&disk_block(&clean, ino), BODY_AT, fields.count.into());
        leaves.extend(entries.iter().map(|entry| (ino, entry.child)));
    }
    let sharers = |leaf| leaves.iter().filter(|(_, other)| *other == leaf).map(|(ino, _)| *ino).collect::<BTreeSet<Ino>>();
    let (_, leaf) = *leaves.iter().find(|(_, leaf)| sharers(*leaf).len() > 1).unwrap();
    for physical in [u64::MAX >> 20, w.superblock().root_ino] {
        let disk = Arc::new(clean.snapshot());
        let redirect = |b: &mut Block| b.view_mut::<Extent>(luna_format::tree::ENTRIES_AT).unwrap().physical = physical;
        Injector::new(disk.clone(), 0).unwrap().edit(leaf, redirect).unwrap();
        let (_, done) = repair(&*disk, Level::All);
        assert_clean("a shared leaf", &*disk, &done);
        let marked = snapshot_content(&disk).marked;
        assert!(marked.is_superset(&sharers(leaf)), "block {physical}: {marked:?} lacks some of {:?}", sharers(leaf));
    }
}

const SEEDS_PER_COMMIT: u64 = 15;

/// The snapshots and clones, and the disks that they came from.
fn versions_of(w: &Injector) -> Vec<(Ino, luna_format::inode::Inode, String)> {
    all(w).into_iter().filter(|(_, i, _)| i.family != 0).collect()
}

/// The inode of one version is lost, or a tree node that several share: the others keep their content, and no data is copied.
#[test]
fn versions_survive_the_loss_of_one_of_them() {
    let clean = volume();
    let before = snapshot_content(&clean);
    let w = Injector::new(clean.clone(), 0).unwrap();
    let versions = versions_of(&w);
    assert_eq!(versions.len(), 20);
    let used = |disk: &Arc<MemoryDisk>| {
        let sb = *Injector::new(disk.clone(), 0).unwrap().superblock();
        let header = |n| disk_block(disk, sb.ag_region(n).0).view::<luna_format::ag::AgHeader>(HEADER_BYTES).unwrap().free;
        sb.ag_count * sb.ag_region(0).1 - (0..sb.ag_count).map(header).sum::<u64>()
    };
    let mut has_named_a_lost_one = false;
    for (ino, i, path) in &versions {
        let mut blocks = vec![(*ino, 1)];
        if i.layout == Layout::ExtentTree as u8 {
            // all versions may have this node
            blocks.push((w.leaves(&w.read(*ino).unwrap(), *i).unwrap()[2], 5));
        }
        for (block, most) in blocks {
            let disk = Arc::new(clean.snapshot());
            disk.write_at(&[0; 4096], block * BLOCK_U64, Durability::Plain).unwrap();
            let (out, done) = repair(&*disk, Level::All);
            // another round corrects the quotas
            let rounds = 1 + u32::from(path.contains("/limited/"));
            assert_eq!((out.refused, out.rounds), (None, rounds), "block {block} of {path}");
            assert_clean(path, &*disk, &done);
            let after = snapshot_content(&disk);
            let (_, changed) = count_changes(&before, &after);
            assert!(changed <= most, "block {block} of {path}: {changed} files changed: {done:#?}");
            assert!(used(&disk) < used(&clean) + 40, "block {block} of {path}: {} blocks in use, not {}", used(&disk), used(&clean));
            has_named_a_lost_one |= after.paths.contains_key(&format!("/lost+found/#{ino}"));
        }
    }
    assert!(has_named_a_lost_one);
}

/// One bit of a version's inode or tree node is wrong: other files keep their content.
#[test]
fn a_wrong_bit_in_one_version_does_not_affect_the_others() {
    let clean = volume();
    let before = snapshot_content(&clean);
    let w = Injector::new(clean.clone(), 0).unwrap();
    let versions = versions_of(&w);
    luna_seeds::explore(SEEDS_PER_COMMIT, |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (ino, i, path) = &versions[rng.usize(..versions.len())];
        let fields = BODY_AT - HEADER_BYTES;
        let bit = match rng.u8(..4) {
            // fields of versions
            0 | 1 => 184 * 8 + rng.usize(..56 * 8),
            2 => HEADER_BYTES * 8 + rng.usize(..fields * 8),
            _ => BODY_AT * 8 + rng.usize(..24 * 8 * (i.count as usize).max(1)),
        };
        let disk = Arc::new(clean.snapshot());
        let mut b = disk_block(&disk, *ino);
        b.0[bit / 8] ^= 1 << (bit % 8);
        if rng.bool() {
            luna_format::block::reseal(&mut b);
        }
        disk.write_at(&b.0, ino * BLOCK_U64, Durability::Plain).unwrap();
        let (out, done) = repair(&*disk, Level::All);
        let what = format!("seed {seed}: byte {}, bit {} of {path}", bit / 8, bit % 8);
        assert_eq!(out.refused, None, "{what}: {done:#?}");
        assert_clean(&what, &*disk, &done);
        let after = snapshot_content(&disk);
        let others = before.inodes.iter().filter(|(n, hash)| *n != ino && after.inodes.get(n) != Some(hash));
        let others: Vec<_> = others.map(|(n, _)| versions.iter().find(|v| v.0 == *n).map(|v| &v.2)).collect();
        assert!(others.is_empty(), "{what}: {others:?} changed too: {done:#?}");
    });
}

fn disk_block(disk: &MemoryDisk, block: BlockNo) -> Block {
    let mut b = Block::zeroed();
    disk.read_at(&mut b.0, block * BLOCK_U64).unwrap();
    b
}

/// Damages random metadata: flips bits, changes bytes, swaps blocks, or restores old copies of blocks.
fn damage_randomly(disk: &Arc<MemoryDisk>, old: &MemoryDisk, seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let w = Injector::new(disk.clone(), seed).unwrap();
    let sb = *w.superblock();
    let mut meta: Vec<BlockNo> = (0..200).map(|n| sb.ag_start + n).collect();
    for (ino, i, _) in all(&w).into_iter().filter(|_| rng.u8(..) < 20) {
        meta.push(ino);
        if i.layout == Layout::ExtentTree as u8 || i.layout == Layout::DirTree as u8 {
            meta.extend(w.leaves(&w.read(ino).unwrap(), i).unwrap());
        }
        meta.extend([i.dropped_first, i.dropped_last].iter().filter(|b| **b != 0));
    }
    meta.extend(sb.beat_start..sb.mail_start);
    meta.extend([0, sb.copy_block, sb.total_blocks - 1, sb.journal_region(0).0, sb.journal_region(1).0]);
    meta.extend((0..6).map(|n| sb.journal_region(0).0 + n));
    for _ in 0..rng.usize(1..8) {
        let (block, other) = (meta[rng.usize(0..meta.len())], meta[rng.usize(0..meta.len())]);
        let mut b = w.read(block).unwrap();
        match rng.u8(0..7) {
            0 => b.0[rng.usize(0..4096)] ^= 1 << rng.u8(0..8),
            1 => b = Block::zeroed(),
            2 => b = w.read(other).unwrap(),
            3 => old.read_at(&mut b.0, block * BLOCK_U64).unwrap(),
            4 => b.0[rng.usize(0..8) * 512..].fill(rng.u8(..)),
            _ => {
                // wrong content with a valid checksum, as a faulty program writes it
                for _ in 0..rng.usize(1..10) {
                    let at = if rng.bool() { rng.usize(HEADER_BYTES..BODY_AT + 64) } else { rng.usize(HEADER_BYTES..4096) };
                    b.0[at] = rng.u8(..);
                }
                luna_format::block::reseal(&mut b);
            }
        }
        disk.write_at(&b.0, block * BLOCK_U64, Durability::Plain).unwrap();
    }
}

/// A repair always ends with a clean volume or with a reason.
#[test]
fn a_repair_of_random_damage_ends_clean_or_refused() {
    let clean = volume();
    // an old state, with older records and journals
    let old = clean.snapshot();
    corrupt::run(clean.clone(), Code::J05, 0).map(drop).unwrap();
    repair(&*clean, Level::All);
    let codes = damage_codes();
    luna_seeds::explore(SEEDS_PER_COMMIT, |seed| {
        let disk = Arc::new(clean.snapshot());
        let mut rng = fastrand::Rng::with_seed(seed);
        if rng.bool() {
            for _ in 0..rng.usize(1..5) {
                let _ = corrupt::run(disk.clone(), codes[rng.usize(0..codes.len())].0, rng.u64(..));
            }
        }
        if rng.u8(..) < 200 && luna_label::superblock::read_superblock(&*disk).is_ok() {
            damage_randomly(&disk, &old, seed);
        }
        let mut done = Vec::new();
        let result = run(&*disk, &RepairOptions { level: Level::All, now_ns: 1, is_clustered: true, progress: None }, &mut |e| {
            if let Event::Did(d) = e {
                done.push(d);
            }
        });
        match result {
            Ok(out) if out.refused.as_ref().is_some_and(|r| r.starts_with("B07")) => {}
            Ok(out) => {
                assert_eq!(out.refused, None, "seed {seed}: {:#?}", done.iter().map(ToString::to_string).collect::<Vec<_>>());
                assert_clean(&format!("seed {seed}"), &*disk, &done);
                assert_every_slot_mounts(&format!("seed {seed}"), &disk);
            }
            Err(RepairError::Check(FsckError::Super(_))) => {}
            Err(e) => panic!("seed {seed}: {e}"),
        }
    });
}

/// Regression: the blocks that `luna grow` had not added yet were reported as blocks in use without an owner.
#[test]
fn a_repair_extends_the_last_group_after_an_interrupted_grow() {
    let kit = kit_on_a_longer_lun((5 << 30) + (300 << 20), 12 << 30, 4);
    let old = *kit.sb();
    let (start, blocks) = old.ag_region(old.ag_count - 1);
    // damage in this group: ten blocks without an owner
    let (leak, _) = kit.vol.run(|tx| alloc::data(tx, Some(start + blocks / 2), 10, 10)).unwrap();
    assert_eq!(old.ag_of(leak), Some(old.ag_count - 1));
    kit.vol.checkpoint().unwrap();
    kit.vol.journal.close().unwrap();
    let new = luna_format::geometry::grown(&old, 12 << 30).unwrap();
    luna_label::copies::publish(&*kit.disk, &Superblock { ag_count: old.ag_count, ..new }).unwrap();
    let (_, done) = repair(&*kit.disk, Level::All);
    let has = |code: Code, text: &str| done.iter().any(|d| d.code == code && d.text.contains(text));
    assert!(has(Code::G01, "`luna grow`") && has(Code::U03, "10 data blocks") && !has(Code::G07, ""), "{done:#?}");
    assert_clean("an interrupted grow", &*kit.disk, &done);
}

/// The time and the number of findings once grew with the size of the volume times the number of extents.
#[test]
fn a_file_that_claims_far_too_many_blocks_is_repaired_quickly() {
    let kit = kit_of(1 << 30, 1);
    let (root, cred) = (kit.sb().root_ino, Cred { umask: 0o022, ..Cred::default() });
    let file = kit.vol.run(|tx| create(tx, root, b"greedy", 0o644, 0, &cred)).unwrap().ino;
    kit.vol.checkpoint().unwrap();
    kit.vol.journal.close().unwrap();
    let w = Injector::new(kit.disk.clone(), 0).unwrap();
    let (first, len, many) = (kit.sb().ag_start, kit.sb().space_end() - kit.sb().ag_start, 150);
    w.edit(file, |b| {
        for n in 0..many {
            let e = Extent { logical: n * len, physical: first, len: len as u32, flags: 0 };
            b.0[BODY_AT + n as usize * 24..][..24].copy_from_slice(zerocopy::IntoBytes::as_bytes(&e));
        }
        inodes::edit(b, |i| {
            (i.layout, i.count, i.size, i.blocks) = (Layout::Extents as u8, many as u16, many * len * BLOCK_U64, many * len);
        });
    })
    .unwrap();
    let (mut left, options) = (Vec::new(), CheckOptions::default());
    check::run(&*kit.disk, &options, &mut |f| left.push(f.to_string())).unwrap();
    let passed_over = left.iter().filter(|f| f.contains("4 times as many blocks as there are")).count();
    assert_eq!(passed_over, many as usize - 4, "{:#?}", left.iter().take(20).collect::<Vec<_>>());
    let (out, done) = repair(&*kit.disk, Level::All);
    assert!(out.refused.is_none() && done.len() < 400, "{:?}, {} lines", out.refused, done.len());
    assert_clean("a greedy file", &*kit.disk, &done);
}

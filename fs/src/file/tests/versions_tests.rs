//! Snapshots, clones and rollbacks of files under random operations, compared with byte arrays.

use crate::error::FsError;
use crate::file::tests::image_for_tests::defragment;
use crate::file::tests::{Pair, fresh, make, mounted, mounted_slowly, open, power_cut, recorded, replayed, step, write};
use crate::metadata::rule::Rule;
use crate::metadata::{inode, quota};
use crate::mount::file_identity::{File, Readers};
use crate::mount::{Fs, Rounds};
use crate::op;
use crate::testkit::{audit, checkpointed_copy};
use crate::volume::{Wait, reaper};
use luna_format::inode::{FLAG_REAPING, Inode};
use luna_format::quota::{Amount, NO_LIMIT};
use luna_fsck::check::{self, CheckOptions, Code};
use luna_fsck::corrupt;
use luna_fsck::repair::{self, Level, RepairOptions};
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Default)]
struct Disks {
    live: Vec<(String, Pair)>,
    snapshots: Vec<(String, Pair)>,
    next: u32,
    /// What programs have got when a disk borrowed nothing, with its number.
    proofs: Vec<(u64, String)>,
}

impl Disks {
    fn name(&mut self) -> String {
        self.next += 1;
        format!("v{}", self.next)
    }

    /// One random operation on versions.
    fn change(&mut self, fs: &Arc<Fs>, rng: &mut fastrand::Rng) {
        let name = self.name();
        let count = self.live.len() + self.snapshots.len();
        match rng.u8(..11) {
            10 if !self.live.is_empty() => _ = defragment(fs, self.live[rng.usize(..self.live.len())].1.ino),
            0..4 if count < 10 && !self.live.is_empty() => {
                // sometimes two at one moment, perhaps of the same disk
                let new = (0..rng.usize(1..3)).map(|n| {
                    let (disk, name) = (&self.live[rng.usize(..self.live.len())].1, format!("{name}.{n}"));
                    (disk.ino, Pair { ino: make(fs, &name), bytes: disk.bytes.clone() }, name)
                });
                let new: Vec<(u64, Pair, String)> = new.collect();
                fs.snapshots().create(&new.iter().map(|(disk, new, _)| (*disk, new.ino)).collect::<Vec<_>>()).expect("snapshot");
                for (_, new, name) in new {
                    assert!(matches!(fs.open_wait(new.ino, libc::O_RDWR), Err(FsError::ReadOnly)), "a snapshot is open for writing");
                    self.snapshots.push((name, new));
                }
            }
            4..6 if count < 10 => {
                let all: Vec<&Pair> = self.live.iter().chain(&self.snapshots).map(|d| &d.1).collect();
                let from = all[rng.usize(..all.len())];
                let new = Pair { ino: make(fs, &name), bytes: from.bytes.clone() };
                fs.snapshots().clone_image(from.ino, new.ino).expect("clone");
                self.live.push((name, new));
            }
            8 if count < 10 && count > 0 => self.copy(fs, rng, name),
            6 if !self.snapshots.is_empty() && !self.live.is_empty() => {
                let at = rng.usize(..self.live.len());
                self.roll_back(fs, rng, at);
            }
            7 if !self.live.is_empty() => self.split(fs, rng),
            _ if count > 3 => {
                let list =
                    if self.live.len() > 1 && rng.bool() || self.snapshots.is_empty() { &mut self.live } else { &mut self.snapshots };
                let (name, _) = list.swap_remove(rng.usize(..list.len()));
                delete(fs, &name);
            }
            _ => {}
        }
    }

    fn roll_back(&mut self, fs: &Arc<Fs>, rng: &mut fastrand::Rng, at: usize) {
        let (_, from) = &self.snapshots[rng.usize(..self.snapshots.len())];
        fs.snapshots().roll_back(self.live[at].1.ino, from.ino).expect("rollback");
        self.live[at].1.bytes.clone_from(&from.bytes);
    }

    /// A program separates a disk from the other versions, at once or much later, perhaps after a rollback. Or it sends an old proof again.
    fn split(&mut self, fs: &Arc<Fs>, rng: &mut fastrand::Rng) {
        let at = rng.usize(..self.live.len());
        let ino = self.live[at].1.ino;
        let proof = fs.snapshots().copy_all_inherited(ino);
        match rng.u8(..3) {
            0 => fs.snapshots().leave_versions(ino, &proof).expect("leave"),
            1 if !self.snapshots.is_empty() => self.roll_back(fs, rng, at),
            _ => {}
        }
        self.proofs.push((ino, proof));
        let last = self.proofs.len() - 1;
        let (ino, proof) = &self.proofs[if rng.bool() { last } else { rng.usize(..=last) }];
        let left = fs.snapshots().leave_versions(*ino, proof);
        // refused; or another file has its number, perhaps a snapshot
        assert!(matches!(left, Ok(()) | Err(FsError::Stale | FsError::NotFound | FsError::Invalid(_))), "{left:?}");
    }

    /// As `cp` does it: one part after the other, perhaps not all of them. Both files may change between two parts.
    fn copy(&mut self, fs: &Arc<Fs>, rng: &mut fastrand::Rng, name: String) {
        let mut new = Pair { ino: make(fs, &name), bytes: Vec::new() };
        let is_live = self.snapshots.is_empty() || !self.live.is_empty() && rng.bool();
        let list = if is_live { &mut self.live } else { &mut self.snapshots };
        let which = rng.usize(..list.len());
        let from = &mut list[which].1;
        let (source, target) = (open(fs, from.ino, libc::O_RDONLY), open(fs, new.ino, libc::O_RDWR));
        let (mut at, whole) = (0, from.bytes.len());
        let end = if rng.bool() { whole } else { whole - whole / 3 };
        while at < end {
            let len = if rng.bool() { end - at } else { (end - at).min(rng.usize(1..200) * 4096) };
            let n = fs.copy_range((&source, at as u64), (&target, at as u64), len as u64, rng.u8(..8) > 0).expect("copy") as usize;
            assert!(n > 0 && n <= len, "copied {n} of {len}");
            new.put(at, &from.bytes[at..at + n]);
            at += n;
            match rng.u8(..10) {
                0 if is_live => scatter(fs, from, rng, 251),
                1 => scatter(fs, &mut new, rng, 252),
                2 => at = at.next_multiple_of(4096) + 4096,
                _ => {}
            }
        }
        fs.close_file(source);
        fs.close_file(target);
        self.live.push((name, new));
    }

    fn delete_all(mut self, fs: &Arc<Fs>) {
        for (name, _) in self.live.drain(..).chain(self.snapshots.drain(..)) {
            delete(fs, &name);
        }
        reap(fs);
    }

    fn check(&self, fs: &Arc<Fs>) {
        self.live.iter().chain(&self.snapshots).for_each(|(_, pair)| pair.check_all(fs));
        for (_, old) in &self.snapshots {
            self.live.iter().chain(&self.snapshots).for_each(|(_, new)| check_differences(fs, old, new));
        }
    }
}

/// Each byte that differs is in a range of `luna diff`, and a range is of the right kind.
fn check_differences(fs: &Arc<Fs>, old: &Pair, new: &Pair) {
    let family = |ino| fs.run(|tx| Ok(inode::get(tx, ino)?.family(ino))).expect("inode");
    if family(old.ino) != family(new.ino) {
        // a small file was copied
        return;
    }
    let token = String::from_utf8(fs.run(|tx| fs.snapshots().token(tx, old.ino, 0)).expect("token")).expect("text");
    let (mut from, mut changed) = ("0".to_owned(), vec![None; new.bytes.len().div_ceil(4096)]);
    while from != "end" {
        let page = fs.snapshots().report(new.ino, format!("user.luna.diff:{token}:{from}").as_bytes(), 0).expect("compare");
        for line in std::str::from_utf8(&page).expect("text").lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                [at, len, kind] => {
                    let [at, len] = [at, len].map(|n| n.parse::<usize>().expect("number") / 4096);
                    changed[at..at + len].fill(Some(kind == "data"));
                }
                _ => line.clone_into(&mut from),
            }
        }
    }
    let mut before = old.bytes.clone();
    before.resize(new.bytes.len(), 0);
    for (n, (now, before)) in new.bytes.chunks(4096).zip(before.chunks(4096)).enumerate() {
        assert!(now == before || changed[n].is_some(), "block {n} has changed");
        assert!(changed[n] != Some(false) || now.iter().all(|byte| *byte == 0), "block {n} has data");
    }
    if old.ino == new.ino {
        assert!(changed.iter().all(Option::is_none), "a file differs from itself");
    }
}

/// Frees all that was deleted before. That takes several rounds: deleting one version may leave another one with a single relative.
pub(in crate::file) fn reap(fs: &Arc<Fs>) {
    // The rounds end when one leaves the free space unchanged, so nothing may allocate meanwhile. The last close of a file does, on a worker thread.
    assert!(fs.pool.drain(Duration::from_secs(30)));
    let mut before = None;
    while before != Some(fs.volume.space().1) || fs.freeing().has_postponed_jobs() {
        before = Some(fs.volume.space().1);
        assert_eq!(reaper::sweep(&fs.volume, 0).expect("sweep").failed, 0);
        // what the successor of a snapshot owns now is freed on a worker thread, perhaps in the next round
        assert!(fs.pool.drain(Duration::from_secs(30)));
        fs.round(&mut Rounds::default(), Duration::ZERO).expect("round");
        assert!(fs.pool.drain(Duration::from_secs(30)));
    }
}

/// A worker allocates one block just when the first round has freed one. The deleted snapshot still needs a second round.
#[test]
fn reaping_is_complete_although_a_worker_allocates() {
    // The order of the orphan directory depends on the inode numbers, and only a snapshot that precedes its clone needs the second round.
    for is_swapped in [false, true] {
        let disk: Arc<dyn Disk> = fresh();
        let fs = mounted(&disk, 1);
        let root = fs.volume.sb().root_ino;
        let [image, first, second] = ["image", "first", "second"].map(|name| make(&fs, name));
        let [snapshot, clone] = if is_swapped { [second, first] } else { [first, second] };
        fs.snapshots().create(&[(image, snapshot)]).expect("snapshot");
        fs.snapshots().clone_image(snapshot, clone).expect("clone");
        for name in ["first", "second"] {
            fs.run(|tx| op::unlink(tx, root, name.as_bytes())).expect("unlink");
        }
        let free_before = fs.volume.space().1;
        let worker = Arc::clone(&fs);
        fs.pool.spawn(move || {
            // No round begins while this job runs, unless `reap` is wrong.
            let end = Instant::now() + Duration::from_millis(200);
            while worker.volume.space().1 == free_before && Instant::now() < end {
                std::thread::sleep(Duration::from_millis(1));
            }
            make(&worker, "late");
        });
        reap(&fs);
        assert_eq!(fs.run(|tx| inode::get(tx, image)).expect("inode").origin, 0, "the deleted snapshot is left");
    }
}

/// Deletes a file. Exactly the space that `luna du` has promised becomes free.
fn delete(fs: &Arc<Fs>, name: &str) {
    let root = fs.volume.sb().root_ino;
    reap(fs);
    let ino = fs.run(|tx| op::lookup(tx, root, name.as_bytes())).expect("lookup").ino;
    let promised = String::from_utf8(fs.snapshots().report(ino, b"user.luna.space", 0).expect("count")).expect("text");
    let before = fs.volume.space().1;
    fs.run(|tx| op::unlink(tx, root, name.as_bytes())).expect("unlink");
    reap(fs);
    let freed = (fs.volume.space().1 - before) * 4096;
    assert_eq!(promised.split(' ').next(), Some(&*freed.to_string()), "freed by deleting {name}, which had {promised}");
}

/// Number of data and metadata blocks in use.
fn used(fs: &Arc<Fs>, disk: &MemoryDisk) -> (usize, usize) {
    let used = audit(&checkpointed_copy(&fs.volume, disk));
    (used.data.len(), used.meta.len())
}

/// Many writes of single blocks, so that the file has a tree of extents.
fn scatter(fs: &Arc<Fs>, pair: &mut Pair, rng: &mut fastrand::Rng, fill: u8) {
    let f = open(fs, pair.ino, libc::O_RDWR | libc::O_DIRECT);
    for _ in 0..30 {
        let at = rng.usize(..700) * 4096;
        assert_eq!(write(fs, &f, at as u64, &[fill; 4096]).expect("write"), 4096);
        pair.put(at, &[fill; 4096]);
    }
    fs.close_file(f);
}

/// Checks the volume. Returns the number of files that are part of a snapshot or clone.
pub(in crate::file) fn assert_clean(fs: &Arc<Fs>, disk: &MemoryDisk, seed: u64) -> u64 {
    let copy = checkpointed_copy(&fs.volume, disk);
    let mut found = Vec::new();
    let options = CheckOptions { overlay_journals: false, ..CheckOptions::default() };
    let summary = check::run(&copy, &options, &mut |f| found.push(f.to_string())).expect("check");
    found.retain(|f| !f.starts_with('J') && !f.starts_with('C'));
    assert!(found.is_empty(), "seed {seed}: {found:#?}");
    summary.versions
}

#[test]
fn versions_keep_their_content() {
    (0..8).for_each(|seed| history(seed, None));
}

/// A sweep or a last close changes metadata on a worker thread, and the background round writes it back, while a test checks the volume.
#[test]
fn a_check_is_not_disturbed_by_background_changes() {
    let memory = fresh();
    let disk: Arc<dyn Disk> = memory.clone();
    let fs = mounted(&disk, 1);
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            let mut rng = fastrand::Rng::with_seed(1);
            for n in 0..100 {
                let mut pair = Pair { ino: make(&fs, &format!("image{n}")), bytes: Vec::new() };
                scatter(&fs, &mut pair, &mut rng, 7);
                fs.volume.checkpoint().expect("checkpoint");
            }
        });
        while !changes.is_finished() {
            assert_clean(&fs, &memory, 0);
        }
    });
}

#[test]
fn each_rule_is_needed() {
    for rule in [Rule::CopyInheritedNodes, Rule::NoteDropped, Rule::RaiseOwnFrom, Rule::HandOverList, Rule::SweepOwnOnly] {
        let is_noticed = |seed| catch_unwind(AssertUnwindSafe(|| history(seed, Some(rule)))).is_err();
        assert!([0, 3, 1].into_iter().any(is_noticed), "no test notices that {rule:?} is left out");
    }
}

fn history(seed: u64, left_out: Option<Rule>) {
    let memory = fresh();
    let disk: Arc<dyn Disk> = memory.clone();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mount = if seed.is_multiple_of(2) { mounted } else { mounted_slowly };
    let mut fs = mount(&disk, 1);
    if seed % 4 > 1 {
        // all that follows is counted, and the checks compare the sum
        let root = fs.volume.sb().root_ino;
        fs.run(|tx| quota::set(tx, root, Amount { blocks: NO_LIMIT, files: NO_LIMIT })).expect("quota");
    }
    let (before, mut most) = (used(&fs, &memory), 0);
    left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
    let mut disks = Disks::default();
    let name = disks.name();
    disks.live.push((name.clone(), Pair { ino: make(&fs, &name), bytes: Vec::new() }));
    for round in 0..3u64 {
        for n in 0..200 {
            if let Some((_, pair)) = disks.live.get_mut(rng.usize(..4)) {
                let fill = (n % 250) as u8 + 1;
                if seed.is_multiple_of(3) { scatter(&fs, pair, &mut rng, fill) } else { step(&fs, pair, &mut rng, fill) }
            }
            if rng.u8(..4) == 0 {
                disks.change(&fs, &mut rng);
            }
            if n % 50 == 0 {
                most = most.max(assert_clean(&fs, &memory, seed));
            }
        }
        disks.check(&fs);
        fs.shutdown().expect("shutdown");
        fs.volume.journal.close().expect("clean");
        fs = mount(&disk, 2 + round);
        left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
        disks.check(&fs);
    }
    assert!(most > 5, "seed {seed}: at most {most} versions at a time");
    disks.delete_all(&fs);
    assert_eq!(used(&fs, &memory), before, "seed {seed}: blocks of deleted versions are in use");
}

/// After a repair, all versions have their content, can be changed as before, and leave nothing behind.
#[test]
fn a_repaired_volume_works_as_before() {
    for seed in 0..8 {
        let memory = fresh();
        let disk: Arc<dyn Disk> = memory.clone();
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut fs = mounted(&disk, 1);
        let before = used(&fs, &memory);
        let mut disks = Disks::default();
        let name = disks.name();
        disks.live.push((name.clone(), Pair { ino: make(&fs, &name), bytes: Vec::new() }));
        for round in 0..3 {
            for n in 0..100 {
                if let Some((_, pair)) = disks.live.get_mut(rng.usize(..4)) {
                    if seed.is_multiple_of(2) { scatter(&fs, pair, &mut rng, n + 1) } else { step(&fs, pair, &mut rng, n + 1) }
                }
                if rng.u8(..4) == 0 {
                    disks.change(&fs, &mut rng);
                }
            }
            fs.shutdown().expect("shutdown");
            fs.volume.journal.close().expect("clean");
            let codes = [Code::V01, Code::V03, Code::V04, Code::V02];
            let made = codes.iter().filter(|code| corrupt::run(disk.clone(), **code, rng.u64(..)).is_ok()).count();
            assert!(made > 0 || round == 0, "seed {seed}: nothing was damaged");
            let options = RepairOptions { level: Level::All, now_ns: 1, is_clustered: false, progress: None };
            let outcome = repair::run(&*disk, &options, &mut |_| ()).expect("repair");
            assert!(
                outcome.refused.is_none() && outcome.after.is_clean() && (outcome.repairs > 0 || made == 0),
                "seed {seed}: {outcome:?}"
            );
            fs = mounted(&disk, 2 + round);
            disks.check(&fs);
        }
        disks.delete_all(&fs);
        assert_eq!(used(&fs, &memory), before, "seed {seed}: blocks of deleted versions are in use");
    }
}

/// A program removes a disk, and another one makes a snapshot of it. A part of the blocks may be free already.
#[test]
fn a_disk_that_is_being_freed_has_no_snapshot() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let (ino, target) = (make(&fs, "disk"), make(&fs, "snapshot"));
    fs.run(|tx| inode::update(tx, ino, |i| i.flags |= FLAG_REAPING)).expect("update");
    std::assert_matches!(fs.snapshots().create(&[(ino, target)]), Err(FsError::Stale));
    std::assert_matches!(fs.snapshots().clone_image(ino, target), Err(FsError::Stale));
}

/// A host was freeing an inode when another one had already done it, and had used the inode again: for what two clones share.
#[test]
fn the_origin_of_clones_is_not_freed_by_a_late_reaper() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let mut pair = Pair { ino: make(&fs, "disk"), bytes: Vec::new() };
    scatter(&fs, &mut pair, &mut fastrand::Rng::with_seed(1), 7);
    let clone = Pair { ino: make(&fs, "clone"), bytes: pair.bytes.clone() };
    fs.snapshots().clone_image(pair.ino, clone.ino).expect("clone");
    let origin = fs.run(|tx| Ok(inode::get(tx, clone.ino)?.origin)).expect("origin");
    assert_eq!(crate::metadata::orphan::Reaping::new(origin).finish(&fs.volume).expect("free"), reaper::Reaped::NotOrphan);
    assert_eq!(fs.run(|tx| Ok(inode::get(tx, origin)?.children)).expect("it still exists"), 2);
    clone.check_all(&fs);
}

/// A command had waited for a failed host. Its snapshot was removed meanwhile, and the number was used for another file.
#[test]
fn a_command_does_not_use_a_file_that_got_the_number_of_its_own() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let (ino, snapshot) = (make(&fs, "disk"), make(&fs, "snapshot"));
    fs.snapshots().create(&[(ino, snapshot)]).expect("snapshot");
    let file = |ino| fs.run(|tx| Ok(File::new(ino, inode::get(tx, ino)?.generation))).expect("generation");
    let (to, from) = (file(ino), file(snapshot));
    std::assert_matches!(fs.snapshots().roll_back_file(to, File::new(from.ino, from.generation - 1)), Err(FsError::Stale));
    std::assert_matches!(fs.snapshots().roll_back_file(File::new(to.ino, to.generation + 1), from), Err(FsError::Stale));
    fs.snapshots().roll_back_file(to, from).expect("rollback");
}

fn empty(fs: &Arc<Fs>, ino: u64) {
    let f = open(fs, ino, libc::O_RDWR);
    assert!(fs.io.truncate(&f.inode, 0, false, Wait::Yes).expect("truncate").is_some());
    fs.close_file(f);
}

/// A user searches a disk that borrows nothing, keeps the proof, and gives the disk the blocks of a template.
#[test]
fn a_proof_ends_when_the_disk_borrows_again() {
    let memory = fresh();
    let disk: Arc<dyn Disk> = memory.clone();
    let fs = mounted(&disk, 1);
    let mut template = Pair { ino: make(&fs, "template"), bytes: Vec::new() };
    scatter(&fs, &mut template, &mut fastrand::Rng::with_seed(1), 7);
    let snapshot = Pair { ino: make(&fs, "snapshot"), bytes: template.bytes.clone() };
    fs.snapshots().create(&[(template.ino, snapshot.ino)]).expect("snapshot");
    let own = make(&fs, "own");
    fs.snapshots().clone_image(snapshot.ino, own).expect("clone");
    let search = || {
        empty(&fs, own);
        fs.snapshots().search_inherited(own).expect("search").expect_err("it borrows nothing")
    };
    let refuse = |proof: &str, after: &str| {
        let left = fs.snapshots().leave_versions(own, proof);
        assert!(matches!(left, Err(FsError::Stale)), "{left:?}, although there was {after}");
    };
    let proof = search();
    fs.snapshots().roll_back(own, snapshot.ino).expect("rollback");
    refuse(&proof, "a rollback");
    let proof = search();
    fs.snapshots().roll_back(own, snapshot.ino).expect("rollback");
    let target = make(&fs, "another");
    fs.snapshots().create(&[(own, target)]).expect("snapshot");
    refuse(&proof, "a rollback and a snapshot");
    // hosts with an older version give it the same birth number again
    let (proof, before) = (search(), fs.run(|tx| Ok(inode::get(tx, own)?.birth)).expect("birth"));
    fs.snapshots().roll_back(own, snapshot.ino).expect("rollback");
    fs.run(|tx| inode::update(tx, own, |i| i.birth = before)).expect("update");
    refuse(&proof, "a rollback on a host with an older version");
    let mut own = Pair { ino: own, bytes: snapshot.bytes.clone() };
    scatter(&fs, &mut own, &mut fastrand::Rng::with_seed(2), 8);
    [&template, &snapshot, &own].iter().for_each(|pair| pair.check_all(&fs));
    assert_clean(&fs, &memory, 0);
}

/// A user keeps the proof for a file, removes it, and gets its number for another one, with the same history.
#[test]
fn a_proof_ends_with_the_file() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let root = fs.volume.sb().root_ino;
    let mut template = Pair { ino: make(&fs, "template"), bytes: Vec::new() };
    scatter(&fs, &mut template, &mut fastrand::Rng::with_seed(1), 7);
    let snapshot = make(&fs, "snapshot");
    fs.snapshots().create(&[(template.ino, snapshot)]).expect("snapshot");
    let old = make(&fs, "old");
    fs.snapshots().clone_image(snapshot, old).expect("clone");
    empty(&fs, old);
    let proof = fs.snapshots().search_inherited(old).expect("search").expect_err("it borrows nothing");
    fs.run(|tx| op::unlink(tx, root, b"old")).expect("unlink");
    reap(&fs);
    fs.volume.checkpoint().expect("checkpoint");
    let new = (0..1000).map(|n| make(&fs, &format!("new{n}"))).find(|ino| *ino == old).expect("the number is reused");
    fs.snapshots().clone_image(snapshot, new).expect("clone");
    std::assert_matches!(fs.snapshots().leave_versions(new, &proof), Err(FsError::Stale));
}

/// A user keeps a token for later. Then the owner of the disk closes it, and writes secrets.
#[test]
fn a_token_ends_with_the_right_to_read() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let (ino, other) = (make(&fs, "disk"), make(&fs, "other"));
    let mut count = 0;
    let mut clone = |token: &[u8], caller: u32| {
        count += 1;
        fs.snapshots().make_version(make(&fs, &format!("clone{count}")), &[b"clone ".as_slice(), token].concat(), caller)
    };
    let token = |caller| fs.run(|tx| fs.snapshots().token(tx, ino, caller)).expect("token");
    let old = token(7);
    clone(&old, 7).expect("several clones");
    clone(&old, 7).expect("with one token");
    assert!(matches!(clone(&old, 8), Err(FsError::Stale)), "the token of another user");
    let changes: [fn(&mut Inode); 3] = [|i| i.mode &= !0o004, |i| i.uid = 7, |i| i.gid = 7];
    for change in changes {
        let before = token(7);
        fs.run(|tx| inode::update(tx, ino, change)).expect("update");
        assert!(matches!(clone(&before, 7), Err(FsError::Stale)), "a token from before the change");
        clone(&token(7), 7).expect("a new token");
    }
    let (i, now) = (fs.run(|tx| inode::get(tx, ino)).expect("inode"), fs.volume.monotonic());
    let readers = Readers::of(i.mode, i.uid, i.gid);
    let ended = fs.snapshots().write_token((ino, i.generation), readers, now, 7);
    assert!(matches!(clone(ended.as_bytes(), 7), Err(FsError::Stale)), "a token of yesterday");
    // one user announces a snapshot, and another one asks for all of the group
    let announce = [b"announce ".as_slice(), &token(7), b" 5"].concat();
    fs.snapshots().make_version(make(&fs, "first"), &announce, 7).expect("announce");
    let theirs = fs.run(|tx| fs.snapshots().token(tx, other, 8)).expect("token");
    let all = [b"snapshot ".as_slice(), &theirs, b" 5 2"].concat();
    assert!(matches!(fs.snapshots().make_version(make(&fs, "second"), &all, 8), Err(FsError::Stale)), "the disk of another user");
}

/// It would be its own origin, so it could not be deleted.
#[test]
fn a_file_is_no_snapshot_of_itself() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let ino = make(&fs, "file");
    std::assert_matches!(fs.snapshots().create(&[(ino, ino)]), Err(FsError::Invalid(_)));
    std::assert_matches!(fs.snapshots().clone_image(ino, ino), Err(FsError::Invalid(_)));
    std::assert_matches!(fs.snapshots().roll_back(ino, ino), Err(FsError::Invalid(_)));
}

/// What a program has appended to the new file is only in memory. It must not be lost.
#[test]
fn a_file_with_buffered_data_does_not_become_a_snapshot() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let (ino, target) = (make(&fs, "disk"), make(&fs, "snapshot"));
    let f = open(&fs, target, libc::O_RDWR);
    assert_eq!(write(&fs, &f, 0, &[7; 9000]).expect("write"), 9000);
    std::assert_matches!(fs.snapshots().create(&[(ino, target)]), Err(FsError::Invalid(_)));
    fs.close_file(f);
    Pair { ino: target, bytes: vec![7; 9000] }.check_all(&fs);
}

/// A snapshot, and during which events of the disk it had to exist.
struct Promise {
    name: String,
    bytes: Vec<u8>,
    from: usize,
    to: usize,
}

/// After a crash at any moment, the volume is consistent, and each snapshot whose command had returned has its content. Also after the disks
/// were overwritten.
#[test]
fn a_crash_keeps_the_snapshots() {
    for seed in 0..16 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (base, recording, fs) = recorded(seed % 2 != 0);
        if seed % 4 > 1 {
            let root = fs.volume.sb().root_ino;
            fs.run(|tx| quota::set(tx, root, Amount { blocks: NO_LIMIT, files: NO_LIMIT })).expect("quota");
        }
        let mut disks = Disks::default();
        let name = disks.name();
        disks.live.push((name.clone(), Pair { ino: make(&fs, &name), bytes: Vec::new() }));
        let mut promises: Vec<Promise> = Vec::new();
        for n in 0..60 {
            if let Some((_, pair)) = disks.live.get_mut(rng.usize(..3)) {
                if seed.is_multiple_of(3) { scatter(&fs, pair, &mut rng, n + 1) } else { step(&fs, pair, &mut rng, n + 1) }
            }
            let start = recording.events();
            if rng.u8(..3) == 0 {
                disks.change(&fs, &mut rng);
            }
            let (now, is_there) = (recording.events(), |p: &&mut Promise| disks.snapshots.iter().any(|s| s.0 == p.name));
            promises.iter_mut().filter(|p| p.to == usize::MAX).filter(|p| !is_there(p)).for_each(|p| p.to = start);
            for (name, pair) in &disks.snapshots {
                if !promises.iter().any(|p| p.name == *name) {
                    promises.push(Promise { name: name.clone(), bytes: pair.bytes.clone(), from: now, to: usize::MAX });
                }
            }
        }
        let log = recording.log();
        fs.stopping.store(true, std::sync::atomic::Ordering::Release);
        for _ in 0..12 {
            let cut = rng.usize(..=log.len());
            let after = power_cut(&base, &log[..cut], &mut rng);
            let (_, then) = replayed(after.clone());
            check_promises(&then, &promises, cut, seed);
            assert_no_errors(&then, &after, seed, cut);
            let root = then.volume.sb().root_ino;
            let names = then.run(|tx| crate::metadata::dir::list(tx, root, 0, 100)).expect("list");
            for e in &names {
                if let Ok(f) = then.open_wait(e.target.ino, libc::O_RDWR) {
                    (0..30).for_each(|_| _ = write(&then, &f, rng.u64(..700) * 4096, &[0xFF; 4096]).expect("write"));
                    then.close_file(f);
                }
            }
            reaper::sweep(&then.volume, 0).expect("sweep");
            check_promises(&then, &promises, cut, seed);
            assert_no_errors(&then, &after, seed, cut);
        }
    }
}

fn check_promises(fs: &Arc<Fs>, promises: &[Promise], cut: usize, seed: u64) {
    let root = fs.volume.sb().root_ino;
    for p in promises.iter().filter(|p| p.from <= cut && cut <= p.to) {
        let found = fs.run(|tx| op::lookup(tx, root, p.name.as_bytes()));
        let found = found.unwrap_or_else(|e| panic!("seed {seed}, cut {cut}: snapshot {} is gone: {e}", p.name));
        Pair { ino: found.ino, bytes: p.bytes.clone() }.check_all(fs);
    }
}

/// The volume is still mounted, so findings about its journals and its cluster do not count.
pub(crate) fn assert_no_errors(fs: &Arc<Fs>, disk: &MemoryDisk, seed: u64, cut: usize) {
    let copy = checkpointed_copy(&fs.volume, disk);
    let mut found = Vec::new();
    let options = CheckOptions { overlay_journals: false, ..CheckOptions::default() };
    check::run(&copy, &options, &mut |f| found.push(f.to_string())).expect("check");
    found.retain(|f| !["J", "C"].iter().any(|code| f.starts_with(code)));
    assert!(found.is_empty(), "seed {seed}, cut {cut} of the log: {found:#?}");
}

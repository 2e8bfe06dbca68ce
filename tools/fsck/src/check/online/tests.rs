//! Tests of the judgement, and of checks beside a host that changes the volume between any two of their reads.

use super::*;
use crate::corrupt;
use crate::repair::tests::{damage_codes, volume};
use crate::testkit::kit_of;
use luna_format::Ino;
use luna_fs::Volume;
use luna_fs::error::FsError;
use luna_fs::metadata::{extent, version};
use luna_fs::op::{Cred, create, unlink};
use luna_fs::volume::reaper;
use luna_label::superblock::read_superblock;
use luna_lun::faulty::{self, FaultyDisk, Operation};
use luna_lun::memory::MemoryDisk;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const MEMORY_BYTES: u64 = 1 << 30;
/// Several times what a step writes.
const JOURNAL_BLOCKS_PER_STEP: u64 = 64;

/// Checks are separated by commas. A finding is the letter of its place and its text. `?` marks a check that has skipped metadata, and `!` an
/// exact one. Returns the number of checks that were needed, and the places of the confirmed and of the undecided findings.
fn judge(checks: &str) -> (usize, String, String) {
    let finding = |word: &str| Finding {
        code: Code::B01,
        severity: Severity::Error,
        place: Place::block(word.as_bytes()[0].into()),
        text: word[1..].to_owned(),
    };
    let places = |findings: &[Finding]| findings.iter().filter_map(|finding| char::from_u32(finding.place.block? as u32)).collect();
    let mut examination = Examination::default();
    for (index, check) in checks.split(',').enumerate() {
        let findings = Vec::from_iter(check.split_whitespace().filter(|word| word.len() > 1).map(finding));
        let counts = BTreeMap::from([(Code::B01, findings.len() as u64)]);
        let summary = Summary { counts, has_skipped_metadata: check.contains('?'), ..Summary::default() };
        let sight = if check.contains('!') { Sight::Exact } else { Sight::Blurred };
        if let Some(verdict) = examination.add(Checked { summary, findings, sight }) {
            assert_eq!(verdict.summary.of(Severity::Error), verdict.findings.len() as u64);
            return (index + 1, places(&verdict.findings), places(&verdict.undecided));
        }
    }
    panic!("'{checks}' are not enough");
}

#[test]
fn only_what_recurs_is_an_error_and_only_what_is_gone_is_clean() {
    for (case, checks, count, confirmed, undecided) in [
        ("an idle volume", "", 1, "", ""),
        ("a clean second check", "a1, ", 2, "", ""),
        ("changes in each check", "a1, b1, c1", 3, "", ""),
        ("damage", "a1, a1, a1", 3, "a", ""),
        ("a wrong count of a busy image", "! a1, ! a2", 2, "a", ""),
        ("a heartbeat in flight", "! a1, ! b1, !", 3, "", ""),
        ("damage that arises during the checks", "a1, b1, ! c1, ! c2", 4, "c", ""),
        ("a clean check that is not exact", "! a1, , ! a2", 3, "a", ""),
        ("one exact check is not enough", "! a1, a2, a3, a4, a5, a6", 6, "", "a"),
        ("damage beside changes", "a1 b1, a1 c1, a1 d1", 3, "a", ""),
        ("damage that one check has missed", "a1, b1, a1, a1", 4, "a", ""),
        ("damage behind skipped metadata", "? b1, ? c1, a1, a1, a1", 5, "a", ""),
        ("a change that recurs", "a1 b1, b2, b3, a1 b4, a1 b5, a1 b6", 6, "", "b"),
        ("a count that keeps changing", "a1, a2, a3, a4, a5, a6", 6, "", "a"),
        ("no complete check", "? a1, ? b1, ? c1, ? a2, ? b2, ? c2", 6, "", "abc"),
    ] {
        assert_eq!(judge(checks), (count, confirmed.into(), undecided.into()), "{case}");
    }
}

/// A host whose guest rewrites an image, which gets snapshots and loses them again.
struct Host {
    volume: Arc<Volume>,
    image: Ino,
    steps: u64,
}

impl Host {
    fn start(volume: Arc<Volume>) -> std::result::Result<Self, FsError> {
        let image = volume.run(|tx| create(tx, volume.sb().root_ino, b"busy", 0o644, 0, &Cred::default()))?.ino;
        let mut host = Self { volume, image, steps: 0 };
        for n in 0..900 {
            host.rewrite(2 * n)?;
        }
        host.step()?;
        Ok(host)
    }

    fn rewrite(&self, block: u64) -> std::result::Result<(), FsError> {
        self.volume.run(|tx| extent::punch(tx, self.image, block, block + 1, 10))?;
        self.volume.run(|tx| extent::allocate(tx, self.image, block, 1, 1))?;
        self.volume.run(|tx| extent::convert(tx, self.image, block, 1)).map(drop)
    }

    fn step(&mut self) -> std::result::Result<(), FsError> {
        let root = self.volume.sb().root_ino;
        let name = |step: u64| format!("busy@{step}").into_bytes();
        if self.steps.is_multiple_of(20) {
            let snapshot = self.volume.run(|tx| create(tx, root, &name(self.steps), 0o644, 0, &Cred::default()))?.ino;
            self.volume.checkpoint()?;
            self.volume.run(|tx| version::snapshot(tx, self.image, snapshot))?;
        }
        if self.steps % 20 == 10 && self.steps > 20 {
            let old = self.volume.run(|tx| luna_fs::op::lookup(tx, root, &name(self.steps - 30)))?.ino;
            self.volume.run(|tx| unlink(tx, root, &name(self.steps - 30)))?;
            reaper::reap(&self.volume, old)?;
        }
        self.steps += 1;
        self.rewrite(2 * (self.steps * 337 % 900))?;
        self.volume.checkpoint()
    }

    /// The LUN as a check sees it if this host takes a step before each read of a home block. It stops at the first damage that it meets.
    /// It also pauses while the check does not poll its journal, so that the scheduler does not decide whether the check keeps up.
    fn beside(self, disk: &Arc<MemoryDisk>) -> FaultyDisk {
        let homes = self.volume.sb().homes();
        let (journal_header, journal_blocks) = self.volume.sb().journal_region(self.volume.slot);
        let unread_steps = AtomicU64::new(0);
        let host = Mutex::new(Some(self));
        let rule = move |_, operation| {
            let Operation::Read { offset, .. } = operation else { return faulty::Verdict::Pass };
            let block = offset / BLOCK_U64;
            if block == journal_header {
                unread_steps.store(0, Ordering::Relaxed);
            } else if homes.contains(&block) && unread_steps.fetch_add(1, Ordering::Relaxed) < journal_blocks / JOURNAL_BLOCKS_PER_STEP {
                host.lock().take_if(|host| host.step().is_err());
            }
            faulty::Verdict::Pass
        };
        FaultyDisk::new(disk.clone(), Box::new(rule))
    }
}

fn busy_volume() -> FaultyDisk {
    let kit = kit_of(64 << 30, 2);
    Host::start(kit.vol).expect("a healthy volume").beside(&kit.disk)
}

fn has_code(disk: &dyn Disk, code: Code) -> bool {
    passes::run(disk, &CheckOptions::default(), &mut drop).expect("a check").counts.contains_key(&code)
}

#[test]
fn one_check_finds_a_busy_volume_clean() {
    let disk = busy_volume();
    assert!(has_code(&disk, Code::V04), "a single pass is misled");
    for round in 0..5 {
        let checked = check(&disk, &CheckOptions::default(), MEMORY_BYTES).expect("a check");
        assert!(checked.summary.is_clean(), "round {round}: {:?}", checked.findings);
        assert_eq!(checked.sight, Sight::Exact, "round {round}");
    }
}

#[test]
fn without_memory_a_busy_volume_is_undecided_and_not_damaged() {
    let verdict = run(&busy_volume(), &CheckOptions::default(), 0).expect("checks");
    assert!(verdict.summary.is_clean(), "{:?}", verdict.findings);
    assert!(!verdict.undecided.is_empty());
}

#[test]
fn a_mount_during_a_check_makes_it_inexact() {
    let kit = kit_of(256 << 20, 2);
    let view = View::new(&*kit.disk, crate::testkit::VOLUME, &kit.sb(), usize::MAX);
    assert_eq!(view.end_pass(), Sight::Exact);
    let _second = Volume::standalone(kit.disk.clone(), read_superblock(&*kit.disk).expect("superblock"), 1, 1).expect("a mount");
    assert_eq!(view.end_pass(), Sight::Blurred);
}

#[test]
fn records_that_were_overwritten_unread_make_a_check_inexact() {
    let kit = kit_of(256 << 20, 2);
    let mut host = Host::start(kit.vol.clone()).expect("a healthy volume");
    let view = View::new(&*kit.disk, crate::testkit::VOLUME, &kit.sb(), usize::MAX);
    let (_, journal_blocks) = kit.sb().journal_region(0);
    for _ in 0..journal_blocks / 2 {
        host.step().expect("a step");
    }
    assert_eq!(view.end_pass(), Sight::Blurred);
}

#[test]
fn a_damaged_record_makes_a_check_inexact() {
    let disk = Arc::new(volume().snapshot());
    corrupt::run(disk.clone(), Code::J01, 0).expect("the damage");
    let checked = check(&*disk, &CheckOptions::default(), MEMORY_BYTES).expect("a check");
    assert!(checked.summary.counts.contains_key(&Code::J01));
    assert_eq!(checked.sight, Sight::Blurred);
}

/// The host may repair the damage by chance, or refuse to work on it. So the check of what it has left decides what had to be found.
#[test]
fn each_damage_is_found_beside_a_busy_host() {
    let clean = volume();
    let mut busy_codes = 0;
    for (code, _) in damage_codes() {
        let disk = Arc::new(clean.snapshot());
        corrupt::run(disk.clone(), code, 0).expect("the damage");
        let mounted = Volume::standalone(disk.clone(), read_superblock(&*disk).expect("superblock"), 1, 1);
        let verdict = match mounted.ok().and_then(|volume| Host::start(volume).ok()) {
            Some(host) => {
                busy_codes += 1;
                run(&host.beside(&disk), &CheckOptions::default(), MEMORY_BYTES)
            }
            None => run(&*disk, &CheckOptions::default(), MEMORY_BYTES),
        };
        let found = verdict.expect("checks").summary.counts;
        assert!(found.contains_key(&code) || !has_code(&*disk, code), "{code} was missed: {found:?}");
        for other in found.keys().filter(|other| other.severity() != Severity::Note) {
            assert!(has_code(&*disk, *other), "{other} is false beside {code}");
        }
        if !found.contains_key(&code) {
            println!("the host has removed {code}");
        }
    }
    println!("a host worked beside {busy_codes} of {} kinds of damage", damage_codes().len());
    assert!(busy_codes > 60, "{busy_codes}");
}

//! The mirror of the previous release still leads to its open files. `tests/golden/restart/crash_with_open_files.py` describes it.

use super::*;
use luna_dlm::{LockCache, PosixClient};
use luna_fs::{Fs, NoCluster, Volume, VolumeConfig};
use luna_journal::{InFlightWrites, Journal, ReplayProof, Sequence};
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability};
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/restart")).unwrap();
    let releases: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).filter(|dir| dir.join("mirror.xz").is_file()).collect();
    assert!(!releases.is_empty());
    releases
}

fn decompress(archive: &Path) -> Vec<u8> {
    let output = std::process::Command::new("xz").arg("-dc").arg(archive).output().unwrap();
    assert!(output.status.success(), "cannot decompress {}", archive.display());
    output.stdout
}

fn open_mirror(release: &Path) -> Mirror {
    let content = decompress(&release.join("mirror.xz"));
    let memory = Mirror::create().unwrap();
    assert_eq!(memory.metadata().unwrap().len(), content.len() as u64);
    memory.write_all_at(&content, 0).unwrap();
    Mirror::open(&memory).unwrap()
}

/// Replays the only dirty journal, and returns its end.
fn recover(release: &Path) -> (Arc<Fs>, Sequence) {
    let content = decompress(&release.join("lun.xz"));
    let disk = Arc::new(MemoryDisk::new(content.len() as u64));
    disk.write_at(&content, 0, Durability::Plain).unwrap();
    let (id, sb) = luna_label::superblock::read_superblock(&*disk).unwrap();
    let plan = |slot| luna_journal::plan(&*disk, id, sb.journal_region(slot), sb.homes(), slot, ReplayProof::FirstMount).unwrap();
    let dirty = (0..sb.slots as u16).map(plan).find(|plan| !plan.is_clean()).unwrap();
    dirty.replay(&*disk, &InFlightWrites::NONE).unwrap();
    let journal = Journal::open(disk.clone(), id, sb.journal_region(0), 0, 100).unwrap();
    let cluster = Arc::new(NoCluster);
    let locks = LockCache::local();
    let config = VolumeConfig { sb, id, slot: 0, epoch: 100, disk: disk.clone(), queue: disk, journal, locks, cluster, discard: false };
    (Fs::new(Volume::new(config), PosixClient::local(), Arc::new(|_| ())), dirty.end_sequence())
}

#[test]
#[ignore = "needs xz: make test-unit"]
fn golden_notes_lose_no_value() {
    for release in releases() {
        let mirror = open_mirror(&release);
        let stored: Value = serde_json::from_slice(&mirror.note()).unwrap();
        let note = Note::read(&mirror);
        let decoded = json!(note);
        for (key, value) in stored.as_object().unwrap() {
            assert_eq!(&decoded[key], value, "{key}");
        }
        assert!(note.refusal(&mirror).is_none() && note.last.is_some());
        assert!(note.lost_files[0].file == "lost.raw" && mirror.has_failed_handle(note.lost_files[0].ino));
    }
}

#[test]
#[ignore = "needs xz: make test-unit"]
fn golden_mirrors_keep_their_handles_locks_and_writes() {
    for release in releases() {
        let (fs, journal_end) = recover(&release);
        let reclaimed = fs.reclaim(&open_mirror(&release), journal_end).unwrap();
        let [kept] = reclaimed.resumed[..] else { panic!("{reclaimed:?}") };
        assert!(reclaimed.lost.is_empty() && reclaimed.redone_entries == 1, "{reclaimed:?}");
        let file = fs.open_wait(kept, libc::O_RDONLY).unwrap();
        assert_eq!(fs.pread(&file, 1 << 20, 4096, |_| ()).unwrap(), [b'k'; 4096]);
        let lock_name = luna_fs::metadata::lock_names::posix(kept);
        let is_free = |byte| fs.posix.setlk(&lock_name, 1, byte, byte, true, false, 1).is_ok();
        assert_eq!([99, 100, 109, 110].map(is_free), [true, false, false, true]);
    }
}

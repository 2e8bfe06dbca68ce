//! Modification times and other periodic work for files that are in use without a pause.

use crate::file::OpenFile;
use crate::file::tests::passthrough_tests::{disk, map_is_durable, open, passthrough, until, write};
use crate::metadata::extent::RunKind;
use crate::metadata::{inode, lock_names};
use crate::mount::Rounds;
use crate::testkit::hosts::{Host, quiet_hosts};
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_lun::Durability;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The counters of the kernel for one direct write.
const ONE_WRITE: [u64; 3] = [1, BLOCK_U64, 1];

/// The time in the inode, without pending times.
fn stored_mtime(host: &Host, file: &OpenFile) -> i64 {
    host.fs.run_reading([file.ino()], |tx| inode::get(tx, file.ino())).expect("inode").mtime_ns
}

fn pending_mtime(file: &OpenFile) -> i64 {
    file.inode.pending_mtime.load(Ordering::Acquire)
}

fn round(host: &Host, second: u64) {
    host.fs.round(&mut Rounds::default(), Duration::from_secs(second)).expect("round");
}

#[test]
fn a_write_replaces_a_pending_time_from_before_the_clock_was_set_back() {
    let hosts = quiet_hosts(1);
    let file = disk(&hosts[0]);
    let tomorrow = hosts[0].fs.volume.now_ns() + 86_400_000_000_000;
    file.inode.note_write(tomorrow);
    write(&hosts[0], &file, 0);
    assert!(pending_mtime(&file) < tomorrow);
    hosts[0].fs.close(file);
}

#[test]
fn the_first_write_of_an_attachment_makes_a_new_time_durable() {
    let hosts = quiet_hosts(2);
    let created = disk(&hosts[0]);
    let host = &hosts[1];
    let file = open(host, created.ino());
    let old = stored_mtime(host, &file);
    let _attached = host.fs.attach(&file).expect("attach");
    host.fs.pread(&file, 0, 4096, |_| ()).expect("read");
    drop(passthrough(host, &file));
    round(host, 31);
    assert_eq!(stored_mtime(host, &file), old, "nothing was written");
    write(host, &file, 0);
    assert!(stored_mtime(host, &file) > old && map_is_durable(host, &file));
    let cost = || (host.fs.volume.runs.load(Ordering::Relaxed), host.fs.volume.locks.counters().requests);
    let before = cost();
    (0..100).for_each(|_| write(host, &file, 0));
    assert_eq!(cost(), before, "later overwrites need neither a transaction nor a lock request");
    host.fs.close(file);
    hosts[0].fs.close(created);
}

/// The host has EX in the first interval. In the second, it has only PW, because another host has read the attributes.
#[test]
fn times_are_stored_under_a_direct_mapping_without_revoking_it() {
    let hosts = quiet_hosts(2);
    let host = &hosts[0];
    let file = disk(host);
    let access = passthrough(host, &file);
    for (second, mode) in [(1, Mode::Ex), (31, Mode::Pw)] {
        assert_eq!(host.fs.volume.locks.mode(file.inode.handle.name()), mode);
        access.note_transfers([0; 3], ONE_WRITE);
        let written = pending_mtime(&file);
        round(host, second);
        until("the time is stored", || pending_mtime(&file) == 0);
        assert!(!access.is_wanted(), "the direct mapping is revoked under {mode}");
        assert_eq!(stored_mtime(&hosts[1], &file), written);
    }
    drop(access);
    host.fs.close(file);
}

#[test]
fn a_file_that_is_overwritten_without_a_pause_stores_its_time_every_30_s() {
    let hosts = quiet_hosts(2);
    let created = disk(&hosts[0]);
    let host = &hosts[1];
    let file = open(host, created.ino());
    let _write_in_flight = host.fs.volume.locks.hold(&lock_names::inode(file.ino()), Mode::Cw).expect("hold");
    for second in 1..=62 {
        write(host, &file, 0);
        let written = pending_mtime(&file);
        let is_due = second % 30 == 1;
        round(host, second);
        until("the time is stored", || !is_due || pending_mtime(&file) == 0);
        assert_eq!(stored_mtime(host, &file) == written, is_due, "after {second} s");
    }
    host.fs.close(file);
    hosts[0].fs.close(created);
}

/// As during a live migration.
#[test]
fn hosts_that_share_an_image_keep_their_direct_mappings() {
    let hosts = quiet_hosts(2);
    let (source, target) = (&hosts[0], &hosts[1]);
    let old = disk(source);
    let new = open(target, old.ino());
    let old_access = passthrough(source, &old);
    let new_access = passthrough(target, &new);
    for second in [1, 31] {
        for (host, access) in [(source, &old_access), (target, &new_access)] {
            access.note_transfers([0; 3], ONE_WRITE);
            let denials = || host.fs.volume.locks.counters().denials;
            let before = denials();
            round(host, second);
            until("the upgrade is denied", || denials() > before);
            assert!(!old_access.is_wanted() && !new_access.is_wanted());
        }
    }
    let written = pending_mtime(&new);
    drop(old_access);
    // The source remains pinned until a round without writes.
    round(source, 32);
    round(target, 61);
    until("the time is stored", || pending_mtime(&new) == 0);
    assert!(stored_mtime(target, &new) >= written && !new_access.is_wanted());
    drop(new_access);
    source.fs.close(old);
    target.fs.close(new);
}

#[test]
fn direct_writes_are_flushed_after_a_while() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    let access = passthrough(host, &file);
    let RunKind::Written(at) = access.runs()[0].kind else { panic!("not written") };
    // The first write also causes a journal record, which may flush the LUN.
    for second in [6, 12] {
        host.fs.volume.disk.write_at(&[1; 4096], at * BLOCK_U64, Durability::Plain).expect("write");
        access.note_transfers([0; 3], ONE_WRITE);
        round(host, second);
        assert!(host.tap.is_durable(at), "after {second} s");
    }
    drop(access);
    host.fs.close(file);
}

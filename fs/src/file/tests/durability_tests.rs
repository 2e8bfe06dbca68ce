//! What close(2) and syncfs(2) wait for, and what they report.

use super::stuck_tests::stuck_file;
use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::tests::{make, open, power_cut, recorded, replayed, write};
use crate::mount::Fs;
use crate::op;
use crate::testkit::hosts::{hosts, quiet_hosts};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

type Call = fn(&Arc<Fs>, &Arc<OpenFile>) -> Result<(), FsError>;
const CALLS: [Call; 2] = [close, syncfs];

fn close(fs: &Arc<Fs>, file: &Arc<OpenFile>) -> Result<(), FsError> {
    let (sender, result) = channel();
    fs.sync_at_close(Arc::clone(file), move |got| drop(sender.send(got)));
    result.recv().expect("a reply")
}

fn syncfs(fs: &Arc<Fs>, _file: &Arc<OpenFile>) -> Result<(), FsError> {
    let (sender, result) = channel();
    fs.sync_file_system(move |got| drop(sender.send(got)));
    result.recv().expect("a reply")
}

#[test]
fn a_new_file_survives_a_power_cut_after_the_call() {
    let mut rng = fastrand::Rng::with_seed(1);
    for call in CALLS {
        for len in [100, 20_000, 1 << 20] {
            let (base, recording, fs) = recorded(false);
            let ino = make(&fs, "copy");
            let file = open(&fs, ino, libc::O_WRONLY);
            let content = vec![7; len];
            write(&fs, &file, 0, &content).expect("write");
            call(&fs, &file).expect("the call");
            let log = recording.take();
            for _ in 0..4 {
                let (_, after) = replayed(power_cut(&base, &log, &mut rng));
                let root = after.volume.sb().root_ino;
                assert_eq!(after.run(|tx| op::lookup(tx, root, b"copy")).expect("the name").size, len as u64);
                assert!(after.io.read_wait(&open(&after, ino, libc::O_RDONLY), 0, len as u32).expect("read") == content);
            }
        }
    }
}

#[test]
fn closing_a_small_file_takes_no_flush() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = open(&host.fs, make(&host.fs, "copy"), libc::O_WRONLY);
    write(&host.fs, &file, 0, &vec![7; 20_000]).expect("write");
    assert!(host.fs.has_appends(file.ino()));
    let flushes = host.tap.flushes.load(Ordering::SeqCst);
    close(&host.fs, &file).expect("close");
    assert_eq!(host.tap.flushes.load(Ordering::SeqCst), flushes);
}

#[test]
fn a_full_lun_fails_the_call_and_keeps_the_data() {
    for call in CALLS {
        let hosts = hosts(1, |_| None);
        let host = &hosts[0];
        let file = stuck_file(host, "copy");
        assert_eq!(call(&host.fs, &file).expect_err("the data is not on the LUN").errno(), libc::ENOSPC);
        assert!(host.fs.has_appends(file.ino()));
        host.tap.is_full.store(false, Ordering::SeqCst);
        call(&host.fs, &file).expect("there is space");
        assert!(!host.fs.io.has_appended());
    }
}

#[test]
fn a_loss_fails_each_call_until_the_file_is_gone() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let root = fs.volume.sb().root_ino;
    let file = open(fs, make(fs, "copy"), libc::O_WRONLY);
    let generation = file.inode.generation.load(Ordering::SeqCst);
    fs.io.losses.add(file.ino(), generation, &FsError::Lost);
    fs.io.losses.request_mark(file.ino(), generation);
    for call in [syncfs, close, syncfs] {
        std::assert_matches!(call(fs, &file), Err(FsError::Lost));
    }
    assert!(fs.io.losses.unmarked().is_empty(), "close(2) has not stored the mark");
    fs.run(|tx| op::unlink(tx, root, b"copy")).expect("unlink");
    syncfs(fs, &file).expect("nobody misses the data");
}

//! Writes of zeroes to attached images.

use crate::file::tests::first_write_tests::end;
use crate::file::tests::passthrough_tests::{BLOCKS, Moves, create, disk, map_is_durable, open, write};
use crate::file::tests::{fresh, mounted_slowly};
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, OpenFile, WriteOptions};
use crate::metadata::inode;
use crate::mount::Fs;
use crate::op::{self, Cred};
use crate::testkit::hosts::quiet_hosts;
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_lun::Disk;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

const SIZE: u64 = BLOCKS * BLOCK_U64;

fn write_zeroes(fs: &Arc<Fs>, file: &OpenFile, bytes: Range<u64>) {
    let zeroes = vec![0; (bytes.end - bytes.start) as usize];
    assert_eq!(fs.pwrite(file, bytes.start, &zeroes, |_| ()).expect("zeroes") as usize, zeroes.len());
}

fn content(fs: &Arc<Fs>, file: &OpenFile) -> Vec<u8> {
    fs.pread(file, 0, SIZE as u32, |_| ()).expect("read")
}

fn used_blocks(fs: &Fs, file: &OpenFile) -> u64 {
    fs.run_reading([file.ino()], |tx| inode::get(tx, file.ino())).expect("inode").blocks
}

#[test]
fn zeroes_over_holes_and_unwritten_blocks_change_nothing() {
    let hosts = quiet_hosts(2);
    let (owner, host) = (&hosts[0], &hosts[1]);
    let empty = open(owner, create(owner, "empty"));
    owner.fs.ftruncate(&empty, SIZE).expect("truncate");
    let preallocated = disk(owner);
    owner.fs.fallocate_wait(&preallocated, 0, 8 * BLOCK_U64, 8 * BLOCK_U64).expect("fallocate");
    for created in [empty, preallocated] {
        let file = open(host, created.ino());
        let attached = host.fs.attach(&file).expect("attach");
        let transactions = host.fs.volume.journal.stats().transactions;
        for bytes in [BLOCK_U64..SIZE, BLOCK_U64 + 512..BLOCK_U64 + 1024, 7 * BLOCK_U64 + 512..9 * BLOCK_U64 + 512] {
            let timer = file.inode.usage.begin(0);
            write_zeroes(&host.fs, &file, bytes);
            timer.write(0, || ());
        }
        assert_ne!(host.fs.volume.locks.mode(file.inode.handle.name()), Mode::Ex);
        assert_eq!(host.fs.volume.journal.stats().transactions, transactions);
        assert_eq!(file.inode.pending_mtime.load(Ordering::Acquire), 0);
        assert_eq!(attached.served(), crate::file::Served::default(), "the direct mapping would be rebuilt for nothing");
        host.fs.close(file);
        owner.fs.close(created);
    }
}

#[test]
fn zeroes_over_data_and_holes_overwrite_only_the_data() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    let _attached = host.fs.attach(&file).expect("attach");
    let written = [0, 3, 4, 9, BLOCKS - 1];
    for bytes in [0..SIZE, 512..SIZE - 512, 2 * BLOCK_U64 + 512..3 * BLOCK_U64 + 512, 4 * BLOCK_U64 + 1024..6 * BLOCK_U64] {
        written.into_iter().for_each(|block| write(host, &file, block));
        let blocks = used_blocks(&host.fs, &file);
        let mut expected = content(&host.fs, &file);
        expected[bytes.start as usize..bytes.end as usize].fill(0);
        write_zeroes(&host.fs, &file, bytes.clone());
        assert!(content(&host.fs, &file) == expected, "{bytes:?}");
        assert_eq!(used_blocks(&host.fs, &file), blocks, "{bytes:?}");
    }
    host.fs.close(file);
}

#[test]
fn zeroes_replace_data_that_is_stored_in_the_inode() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = open(host, create(host, "small"));
    host.fs.pwrite(&file, 0, &[7; 1024], |_| ()).expect("write");
    host.fs.ftruncate(&file, SIZE).expect("truncate");
    let _attached = host.fs.attach(&file).expect("attach");
    write_zeroes(&host.fs, &file, 512..SIZE);
    let found = content(&host.fs, &file);
    assert!(found[..512] == [7; 512] && found[512..].iter().all(|byte| *byte == 0));
    assert!(used_blocks(&host.fs, &file) <= 1);
    host.fs.close(file);
}

#[test]
fn zeroes_allocate_blocks_in_a_file_that_is_not_attached() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    drop(host.fs.attach(&file).expect("attach"));
    write_zeroes(&host.fs, &file, 0..SIZE);
    assert!(used_blocks(&host.fs, &file) >= BLOCKS);
    host.fs.close(file);
}

#[test]
fn zeroes_make_holes_of_shared_blocks_beside_a_direct_mapping() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    (1..6).for_each(|block| write(host, &file, block));
    let snapshot = create(host, "snapshot");
    host.fs.snapshots().create(&[(file.ino(), snapshot)]).expect("snapshot");
    let original = content(&host.fs, &file);
    let blocks = used_blocks(&host.fs, &file);
    let attached = host.fs.attach(&file).expect("attach");
    let moves = Arc::new(Moves::default());
    let access = attached.passthrough(&(Arc::clone(&moves) as _)).expect("access");
    let _bypass = attached.bypass_flushes().expect("sync");
    let changes = attached.served().changes;
    write_zeroes(&host.fs, &file, 3 * BLOCK_U64..SIZE);
    assert!(map_is_durable(host, &file) && !access.is_wanted());
    assert_eq!(*moves.0.lock(), [3, 4, 5]);
    assert_eq!((used_blocks(&host.fs, &file), attached.served().changes), (blocks - 3, changes + 1));
    drop(access);
    // Blocks 0 and 2 keep a part of their data.
    write_zeroes(&host.fs, &file, 512..2 * BLOCK_U64 + 512);
    let mut expected = original.clone();
    expected[512..2 * 4096 + 512].fill(0);
    expected[3 * 4096..].fill(0);
    assert!(content(&host.fs, &file) == expected);
    let snapshot = host.fs.open_wait(snapshot, libc::O_RDONLY).expect("open");
    assert!(content(&host.fs, &snapshot) == original);
    host.fs.close(snapshot);
    host.fs.close(file);
}

/// Otherwise a crash would undo the discard, and bring back data that the guest has overwritten with zeroes and flushed.
#[test]
fn zeroes_wait_until_their_hole_is_durable() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    let _attached = host.fs.attach(&file).expect("attach");
    for (is_sync, bypasses_flushes) in [(false, false), (true, false), (false, true)] {
        write(host, &file, 1);
        host.fs.fallocate_wait(&file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, BLOCK_U64, BLOCK_U64).expect("punch");
        // The state between the transaction of a discard and its own wait for the journal.
        let _bypass = bypasses_flushes.then(|| file.inode.bypass.flush_bypasses.add());
        let (reply, replied) = mpsc::channel();
        let options = WriteOptions { sync: is_sync, ..WriteOptions::default() };
        host.fs.io.write(&file, BLOCK_U64, &[0; 4096], options, move |result| reply.send(result).expect("the test waits"));
        replied.recv().expect("a reply").expect("zeroes");
        assert_eq!(map_is_durable(host, &file), is_sync || bypasses_flushes);
    }
    host.fs.close(file);
}

/// QEMU pauses a guest only after ENOSPC.
#[test]
fn a_full_quota_accepts_zeroes_and_refuses_data_with_enospc() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let root = host.fs.volume.sb().root_ino;
    let dir = host.fs.run(|tx| op::mkdir(tx, root, b"limited", 0o755, &Cred::default())).expect("mkdir").ino;
    host.fs.change_quota(dir, b"limit 256 100", &|| true).expect("limit");
    let ino = host.fs.run(|tx| op::create(tx, dir, b"image", 0o644, 0, &Cred::default())).expect("create").ino;
    let file = open(host, ino);
    host.fs.ftruncate(&file, 4 << 20).expect("truncate");
    let _attached = host.fs.attach(&file).expect("attach");
    let refusal = (0..1024).find_map(|block| host.fs.pwrite(&file, block * BLOCK_U64, &[7; 4096], |_| ()).err());
    assert_eq!(refusal.map(|error| error.errno()), Some(libc::ENOSPC));
    (0..16).for_each(|n| write_zeroes(&host.fs, &file, n << 18..(n + 1) << 18));
    assert!(content(&host.fs, &file).iter().all(|byte| *byte == 0));
    host.fs.close(file);
}

/// Each block gets data and zeroes at the same time, so it may end with either. Its neighbors and the block counts must stay intact.
#[test]
fn zeroes_may_overlap_copy_on_writes_in_flight() {
    let lun: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&lun, 1);
    let root = fs.volume.sb().root_ino;
    let create = |name: String| fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino;
    let file = fs.open_wait(create("image".into()), libc::O_RDWR | libc::O_DIRECT).expect("open");
    fs.ftruncate(&file, SIZE).expect("truncate");
    let _attached = fs.attach(&file).expect("attach");
    for round in 0..10 {
        fs.pwrite(&file, 0, &[1; SIZE as usize], |_| ()).expect("write");
        fs.snapshots().create(&[(file.ino(), create(format!("snapshot {round}")))]).expect("snapshot");
        let (reply, replies) = mpsc::channel();
        for block in 0..BLOCKS {
            for byte in if round % 2 == 0 { [2, 0, 2] } else { [0, 2, 0] } {
                let reply = reply.clone();
                fs.io.write(&file, block * BLOCK_U64, &[byte; 4096], WriteOptions::default(), move |result| _ = reply.send(result));
            }
        }
        drop(reply);
        assert_eq!(replies.iter().filter(Result::is_ok).count() as u64, 3 * BLOCKS);
        assert!(content(&fs, &file).chunks(4096).all(|block| block == [0; 4096] || block == [2; 4096]), "round {round}");
    }
    fs.close(file);
    end(&fs, &*lun);
}

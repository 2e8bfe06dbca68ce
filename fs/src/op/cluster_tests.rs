//! Tests with several hosts and one disk in one process: real volumes, lock caches and lock managers; channels replace
//! the network. The hosts create, move and remove names in the same directories at the same time. At the end all counts
//! must be right.

use super::tests::{check, check_space_of};
use super::*;
use crate::testkit::hosts::{ManagerChannel, run_lock_manager};
use crate::volume::{NoCluster, Volume, VolumeConfig, reaper};
use luna_dlm::{DowngradeError, Hooks, Input, LockCache, Member, Name, PosixClient, ValueBlock, View};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::Journal;
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::channel;

struct WriteBack(Arc<Volume>);

impl Hooks for WriteBack {
    fn downgrade(&self, name: &Name, from: Mode, to: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        if from.writes() {
            self.0.write_back(name).map_err(|e| e.to_string())?;
        }
        if !to.covers(Mode::Cr) {
            self.0.invalidate_lock(name);
        }
        Ok(None)
    }
    fn granted(&self, _: &Name, _: Mode, _: Mode, _: &ValueBlock) {}
}

fn cluster(n: u16) -> (Arc<MemoryDisk>, Vec<Arc<Volume>>) {
    let disk = Arc::new(MemoryDisk::new(1 << 30));
    let options =
        MkfsOptions { label: "three".into(), slots: u32::from(n), volume: [7; 16], hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
    let sb = mkfs::run(&*disk, &options, &mut |_, _| {}).unwrap().sb;
    let (channels, inputs): (Vec<_>, Vec<_>) = (0..n).map(|_| channel()).unzip();
    let members: Vec<Member> = (0..n).map(|slot| Member { slot, incarnation: 1 }).collect();
    let mut hosts = Vec::new();
    for (slot, input) in (0..n).zip(inputs) {
        let locks = LockCache::new(Arc::new(ManagerChannel(Mutex::new(channels[usize::from(slot)].clone()))));
        let lun: Arc<dyn Disk> = disk.clone();
        let journal = Journal::open(lun.clone(), [7; 16], sb.journal_region(slot), slot, 1).unwrap();
        let vol = Volume::new(VolumeConfig {
            sb,
            id: [7; 16],
            slot,
            epoch: 1,
            disk: lun,
            queue: disk.clone(),
            journal,
            locks: locks.clone(),
            cluster: Arc::new(NoCluster),
            discard: true,
        });
        locks.set_hooks(Arc::new(WriteBack(vol.clone())));
        let (me, channels) = (members[usize::from(slot)], channels.clone());
        std::thread::spawn(move || run_lock_manager(me, &locks, &PosixClient::local(), &input, &channels));
        hosts.push(vol);
    }
    for channel in &channels {
        channel.send(Input::View(View { epoch: 1, members: members.clone(), dead: Vec::new() })).unwrap();
    }
    (disk, hosts)
}

/// Random operations of one thread. Errors that other threads can cause are accepted.
fn work(v: &Volume, seed: u64, dirs: &[Ino], steps: u32) -> BTreeMap<Ino, u32> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut errors = BTreeMap::new();
    let cred = Cred::default();
    for step in 0..steps {
        let (d, e) = (dirs[rng.usize(..dirs.len())], dirs[rng.usize(..dirs.len())]);
        let (n, m) = (format!("n{}", rng.u32(..40)).into_bytes(), format!("n{}", rng.u32(..40)).into_bytes());
        let result = match rng.u32(..20) {
            0..7 => v.run(|tx| create(tx, d, &n, 0o644, 0, &cred).map(|_| ())),
            7..9 => v.run(|tx| mkdir(tx, d, &n, 0o755, &cred).map(|_| ())),
            9..12 => v.run(|tx| unlink(tx, d, &n)),
            12 => v.run(|tx| rmdir(tx, d, &n)),
            13..17 => v.run(|tx| rename(tx, d, &n, e, &m, rng.u32(..3))),
            17 => v.run(|tx| {
                let a = lookup(tx, d, &n)?;
                link(tx, a.ino, e, &m).map(|_| ())
            }),
            18 => v.run(|tx| readdir(tx, d, 0, 1000).map(|_| ())),
            _ => reaper::sweep(v, v.slot).map(|_| ()),
        };
        if let Err(x) = result {
            let usual = [libc::EEXIST, libc::ENOENT, libc::EISDIR, libc::ENOTDIR, libc::ENOTEMPTY, libc::EINVAL, libc::EPERM];
            assert!(usual.contains(&x.errno()), "seed {seed} step {step}: {x}");
            *errors.entry(x.errno() as u64).or_default() += 1;
        }
    }
    errors
}

#[test]
fn three_hosts_share_a_namespace() {
    let (disk, hosts) = cluster(3);
    let top = hosts[0].sb().root_ino;
    let mut dirs = vec![top];
    for n in 0..4 {
        let parent = dirs[n];
        let name = format!("d{n}").into_bytes();
        dirs.push(hosts[n % 3].run(|tx| mkdir(tx, parent, &name, 0o755, &Cred::default())).unwrap().ino);
    }
    std::thread::scope(|s| {
        for (h, v) in hosts.iter().enumerate() {
            for t in 0..2 {
                let dirs = &dirs;
                s.spawn(move || work(v, (h * 2 + t) as u64 + 1, dirs, 600));
            }
        }
    });
    for v in &hosts {
        check(v);
    }
    for v in &hosts {
        assert_eq!(reaper::sweep(v, v.slot).unwrap().in_use, 0);
    }
    for v in &hosts {
        v.checkpoint().unwrap();
    }
    check_space_of(&hosts[1], &disk);
    for v in &hosts {
        println!(
            "slot {}: {} runs, {} restarts",
            v.slot,
            v.runs.load(std::sync::atomic::Ordering::Relaxed),
            v.restarts.load(std::sync::atomic::Ordering::Relaxed)
        );
    }
}

#[test]
fn changes_wait_for_the_thaw_and_reads_do_not() {
    let (_disk, hosts) = cluster(2);
    let top = hosts[0].sb().root_ino;
    let make = |v: &Volume, n: u8| v.run(|tx| create(tx, top, &[b'f', n + 1], 0o600, 0, &Cred::default()).map(|_| ()));
    make(&hosts[0], 0).unwrap();
    make(&hosts[1], 1).unwrap();
    let set_frozen = |v: &Volume, is_frozen| v.is_frozen.store(is_frozen, std::sync::atomic::Ordering::Release);
    for v in &hosts {
        set_frozen(v, true);
    }
    std::thread::scope(|s| {
        let (sender, made) = channel();
        for (n, v) in (10..).zip(&hosts) {
            let sender = sender.clone();
            s.spawn(move || sender.send(make(v, n)).unwrap());
            assert_eq!(v.run(|tx| lookup(tx, top, &[b'f', 1])).unwrap().nlink, 1, "reads continue");
        }
        assert!(made.recv_timeout(std::time::Duration::from_millis(50)).is_err(), "no file is created");
        for v in &hosts {
            set_frozen(v, false);
            made.recv().unwrap().unwrap();
        }
    });
    assert_eq!(check(&hosts[0]).len(), 4, "all four files were created");
}

#[test]
fn a_file_open_elsewhere_is_freed_after_its_close() {
    let (_disk, hosts) = cluster(2);
    let top = hosts[0].sb().root_ino;
    let f = hosts[0].run(|tx| create(tx, top, b"f", 0o600, 0, &Cred::default())).unwrap().ino;
    let open = hosts[1].locks.hold(&lock_names::open(f), Mode::Pr).unwrap();
    hosts[0].run(|tx| unlink(tx, top, b"f")).unwrap();
    assert_eq!(reaper::reap(&hosts[0], f).unwrap(), reaper::Reaped::InUse);
    assert_eq!(hosts[1].run(|tx| getattr(tx, f)).unwrap().nlink, 0, "the inode exists while it is open");
    drop(open);
    assert_eq!(reaper::reap(&hosts[1], f).unwrap(), reaper::Reaped::Freed, "freed by the host that closed it last");
    assert_eq!(hosts[0].run(|tx| getattr(tx, f)).unwrap_err().errno(), libc::ESTALE);
    assert_eq!(reaper::sweep(&hosts[0], 0).unwrap(), reaper::Sweep::default());
}

/// Regression: the version floor of a group must not come from an old image. A host had a cleared inode in its cache.
/// The block became the attribute block of another file, and this host freed that file. The next use of the block must
/// start above its newest version.
#[test]
fn a_block_of_attributes_is_freed_with_its_own_version() {
    let (disk, hosts) = cluster(2);
    let (a, b, cred) = (&hosts[0], &hosts[1], Cred::default());
    let top = a.sb().root_ino;
    let f = a.run(|tx| create(tx, top, b"f", 0o600, 0, &cred)).unwrap().ino;
    let g = a.run(|tx| create(tx, top, b"g", 0o600, 0, &cred)).unwrap().ino;
    // As an inode, the block gets many versions.
    for n in 0..10 {
        let set = SetAttr { mode: Some(0o600 + n), ..SetAttr::default() };
        a.run(|tx| setattr(tx, f, &set, &cred)).unwrap();
    }
    a.run(|tx| unlink(tx, top, b"f")).unwrap();
    assert_eq!(reaper::reap(a, f).unwrap(), reaper::Reaped::Freed);
    assert_eq!(b.run(|tx| getattr(tx, f)).unwrap_err().errno(), libc::ESTALE, "the other host has the cleared inode in its cache");
    a.checkpoint().unwrap();
    a.run(|tx| crate::metadata::xattr::set(tx, g, b"user.x", b"1", 0)).unwrap();
    let block = |v: &Volume, ino| v.run(|tx| Ok(crate::metadata::inode::get(tx, ino)?.xattr_block)).unwrap();
    assert_eq!(block(a, g), f, "the block has another use");
    for n in 0..5_u8 {
        a.run(|tx| crate::metadata::xattr::set(tx, g, b"user.x", &[n], 0)).unwrap();
    }
    b.run(|tx| unlink(tx, top, b"g")).unwrap();
    assert_eq!(reaper::reap(b, g).unwrap(), reaper::Reaped::Freed);
    b.checkpoint().unwrap();
    let mut last = luna_format::Block::zeroed();
    disk.read_at(&mut last.0, f * luna_format::BLOCK_U64).unwrap();
    let last = last.header().version;
    let again = (0..20_u8).map(|n| b.run(|tx| create(tx, top, &[b'n', n + 1], 0o600, 0, &cred)).unwrap());
    let same = again.into_iter().find(|x| x.ino == f).expect("the block is an inode again");
    assert!(same.generation > last, "above all earlier versions: {} after {last}", same.generation);
}

/// Regression: a host still has the inode number of a removed directory, and the block has another use now. The host
/// must get ESTALE, not EIO and a report of damage.
#[test]
fn an_inode_number_whose_block_was_reused_is_stale() {
    let (_disk, hosts) = cluster(2);
    let (a, cred) = (&hosts[0], Cred::default());
    let top = a.sb().root_ino;
    let d = a.run(|tx| mkdir(tx, top, b"d", 0o700, &cred)).unwrap().ino;
    let g = a.run(|tx| create(tx, top, b"g", 0o600, 0, &cred)).unwrap().ino;
    a.run(|tx| rmdir(tx, top, b"d")).unwrap();
    assert_eq!(reaper::reap(a, d).unwrap(), reaper::Reaped::Freed);
    a.checkpoint().unwrap();
    a.run(|tx| crate::metadata::xattr::set(tx, g, b"user.x", b"1", 0)).unwrap();
    assert_eq!(a.run(|tx| Ok(crate::metadata::inode::get(tx, g)?.xattr_block)).unwrap(), d, "the block has another use");
    for v in &hosts {
        assert_eq!(v.run(|tx| create(tx, d, b"x", 0o600, 0, &cred).map(|_| ())).unwrap_err().errno(), libc::ESTALE);
    }
}

/// Regression: on a small volume, two hosts have the same home group. If a directory was in it, both allocated there, and its lock moved with
/// each new file.
#[test]
fn hosts_that_create_in_one_directory_allocate_in_groups_of_their_own() {
    let (_disk, hosts) = cluster(2);
    let sb = hosts[0].sb();
    assert!(sb.ag_count > 1);
    let create_file = |n: usize| {
        let name = format!("file{n}").into_bytes();
        let ino = hosts[n % 2].run(|tx| create(tx, sb.root_ino, &name, 0o644, 0, &Cred::default())).unwrap().ino;
        sb.ag_of(ino)
    };
    hosts.iter().for_each(|host| host.meta.lock().home_group = sb.ag_of(sb.root_ino).unwrap());
    // each host takes the lock of the group once
    (0..4).for_each(|n| assert!(create_file(n).is_some()));
    let groups: Vec<_> = (4..12).map(create_file).collect();
    assert!(groups.chunks(2).all(|pair| pair == &groups[..2]) && groups[0] != groups[1], "{groups:?}");
}

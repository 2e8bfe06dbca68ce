//! Several hosts with one disk in one process. Each has a real file system, lock cache and lock manager; channels
//! replace the network. There is no FUSE, no membership, and no host fails.
//!
//! Invariant: the hosts communicate only through the lock managers and the disk.

use super::VOLUME;
use crate::metadata::lock_names;
use crate::mount::Fs;
use crate::volume::Runtime;
use crate::volume::{Cluster, Volume, VolumeConfig, WriterEpochs};
use luna_dlm::posix::Op;
use luna_dlm::{
    Core, Input, Job, LockCache, Member, Mode, Name, Output, PosixClient, PosixRequester, Requester, Threads, ValueBlock, View,
};
use luna_format::{BLOCK_U64, Ino};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::Journal;
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry, InlineQueue, LunError};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// Sends requests of a host to its lock manager.
pub(crate) struct ManagerChannel(pub(crate) Mutex<Sender<Input>>);

impl ManagerChannel {
    fn send(&self, input: Input) {
        let _ = self.0.lock().send(input);
    }
}

impl Requester for ManagerChannel {
    fn lock(&self, name: Name, mode: Mode, noqueue: bool) {
        self.send(Input::Lock { name, mode, noqueue });
    }
    fn release(&self, name: Name, from: Mode, to: Mode, value: Option<ValueBlock>) {
        self.send(Input::Release { name, from, to, value });
    }
    fn busy(&self, name: Name, wanted: Mode) {
        self.send(Input::Busy { name, wanted });
    }
    fn failed(&self, reason: &str) {
        panic!("{reason}");
    }
}

impl PosixRequester for ManagerChannel {
    fn posix(&self, token: u64, name: Name, op: Op) {
        self.send(Input::Posix { token, name, op });
    }
    fn cancel(&self, token: u64) {
        self.send(Input::PosixCancel { token });
    }
}

/// Runs the lock manager of one host until all channels are closed.
pub(crate) fn run_lock_manager(
    me: Member,
    cache: &Arc<LockCache>,
    posix: &PosixClient,
    input: &Receiver<Input>,
    channels: &[Sender<Input>],
) {
    let (mut core, mut out) = (Core::new(me), Vec::new());
    while let Ok(event) = input.recv() {
        core.step(0, event, &mut out);
        for output in out.drain(..) {
            match output {
                Output::Send { to, msg } => drop(channels[usize::from(to)].send(Input::Message { from: me.slot, msg })),
                Output::Granted { name, mode, value } => cache.granted(&name, mode, value),
                Output::Denied { name, mode } => cache.denied(&name, mode),
                Output::Bast { name, wanted, polite } => cache.bast(&name, wanted, polite),
                Output::PosixDone { token, result } => posix.done(token, result),
                Output::Evicted => panic!("no host is evicted in these tests"),
            }
        }
    }
}

/// Blocks that a power failure of the LUN would lose, written by any host.
type Volatile = Arc<Mutex<BTreeSet<u64>>>;

/// The disk as one host sees it. Records requests. A test can run a function before a chosen block is read.
pub(crate) struct HostDisk {
    disk: Arc<MemoryDisk>,
    volatile: Volatile,
    requests: Mutex<String>,
    pub(crate) flushes: AtomicU64,
    /// See `Disk::cache_losses`.
    pub(crate) losses: AtomicU64,
    /// No write of file data that must not wait finds space, and no range gets it in advance (see `full.rs`).
    pub(crate) is_full: AtomicBool,
    hook: Mutex<Option<(u64, Job)>>,
}

impl HostDisk {
    /// Runs `f` before the next read of this block, on the reading thread.
    pub(crate) fn before_reading(&self, block: u64, f: impl FnOnce() + Send + 'static) {
        *self.hook.lock() = Some((block * BLOCK_U64, Box::new(f)));
    }

    /// The requests since the last call, one letter each: `r`ead, `w`rite, forced write `W`, `f`lush, `d`iscard, `z`eroes.
    pub(crate) fn take_requests(&self) -> String {
        std::mem::take(&mut *self.requests.lock())
    }

    /// Whether the block would survive a power failure.
    pub(crate) fn is_durable(&self, block: u64) -> bool {
        !self.volatile.lock().contains(&block)
    }

    /// Whether the function of [`Self::before_reading`] has run.
    pub(crate) fn has_run(&self) -> bool {
        self.hook.lock().is_none()
    }
}

impl Disk for HostDisk {
    fn geometry(&self) -> Geometry {
        Geometry { block_bytes: 512, ..self.disk.geometry() }
    }
    fn describe(&self) -> String {
        self.disk.describe()
    }
    fn cache_losses(&self) -> u64 {
        self.losses.load(Ordering::SeqCst)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> luna_lun::Result<()> {
        self.requests.lock().push('r');
        let range = offset..offset + buf.len() as u64;
        let f = self.hook.lock().take_if(|(at, _)| range.contains(at));
        if let Some((_, f)) = f {
            f();
        }
        self.disk.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> luna_lun::Result<()> {
        self.requests.lock().push(if durability == Durability::Fua { 'W' } else { 'w' });
        self.disk.write_at(buf, offset, durability)?;
        let blocks = offset / BLOCK_U64..(offset + buf.len() as u64).div_ceil(BLOCK_U64);
        let mut volatile = self.volatile.lock();
        match durability {
            Durability::Plain => volatile.extend(blocks),
            Durability::Fua => volatile.retain(|b| !blocks.contains(b)),
        }
        Ok(())
    }
    fn write_at_once(&self, buf: &[u8], offset: u64, durability: Durability) -> luna_lun::Result<()> {
        if self.is_full.load(Ordering::SeqCst) {
            return Err(LunError::io("write", offset, std::io::Error::from_raw_os_error(libc::ENOSPC)));
        }
        self.write_at(buf, offset, durability)
    }
    fn flush(&self) -> luna_lun::Result<()> {
        self.requests.lock().push('f');
        self.flushes.fetch_add(1, Ordering::SeqCst);
        self.volatile.lock().clear();
        Ok(())
    }
    fn discard(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.requests.lock().push('d');
        self.disk.discard(offset, len)
    }
    fn write_zeroes(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.requests.lock().push('z');
        self.disk.write_zeroes(offset, len)
    }
    fn allocate(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        if self.is_full.load(Ordering::SeqCst) {
            return Err(LunError::io("write zeroes", offset, std::io::Error::from_raw_os_error(libc::ENOSPC)));
        }
        self.write_zeroes(offset, len)
    }
    fn is_full(&self) -> bool {
        self.is_full.load(Ordering::SeqCst)
    }
}

pub(crate) struct Host {
    pub(crate) cluster: Arc<FakeCluster>,
    pub(crate) fs: Arc<Fs>,
    pub(crate) tap: Arc<HostDisk>,
    /// Inodes for which the reaper of this host was woken.
    pub(crate) woken: Arc<Mutex<Vec<Ino>>>,
}

/// A host whose clock is ahead by this time.
pub(crate) struct Ahead(pub(crate) Duration);

impl Threads for Ahead {
    fn spawn(&self, job: Job) {
        std::thread::spawn(job);
    }
    fn wait(&self, ready: &dyn Fn() -> bool) {
        while !ready() {
            std::thread::yield_now();
        }
    }
}

impl Runtime for Ahead {
    fn now_ns(&self) -> u64 {
        crate::volume::wall_ns() + self.0.as_nanos() as u64
    }
    fn sleep(&self, long: Duration) {
        std::thread::sleep(long);
    }
}

/// Like [`hosts`], without background threads, which would send requests of their own.
pub(crate) fn quiet_hosts(n: u16) -> Vec<Host> {
    hosts(n, |_| Some(Arc::new(Ahead(Duration::ZERO)) as Arc<dyn Runtime>))
}

/// Creates a volume and mounts it on `n` hosts. `runtime` returns the runtime of a host; `None`: the real one.
pub(crate) fn hosts(n: u16, runtime: impl Fn(u16) -> Option<Arc<dyn Runtime>>) -> Vec<Host> {
    let disk = Arc::new(MemoryDisk::new(4 << 30));
    let options =
        MkfsOptions { label: "hosts".into(), slots: u32::from(n), volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
    let sb = mkfs::run(&*disk, &options, &mut |_, _| {}).expect("mkfs").sb;
    let (channels, inputs): (Vec<_>, Vec<_>) = (0..n).map(|_| channel()).unzip();
    let members: Vec<Member> = (0..n).map(|slot| Member { slot, incarnation: 1 }).collect();
    let volatile = Volatile::default();
    let start = |(slot, input): (u16, Receiver<Input>)| {
        let manager = Arc::new(ManagerChannel(Mutex::new(channels[usize::from(slot)].clone())));
        let locks = LockCache::new(manager.clone());
        let posix = PosixClient::new(slot, manager);
        let tap = Arc::new(HostDisk {
            disk: disk.clone(),
            volatile: volatile.clone(),
            requests: Mutex::default(),
            flushes: AtomicU64::new(0),
            losses: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            hook: Mutex::new(None),
        });
        let disk: Arc<dyn Disk> = tap.clone();
        let journal = Journal::open(disk.clone(), VOLUME, sb.journal_region(slot), slot, 1).expect("journal");
        let queue = Arc::new(InlineQueue::new(disk.clone()));
        let cluster = Arc::new(FakeCluster { newest_failure: 0.into(), writer_epochs: Mutex::default() });
        let parts = VolumeConfig {
            sb,
            id: VOLUME,
            slot,
            epoch: 1,
            disk,
            queue,
            journal,
            locks: locks.clone(),
            cluster: cluster.clone(),
            discard: false,
        };
        let volume = match runtime(slot) {
            Some(runtime) => Volume::with_runtime(parts, runtime),
            None => Volume::new(parts),
        };
        let woken = Arc::<Mutex<Vec<Ino>>>::default();
        let wake = woken.clone();
        let fs = Fs::new(volume, posix.clone(), Arc::new(move |ino| wake.lock().push(ino)));
        locks.set_hooks(fs.hooks());
        let (me, channels) = (members[usize::from(slot)], channels.clone());
        std::thread::spawn(move || run_lock_manager(me, &locks, &posix, &input, &channels));
        Host { cluster, fs, tap, woken }
    };
    let hosts = (0..n).zip(inputs).map(start).collect();
    for channel in &channels {
        channel.send(Input::View(View { epoch: 1, members: members.clone(), dead: Vec::new() })).expect("the lock manager is running");
    }
    hosts
}

/// Waits until another host requests `ino`, while `fs` uses it.
pub(crate) fn until_wanted(fs: &Fs, ino: Ino) {
    let name = lock_names::inode(ino);
    while !fs.volume.locks.dump().iter().any(|d| d.name == name && d.asked_down) {
        std::thread::yield_now();
    }
}

/// A cluster whose answers the test sets.
pub(crate) struct FakeCluster {
    pub(crate) newest_failure: AtomicU64,
    pub(crate) writer_epochs: Mutex<WriterEpochs>,
}

impl Cluster for FakeCluster {
    fn report_at_writer(&self, _image: Ino, _file: Ino, _name: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn is_degraded(&self) -> bool {
        false
    }

    fn awaits_lease(&self) -> bool {
        false
    }

    fn newest_failure(&self) -> u64 {
        self.newest_failure.load(Ordering::SeqCst)
    }

    fn writer_epochs(&self) -> WriterEpochs {
        *self.writer_epochs.lock()
    }

    fn has_remote_writer(&self, _ino: Ino) -> bool {
        false
    }

    fn may_have_idle_attachments(&self) -> bool {
        false
    }

    fn detach_idle(&self, _ino: Ino) {}

    fn on_withdraw(&self, _reason: &str) {}
}

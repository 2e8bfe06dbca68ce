//! One or two hosts with the production lock manager, lock cache, volume, data path and journal, over a recorded LUN, in one thread.
//!
//! Operations run one after the other. When an operation has to wait, the wait runs everything else on the same stack: first the
//! messages between the lock managers, in order, then take-backs of attached disks, then jobs (write-back for the other host, closes). Orphans are freed between
//! operations. When a host crashes, the other host recovers it at its next wait, or when the stack of the crashed host has unwound: new
//! view, replay by the production code, recovered.
//!
//! Invariant: the same calls give the same tape. Membership and fencing are not simulated; the order of events is as they would decide
//! it.

use super::guest::{Guest, GuestCounts};
use super::image::Image;
use super::tape::{HostCrash, Lun, Shared, TapeDisk};
use super::work::GUEST_START;
use crate::Broken;
use luna_dlm::{Core, FailedHost, Input, Job, LockCache, Member, Mode, Name, Output, PosixClient, Requester, Threads, ValueBlock, View};
use luna_format::superblock::Superblock;
use luna_format::{Ino, Slot, VolumeId};
use luna_fs::{Fs, NoCluster, Volume, VolumeConfig};
use luna_journal::{Fenced, InFlightWrites, Journal, ReplayProof};
use luna_lun::{Disk, InlineQueue, Waiter};
use parking_lot::{Mutex, RwLock};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Volume id.
pub(super) const VOLUME: VolumeId = [3; 16];
/// A wait that runs this many events without success will never end.
const MAX_TURNS: u32 = 100_000;
/// Start of the simulated clock.
const EPOCH_NS: u64 = 1_780_000_000_000_000_000;

pub(super) struct Host {
    pub(super) slot: Slot,
    incarnation: u64,
    pub(super) tape_disk: Arc<TapeDisk>,
    core: Mutex<Core>,
    locks: Arc<LockCache>,
    fs: RwLock<Option<Arc<Fs>>>,
    guest: Mutex<Option<Arc<Guest>>>,
}

impl Host {
    pub(super) fn fs(&self) -> Result<Arc<Fs>, String> {
        self.fs.read().clone().ok_or_else(|| format!("host {} is not mounted", self.slot))
    }

    pub(super) fn guest(&self) -> Option<Arc<Guest>> {
        self.guest.lock().clone()
    }

    fn member(&self) -> Member {
        Member { slot: self.slot, incarnation: self.incarnation }
    }
}

/// All hosts, the LUN, and the queues between them.
pub(super) struct Hosts {
    pub(super) sb: Superblock,
    pub(super) lun: Shared,
    pub(super) guest_counts: Arc<Mutex<GuestCounts>>,
    hosts: RwLock<Vec<Arc<Host>>>,
    /// Inputs for the lock managers, with the number of the host.
    messages: Mutex<VecDeque<(usize, Input)>>,
    jobs: Mutex<VecDeque<(usize, Job)>>,
    orphans: Mutex<Vec<(usize, Ino)>>,
    clock: AtomicU64,
    /// Crashed hosts that were recovered.
    recovered: Mutex<Vec<usize>>,
    failed: Mutex<Option<String>>,
    broken: Option<Broken>,
}

/// Threads and clock of one host, and its connection to the lock manager.
struct HostRuntime {
    me: usize,
    all: Weak<Hosts>,
}

impl HostRuntime {
    fn send_input(&self, input: Input) {
        if let Some(all) = self.all.upgrade().filter(|all| !all.has_crashed(self.me)) {
            all.messages.lock().push_back((self.me, input));
        }
    }
}

impl Threads for HostRuntime {
    fn spawn(&self, job: Job) {
        if let Some(all) = self.all.upgrade() {
            all.jobs.lock().push_back((self.me, job));
        }
    }

    fn wait(&self, ready: &dyn Fn() -> bool) {
        let Some(all) = self.all.upgrade() else { return };
        for turn in 0.. {
            if all.has_crashed(self.me) {
                resume_unwind(Box::new(HostCrash));
            }
            if ready() {
                return;
            }
            assert!(turn < MAX_TURNS && all.run_next(Some(self.me)), "host {} waits forever", self.me);
        }
    }
}

impl luna_fs::Runtime for HostRuntime {
    fn now_ns(&self) -> u64 {
        EPOCH_NS + self.all.upgrade().map_or(0, |all| all.clock.fetch_add(1_000_000, Ordering::Relaxed))
    }

    fn sleep(&self, _: Duration) {
        if let Some(all) = self.all.upgrade() {
            all.run_next(Some(self.me));
        }
    }
}

impl Requester for HostRuntime {
    fn lock(&self, name: Name, mode: Mode, noqueue: bool) {
        self.send_input(Input::Lock { name, mode, noqueue });
    }

    fn release(&self, name: Name, from: Mode, to: Mode, value: Option<ValueBlock>) {
        self.send_input(Input::Release { name, from, to, value });
    }

    fn busy(&self, name: Name, wanted: Mode) {
        self.send_input(Input::Busy { name, wanted });
    }

    fn failed(&self, reason: &str) {
        if let Some(all) = self.all.upgrade().filter(|all| !all.has_crashed(self.me)) {
            all.note_failure(format!("the lock cache of host {} failed: {reason}", self.me));
        }
    }
}

/// Replays all dirty journals, in the given order. The caller is the recovering host.
pub(super) fn replay(disk: &dyn Disk, sb: &Superblock, slots: impl Iterator<Item = Slot>) -> Result<u64, String> {
    let mut records = 0;
    for slot in slots {
        let region = sb.journal_region(slot);
        let head = luna_journal::inspect(disk, VOLUME, region, slot).map_err(|e| format!("replay: {e}"))?;
        if head.clean {
            continue;
        }
        let proof = ReplayProof::Fenced(Fenced::attest(slot, head.incarnation, 1));
        let plan = luna_journal::plan(disk, VOLUME, region, sb.homes(), slot, proof).map_err(|e| format!("replay: {e}"))?;
        records += plan.replay(disk, &InFlightWrites::NONE).map_err(|e| format!("replay: {e}"))?.records;
    }
    Ok(records)
}

impl Hosts {
    /// Mounts the volume in `image` on `many` hosts. The journals must be clean.
    pub(super) fn mount(image: Image, sb: Superblock, many: usize, broken: Option<Broken>) -> Result<Arc<Self>, String> {
        let all = Arc::new(Self {
            sb,
            lun: Arc::new(Mutex::new(Lun { now: image, tape: Vec::new() })),
            guest_counts: Arc::default(),
            hosts: RwLock::default(),
            messages: Mutex::default(),
            jobs: Mutex::default(),
            orphans: Mutex::default(),
            clock: AtomicU64::new(0),
            recovered: Mutex::default(),
            failed: Mutex::default(),
            broken,
        });
        (0..many).try_for_each(|i| all.add(i))?;
        let view = View { epoch: 1, members: all.hosts.read().iter().map(|h| h.member()).collect(), dead: Vec::new() };
        (0..many).for_each(|i| all.messages.lock().push_back((i, Input::View(view.clone()))));
        all.run_until_idle()?;
        Ok(all)
    }

    fn add(self: &Arc<Self>, me: usize) -> Result<(), String> {
        let (slot, sb) = (me as Slot, self.sb);
        let (start, len) = sb.journal_region(slot);
        let tape_disk = TapeDisk::new(Arc::clone(&self.lun), start + 1..start + len, VOLUME, self.broken);
        let disk: Arc<dyn Disk> = Arc::clone(&tape_disk) as _;
        let head = luna_journal::inspect(&*disk, VOLUME, (start, len), slot).map_err(|e| format!("mount: {e}"))?;
        let incarnation = head.incarnation;
        let journal = Journal::open(Arc::clone(&disk), VOLUME, (start, len), slot, incarnation).map_err(|e| format!("mount: {e}"))?;
        let runtime = Arc::new(HostRuntime { me, all: Arc::downgrade(self) });
        let locks = LockCache::with_threads(Arc::clone(&runtime) as _, Arc::clone(&runtime) as _);
        let queue = Arc::new(InlineQueue::new(Arc::clone(&disk)));
        let parts = VolumeConfig {
            sb,
            id: VOLUME,
            slot,
            epoch: 1,
            disk,
            queue,
            journal,
            locks: Arc::clone(&locks),
            cluster: Arc::new(NoCluster),
            discard: true,
        };
        let volume = Volume::with_runtime(parts, runtime);
        let reaper = Arc::downgrade(self);
        let wake = move |ino| {
            if let Some(all) = reaper.upgrade() {
                all.orphans.lock().push((me, ino));
            }
        };
        // Only one of the hosts, so that both ways to release a lock are cut at each write.
        if me == 0 && self.broken.is_none() {
            volume.use_tiny_write_backs();
        }
        let fs = Fs::new(volume, PosixClient::local(), Arc::new(wake));
        locks.set_hooks(fs.hooks());
        if let Some(rule) = self.broken.and_then(crate::files::mutant::version_rule) {
            fs.disable_rule(rule);
        }
        let core = Mutex::new(Core::new(Member { slot, incarnation }));
        self.hosts.write().push(Arc::new(Host {
            slot,
            incarnation,
            tape_disk,
            core,
            locks,
            fs: RwLock::new(Some(fs)),
            guest: Mutex::default(),
        }));
        Ok(())
    }

    /// All hosts attach the disk. Then each makes a shortcut: to open the file would end those of the others.
    pub(super) fn attach(self: &Arc<Self>) -> Result<(), String> {
        let hosts = self.hosts.read().clone();
        for (me, host) in hosts.iter().enumerate() {
            let runtime = HostRuntime { me, all: Arc::downgrade(self) };
            let (waiter, counts): (Waiter, _) = (Arc::new(move |ready| runtime.wait(ready)), Arc::clone(&self.guest_counts));
            let guest = self.run_on(me, |fs| Guest::attach((fs, Arc::clone(&host.tape_disk)), waiter, counts, self.broken))?;
            *host.guest.lock() = guest.transpose().map_err(|e| format!("attach: {e}"))?.map(Arc::new);
        }
        for (me, guest) in hosts.iter().filter_map(|host| host.guest()).enumerate() {
            self.run_on(me, |_| guest.step(GUEST_START))?.transpose().map_err(|e| format!("a shortcut: {e}"))?;
        }
        Ok(())
    }

    /// Takes a shortcut back that is wanted. `false`: there is none.
    fn take_back(&self) -> bool {
        let many = self.hosts.read().len();
        let running = (0..many).filter(|i| !self.has_crashed(*i));
        let Some((i, guest)) = running.filter_map(|i| Some((i, self.host(i).guest()?))).find(|(_, guest)| guest.is_wanted()) else {
            return false;
        };
        if let Some(Err(why)) = self.catch_crash(i, || guest.take_back()) {
            self.note_failure(why);
        }
        true
    }

    pub(super) fn host(&self, i: usize) -> Arc<Host> {
        Arc::clone(&self.hosts.read()[i])
    }

    pub(super) fn has_crashed(&self, i: usize) -> bool {
        self.hosts.read().get(i).is_some_and(|h| h.tape_disk.has_crashed())
    }

    fn note_failure(&self, what: String) {
        self.failed.lock().get_or_insert(what);
    }

    /// Runs one other event. `false`: there is none.
    fn run_next(self: &Arc<Self>, for_whom: Option<usize>) -> bool {
        if let Some(dead) = self.next_to_recover(for_whom) {
            self.recover_host(dead);
            return true;
        }
        let next = self.messages.lock().pop_front();
        if let Some((i, input)) = next {
            self.step(i, input);
            return true;
        }
        if self.take_back() {
            return true;
        }
        let next = self.jobs.lock().pop_front();
        let Some((i, job)) = next else { return false };
        if !self.has_crashed(i) {
            self.catch_crash(i, job);
        }
        true
    }

    /// Runs `work` on host `i`. `None`: the host crashed in it.
    fn catch_crash<T>(&self, i: usize, work: impl FnOnce() -> T) -> Option<T> {
        let got = match catch_unwind(AssertUnwindSafe(work)) {
            Ok(got) => Some(got),
            Err(payload) if payload.is::<HostCrash>() && self.has_crashed(i) => None,
            Err(payload) => resume_unwind(payload),
        };
        if let Some(broken) = self.broken
            && let Ok(fs) = self.host(i).fs()
        {
            match broken {
                Broken::ReusesFreedBlocksAtOnce => fs.volume.forget_freed(),
                Broken::RevealsNothing => fs.volume.journal.forget_needed_data(),
                _ => {}
            }
        }
        got
    }

    fn step(&self, i: usize, input: Input) {
        let h = self.host(i);
        if h.tape_disk.has_crashed() {
            return;
        }
        let mut out = Vec::new();
        h.core.lock().step(self.clock.load(Ordering::Relaxed) / 1_000_000, input, &mut out);
        for o in out {
            match o {
                Output::Send { to, msg } => self.messages.lock().push_back((usize::from(to), Input::Message { from: h.slot, msg })),
                Output::Granted { name, mode, value } => h.locks.granted(&name, mode, value),
                Output::Denied { name, mode } => h.locks.denied(&name, mode),
                Output::Bast { name, wanted, polite } => h.locks.bast(&name, wanted, polite),
                Output::PosixDone { .. } => {}
                Output::Evicted => self.note_failure(format!("host {i} was evicted")),
            }
        }
    }

    fn next_to_recover(&self, for_whom: Option<usize>) -> Option<usize> {
        let recovered = self.recovered.lock();
        let dead = self.hosts.read().iter().position(|h| h.tape_disk.has_crashed())?;
        let survivor = for_whom.is_none_or(|me| me != dead);
        (survivor && self.hosts.read().len() > 1 && !recovered.contains(&dead)).then_some(dead)
    }

    /// Recovers a crashed host, with the steps that membership would order.
    fn recover_host(self: &Arc<Self>, dead: usize) {
        self.recovered.lock().push(dead);
        let (gone, survivor) = (self.host(dead), 1 - dead);
        let last_view: Vec<Member> = self.hosts.read().iter().map(|h| h.member()).collect();
        // Messages that the crashed host has sent may arrive or not. Here they do not.
        self.messages.lock().retain(|(_, input)| !matches!(input, Input::Message { from, .. } if *from == gone.slot));
        let lost = FailedHost { slot: gone.slot, incarnation: gone.incarnation, last_view };
        let view = View { epoch: 2, members: vec![self.host(survivor).member()], dead: vec![lost] };
        self.step(survivor, Input::View(view));
        let disk = Arc::clone(&self.host(survivor).tape_disk);
        match self.catch_crash(survivor, || replay(&*disk, &self.sb, std::iter::once(gone.slot))) {
            Some(Ok(_)) => self.messages.lock().push_back((survivor, Input::Recovered(gone.member()))),
            Some(Err(e)) => self.note_failure(e),
            None => {}
        }
    }

    /// Runs events until there are none.
    pub(super) fn run_until_idle(self: &Arc<Self>) -> Result<(), String> {
        for turn in 0.. {
            let orphan = self.orphans.lock().pop();
            match orphan {
                Some((i, ino)) if !self.has_crashed(i) => {
                    let fs = self.host(i).fs()?;
                    self.catch_crash(i, || drop(luna_fs::volume::reaper::reap(&fs.volume, ino)));
                }
                Some(_) => {}
                None if self.run_next(None) => {}
                None => break,
            }
            if turn > MAX_TURNS {
                return Err("the hosts do not become idle".into());
            }
        }
        self.failed.lock().clone().map_or(Ok(()), Err)
    }

    /// Runs `work` on host `i`, and then all events that follow. `None`: the host crashed in it.
    pub(super) fn run_on<T>(self: &Arc<Self>, i: usize, work: impl FnOnce(&Arc<Fs>) -> T) -> Result<Option<T>, String> {
        let fs = self.host(i).fs()?;
        let got = self.catch_crash(i, || work(&fs));
        drop(fs);
        self.run_until_idle()?;
        Ok(got)
    }

    /// Host `i` frees the orphans of these slots.
    pub(super) fn free_orphans(self: &Arc<Self>, i: usize, slots: impl Iterator<Item = Slot>) -> Result<(), String> {
        for slot in slots {
            if let Some(Err(e)) = self.run_on(i, |fs| luna_fs::volume::reaper::sweep(&fs.volume, slot))? {
                return Err(format!("sweep of slot {slot}: {e}"));
            }
        }
        Ok(())
    }

    /// Unmounts host `i`.
    pub(super) fn unmount(self: &Arc<Self>, i: usize) -> Result<(), String> {
        let guest = self.host(i).guest.lock().take().and_then(Arc::into_inner);
        if let Some(guest) = guest {
            self.run_on(i, |_| guest.detach())?.transpose()?;
        }
        let ended = self.run_on(i, |fs| {
            fs.shutdown().and_then(|()| fs.volume.checkpoint()).map_err(|e| e.to_string())?;
            fs.volume.journal.close().map_err(|e| e.to_string())
        })?;
        match ended {
            Some(Err(e)) => Err(format!("unmount: {e}")),
            _ => Ok(()),
        }
    }

    /// Content of the LUN now.
    pub(super) fn image(&self) -> Image {
        self.lun.lock().now.clone()
    }
}

//! Two hosts with real file systems, journals, mirrors and lock managers. Either can be fenced before any write, be recovered, and join again.

use crate::file::Mirror;
use crate::metadata::rule::Rule;
use crate::mount::Fs;
use crate::testkit::VOLUME;
use crate::testkit::hosts::FakeCluster;
use crate::volume::{Runtime, Volume, VolumeConfig};
use luna_dlm::posix::Op;
use luna_dlm::{Core, FailedHost, Input, Job, LockCache, Member, Mode, Name, Output, PosixClient, PosixRequester, Requester, Threads};
use luna_dlm::{ValueBlock, View};
use luna_format::cluster::FEATURE_LEVEL;
use luna_format::superblock::Superblock;
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_journal::{InFlightWrites, Journal, ReplayProof, Sequence};
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry, InlineQueue, LunError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

enum Event {
    Join(Member, Arc<LockCache>, Arc<PosixClient>),
    Input(Member, Input),
    Broadcast(Input),
    Exit(Member),
    End,
}

fn run_lock_managers(events: &Receiver<Event>, sender: &Sender<Event>) {
    let mut hosts = BTreeMap::new();
    for event in events {
        let (receiver, input) = match event {
            Event::Join(member, locks, posix) => {
                hosts.insert(member.slot, (member, Core::new(member), locks, posix));
                continue;
            }
            Event::Exit(member) => {
                hosts.remove(&member.slot);
                continue;
            }
            Event::Input(member, input) => (Some(member), input),
            Event::Broadcast(input) => (None, input),
            Event::End => return,
        };
        let members: BTreeMap<_, _> = hosts.iter().map(|(slot, (member, ..))| (*slot, *member)).collect();
        for (member, core, locks, posix) in hosts.values_mut().filter(|(member, ..)| receiver.is_none_or(|one| one == *member)) {
            let mut outputs = Vec::new();
            core.step(0, input.clone(), &mut outputs);
            for output in outputs {
                match output {
                    Output::Send { to, msg } => {
                        let _ = members.get(&to).map(|to| sender.send(Event::Input(*to, Input::Message { from: member.slot, msg })));
                    }
                    Output::Granted { name, mode, value } => locks.granted(&name, mode, value),
                    Output::Denied { name, mode } => locks.denied(&name, mode),
                    Output::Bast { name, wanted, polite } => locks.bast(&name, wanted, polite),
                    Output::PosixDone { token, result } => posix.done(token, result),
                    Output::Evicted => panic!("a live host is missing from a view"),
                }
            }
        }
    }
}

/// What connects one daemon to the LUN and to its lock manager.
pub(super) struct Links {
    member: Member,
    events: Sender<Event>,
    disk: Arc<MemoryDisk>,
    /// The host is fenced after so many more writes.
    pub(super) writes_left: Mutex<u64>,
}

impl Links {
    fn send(&self, input: Input) {
        let _ = self.events.send(Event::Input(self.member, input));
    }

    fn unless_fenced(&self, write: impl FnOnce() -> luna_lun::Result<()>) -> luna_lun::Result<()> {
        let mut left = self.writes_left.lock();
        *left = left.checked_sub(1).ok_or_else(|| LunError::Gone("fenced".into()))?;
        write()
    }
}

impl Requester for Links {
    fn lock(&self, name: Name, mode: Mode, noqueue: bool) {
        self.send(Input::Lock { name, mode, noqueue });
    }
    fn release(&self, name: Name, from: Mode, to: Mode, value: Option<ValueBlock>) {
        self.send(Input::Release { name, from, to, value });
    }
    fn busy(&self, name: Name, wanted: Mode) {
        self.send(Input::Busy { name, wanted });
    }
    fn failed(&self, _reason: &str) {}
}

impl PosixRequester for Links {
    fn posix(&self, token: u64, name: Name, op: Op) {
        self.send(Input::Posix { token, name, op });
    }
    fn cancel(&self, token: u64) {
        self.send(Input::PosixCancel { token });
    }
}

impl Disk for Links {
    fn geometry(&self) -> Geometry {
        Geometry { block_bytes: 512, ..self.disk.geometry() }
    }
    fn describe(&self) -> String {
        self.disk.describe()
    }
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> luna_lun::Result<()> {
        self.disk.read_at(buffer, offset)
    }
    fn write_at(&self, data: &[u8], offset: u64, durability: Durability) -> luna_lun::Result<()> {
        self.unless_fenced(|| self.disk.write_at(data, offset, durability))
    }
    fn flush(&self) -> luna_lun::Result<()> {
        self.unless_fenced(|| Ok(()))
    }
    fn discard(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.unless_fenced(|| self.disk.discard(offset, len))
    }
    fn write_zeroes(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.unless_fenced(|| self.disk.write_zeroes(offset, len))
    }
}

/// Sleeping mostly advances the clock.
static SKIPPED_NS: AtomicU64 = AtomicU64::new(0);

/// Real threads, but no timers, so that the journal is written only on demand.
pub(super) struct NoTimers;

impl Threads for NoTimers {
    fn spawn(&self, job: Job) {
        std::thread::spawn(job);
    }
    fn wait(&self, ready: &dyn Fn() -> bool) {
        while !ready() {
            std::thread::sleep(Duration::from_micros(20));
        }
    }
}

impl Runtime for NoTimers {
    fn now_ns(&self) -> u64 {
        crate::volume::wall_ns() + SKIPPED_NS.load(Ordering::Relaxed)
    }
    fn sleep(&self, duration: Duration) {
        SKIPPED_NS.fetch_add(duration.as_nanos() as u64, Ordering::Relaxed);
        std::thread::sleep(duration / 1000);
    }
}

pub(super) struct Daemon {
    pub(super) fs: Arc<Fs>,
    pub(super) mirror: Arc<Mirror>,
    pub(super) links: Arc<Links>,
}

pub(super) struct Cluster {
    disk: Arc<MemoryDisk>,
    sb: Superblock,
    events: Sender<Event>,
    view_epoch: u64,
    membership: Arc<FakeCluster>,
    memories: [File; 2],
    mutant: Option<Rule>,
    /// The end of the journal that each mirror belongs to, as the record of its recovery states it.
    pub(super) journal_ends: [Option<Sequence>; 2],
    pub(super) daemons: [Option<Daemon>; 2],
}

impl Cluster {
    pub(super) fn new(mutant: Option<Rule>) -> Self {
        let disk = Arc::new(MemoryDisk::new(128 << 20));
        let options = MkfsOptions { label: "resume".into(), slots: 2, volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
        let sb = mkfs::run(&*disk, &options, &mut |_, _| {}).expect("mkfs").sb;
        let (events, receiver) = channel();
        let sender = events.clone();
        std::thread::spawn(move || run_lock_managers(&receiver, &sender));
        let membership = FakeCluster { feature_level: FEATURE_LEVEL.into(), newest_failure: 0.into(), writer_epochs: Mutex::default() };
        let memories = [(); 2].map(|()| Mirror::create().expect("memory"));
        let mut cluster = Self {
            disk,
            sb,
            events,
            view_epoch: 0,
            membership: Arc::new(membership),
            memories,
            mutant,
            journal_ends: [None; 2],
            daemons: [None, None],
        };
        for host in 0..2 {
            let daemon = cluster.join(host);
            daemon.fs.use_mirror(Arc::clone(&daemon.mirror));
        }
        cluster
    }

    pub(super) fn fs(&self, host: usize) -> Arc<Fs> {
        Arc::clone(&self.daemons[host].as_ref().expect("a live host").fs)
    }

    fn members(&self) -> Vec<Member> {
        self.daemons.iter().flatten().map(|daemon| daemon.links.member).collect()
    }

    fn begin_view(&mut self, dead: Vec<FailedHost>) {
        self.view_epoch += 1;
        let _ = self.events.send(Event::Broadcast(Input::View(View { epoch: self.view_epoch, members: self.members(), dead })));
    }

    pub(super) fn join(&mut self, host: usize) -> &Daemon {
        let slot = host as u16;
        let epoch = self.view_epoch + 1;
        let member = Member { slot, incarnation: epoch };
        let links = Arc::new(Links { member, events: self.events.clone(), disk: Arc::clone(&self.disk), writes_left: u64::MAX.into() });
        let locks = LockCache::with_threads(links.clone(), Arc::new(NoTimers));
        let posix = PosixClient::new(slot, links.clone());
        let config = VolumeConfig {
            sb: self.sb,
            id: VOLUME,
            slot,
            epoch,
            disk: links.clone(),
            queue: Arc::new(InlineQueue::new(links.clone())),
            journal: Journal::open(links.clone(), VOLUME, self.sb.journal_region(slot), slot, epoch).expect("journal"),
            locks: Arc::clone(&locks),
            cluster: self.membership.clone(),
            discard: false,
        };
        let fs = Fs::new(Volume::with_runtime(config, Arc::new(NoTimers)), Arc::clone(&posix), Arc::new(|_| ()));
        self.mutant.into_iter().for_each(|rule| fs.disable_rule(rule));
        locks.set_hooks(fs.hooks());
        let _ = self.events.send(Event::Join(member, locks, posix));
        self.daemons[host] = Some(Daemon { fs, mirror: Arc::new(Mirror::open(&self.memories[host]).expect("mirror")), links });
        self.begin_view(Vec::new());
        self.daemons[host].as_ref().expect("it has joined")
    }

    pub(super) fn evict(&mut self, host: usize) -> Member {
        let last_view = self.members();
        let daemon = self.daemons[host].take().expect("a live host");
        let member = daemon.links.member;
        *daemon.links.writes_left.lock() = 0;
        let _ = self.events.send(Event::Exit(member));
        daemon.fs.volume.withdraw("evicted");
        // Threads of the old daemon may still have the memory mapped.
        let mut content = vec![0; self.memories[host].metadata().expect("size").len() as usize];
        self.memories[host].read_exact_at(&mut content, 0).expect("read");
        self.memories[host] = Mirror::create().expect("memory");
        self.memories[host].write_all_at(&content, 0).expect("write");
        self.membership.writer_epochs.lock().current += 1;
        self.begin_view(vec![FailedHost { slot: member.slot, incarnation: member.incarnation, last_view }]);
        self.daemons.iter().flatten().for_each(|daemon| daemon.fs.io.follow_writer_epoch());
        member
    }

    /// Replays the journal and releases the locks. The other host may get them before it reads the record of the recovery.
    pub(super) fn recover(&mut self, member: Member) {
        self.replay(member.slot);
        let _ = self.events.send(Event::Broadcast(Input::Recovered(member)));
    }

    fn replay(&mut self, slot: u16) {
        let region = self.sb.journal_region(slot);
        let plan = luna_journal::plan(&*self.disk, VOLUME, region, self.sb.homes(), slot, ReplayProof::FirstMount).expect("plan");
        let report = plan.replay(&*self.disk, &InFlightWrites::NONE).expect("replay");
        let end_after_replay = luna_journal::end_sequence(&*self.disk, VOLUME, region, self.sb.homes(), slot).expect("read");
        assert_eq!(report.end_sequence, end_after_replay);
        self.journal_ends[usize::from(slot)].get_or_insert(report.end_sequence);
    }

    /// What a snapshot on the array would keep.
    pub(super) fn snapshot_lun(&self) -> MemoryDisk {
        self.disk.snapshot()
    }

    /// Reverts the LUN while no host has a daemon, and recovers the hosts again.
    pub(super) fn revert_lun(&mut self, snapshot: MemoryDisk) {
        assert!(self.members().is_empty());
        self.disk = Arc::new(snapshot);
        self.journal_ends = [None; 2];
        (0..2).for_each(|slot| self.replay(slot));
    }

    pub(super) fn announce_recovery(&self) {
        let mut epochs = self.membership.writer_epochs.lock();
        epochs.recovered = epochs.current;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.daemons.iter().flatten().for_each(|daemon| daemon.fs.volume.withdraw("the end"));
        let _ = self.events.send(Event::End);
    }
}

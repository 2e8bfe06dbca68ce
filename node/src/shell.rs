//! Executes the LUN requests of the membership core, and replays the journals of failed hosts.
//!
//! Heartbeats have their own connection and threads, so they never wait for file data. Each replay runs on its own thread, and its result
//! is an input of the membership core.

use crate::host::{DiskJob, Host, RouterInput, now_ms};
use crossbeam_channel::Receiver;
use luna_cluster::{Input, Timing};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, Incarnation, Slot, VolumeId};
use luna_journal::{Fenced, InFlightWrites, ReplayProof};
use luna_lun::span::Span;
use luna_lun::{Disk, Durability};
use parking_lot::{Mutex, RwLock};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Interval for checking whether the old connection is still in use.
const POLL: Duration = Duration::from_millis(20);

/// Number of threads that execute the requests of the membership core. A request on a failed path hangs until the path fails over; the
/// next heartbeats must be sent meanwhile.
pub const LANES: usize = 18;
/// Delay before a failed write of the Paxos register is repeated.
const REGISTER_RETRY: Duration = Duration::from_millis(250);
/// Time limit for these repetitions while the lease is valid.
const REGISTER_MS: u64 = 10_000;
/// Stands for a block that cannot be read. No block of Luna looks like this, so it counts as damaged.
const UNREADABLE: Block = Block([0xff; BLOCK_U64 as usize]);
/// With more blocks of one area that cannot be read, the LUN counts as away.
const MAX_UNREADABLE: usize = 4;

/// The connection for the cluster's blocks (heartbeats, Paxos registers, log). After JOIN it is replaced once: the first connection has no
/// client name, so the target could not fence it; the second one has the name of this host's slot.
pub struct ClusterDisk {
    /// A request keeps a reference to its connection until it has completed.
    disk: Mutex<Arc<Connection>>,
    /// Addresses of the heartbeats.
    beats: std::ops::Range<BlockNo>,
    /// Locked for reading while a replay uses the connection without a name.
    unnamed_use: Arc<RwLock<()>>,
    /// Addresses of the Paxos registers.
    registers: std::ops::Range<BlockNo>,
}

struct Connection(Arc<Span>);

impl ClusterDisk {
    /// Uses `disk` until [`Self::change`].
    pub fn new(disk: Arc<Span>, sb: &Superblock) -> Arc<Self> {
        let (beats, registers) = (sb.beat_start..sb.px_start, sb.px_start..sb.px_start + u64::from(sb.slots));
        Arc::new(Self { disk: Mutex::new(Arc::new(Connection(disk))), beats, unnamed_use: Arc::default(), registers })
    }

    /// Replaces the connection. When this returns, no request uses the old one.
    pub fn change(&self, disk: Arc<Span>) {
        let old = std::mem::replace(&mut *self.disk.lock(), Arc::new(Connection(disk)));
        // wait without the mutex: new heartbeats already use the new connection and must not wait for old requests
        while Arc::strong_count(&old) > 1 {
            std::thread::sleep(POLL);
        }
    }

    fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.disk.lock())
    }

    /// The present connection.
    pub(crate) fn span(&self) -> Arc<Span> {
        Arc::clone(&self.connection().0)
    }

    /// Whether it is certain that no request on the current connection is in flight.
    pub fn is_drained(&self) -> bool {
        Disk::is_drained(&*self.connection().0)
    }

    /// Waits until no replay uses the connection without a name.
    pub fn wait_for_replays(&self) {
        drop(self.unnamed_use.write());
    }
}

/// Executes LUN requests of the membership core until the channel closes. Runs on [`LANES`] threads.
pub fn serve_disk(host: &Arc<Host>, cluster_disk: &ClusterDisk, jobs: &Receiver<DiskJob>) {
    let mut reported = false;
    for job in jobs {
        let connection = cluster_disk.connection();
        let disk = &connection.0;
        let done = match job {
            DiskJob::Read(token, start, count) => {
                // a host that looks only for its own heartbeat needs no other LUN for that
                let is_beats = count > 1 && cluster_disk.beats.contains(&start);
                let from = |buf: &mut [u8], at| if is_beats { disk.read_everywhere(buf, at) } else { disk.read_at(buf, at) };
                let mut result = read_by(from, start, count);
                if result.is_err() && (is_beats || count > 1 && cluster_disk.registers.contains(&start)) {
                    result = read_each(from, start, count);
                }
                Input::ReadDone { token, result }
            }
            DiskJob::Write(token, block, bytes, forced) => {
                let durability = if forced { Durability::Forced } else { Durability::Plain };
                let result = if cluster_disk.registers.contains(&block) {
                    let slot = (block - cluster_disk.registers.start) as Slot;
                    write_register(host, &**disk, &bytes, (block, slot), durability)
                } else if cluster_disk.beats.contains(&block) {
                    // a host that does not reach all LUNs of the volume must not look alive: others would wait for what it cannot write
                    disk.write_everywhere(&bytes.0, block * BLOCK_U64, durability).map_err(|e| e.to_string())
                } else {
                    disk.write_at(&bytes.0, block * BLOCK_U64, durability).map_err(|e| e.to_string())
                };
                Input::WriteDone { token, result }
            }
        };
        let gone = disk.permanent_error();
        drop(connection);
        if let Some(why) = gone.filter(|_| !std::mem::replace(&mut reported, true)) {
            host.post(RouterInput::Cluster(Input::Withdraw { reason: why.to_string() }));
        }
        host.post(RouterInput::Cluster(done));
    }
}

/// Writes this host's Paxos register, but only while its lease or its claim is valid. If a failed write may still take effect later, this
/// host must give up its membership. If it was never sent, or the disk guarantees that a failed request has ended, the write is repeated while
/// this host is a member in the same slot.
fn write_register(
    host: &Host,
    disk: &dyn Disk,
    bytes: &Block,
    (block, slot): (BlockNo, Slot),
    durability: Durability,
) -> Result<(), String> {
    let keeps_register = || disk.permanent_error().is_none() && host.inspect(|c, _, _| c.keeps_register(slot));
    let may_repeat = || disk.ends_failed_requests() && keeps_register();
    let mut fails_since = None;
    loop {
        if !host.register().is_open() {
            fails_since = None;
            // whatever was sent until now has ended
            if !keeps_register() {
                return Err("the lease expired before the write was sent".to_owned());
            }
        } else if let Err(e) = disk.write_at(&bytes.0, block * BLOCK_U64, durability) {
            // the lease is valid, so heartbeats reach the LUN and only this block fails: give up, so that another host decides instead
            let since = *fails_since.get_or_insert_with(now_ms);
            // a LUN that has no space, or was away, delays the other hosts, too
            let may_wait = if e.is_over() { keeps_register() } else { now_ms() <= since + REGISTER_MS && may_repeat() };
            if !may_wait {
                return Err(e.to_string());
            }
            tracing::warn!(error = %e, "cannot write the Paxos register of this host; trying again");
        } else {
            return Ok(());
        }
        std::thread::sleep(REGISTER_RETRY);
    }
}

/// Reads `count` blocks from the address `start`.
pub(crate) fn read(disk: &dyn Disk, start: u64, count: u64) -> Result<Vec<Block>, String> {
    read_by(|buf, at| disk.read_at(buf, at), start, count)
}

fn read_by(from: impl Fn(&mut [u8], u64) -> luna_lun::Result<()>, start: u64, count: u64) -> Result<Vec<Block>, String> {
    let mut bytes = vec![0; (count * BLOCK_U64) as usize];
    from(&mut bytes, start * BLOCK_U64).map_err(|e| e.to_string())?;
    Ok(bytes.chunks_exact(BLOCK_U64 as usize).filter_map(Block::from_slice).collect())
}

/// Reads the blocks one by one: a bad sector in the area of one slot must not hide those of all others. Fails if too many cannot be read.
fn read_each(from: impl Fn(&mut [u8], u64) -> luna_lun::Result<()>, start: u64, count: u64) -> Result<Vec<Block>, String> {
    let (mut blocks, mut unreadable) = (Vec::new(), 0);
    for at in start..start + count {
        match read_by(&from, at, 1) {
            Ok(block) => blocks.extend(block),
            Err(e) => {
                unreadable += 1;
                if unreadable > MAX_UNREADABLE || count == 1 {
                    return Err(e);
                }
                blocks.push(UNREADABLE);
            }
        }
    }
    if unreadable == blocks.len() { Err("no block of this area can be read".into()) } else { Ok(blocks) }
}

/// Replays the journals of failed hosts.
#[derive(Clone)]
pub struct Recovery {
    /// Receives the results.
    pub host: Arc<Host>,
    /// Used before this host is a member.
    pub cluster_disk: Arc<ClusterDisk>,
    /// Used when this host is a member: a connection with its client name, so this host can be fenced during a replay.
    pub named_disk: Arc<OnceLock<Arc<dyn Disk>>>,
    /// Only `request_ms` (D) is used here.
    pub timing: Timing,
    /// Superblock at the time of the mount; the addresses of the journals never change.
    pub sb: Superblock,
    /// Id of the volume.
    pub volume_id: VolumeId,
}

impl Recovery {
    /// Replays a journal on a new thread, and reports the result to the membership core.
    pub fn replay(&self, slot: Slot, incarnation: Incarnation, fenced_epoch: u64) {
        let me = self.clone();
        let spawned = std::thread::Builder::new().name("luna-replay".into()).spawn(move || {
            let started = now_ms();
            let result = me.replay_now(slot, incarnation, fenced_epoch);
            match &result {
                Ok(report) => tracing::info!(slot, incarnation, ms = now_ms() - started, ?report, "journal replayed"),
                Err(e) => tracing::error!(slot, incarnation, error = %e, "journal replay failed; trying again"),
            }
            let result = result.map(|_| ());
            if result.is_err() {
                me.withdraw_if_flush_fails();
                std::thread::sleep(Duration::from_secs(1));
            }
            me.host.post(RouterInput::Cluster(Input::ReplayDone { slot, incarnation, result }));
        });
        if let Err(e) = spawned {
            self.host.queue(RouterInput::Cluster(Input::ReplayDone { slot, incarnation, result: Err(e.to_string()) }));
            self.host.wake();
        }
    }

    /// If the LUN has refused a flush, none of this host succeeds any more. Its replays would fail forever, and the locks of the failed host stay
    /// blocked. So another host must replay. A host that writes notices this by itself, but this one may be idle.
    fn withdraw_if_flush_fails(&self) {
        if let Some(Err(e)) = self.named_disk.get().map(|disk| disk.flush()) {
            self.host.post(RouterInput::Cluster(Input::Withdraw { reason: format!("flush failed: {e}") }));
        }
    }

    /// The locks of the failed host become free after the replay. By then all hosts must use one map: the failed host may have written to one
    /// of the two places of a piece only, and no host may read first one and then the other. No new map becomes valid before the replay ends.
    ///
    /// The first map has the places of a volume without one, so no host has to use it.
    fn wait_for_map(&self) {
        let is_late = |c: &luna_cluster::Core| c.map().version > 1 && !c.members_with_old_map().is_empty();
        while !self.host.is_stopping() && self.host.inspect(|c, _, _| is_late(c)) {
            std::thread::sleep(POLL);
        }
    }

    fn replay_now(&self, slot: Slot, incarnation: Incarnation, fenced_epoch: u64) -> Result<luna_journal::Report, String> {
        // the core requests a replay only after FENCED(slot, incarnation) was chosen as record `fenced_epoch`
        let proof = ReplayProof::Fenced(Fenced::attest(slot, incarnation, fenced_epoch));
        let region = self.sb.journal_region(slot);
        // before the next line: the mount of this host waits for that lock, and uses the map later
        self.wait_for_map();
        let unnamed_use = Arc::clone(&self.cluster_disk.unnamed_use);
        let _in_progress = unnamed_use.read();
        let disk = self.named_disk.get().map_or_else(|| self.cluster_disk.span() as Arc<dyn Disk>, Arc::clone);
        // the gate stops the replay when the lease of this host expires: another host then replays the journal. A replay that began with a
        // claim also stops if this host joins in another slot, because it writes no heartbeats for that claim any more
        let (member, claim) = (self.host.gate(), self.host.claim());
        let disk = if member.is_open() { member.guard_at_once(disk) } else { claim.guard_at_once(disk) };
        // a repair may begin at the same time. This host has written its heartbeat before this check, and the repair writes its mark before
        // it reads the heartbeats. So at least one of them sees the other
        let (_, sb) = luna_label::superblock::read_superblock(&*disk).map_err(|e| e.to_string())?;
        if sb.is_under_repair() {
            return Err("a repair of the volume is in progress".into());
        }
        // use this superblock for the plan: the volume may have grown since the mount
        let plan = luna_journal::plan(&*disk, self.volume_id, region, sb.homes(), slot, proof).map_err(|e| e.to_string())?;
        let writes = InFlightWrites { limit_ms: self.timing.request_ms, now_ms: &now_ms, sleep: &std::thread::sleep };
        plan.replay(&*disk, &writes).map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Notice;
    use crossbeam_channel::unbounded;
    use luna_cluster::{ClusterLayout, Config, Core};
    use luna_lun::Lun;
    use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
    use luna_lun::memory::MemoryDisk;
    use zerocopy::FromZeros;

    /// Regression test: with a bad sector in the heartbeat or the register of one slot, no host could read any of them.
    #[test]
    fn a_bad_sector_hides_only_one_slot() {
        let disk = |bad: std::ops::Range<u64>| {
            let memory = Arc::new(MemoryDisk::new(1 << 20));
            let is_bad = move |offset: u64, len: u64| bad.start * BLOCK_U64 < offset + len && offset < bad.end * BLOCK_U64;
            let rule = move |_: u64, operation: Operation| match operation {
                Operation::Read { offset, len } if is_bad(offset, len) => Verdict::Fail,
                _ => Verdict::Pass,
            };
            FaultyDisk::new(memory, Box::new(rule))
        };
        let read = |bad| {
            let disk = disk(bad);
            assert!(read(&disk, 8, 16).is_err());
            read_each(|buf, at| disk.read_at(buf, at), 8, 16)
        };
        let blocks = read(11..12).expect("the others can be read");
        assert_eq!(blocks.iter().map(Block::is_zero).filter(|zero| !zero).count(), 1);
        assert!(luna_format::cluster::read_paxos(&blocks[3], [1; 16], 11, 3).is_err(), "it must not look like an unused block");
        assert!(read(0..64).is_err(), "the LUN is away");
    }

    /// Regression test: after a refused flush, an idle host tried to replay a journal forever.
    #[test]
    fn a_host_that_cannot_flush_leaves_replays_to_others() {
        for verdict in [Verdict::Pass, Verdict::Fail] {
            let layout = ClusterLayout { volume: [1; 16], slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 64 };
            let (name, wire, level) = ("a".into(), crate::wire::WIRE, luna_format::cluster::FEATURE_LEVEL);
            let (host_id, addresses, timing) = ([1; 16], Vec::new(), Timing::default());
            let config = Config { layout, timing, name, host_id, nonce: 1, addresses, link_key: [0; 32], wire, level, map: 0 };
            let (notices, noticed) = unbounded();
            let host = Host::new(Core::new(config, 1), unbounded().0, notices);
            let memory: Arc<dyn Disk> = Arc::new(MemoryDisk::new(1 << 20));
            let sb = Superblock::new_zeroed();
            let cluster_disk = ClusterDisk::new(Span::of_one(Lun::inline(Arc::clone(&memory))), &sb);
            let rule = move |_: u64, operation: Operation| if operation == Operation::Flush { verdict } else { Verdict::Pass };
            let named_disk = Arc::new(OnceLock::from(Arc::new(FaultyDisk::new(memory, Box::new(rule))) as Arc<dyn Disk>));
            let recovery = Recovery { host, cluster_disk, named_disk, timing, sb, volume_id: [1; 16] };
            recovery.withdraw_if_flush_fails();
            let ended = noticed.try_iter().any(|n| matches!(n, Notice::Refused(why) if why.starts_with("flush failed")));
            assert_eq!(ended, verdict == Verdict::Fail);
        }
    }
}

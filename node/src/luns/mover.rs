//! Moves the content of a volume between LUNs while all hosts use it.
//!
//! Commands only change the state of a LUN in the map (`crate::luns::changes`). Everything else is done here, by one host at a time: the
//! one that has the lock `lock_names::shape`. If it fails, another host gets the lock when the failed one is recovered, and continues.
//! Chunks that were being copied are copied again. `background` starts the work.
//!
//! For each batch of chunks, three maps become valid one after the other: hosts write to both locations; they read the new one; they no
//! longer write to the old one. The mover copies between the first two.
//!
//! Invariants
//! * A copy begins when all hosts write to both locations, and is used only if no host was evicted since it began.
//! * If hosts were still writing to blocks when their copy ended (*busy* blocks), those writes complete before any host reads the new
//!   location (`luna_lun::span::copy`).
//! * Another host copies a chunk again only when no write of the first mover can still arrive: it has failed and is fenced, or it has waited
//!   for its own writes.

use crate::cluster::host::{RouterInput, now_ms};
use crate::devices::luns::HeldLun;
use crate::error::NodeError;
use crate::luns::error::ChangeError;
use crate::reports::history::tell;
use crate::state::MountState;
use luna_cluster::Input;
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::cluster::EVENT_LUN_LEFT;
use luna_format::map::{Entry, LUN_EMPTY, LUN_KNOWN, LunEntry, Map, Place};
use luna_format::{BLOCK_U64, BlockNo};
use luna_fs::Volume;
use luna_fs::file::Counters;
use luna_fs::metadata::alloc;
use luna_label::luns::{label, moving_front, write_label, write_map};
use luna_lun::span::{Span, copy, copy_with_space};
use luna_lun::{Disk, Lun, LunError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use zerocopy::FromZeros;

/// Interval for checking whether something has to move.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_millis(300);
/// Interval for checking whether all hosts use a map.
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// A map that has not become valid after this time is proposed again.
const REPEAT_MS: u64 = 2000;
/// The least data in a batch of chunks. Small batches limit the writes that go to two LUNs, but each batch costs two or three map changes.
const MIN_BATCH_MIB: u64 = 64;
/// Each batch takes records in the membership log, which is also the history of the hosts. So a large volume has larger batches.
const TARGET_BATCHES: u64 = 128;
/// Size of one step of a copy. With larger ones the move is faster, but a guest waits longer behind them.
const COPY_STEP_BYTES: u64 = 256 << 10;

/// After each step, the copy pauses for as long as the step took. The pause is multiplied by this if applications on this host use the
/// volume, because the copy also competes for their CPUs.
const BUSY_PAUSE_FACTOR: u32 = 2;
/// Limits that pause, because a step can take long on a LUN that stalls.
const MAX_STEP_PAUSE: Duration = Duration::from_millis(50);

/// Time limit for erasing a LUN that was removed from the volume.
const ERASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than the interval between two heartbeats.
const LAST_HEARTBEAT_WAIT: Duration = Duration::from_secs(1);

/// The chunks whose copy has hit a read error, with that error. They are skipped until everything else has moved, even across retries on
/// this host. Only those that are still being filled are tried again at the start of each retry.
pub(crate) type Unreadable = Mutex<BTreeMap<usize, Arc<ChangeError>>>;

/// A part of a chunk that has to be copied, or of the *front*, the fixed area at the start of the volume.
struct Part {
    chunk: Option<usize>,
    entry: Entry,
    blocks: Range<BlockNo>,
}

/// Whether a LUN cannot read some blocks.
fn is_read_error(error: &LunError) -> bool {
    matches!(error, LunError::Io { op: "read", .. })
}

/// Whether chunks are being filled, and all of them are unreadable.
fn is_filling_only(map: &Map, unreadable: &BTreeMap<usize, Arc<ChangeError>>) -> bool {
    let mut filling = (0..map.entries.len()).filter(|n| map.entries[*n].is_filling()).peekable();
    !map.front.is_filling() && filling.peek().is_some() && filling.all(|n| unreadable.contains_key(&n))
}

/// The number of concurrent copies. A single one would mostly wait on a high-latency LUN, and too many would leave a small host no CPU for
/// its guests.
fn copiers() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, 8)
}

/// Whether a LUN is known to all hosts and not used. If the caller holds `lock_names::shape`, the command that was adding it was
/// interrupted.
pub(crate) fn has_unused_lun(map: &Map) -> bool {
    map.luns.iter().any(|l| l.state == LUN_KNOWN)
}

/// Changes the map. The caller has the lock `lock_names::shape`.
pub(crate) struct Mover<'m> {
    mount: &'m MountState,
    volume: &'m Volume,
    data: &'m Arc<Span>,
}

impl<'m> Mover<'m> {
    pub(crate) fn new(mount: &'m MountState, volume: &'m Volume, data: &'m Arc<Span>) -> Self {
        Self { mount, volume, data }
    }

    /// The map that this host uses.
    pub(crate) fn map(&self) -> Result<Arc<Map>, ChangeError> {
        self.data.map().ok_or(ChangeError::NoMap)
    }

    /// Moves until nothing is left to do.
    pub(crate) fn run(&self, unreadable: &Unreadable) -> Result<(), ChangeError> {
        let map = self.map()?;
        if has_unused_lun(&map) {
            let mut next = map.next();
            next.luns.iter_mut().filter(|l| l.state == LUN_KNOWN).for_each(|l| *l = LunEntry::new_zeroed());
            self.publish(&next, self.mount.host.inspect(|c, _, _| c.epoch()))?;
        }
        // Retry the chunks that are being filled.
        unreadable.lock().retain(|n, _| map.entries.get(*n).is_some_and(|entry| !entry.is_filling()));
        let (all, free) = self.volume.space();
        let batch = MIN_BATCH_MIB.max((all - free.min(all)) / SEGMENT_BLOCKS / TARGET_BATCHES);
        loop {
            // Read the epoch before the wait, so that a host that fails afterwards is evicted by a later record.
            let copied_at = self.mount.host.inspect(|c, _, _| c.epoch());
            self.wait_for_hosts(None)?;
            let mut map = self.map()?;
            let busy = self.copy_all(&map, unreadable)?;
            let is_stuck = is_filling_only(&map, &unreadable.lock());
            if busy > 0 && !is_stuck {
                // Publish an identical map as a barrier: once all hosts use it, their earlier writes have completed.
                if !self.publish(&map.next(), copied_at)? {
                    continue;
                }
                self.wait_for_hosts(None)?;
                map = self.map()?;
            }
            // No host uses these any more.
            let is_empty = |n: &usize| map.luns[*n].state == LUN_EMPTY;
            (0..map.luns.len()).filter(is_empty).filter_map(|n| self.mount.luns.get(n)).for_each(|lun| self.erase_removed(lun, &map));
            // Free segments are not copied, so they do not count.
            let mut free = FreeSegments::new(self.volume);
            let mut used =
                |n| (0..map.chunk_blocks() / SEGMENT_BLOCKS).filter(|mib| !free.has(map.address_in(n, *mib)).unwrap_or(false)).count();
            let mut weight = |n| if unreadable.lock().contains_key(&n) { None } else { Some(used(n) as u64) };
            let Some(next) = map.advanced_by(batch, &mut weight) else {
                if unreadable.lock().is_empty() {
                    return Ok(());
                }
                // Only the unreadable chunks are left.
                unreadable.lock().clear();
                continue;
            };
            if is_stuck && !next.entries.iter().any(Entry::is_filling) {
                // The next attempt resumes here. Abandoning and restarting these chunks would cost two log records each time.
                let bad = unreadable.lock();
                return bad
                    .iter()
                    .find(|(n, _)| map.entries[**n].is_filling())
                    .map_or(Ok(()), |(_, error)| Err(ChangeError::Unreadable(Arc::clone(error))));
            }
            if next.luns.iter().any(|l| l.state == LUN_EMPTY) {
                // The labels of the remaining LUNs must describe the volume before the old LUN is erased.
                self.write_labels(&next)?;
            }
            if !self.publish(&next, copied_at)? {
                tracing::info!("a host failed while chunks were being copied; copying them again");
                continue;
            }
            // They are not in the map any more.
            for n in (0..map.luns.len()).filter(is_empty) {
                tell(self.mount, EVENT_LUN_LEFT, n as u64, &map.luns[n].name(), "a LUN has left the volume");
            }
        }
    }

    fn erase_removed(&self, lun: Arc<HeldLun>, map: &Arc<Map>) {
        // A host that is about to join may send one more heartbeat to it.
        std::thread::sleep(LAST_HEARTBEAT_WAIT);
        self.mount.freezes.wait_until_inactive();
        let volume = self.mount.volume_id;
        let id = lun.id;
        // It may have another use by now.
        let is_own = move |disk: &dyn Disk| {
            Ok(label(disk)?.is_some_and(|label| label.volume == volume && label.id().is_none_or(|found| found == id)))
        };
        self.erase(lun, map, ERASE_TIMEOUT, is_own);
    }

    /// Erases a LUN that the volume no longer uses, if `is_own` confirms that nobody has reused it. Its array may be switched off already,
    /// so a request may hang forever.
    pub(crate) fn erase(
        &self,
        lun: Arc<HeldLun>,
        map: &Arc<Map>,
        limit: Duration,
        is_own: impl FnOnce(&dyn Disk) -> Result<bool, LunError> + Send + 'static,
    ) {
        let (sender, result) = channel();
        let name = lun.spec.to_string();
        let map = Arc::clone(map);
        let gate = Arc::clone(self.mount.host.gate());
        let volume = self.mount.volume_id;
        std::thread::spawn(move || {
            let erase = || -> Result<(), NodeError> {
                let disk = lun.open_briefly(&gate, limit)?;
                if is_own(&*disk)? {
                    write_label(&*disk, volume, &map, None)?;
                }
                Ok(())
            };
            sender.send(erase().map_err(|e| e.to_string()))
        });
        // Wait beyond the limit, because a request in flight may still take effect when the kernel retries it on another path.
        let begun = Instant::now();
        let mut erased = None;
        while erased.is_none() && begun.elapsed() < 3 * limit && self.check().is_ok() {
            erased = result.recv_timeout(IDLE_INTERVAL).ok();
        }
        if let Err(error) = erased.unwrap_or_else(|| Err("it does not answer".into())) {
            tracing::warn!(error, lun = name, "the volume does not use this LUN any more, but it could not be erased");
        }
    }

    /// Writes the labels of all LUNs that the volume uses.
    pub(crate) fn write_labels(&self, map: &Map) -> Result<(), ChangeError> {
        for n in map.used_luns() {
            let lun = self.data.lun(n).ok_or(ChangeError::NotOpenHere(n))?;
            let _no_freeze = self.data.pin_for_write();
            write_label(&*lun.disk, self.mount.volume_id, map, Some(n))?;
        }
        Ok(())
    }

    /// Makes `next` the valid map, and waits until this host uses it. `false`: a host was evicted since record `copied_at`.
    pub(crate) fn publish(&self, next: &Map, copied_at: u64) -> Result<bool, ChangeError> {
        let mount = self.mount;
        let now = self.data.map();
        if now.as_ref().is_some_and(|now| !now.may_follow(next)) {
            return Err(ChangeError::InvalidMap { version: next.version });
        }
        self.wait_for_hosts(None)?;
        // The record of a new map would break a freeze.
        mount.freezes.wait_until_inactive();
        let digest = write_map(&**self.data, mount.volume_id, &mount.sb, next).map_err(ChangeError::WriteMap)?;
        // A host that is about to join uses the front, and writes its heartbeats to all LUNs in use; it must read the map again.
        let is_given_up = |now: &Map| (0..now.luns.len()).any(|n| now.luns[n].is_used() && !next.luns[n].is_used());
        let moves_front = now.as_ref().is_some_and(|now| now.front != next.front || is_given_up(now));
        let propose = |version| mount.host.post(RouterInput::Cluster(Input::SetMap { version, copied_at, digest, moves_front }));
        let mut proposed = None;
        loop {
            let state = mount.host.inspect(|c, _, _| c.map());
            if state.version >= next.version {
                break;
            }
            if state.last_evict > copied_at {
                return Ok(false);
            }
            // An ordinary unmount must keep waiting: the record could be chosen later, when the next mover has written another map to the
            // same place.
            if mount.host.gate().is_closed_forever() {
                propose(0);
                return Err(ChangeError::Leaving);
            }
            if proposed.is_none_or(|at| now_ms() > at + REPEAT_MS) {
                proposed = Some(now_ms());
                propose(next.version);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        while self.data.map().is_none_or(|map| map.version < next.version) {
            self.check()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(true)
    }

    /// Waits until all hosts use the valid map, and all failed ones are recovered. After `limit`, names the hosts that do not.
    pub(crate) fn wait_for_hosts(&self, limit: Option<Duration>) -> Result<(), ChangeError> {
        let begun = Instant::now();
        loop {
            let late = self.mount.host.inspect(|c, _, _| [c.members_with_old_map(), c.failed_hosts()].concat());
            if late.is_empty() {
                return Ok(());
            }
            if limit.is_some_and(|limit| begun.elapsed() > limit) {
                return Err(ChangeError::OldMap { hosts: late });
            }
            self.check()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails if this host must stop.
    pub(crate) fn check(&self) -> Result<(), ChangeError> {
        if self.mount.is_leaving() || self.mount.host.gate().is_closed_forever() {
            return Err(ChangeError::Leaving);
        }
        Ok(())
    }

    /// Copies everything that is being filled, and makes it durable. Returns the number of busy blocks.
    fn copy_all(&self, map: &Map, unreadable: &Unreadable) -> Result<u64, ChangeError> {
        let parts = self.parts(map)?;
        let needed = parts.iter().flat_map(|part| part.entry.places()).map(|place| usize::from(place.lun));
        let connect = |index| self.connect(&*self.mount.luns.get(index).ok_or(ChangeError::NotOpenHere(index))?);
        let luns = self.mount.migration.open_copy_connections(needed, connect)?;
        let copied = self.copy_parts(&luns, &parts, unreadable);
        // A late write could replace newer data after the next copy.
        while !self.mount.migration.is_drained() && !self.mount.host.gate().is_closed_forever() {
            std::thread::sleep(IDLE_INTERVAL);
        }
        self.mount.migration.close_drained_connections();
        copied
    }

    fn copy_parts(&self, luns: &BTreeMap<usize, Lun>, parts: &[Part], unreadable: &Unreadable) -> Result<u64, ChangeError> {
        let next = AtomicUsize::new(0);
        let busy = AtomicU64::new(0);
        let work = || -> Result<(), ChangeError> {
            while let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                if part.chunk.is_some_and(|n| unreadable.lock().contains_key(&n)) {
                    continue;
                }
                // An error stops all copy threads.
                let copied = self.copy_part(luns, part, unreadable).inspect_err(|_| next.store(parts.len(), Ordering::Relaxed))?;
                busy.fetch_add(copied, Ordering::Relaxed);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..copiers().min(parts.len())).map(|_| scope.spawn(work)).collect();
            let own = work();
            others.into_iter().fold(own, |all, t| all.and(t.join().unwrap_or_else(|e| std::panic::resume_unwind(e))))
        })?;
        for lun in luns.values() {
            lun.disk.flush().map_err(|source| ChangeError::Flush { lun: lun.disk.describe(), source })?;
        }
        Ok(busy.into_inner())
    }

    /// What has to be copied.
    fn parts(&self, map: &Map) -> Result<Vec<Part>, ChangeError> {
        let mut free = FreeSegments::new(self.volume);
        let mut parts = Vec::new();
        for (n, entry) in map.entries.iter().enumerate().filter(|(_, e)| e.is_filling()) {
            for mib in 0..map.chunk_blocks() / SEGMENT_BLOCKS {
                // All hosts write to both locations by now, so data that enters a free segment later reaches both.
                if !free.has(map.address_in(n, mib))? {
                    parts.push(Part { chunk: Some(n), entry: *entry, blocks: mib * SEGMENT_BLOCKS..(mib + 1) * SEGMENT_BLOCKS });
                }
            }
        }
        if map.front.is_filling() {
            parts.extend(moving_front(map).map(|blocks| Part { chunk: None, entry: map.front, blocks }));
        }
        Ok(parts)
    }

    /// Opens connections whose writes do not wait for space.
    pub(crate) fn connect(&self, lun: &HeldLun) -> Result<Lun, ChangeError> {
        let member_id = self.mount.member_id.get().ok_or(ChangeError::NotMember)?;
        Ok(lun.open_impatient(&self.mount.options, *member_id, self.mount.host.gate())?)
    }

    /// Number of reads and writes of files by applications on this host.
    fn transfers(&self) -> u64 {
        let sum = |c: &Counters| [&c.fast, &c.buffered, &c.slow].iter().map(|n| n.load(Ordering::Relaxed)).sum();
        self.mount.fs().map_or(0, |fs| sum(&fs.counters))
    }

    /// Copies a part from its first to its second location. Returns the number of busy blocks.
    fn copy_part(&self, luns: &BTreeMap<usize, Lun>, part: &Part, unreadable: &Unreadable) -> Result<u64, ChangeError> {
        let Part { chunk, entry, blocks } = part;
        let from = &luns[&usize::from(entry.first.lun)];
        let to = &luns[&usize::from(entry.second.lun)];
        let mut at = blocks.start;
        let mut busy = 0;
        let mut transfers = self.transfers();
        while at < blocks.end {
            self.check()?;
            let len = ((blocks.end - at) * BLOCK_U64).min(COPY_STEP_BYTES);
            let begun = Instant::now();
            match self.copy_step((&*from.disk, &*to.disk), part, at..at + len / BLOCK_U64) {
                Ok(more) => busy += more,
                Err(error) if error.is_no_space() => {
                    return Err(ChangeError::Full { lun: to.disk.describe(), source: error });
                }
                Err(error) => {
                    let unreadable_chunk = chunk.filter(|_| is_read_error(&error));
                    let failure = ChangeError::Copy { from: from.disk.describe(), to: to.disk.describe(), source: error };
                    let Some(n) = unreadable_chunk else { return Err(failure) };
                    unreadable.lock().insert(n, Arc::new(failure));
                    return Ok(busy);
                }
            }
            at += len / BLOCK_U64;
            // Other hosts may have guests too.
            let guests = std::mem::replace(&mut transfers, self.transfers()) != transfers;
            std::thread::sleep((begun.elapsed() * if guests { BUSY_PAUSE_FACTOR } else { 1 }).min(MAX_STEP_PAUSE));
        }
        Ok(busy)
    }

    /// Copies some blocks. If the old LUN cannot read them, only those that are in use. Returns the number of busy blocks.
    fn copy_step(&self, (from, to): (&dyn Disk, &dyn Disk), part: &Part, blocks: Range<BlockNo>) -> Result<u64, LunError> {
        // The copy has its own connections, past the write barrier of a freeze.
        let _no_freeze = self.data.pin_for_write();
        let address = |place: Place, block: BlockNo| (u64::from(place.mib) << 20) + block * BLOCK_U64;
        // Provision the front completely: all hosts must be able to write to it, even if the new LUN is thin and full.
        let copy = if part.chunk.is_none() { copy_with_space } else { copy };
        let copy = |at: BlockNo, count: u64| {
            let first = address(part.entry.first, at);
            let second = address(part.entry.second, at);
            copy(from, first, to, second, (count * BLOCK_U64) as usize).map(|copied| copied.busy)
        };
        match copy(blocks.start, blocks.end - blocks.start) {
            Err(error) if is_read_error(&error) => {}
            copied => return copied,
        }
        let mut busy = 0;
        for block in blocks {
            // Zero the block before the check, because a host that allocates it afterwards writes it to both locations.
            to.write_zeroes(address(part.entry.second, block), BLOCK_U64)?;
            if !self.is_unused(part, block) {
                busy += copy(block, 1)?;
            }
        }
        Ok(busy)
    }

    /// Whether nothing needs the content of this block.
    fn is_unused(&self, part: &Part, block: BlockNo) -> bool {
        let Ok(map) = self.map() else { return false };
        let sb = &self.mount.sb;
        let Some(n) = part.chunk else {
            // In the front, the area for the maps is larger than they need, and only this host writes to it.
            let valid = Map::half(sb, map.version);
            let room = sb.map_start..sb.map_start + sb.map_blocks;
            let end = valid + map.encode(self.mount.volume_id, sb).len() as u64;
            return room.contains(&block) && !(valid..end).contains(&block);
        };
        let address = map.address_in(n, block / SEGMENT_BLOCKS) + block % SEGMENT_BLOCKS;
        self.volume.run(|tx| alloc::is_unused(tx, address)).unwrap_or(false)
    }
}

/// Which segments are free. Reads each group when it is needed.
struct FreeSegments<'m> {
    volume: &'m Volume,
    groups: BTreeMap<u64, Vec<alloc::SegmentState>>,
}

impl<'m> FreeSegments<'m> {
    fn new(volume: &'m Volume) -> Self {
        Self { volume, groups: BTreeMap::new() }
    }

    /// Whether the segment at `address` is free.
    fn has(&mut self, address: BlockNo) -> Result<bool, ChangeError> {
        let sb = self.volume.sb();
        let Some(ag) = sb.ag_of(address) else { return Ok(false) };
        let segments = match self.groups.entry(ag) {
            // Use a transaction, because the headers on the LUN can be seconds old.
            Vacant(new) => new.insert(self.volume.run(|tx| alloc::segments(tx, ag))?),
            Occupied(known) => known.into_mut(),
        };
        Ok(segments.get(((address - sb.ag_region(ag).0) / SEGMENT_BLOCKS) as usize).is_some_and(|segment| segment.is_free))
    }
}

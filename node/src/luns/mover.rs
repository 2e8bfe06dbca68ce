//! Moves the content of a volume between LUNs while all hosts use it.
//!
//! Commands only change the state of a LUN in the map (`crate::luns::changes`). Everything else is done here, by one host at a time: the one that has
//! the lock `lock_names::shape`. If it fails, another host gets the lock when the failed one is recovered, and goes on. Chunks that were
//! being copied are copied again. `background` starts the work.
//!
//! For each batch of chunks, three maps become valid one after the other: hosts write to both places; they read the new one; they no longer
//! write to the old one. The mover copies between the first two.
//!
//! Invariants
//! * A copy begins when all hosts write to both places, and is used only if no host was evicted since it began.
//! * If hosts were writing blocks at the end of their copy, these writes are over before the copy is read (`luna_lun::span::copy`).
//! * Another host copies a chunk again only when no write of the first mover can still arrive: it has failed and is fenced, or it has waited
//!   for its own writes.

use crate::cluster::host::{RouterInput, now_ms};
use crate::devices::luns::HeldLun;
use crate::error::NodeError;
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

const LEAVES: &str = "this host is leaving the volume; another host will continue the move";
/// Interval for checking whether something has to move.
pub(crate) const IDLE: Duration = Duration::from_millis(300);
/// Interval for checking whether all hosts use a map.
const TICK: Duration = Duration::from_millis(3);
/// A map that has not become valid after this time is proposed again.
const REPEAT_MS: u64 = 2000;
/// Chunks are moved in batches with at least so many MiB of data. All writes to them go to two LUNs meanwhile. But with several hosts, each
/// batch also takes two or three map changes.
const BATCH_MIB: u64 = 64;
/// Each batch takes places in the membership log, which is also the history of the hosts. So a large volume has larger batches.
const BATCHES: u64 = 128;
/// Size of one step of a copy. With larger ones the move is faster, but a guest waits longer behind them.
const STEP: u64 = 256 << 10;

/// After each step, the LUNs are left to the guests for as long as the step took, or for so many times as long if programs on this host use
/// the volume: the copy also needs the processors of this host.
const REST_FOR_GUESTS: u32 = 2;
/// On a LUN that does not answer for a while, a step takes longer.
const MAX_REST: Duration = Duration::from_millis(50);

/// Time limit for erasing a LUN that the volume has left.
const ERASE: Duration = Duration::from_secs(30);
/// Longer than the interval between two heartbeats.
const LAST_BEAT: Duration = Duration::from_secs(1);

/// Chunks that cannot be copied because the LUN does not read a part of them, with the error. They stay until everything else has moved, also
/// if this host has to begin again.
pub(crate) type Unreadable = Mutex<BTreeMap<usize, String>>;

/// A part of a chunk, or of the front, that has to be copied.
struct Part {
    chunk: Option<usize>,
    entry: Entry,
    blocks: Range<BlockNo>,
}

/// Whether a LUN cannot read some blocks.
fn is_read_error(error: &LunError) -> bool {
    matches!(error, LunError::Io { op: "read", .. })
}

/// Whether something is being filled, and nothing but these chunks.
fn has_only(map: &Map, unreadable: &BTreeMap<usize, String>) -> bool {
    let mut filling = (0..map.entries.len()).filter(|n| map.entries[*n].is_filling()).peekable();
    !map.front.is_filling() && filling.peek().is_some() && filling.all(|n| unreadable.contains_key(&n))
}

/// Number of copies at the same time. One alone would wait most of the time for a distant LUN, and several would leave a small machine no
/// processor for its guests.
fn copiers() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, 8)
}

/// Whether a LUN is known to all hosts and not used. With the lock `lock_names::shape`: the command that was to use it has ended early.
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
    pub(crate) fn map(&self) -> Result<Arc<Map>, String> {
        self.data.map().ok_or_else(|| "the volume has no map".into())
    }

    /// Moves until nothing is left to do.
    pub(crate) fn run(&self, unreadable: &Unreadable) -> Result<(), String> {
        let map = self.map()?;
        if has_unused_lun(&map) {
            let mut next = map.next();
            next.luns.iter_mut().filter(|l| l.state == LUN_KNOWN).for_each(|l| *l = LunEntry::new_zeroed());
            self.publish(&next, self.mount.host.inspect(|c, _, _| c.epoch()))?;
        }
        // what is being filled is tried again
        unreadable.lock().retain(|n, _| map.entries.get(*n).is_some_and(|entry| !entry.is_filling()));
        let (all, free) = self.volume.space();
        let batch = BATCH_MIB.max((all - free.min(all)) / SEGMENT_BLOCKS / BATCHES);
        loop {
            // before the wait: a host that fails after it is evicted by a later record
            let copied_at = self.mount.host.inspect(|c, _, _| c.epoch());
            self.wait_for_hosts(None)?;
            let mut map = self.map()?;
            let busy = self.copy_all(&map, unreadable)?;
            let is_stuck = has_only(&map, &unreadable.lock());
            if busy > 0 && !is_stuck {
                // when all hosts use an equal map, their earlier writes are over
                if !self.publish(&map.next(), copied_at)? {
                    continue;
                }
                self.wait_for_hosts(None)?;
                map = self.map()?;
            }
            // no host uses these any more
            let is_empty = |n: &usize| map.luns[*n].state == LUN_EMPTY;
            (0..map.luns.len()).filter(is_empty).filter_map(|n| self.mount.luns.get(n)).for_each(|lun| self.erase_left(lun, &map));
            // free segments are not copied, so they do not count
            let mut free = FreeSegments::new(self.volume);
            let mut used = |n| (0..map.chunk_blocks() / SEGMENT_BLOCKS).filter(|mib| free.has(map.address_in(n, *mib)) != Ok(true)).count();
            let mut weight = |n| if unreadable.lock().contains_key(&n) { None } else { Some(used(n) as u64) };
            let Some(next) = map.advanced_by(batch, &mut weight) else {
                if unreadable.lock().is_empty() {
                    return Ok(());
                }
                // only these are left
                unreadable.lock().clear();
                continue;
            };
            if is_stuck && !next.entries.iter().any(Entry::is_filling) {
                // The next attempt goes on here. To give them up and begin them again would be two records each time.
                let bad = unreadable.lock();
                return bad.iter().find(|(n, _)| map.entries[**n].is_filling()).map_or(Ok(()), |(_, error)| Err(error.clone()));
            }
            if next.luns.iter().any(|l| l.state == LUN_EMPTY) {
                // before the old LUN is erased, the others must say where the volume is
                self.write_labels(&next)?;
            }
            if !self.publish(&next, copied_at)? {
                tracing::info!("a host failed while chunks were being copied; copying them again");
                continue;
            }
            // they are not in the map any more
            for n in (0..map.luns.len()).filter(is_empty) {
                tell(self.mount, EVENT_LUN_LEFT, n as u64, &map.luns[n].name(), "a LUN has left the volume");
            }
        }
    }

    fn erase_left(&self, lun: Arc<HeldLun>, map: &Arc<Map>) {
        // a host that is about to join may send one more heartbeat to it
        std::thread::sleep(LAST_BEAT);
        self.mount.freezes.wait_until_inactive();
        let (volume, id) = (self.mount.volume_id, lun.id);
        // it may have another use by now
        let is_own = move |disk: &dyn Disk| {
            Ok(label(disk)?.is_some_and(|label| label.volume == volume && label.id().is_none_or(|found| found == id)))
        };
        self.erase(lun, map, ERASE, is_own);
    }

    /// Erases a LUN that the volume does not use any more, if it is still as `is_own` wants it. Its array may be switched off already, and then a
    /// request may never end.
    pub(crate) fn erase(
        &self,
        lun: Arc<HeldLun>,
        map: &Arc<Map>,
        limit: Duration,
        is_own: impl FnOnce(&dyn Disk) -> Result<bool, LunError> + Send + 'static,
    ) {
        let (sender, result) = channel();
        let (name, map, gate, volume) = (lun.spec.to_string(), Arc::clone(map), Arc::clone(self.mount.host.gate()), self.mount.volume_id);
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
        // longer than the limit: a request that is under way may still take effect when the kernel sends it by another path
        let (begun, mut erased) = (Instant::now(), None);
        while erased.is_none() && begun.elapsed() < 3 * limit && self.check().is_ok() {
            erased = result.recv_timeout(IDLE).ok();
        }
        if let Err(error) = erased.unwrap_or_else(|| Err("it does not answer".into())) {
            tracing::warn!(error, lun = name, "the volume does not use this LUN any more, but it could not be erased");
        }
    }

    /// Writes the labels of all LUNs that the volume uses.
    pub(crate) fn write_labels(&self, map: &Map) -> Result<(), String> {
        for n in map.used_luns() {
            let lun = self.data.lun(n).ok_or_else(|| format!("LUN {n} is not open on this host"))?;
            let _no_freeze = self.data.pin_for_write();
            write_label(&*lun.disk, self.mount.volume_id, map, Some(n)).map_err(|e| e.to_string())?;
        }
        Ok(())
    }

    /// Makes `next` the valid map, and waits until this host uses it. `false`: a host was evicted since record `copied_at`.
    pub(crate) fn publish(&self, next: &Map, copied_at: u64) -> Result<bool, String> {
        let mount = self.mount;
        let now = self.data.map();
        if now.as_ref().is_some_and(|now| !now.may_follow(next)) {
            return Err(format!("version {} of the map cannot follow the present one", next.version));
        }
        self.wait_for_hosts(None)?;
        // The record of a new map would break a freeze.
        mount.freezes.wait_until_inactive();
        let digest = write_map(&**self.data, mount.volume_id, &mount.sb, next).map_err(|e| format!("cannot write the map: {e}"))?;
        // a host that is about to join uses the front, and writes its heartbeats to all LUNs in use; it must read the map again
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
            // Not if this host only leaves: the record could be chosen later, when the next mover has written another map to the same place.
            if mount.host.gate().is_closed_forever() {
                propose(0);
                return Err(LEAVES.into());
            }
            if proposed.is_none_or(|at| now_ms() > at + REPEAT_MS) {
                proposed = Some(now_ms());
                propose(next.version);
            }
            std::thread::sleep(TICK);
        }
        while self.data.map().is_none_or(|map| map.version < next.version) {
            self.check()?;
            std::thread::sleep(TICK);
        }
        Ok(true)
    }

    /// Waits until all hosts use the valid map, and all failed ones are recovered. After `limit`, names the hosts that do not.
    pub(crate) fn wait_for_hosts(&self, limit: Option<Duration>) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            let late = self.mount.host.inspect(|c, _, _| [c.members_with_old_map(), c.failed_hosts()].concat());
            if late.is_empty() {
                return Ok(());
            }
            if limit.is_some_and(|limit| begun.elapsed() > limit) {
                return Err(format!("{} does not use the new map of the volume; see its log", late.join(", ")));
            }
            self.check()?;
            std::thread::sleep(TICK);
        }
    }

    /// Fails if this host must stop.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.mount.is_leaving() || self.mount.host.gate().is_closed_forever() {
            return Err(LEAVES.into());
        }
        Ok(())
    }

    /// Copies everything that is being filled, and makes it durable. Returns the number of busy blocks.
    fn copy_all(&self, map: &Map, unreadable: &Unreadable) -> Result<u64, String> {
        let parts = self.parts(map)?;
        let luns = {
            let mut open = self.mount.copying.lock();
            for place in parts.iter().flat_map(|part| part.entry.places()) {
                self.open(&mut open, usize::from(place.lun))?;
            }
            open.clone()
        };
        let copied = self.copy_parts(&luns, &parts, unreadable);
        // a late write could replace newer data after the next copy
        while !self.mount.copies_are_over() && !self.mount.host.gate().is_closed_forever() {
            std::thread::sleep(IDLE);
        }
        if self.mount.copies_are_over() {
            // after an error, these connections can be of no more use
            self.mount.copying.lock().clear();
        }
        copied
    }

    fn copy_parts(&self, luns: &BTreeMap<usize, Lun>, parts: &[Part], unreadable: &Unreadable) -> Result<u64, String> {
        let (next, busy) = (AtomicUsize::new(0), AtomicU64::new(0));
        let work = || -> Result<(), String> {
            while let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                if part.chunk.is_some_and(|n| unreadable.lock().contains_key(&n)) {
                    continue;
                }
                // an error ends the work of all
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
            lun.disk.flush().map_err(|e| format!("cannot flush {}: {e}", lun.disk.describe()))?;
        }
        Ok(busy.into_inner())
    }

    /// What has to be copied.
    fn parts(&self, map: &Map) -> Result<Vec<Part>, String> {
        let (mut free, mut parts) = (FreeSegments::new(self.volume), Vec::new());
        for (n, entry) in map.entries.iter().enumerate().filter(|(_, e)| e.is_filling()) {
            for mib in 0..map.chunk_blocks() / SEGMENT_BLOCKS {
                // all hosts write to both places by now, so what comes into a free segment later is in both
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

    /// Opens a LUN for copies. These connections are used for nothing else, so this host knows when its writes are over.
    fn open(&self, luns: &mut BTreeMap<usize, Lun>, n: usize) -> Result<(), String> {
        if let Vacant(new) = luns.entry(n) {
            let held = self.mount.luns.get(n).ok_or_else(|| format!("LUN {n} is not open on this host"))?;
            new.insert(self.connect(&held)?);
        }
        Ok(())
    }

    /// Opens connections whose writes do not wait for space.
    pub(crate) fn connect(&self, lun: &HeldLun) -> Result<Lun, String> {
        let member_id = self.mount.member_id.get().ok_or("this host is not a member yet")?;
        lun.open_impatient(&self.mount.options, *member_id, self.mount.host.gate()).map_err(|e| e.to_string())
    }

    /// Number of reads and writes of files by programs on this host.
    fn transfers(&self) -> u64 {
        let sum = |c: &Counters| [&c.fast, &c.buffered, &c.slow].iter().map(|n| n.load(Ordering::Relaxed)).sum();
        self.mount.fs().map_or(0, |fs| sum(&fs.counters))
    }

    /// Copies a part from its first to its second place. Returns the number of busy blocks.
    fn copy_part(&self, luns: &BTreeMap<usize, Lun>, part: &Part, unreadable: &Unreadable) -> Result<u64, String> {
        let Part { chunk, entry, blocks } = part;
        let (from, to) = (&luns[&usize::from(entry.first.lun)], &luns[&usize::from(entry.second.lun)]);
        let (mut at, mut busy, mut transfers) = (blocks.start, 0, self.transfers());
        while at < blocks.end {
            self.check()?;
            let len = ((blocks.end - at) * BLOCK_U64).min(STEP);
            let begun = Instant::now();
            match self.copy_step((&*from.disk, &*to.disk), part, at..at + len / BLOCK_U64) {
                Ok(more) => busy += more,
                Err(error) if error.is_no_space() => {
                    return Err(format!("{} has no space left; the move continues when space is available", to.disk.describe()));
                }
                Err(error) => {
                    let text = format!("cannot copy from {} to {}: {error}", from.disk.describe(), to.disk.describe());
                    let Some(n) = chunk.filter(|_| is_read_error(&error)) else { return Err(text) };
                    unreadable.lock().insert(n, text);
                    return Ok(busy);
                }
            }
            at += len / BLOCK_U64;
            // other hosts may have guests too
            let guests = std::mem::replace(&mut transfers, self.transfers()) != transfers;
            std::thread::sleep((begun.elapsed() * if guests { REST_FOR_GUESTS } else { 1 }).min(MAX_REST));
        }
        Ok(busy)
    }

    /// Copies some blocks. If the old LUN cannot read them, only those that are in use. Returns the number of busy blocks.
    fn copy_step(&self, (from, to): (&dyn Disk, &dyn Disk), part: &Part, blocks: Range<BlockNo>) -> Result<u64, LunError> {
        // The copy has its own connections, past the write barrier of a freeze.
        let _no_freeze = self.data.pin_for_write();
        let address = |place: Place, block: BlockNo| (u64::from(place.mib) << 20) + block * BLOCK_U64;
        // all hosts write to the front, also when the new LUN is thin and full
        let copy = if part.chunk.is_none() { copy_with_space } else { copy };
        let copy = |at: BlockNo, count: u64| {
            let (first, second) = (address(part.entry.first, at), address(part.entry.second, at));
            copy(from, first, to, second, (count * BLOCK_U64) as usize).map(|copied| copied.busy)
        };
        match copy(blocks.start, blocks.end - blocks.start) {
            Err(error) if is_read_error(&error) => {}
            copied => return copied,
        }
        let mut busy = 0;
        for block in blocks {
            // before the check: a host that uses the block from then on writes it to both places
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
            // in the front: the maps have more room than they need, and only this host writes there
            let (valid, room) = (Map::half(sb, map.version), sb.map_start..sb.map_start + sb.map_blocks);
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
    groups: BTreeMap<u64, Vec<(bool, bool)>>,
}

impl<'m> FreeSegments<'m> {
    fn new(volume: &'m Volume) -> Self {
        Self { volume, groups: BTreeMap::new() }
    }

    /// Whether the segment at `address` is free.
    fn has(&mut self, address: BlockNo) -> Result<bool, String> {
        let sb = self.volume.sb();
        let Some(ag) = sb.ag_of(address) else { return Ok(false) };
        let segments = match self.groups.entry(ag) {
            // the headers on the LUN are some seconds old
            Vacant(new) => new.insert(self.volume.run(|tx| alloc::segments(tx, ag)).map_err(|e| e.to_string())?),
            Occupied(known) => known.into_mut(),
        };
        Ok(segments.get(((address - sb.ag_region(ag).0) / SEGMENT_BLOCKS) as usize).is_some_and(|s| s.0))
    }
}

//! A volume over two LUNs, whose chunks move from one to the other and back while the guests work.
//!
//! Production code: the map, its translation and the copy (`luna_format::map`, `luna_lun::span`), the records that make a map valid, the
//! announcements in the heartbeats, and the lock that allows one host at a time to move chunks. Simulated: how a host follows the map and
//! moves chunks (`node/src/luns/{map,mover}.rs`). The front does not move here, because the cluster's blocks have a simulation of their own.
//!
//! Both LUNs are in one medium, the second one at another address.

use super::direct_disk::DirectDisk;
use super::host_fs::HostFs;
use super::maps::{HostLuns, Luns, MapView};
use super::report::JobReport;
use super::runtime::{SimRuntime, wait};
use super::sim_disk::{Queue, SimDisk};
use super::state::Files;
use super::{SIZE, VOLUME};
use crate::Broken;
use crate::world::World;
use crate::world::event::{Fallible, HostEvent};
use luna_cluster::{Input, KnownSize};
use luna_dlm::{Mode, Threads};
use luna_format::BLOCK_U64;
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::cluster::MAP_LEVEL;
use luna_format::map::{LAST_COPY_BLOCK, LUN_LEAVING, LUN_USED, LunEntry, Map, name_field};
use luna_fs::Fs;
use luna_fs::metadata::{alloc, lock_names};
use luna_lun::span::{Span, copy};
use luna_lun::{DataQueue, Disk, Durability, Geometry, InlineQueue, Lun, ReadDone, Result, WriteDone};
use luna_node::cluster::router::RouterInput;
use luna_node::takeover;
use parking_lot::Mutex;
use std::sync::Arc;

/// Address of the second LUN in the medium.
const SECOND: u64 = 1 << 40;
/// Interval at which a host looks for a new map, in ms.
const FOLLOW: u64 = 10;
/// Chunks that move together.
const BATCH: usize = 12;

/// A LUN at another address of the medium.
struct Shifted<T>(T, u64);

impl Disk for Shifted<Arc<dyn Disk>> {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn describe(&self) -> String {
        format!("second {}", self.0.describe())
    }

    fn is_quick(&self, durability: Durability) -> bool {
        self.0.is_quick(durability)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.0.read_at(buf, offset + self.1)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.0.write_at(buf, offset + self.1, durability)
    }

    fn flush(&self) -> Result<()> {
        self.0.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.0.discard(offset + self.1, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.0.write_zeroes(offset + self.1, len)
    }
}

impl DataQueue for Shifted<Arc<dyn DataQueue>> {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        self.0.read(offset + self.1, len, done);
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        self.0.write(offset + self.1, data, durability, done);
    }

    fn flush(&self, done: WriteDone) {
        self.0.flush(done);
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn send_buffered(&self) {}
}

fn both_luns(disk: &Arc<dyn Disk>, queue: &Arc<dyn DataQueue>) -> Vec<Option<Lun>> {
    let first = Lun { disk: Arc::clone(disk), queue: Arc::clone(queue), reservation: None };
    let second =
        Lun { disk: Arc::new(Shifted(Arc::clone(disk), SECOND)), queue: Arc::new(Shifted(Arc::clone(queue), SECOND)), reservation: None };
    vec![Some(first), Some(second)]
}

fn span_of(map: Option<Arc<Map>>, luns: Vec<Option<Lun>>) -> Arc<Span> {
    let span = match map {
        Some(map) => Span::new(map, luns),
        None => {
            let [first, second] = luns.try_into().unwrap_or_else(|_| unreachable!("there are two LUNs"));
            let span = Span::of_one(first.expect("open"));
            span.set_lun(1, second);
            span
        }
    };
    span.wait_by(wait);
    span
}

impl Files {
    /// The volume is on two LUNs from now on.
    pub(crate) fn use_two_luns(&mut self) {
        self.medium.lock().has_map = true;
        self.luns = Some(Luns { valid: 0, maps: Arc::default() });
    }

    /// The whole volume, without a host.
    pub(crate) fn whole_disk(&self) -> Arc<dyn Disk> {
        let disk: Arc<dyn Disk> = Arc::new(DirectDisk(Arc::clone(&self.medium), SIZE));
        let Some(map) = self.luns.as_ref().and_then(Luns::valid_map) else { return disk };
        let queue: Arc<dyn DataQueue> = Arc::new(InlineQueue::new(Arc::clone(&disk)));
        span_of(Some(map), both_luns(&disk, &queue))
    }
}

impl World {
    /// The volume as host `i` sees it. `None`: it is on one LUN.
    pub(crate) fn fs_span(&mut self, i: usize) -> Option<Arc<Span>> {
        let map = self.fs.as_ref()?.luns.as_ref()?.valid_map();
        let s = self.host_fs(i)?;
        if s.luns.is_none() {
            let (disk, runtime) = (Arc::clone(&s.disk), Arc::clone(&s.runtime));
            let whole: Arc<dyn Disk> = Arc::clone(&disk) as _;
            let queue: Arc<dyn DataQueue> =
                if disk.overlaps() { Arc::new(Queue { disk, runtime }) } else { Arc::new(InlineQueue::new(Arc::clone(&whole))) };
            let span = span_of(map, both_luns(&whole, &queue));
            s.luns = Some(HostLuns { span, state: Arc::default(), announced: 0, moves: false });
            self.later(1, i, HostEvent::FsMap);
        }
        self.fs_view_map(i);
        self.host_fs(i)?.luns.as_ref().map(|luns| Arc::clone(&luns.span))
    }

    /// Host `i` has read the newest record. The next one that starts reads it too.
    pub(crate) fn fs_note_valid_map(&mut self, i: usize) {
        let version = self.hosts[i].process.as_ref().map_or(0, |p| p.router.cluster().map().version);
        if let Some(all) = self.fs.as_mut().and_then(|f| f.luns.as_mut()) {
            all.valid = all.valid.max(version);
        }
    }

    /// Copies what the records and heartbeats say to where the stacks of host `i` find it.
    fn fs_view_map(&mut self, i: usize) {
        let Some(p) = &self.hosts[i].process else { return };
        let (c, Some(s)) = (p.router.cluster(), &p.host_fs) else { return };
        let Some(luns) = &s.luns else { return };
        let (map, late, failed) = (c.map(), c.members_with_old_map(), c.failed_hosts());
        *luns.state.lock() = MapView {
            valid: map.version,
            last_evict: map.last_evict,
            epoch: c.epoch(),
            level: c.settings().level,
            has_late_member: takeover::has_late_member(c),
            has_failed_host: !late.is_empty() || !failed.is_empty(),
        };
        self.fs_note_valid_map(i);
    }

    /// Host `i` uses the valid map, announces it, and sometimes begins to move chunks.
    pub(crate) fn fs_follow_map(&mut self, i: usize) -> Fallible {
        self.fs_view_map(i);
        let (moves, broken) = (self.rng.u8(0..20) == 0 && !self.ending, self.setup.broken);
        let Some(f) = &mut self.fs else { return Ok(()) };
        let Some(all) = &f.luns else { return Ok(()) };
        let maps = Arc::clone(&all.maps);
        let Some(HostFs { luns: Some(luns), fs, runtime, disk, .. }) = self.hosts[i].process.as_mut().and_then(|p| p.host_fs.as_mut())
        else {
            return Ok(());
        };
        let (valid, now) = (luns.state.lock().valid, luns.span.map());
        let version = now.as_ref().map_or(0, |map| map.version);
        if valid > version {
            let next = maps.lock().get(version as usize).cloned().ok_or("LUNs: a valid map is missing")?;
            let next = if broken == Some(Broken::WritesToOnePlace) { without_second_places(&next) } else { next };
            if broken.is_none() && now.is_some_and(|now| !now.may_follow(&next)) || valid > version + 1 {
                return Err(format!("LUNs: host {i} uses map {version}, and map {valid} is valid"));
            }
            f.stats.maps = f.stats.maps.max(valid);
            luns.span.adopt(next);
        } else if luns.announced < version && luns.span.is_settled() {
            luns.announced = version;
            let known = KnownSize { map: version as u32, luns: 3, ..KnownSize::default() };
            self.later(1, i, HostEvent::Input(Box::new(RouterInput::Cluster(Input::KnownSize(known)))));
        } else if let (Some(fs), true, false) = (fs.clone(), moves, luns.moves) {
            luns.moves = true;
            let mover = Mover {
                fs,
                runtime: Arc::clone(runtime),
                disk: Arc::clone(disk),
                span: Arc::clone(&luns.span),
                state: Arc::clone(&luns.state),
                maps,
                broken,
            };
            self.fs_begin(
                i,
                Box::new(move || {
                    let _ = mover.run();
                }),
            )?;
        }
        self.later(FOLLOW, i, HostEvent::FsMap);
        self.fs_pump(i, true)
    }
}

/// A host that moves chunks. Ends with an error when the host is evicted.
struct Mover {
    fs: Arc<Fs>,
    runtime: Arc<SimRuntime>,
    disk: Arc<SimDisk>,
    span: Arc<Span>,
    state: Arc<Mutex<MapView>>,
    maps: Arc<Mutex<Vec<Arc<Map>>>>,
    broken: Option<Broken>,
}

impl Mover {
    fn is_over(&self) -> bool {
        self.runtime.leaving.load(std::sync::atomic::Ordering::Relaxed) || self.disk.closed.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Waits for `ready`. `None`: the host must stop.
    fn wait(&self, ready: impl Fn(&MapView) -> bool) -> Option<()> {
        self.runtime.wait(&|| self.is_over() || ready(&self.state.lock()));
        (!self.is_over()).then_some(())
    }

    fn run(&self) -> Option<()> {
        let locks = &self.fs.volume.locks;
        let _only = locks.hold(&lock_names::shape(), Mode::Ex).ok()?;
        if self.state.lock().level < MAP_LEVEL {
            let set = Input::Set { key: "level", value: MAP_LEVEL };
            self.runtime.report(JobReport::Input(Box::new(RouterInput::Cluster(set))));
            self.wait(|s| s.level >= MAP_LEVEL)?;
        }
        // the map that follows a copy of busy blocks, and the record before that copy
        let mut settling = (0, 0);
        for _ in 0..40 {
            let mut copied_at = self.state.lock().epoch;
            self.wait(|s| !s.has_failed_host)?;
            let version = self.state.lock().valid;
            self.runtime.wait(&|| self.is_over() || self.span.map().map_or(0, |map| map.version) >= version);
            let map = version.checked_sub(1).and_then(|n| self.maps.lock().get(n as usize).cloned());
            let settled = std::mem::take(&mut settling);
            let next = match map {
                None => self.first()?,
                Some(map) if settled.0 != map.version && self.copy(&map)? > 0 => {
                    settling = (map.version + 1, copied_at);
                    map.next()
                }
                Some(map) => {
                    if settled.0 == map.version {
                        copied_at = settled.1;
                    }
                    map.advanced(BATCH).filter(|next| next.front == map.front && next.luns == map.luns).unwrap_or_else(|| turned_back(&map))
                }
            };
            let (version, digest) = (next.version, [next.version as u8; 16]);
            let mut maps = self.maps.lock();
            maps.truncate(version as usize - 1);
            maps.push(Arc::new(next));
            drop(maps);
            let set = Input::SetMap { version, copied_at, digest, moves_front: false };
            self.runtime.report(JobReport::Input(Box::new(RouterInput::Cluster(set))));
            self.wait(|s| s.valid >= version || s.last_evict > copied_at)?;
        }
        // Like the real mover, this keeps the lock until all hosts use the last map. The next one would otherwise replace that map.
        self.wait(|s| !s.has_failed_host)
    }

    fn first(&self) -> Option<Map> {
        let sb = self.fs.volume.sb();
        let mut map = Map::of_one_lun(&sb, "first");
        let last = sb.seal(VOLUME, sb.total_blocks - 1, 1);
        self.span.write_at(&last.0, LAST_COPY_BLOCK * BLOCK_U64, Durability::Fua).ok()?;
        map.luns[1] = LunEntry { id: [9; 16], blocks: SIZE / BLOCK_U64, state: LUN_USED, into: 0, since: 0, name: name_field("second") };
        Some(map)
    }

    /// Returns the number of busy blocks.
    fn copy(&self, map: &Map) -> Option<u64> {
        let (mut count, mut busy) = (0, 0);
        let volume = &self.fs.volume;
        for (n, entry) in map.entries.iter().enumerate().filter(|(_, e)| e.is_filling()) {
            let (from, to) = (self.span.lun(usize::from(entry.first.lun))?, self.span.lun(usize::from(entry.second.lun))?);
            for mib in 0..map.chunk_blocks() / SEGMENT_BLOCKS {
                let address = map.address_in(n, mib);
                if let Some(ag) = volume.sb().ag_of(address) {
                    let segments = volume.run(|tx| alloc::segments(tx, ag)).ok()?;
                    if segments[((address - volume.sb().ag_region(ag).0) / SEGMENT_BLOCKS) as usize].is_free {
                        continue;
                    }
                }
                let at = |place: luna_format::map::Place| (u64::from(place.mib) + mib) << 20;
                if self.broken == Some(Broken::CopiesWithoutACheck) {
                    let mut bytes = vec![0; 1 << 20];
                    from.disk.read_at(&mut bytes, at(entry.first)).ok()?;
                    to.disk.write_at(&bytes, at(entry.second), Durability::Plain).ok()?;
                } else {
                    busy += copy(&*from.disk, at(entry.first), &*to.disk, at(entry.second), 1 << 20).ok()?.busy;
                }
                count += 1;
            }
            to.disk.flush().ok()?;
        }
        self.runtime.report(JobReport::Copied(count));
        Some(busy)
    }
}

/// For a disabled rule.
fn without_second_places(map: &Map) -> Arc<Map> {
    let mut map = map.clone();
    map.entries.iter_mut().for_each(|entry| entry.second = luna_format::map::Place::default());
    Arc::new(map)
}

/// Everything is on one LUN: moves back to the other one.
fn turned_back(map: &Map) -> Map {
    let mut next = map.next();
    let to = usize::from(map.chunks_on(1) == 0);
    (next.luns[to].state, next.luns[1 - to].state) = (LUN_USED, LUN_LEAVING);
    next
}

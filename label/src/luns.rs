//! Finds all LUNs of a volume, and reads and writes its map (`luna_format::map`).
//!
//! Each LUN of a volume with a map has a label with its identity. A LUN is accepted by this identity, never by its path, because paths can
//! change with each start of a machine. The labels also say where the other LUNs were. That is only a hint: the newest membership record
//! decides which map is valid.
//!
//! An array can copy a LUN, and the copy has the same label. So [`find`] takes either originals or copies ([`crate::identity`]), never both.
//! Where the devices do not show which they are, it rejects two devices with one identity, and a LUN that is older or newer than the others:
//! each host writes its heartbeats to all LUNs, to the one with the front last.

use crate::head::erase_backup_gpt;
use crate::heartbeats::read as beats;
use crate::identity::{self, Mismatch, Origin};
use crate::superblock::{SuperblockError, erase_old_superblocks, newest_superblock};
use luna_format::cluster::{self, BEAT_FREE, Beat, MapState, Record, digest};
use luna_format::identity::{IDENTITY_BLOCK, VolumeLun};
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK, LAST_COPY_BLOCK, Label, LunEntry, MAX_LUNS, Map, is_lun};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, VolumeId, mbr};
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, Lun, LunError, LunSpec, OpenOptions, bad_blocks, device};
use luna_sys::threads::finish_all_within;
use std::cmp::Ordering;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Time limit for reading the labels of all devices. A device without a working path never replies.
const SEARCH: Duration = Duration::from_secs(3);
/// The heartbeats of a host on two LUNs can differ by those that were in flight when it failed. If they differ by more, one LUN is old.
pub const IN_FLIGHT: u64 = 50;
/// How long to wait for the next heartbeat of a live host.
const NEXT_BEAT: Duration = Duration::from_secs(1);

/// Blocks that one request clears on a LUN that the volume has left, or reads to find out whether it was used.
const ERASED_AT_ONCE: u64 = 256;

/// Why the LUNs of a volume were not found.
#[derive(Debug, thiserror::Error)]
pub enum LunsError {
    /// The volume is elsewhere now.
    #[error("{lun}: the volume has left this LUN and moved to {now}; use a LUN that 'luna volume status' lists on another host")]
    Left {
        /// Name of the LUN.
        lun: String,
        /// Where it is.
        now: String,
    },
    /// LUNs are missing.
    #[error("the volume is on {count} LUNs, and this host does not find {missing}; connect the LUN, or give mount or fsck '-o lun=PATH'")]
    Missing {
        /// Number of LUNs.
        count: usize,
        /// The missing ones: number, size, and where each was seen last.
        missing: String,
    },
    /// Two devices have the same label.
    #[error("{0} have the same content: all but one are copies, made by the array; hide the copies, or give mount or fsck '-o lun=PATH'")]
    Twice(String),
    /// Some LUNs are copies, and others are originals.
    #[error(
        "{copy} is a copy ({mismatch}), whereas {original} is an original; connect the missing LUN, or give mount or fsck '-o lun=PATH'; \
         if the copy replaces its original, run 'luna resignature --original LUN' with all LUNs of the volume"
    )]
    Mixed {
        /// Name of a copy.
        copy: String,
        /// Why it is one.
        mismatch: Mismatch,
        /// Name of an original.
        original: String,
    },
    /// A LUN has another age than the others.
    #[error("{lun} is {age} than the other LUNs of the volume: it is a copy, or was restored; the volume cannot be used with it")]
    Age {
        /// Name of the LUN.
        lun: String,
        /// `older` or `newer`.
        age: &'static str,
    },
    /// This host sees a LUN smaller than the others do.
    #[error("{lun} has {have} bytes on this host, and the volume uses {want}; rescan it on this host, or restore its original size")]
    Small {
        /// Name of the LUN.
        lun: String,
        /// Bytes that the volume uses.
        want: u64,
        /// Bytes that this host sees.
        have: u64,
    },
    /// The address has another LUN than a moment ago.
    #[error("{0}: the server has another LUN at this address")]
    Other(String),
    /// The volume has a map, and neither copy of the label is readable.
    #[error("{0} belongs to a volume over several LUNs, but its label is damaged; run `luna fsck -n` to see what can be recovered")]
    Label(String),
    /// No valid map was found.
    #[error("the map of the volume is damaged: {0}; run `luna fsck -n` to see what can be recovered")]
    Damaged(#[from] CheckError),
    /// The membership log, which names the map, is not usable.
    #[error("the membership log of the volume cannot be used: {0}")]
    Log(CheckError),
    /// The superblock is not usable.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// A request failed.
    #[error(transparent)]
    Lun(#[from] LunError),
}

/// The LUNs of a volume.
#[derive(Clone, Debug)]
pub struct VolumeLuns {
    /// The valid map; `None` if the volume is on one LUN and never was on others.
    pub map: Option<Arc<Map>>,
    /// The addresses of the LUNs, by number.
    pub specs: Vec<Option<LunSpec>>,
}

/// The label of a LUN; `None` if it has none.
pub fn label(disk: &dyn Disk) -> Result<Option<Label>, LunError> {
    if disk.geometry().size_bytes <= LABEL_BLOCK * BLOCK_U64 {
        return Ok(None);
    }
    let first = bad_blocks::read_block(disk, LABEL_BLOCK)?;
    if let Some(label) = Label::read(&first) {
        return Ok(Some(label));
    }
    let copy = bad_blocks::read_block(disk, LABEL_COPY_BLOCK)?;
    // Only a volume without a map is known to need no label.
    if first.is_unreadable() && copy.is_unreadable() && !newest_superblock(disk).is_ok_and(|(.., sb)| !sb.has_map()) {
        return Err(bad_blocks::error_at(LABEL_BLOCK));
    }
    Ok(Label::read(&copy))
}

/// Whether new connections can recognize this LUN by its first blocks ([`is_lun`]). Not if they are damaged, and copies of them say which LUN it
/// is.
pub fn is_recognizable(spec: &LunSpec, volume: VolumeId, id: [u8; 16]) -> Result<bool, LunsError> {
    let disk = open(spec)?;
    let block = |at| read(&*disk, at, 1).ok().and_then(|mut all| all.pop());
    if is_lun(block(0).as_ref(), block(LABEL_BLOCK).as_ref(), volume, id) {
        return Ok(true);
    }
    let is_right = match label(&*disk)? {
        Some(label) => label.id() == Some(id),
        None => newest_superblock(&*disk)?.0 == volume,
    };
    if is_right { Ok(false) } else { Err(LunsError::Other(spec.to_string())) }
}

/// Opens one LUN to read what is on it.
pub fn open(spec: &LunSpec) -> Result<Arc<dyn Disk>, LunError> {
    let options = OpenOptions { read_only: true, connections: 1, reconnect: Duration::from_secs(5), ..OpenOptions::default() };
    Ok(luna_lun::open(spec, &options)?.disk)
}

/// Finds all LUNs of the volume on `first`. `more` are addresses that the user has given for the others.
pub fn find(first: &LunSpec, more: &[LunSpec]) -> Result<VolumeLuns, LunsError> {
    reject_mixed(find_with(first, more, true)?)
}

/// Like [`find`], but opens no LUN other than `first` and `more`. For a copy of a volume, whose labels lead to the LUNs of the original.
pub fn find_named(first: &LunSpec, more: &[LunSpec]) -> Result<VolumeLuns, LunsError> {
    reject_mixed(find_with(first, more, false)?)
}

fn reject_mixed(found: VolumeLuns) -> Result<VolumeLuns, LunsError> {
    if found.map.is_none() {
        return Ok(found);
    }
    let origins: Vec<(&LunSpec, Origin)> = found.specs.iter().flatten().map(|spec| (spec, origin(spec))).collect();
    let original = origins.iter().find(|(_, origin)| *origin == Origin::Original);
    if let (Some((copy, Origin::Copy(mismatch))), Some((original, _))) = (origins.iter().find(|(_, origin)| origin.is_copy()), original) {
        return Err(LunsError::Mixed { copy: copy.to_string(), mismatch: mismatch.clone(), original: original.to_string() });
    }
    Ok(found)
}

/// Judges a LUN that has a label.
fn origin(spec: &LunSpec) -> Origin {
    let found = identity::of_device(spec);
    let judge = || {
        let disk = open(spec).ok()?;
        let label = label(&*disk).ok()??;
        Some(identity::origin(&*disk, VolumeLun { volume: label.volume, lun_id: label.id()? }, &found))
    };
    if found.is_empty() { Origin::Unknown } else { judge().unwrap_or(Origin::Unknown) }
}

/// Like [`find`], but accepts copies together with originals, if they have the same age.
pub fn find_even_if_mixed(first: &LunSpec, more: &[LunSpec]) -> Result<VolumeLuns, LunsError> {
    find_with(first, more, true)
}

fn find_with(first: &LunSpec, more: &[LunSpec], may_search: bool) -> Result<VolumeLuns, LunsError> {
    let disk = open(first)?;
    let Some(label) = label(&*disk)? else {
        if let Ok((id, _, sb)) = newest_superblock(&*disk)
            && sb.has_map()
            && newest_record(&*disk, id, &sb)?.is_none_or(|record| record.map.version > 0)
        {
            // it would be taken for the whole volume, and everything for damaged
            return Err(LunsError::Label(first.to_string()));
        }
        return Ok(VolumeLuns { map: None, specs: vec![Some(first.clone())] });
    };
    let mut search = Search { first: Some(first.clone()), more, may_search, devices: None };
    let Some(map) = valid_map(&mut search, first, disk, label)? else {
        return Ok(VolumeLuns { map: None, specs: vec![Some(first.clone())] });
    };
    let mut specs = vec![None; MAX_LUNS];
    let mut missing = Vec::new();
    for n in map.used_luns() {
        let entry = &map.luns[n];
        specs[n] = search.lun(entry)?;
        match &specs[n] {
            None => missing.push(format!("LUN {n} ({} GiB, last seen as {})", entry.blocks >> 18, entry.name())),
            Some(spec) => {
                let have = open(spec)?.refresh_size(false, 0)?;
                if have < entry.blocks * BLOCK_U64 {
                    return Err(LunsError::Small { lun: spec.to_string(), want: entry.blocks * BLOCK_U64, have });
                }
            }
        }
    }
    if !missing.is_empty() {
        let count = specs.iter().flatten().count() + missing.len();
        return Err(LunsError::Missing { count, missing: missing.join(" and ") });
    }
    let me = VolumeLuns { map: Some(Arc::new(map)), specs };
    me.check_age()?;
    Ok(me)
}

/// Reads the map on each LUN that may have the front, and returns the one that the newest record names. `None`: the volume has no map yet.
///
/// While the front moves, a host may fail when a record is on one of its two places only. The other one then still names the map before.
fn valid_map(search: &mut Search<'_>, first: &LunSpec, disk: Arc<dyn Disk>, found: Label) -> Result<Option<Map>, LunsError> {
    let mut best: Option<(u64, Map)> = None;
    let mut missing: Vec<LunEntry> = Vec::new();
    let mut failed: Vec<([u8; 16], LunsError)> = Vec::new();
    let mut seen: Vec<[u8; 16]> = found.id().into_iter().collect();
    // a LUN that the volume has left still says where it went
    let mut next: Vec<LunEntry> = vec![found.luns[found.front]];
    let mut disks = vec![disk];
    loop {
        for disk in disks.drain(..) {
            match read_valid(&*disk) {
                Ok(Some((index, _, map))) if best.as_ref().is_none_or(|b| b.0 < index) => {
                    next.extend(map.front.places().map(|p| map.luns[usize::from(p.lun)]));
                    best = Some((index, map));
                }
                Ok(_) => {}
                // a LUN that the volume has left has nothing but its label
                Err(error) => failed.extend(label(&*disk)?.and_then(|label| label.id()).map(|id| (id, error))),
            }
        }
        let Some(entry) = next.pop() else { break };
        if seen.contains(&entry.id) {
            continue;
        }
        seen.push(entry.id);
        match search.lun(&entry)? {
            Some(spec) => disks.push(open(&spec)?),
            None => missing.push(entry),
        }
    }
    // Without the map on the LUN that is read, an older one could be taken for the valid one, or the volume for one that has none.
    let front = best.as_ref().map(|(_, map)| map.luns[usize::from(map.front.first.lun)].id);
    if let Some(at) = failed.iter().position(|(id, _)| front.map_or(missing.is_empty(), |front| front == *id)) {
        return Err(failed.swap_remove(at).1);
    }
    match (best, missing.pop()) {
        // without the LUN that is read, the newest record is unknown
        (Some((_, map)), lost) if lost.iter().chain(&missing).all(|l| map.luns[usize::from(map.front.first.lun)].id != l.id) => {
            Ok(Some(map))
        }
        (_, Some(lost)) if found.number.is_none() => Err(LunsError::Left { lun: first.to_string(), now: lost.name() }),
        (_, Some(lost)) => Err(LunsError::Missing { count: found.luns.iter().filter(|l| l.state != 0).count(), missing: lost.name() }),
        (_, None) => Ok(None),
    }
}

/// The address of this LUN on this machine. `more` are addresses to try first.
pub fn locate(entry: &LunEntry, more: &[LunSpec]) -> Result<Option<LunSpec>, LunsError> {
    Search { first: None, more, may_search: true, devices: None }.lun(entry)
}

/// Reads the newest record and the map that it names; also returns the index of the record. `disk`: a LUN with the front, or the whole volume.
/// `None`: the volume has no map.
pub fn read_valid(disk: &dyn Disk) -> Result<Option<(u64, Superblock, Map)>, LunsError> {
    let (id, _, sb) = newest_superblock(disk)?;
    let mut last = None;
    // a running host may write the half that is read
    for _ in 0..10 {
        let Some(record) = newest_record(disk, id, &sb)?.filter(|r| r.map.version > 0) else { return Ok(None) };
        match read_map(disk, id, &sb, &record.map) {
            Ok(map) => return Ok(Some((record.index, sb, map))),
            Err(LunsError::Damaged(e)) => last = Some(e),
            Err(e) => return Err(e),
        }
    }
    Err(last.map_or(LunsError::Twice(String::new()), LunsError::Damaged))
}

/// Reads the map that a record names.
pub fn read_map(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, state: &MapState) -> Result<Map, LunsError> {
    let start = Map::half(sb, state.version);
    let count = Map::count_blocks(&read(disk, start, 1)?[0], volume, sb, state.version)?;
    let blocks = read(disk, start, count)?;
    if digest(&blocks) != state.digest {
        return Err(CheckError::Field { block: start, what: "digest of the map", found: state.version }.into());
    }
    Ok(Map::decode(&blocks, volume, sb, state.version)?)
}

/// Writes the map to its half, durable, and returns its digest. It becomes valid when a record names it.
pub fn write_map(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, map: &Map) -> Result<[u8; 16], LunError> {
    let blocks = map.encode(volume, sb);
    let bufs: Vec<&[u8]> = blocks.iter().map(|b| &b.0[..]).collect();
    for (n, part) in bufs.chunks(256).enumerate() {
        disk.write_vectored_at(part, (Map::half(sb, map.version) + 256 * n as u64) * BLOCK_U64, Durability::Plain)?;
    }
    disk.flush()?;
    Ok(digest(&blocks))
}

fn read(disk: &dyn Disk, start: BlockNo, count: u64) -> Result<Vec<Block>, LunError> {
    let mut bytes = vec![0; (count * BLOCK_U64) as usize];
    disk.read_at(&mut bytes, start * BLOCK_U64)?;
    Ok(bytes.as_chunks().0.iter().copied().map(Block).collect())
}

fn newest_record(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Option<Record>, LunsError> {
    cluster::newest_record(&bad_blocks::read_blocks(disk, sb.log_start, sb.log_blocks)?, volume, sb).map_err(LunsError::Log)
}

/// Whether this LUN has a superblock, but no membership record.
pub fn is_log_empty(lun: &dyn Disk) -> Result<bool, LunsError> {
    let Ok((volume, _, sb)) = newest_superblock(lun) else { return Ok(false) };
    Ok(newest_record(lun, volume, &sb)?.is_none())
}

/// Whether the volume on this LUN is as `mkfs` has made it. Each host that mounts it leaves a heartbeat block in the front.
pub fn was_never_mounted(lun: &dyn Disk, sb: &Superblock) -> Result<bool, LunError> {
    // `mkfs` stores the settings of the volume in the first record of the membership log.
    let first_record = sb.log_start + 1;
    is_front_empty(lun, sb, &[IDENTITY_BLOCK, first_record])
}

/// Whether all blocks of the front are zero, but the superblock and these.
fn is_front_empty(lun: &dyn Disk, sb: &Superblock, but: &[BlockNo]) -> Result<bool, LunError> {
    for start in (1..sb.copy_block).step_by(ERASED_AT_ONCE as usize) {
        let blocks = read(lun, start, ERASED_AT_ONCE.min(sb.copy_block - start))?;
        if (start..).zip(&blocks).any(|(at, block)| !block.is_zero() && !but.contains(&at)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Prepares a LUN for a volume: clears the front and writes the label. Nothing on it is kept. [`finish`] makes it a LUN that others recognise.
pub fn prepare(lun: &dyn Disk, volume: VolumeId, map: &Map, number: usize) -> Result<(), LunError> {
    // at first, and never cleared: another volume that is about to take this LUN must find it
    write_label(lun, volume, map, Some(number))?;
    // one of an earlier volume at the end of the LUN would speak for what is written there later
    erase_old_superblocks(lun, &[])?;
    for blocks in front_without_label(map) {
        lun.write_zeroes(blocks.start * BLOCK_U64, (blocks.end - blocks.start) * BLOCK_U64)?;
    }
    // heartbeats are written to all LUNs of the volume, also when this one is thin and full
    lun.allocate((LABEL_BLOCK + 1) * BLOCK_U64, u64::from(luna_format::MAX_SLOTS) * BLOCK_U64)?;
    lun.flush()
}

/// Writes the superblock to a prepared LUN, so that other programs, and `luna mkfs`, recognise it. The other LUNs of the volume must have labels:
/// otherwise a host that looks for the volume takes one of them for a copy.
pub fn finish(lun: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<(), LunError> {
    erase_backup_gpt(lun)?;
    lun.write_at(&mbr::added_to(sb).seal(volume, 0, 1).0, 0, Durability::Plain)?;
    lun.flush()
}

/// Whether the LUN is still as [`prepare`] has left it for this LUN of the volume. The volume writes nothing to it before it uses it, so a host
/// that mounts what was there before is noticed.
pub fn is_prepared(lun: &dyn Disk, volume: VolumeId, sb: &Superblock, id: [u8; 16]) -> Result<bool, LunError> {
    let first = &read(lun, 0, 1)?[0];
    Ok((first.is_zero() || first.header().volume == volume)
        && label(lun)?.and_then(|label| label.id()) == Some(id)
        && is_front_empty(lun, sb, &[IDENTITY_BLOCK, LABEL_COPY_BLOCK, LABEL_BLOCK])?)
}

/// Writes the label of a LUN; `None`: the volume has left it, and everything else in its front is erased.
pub fn write_label(lun: &dyn Disk, volume: VolumeId, map: &Map, number: Option<usize>) -> Result<(), LunError> {
    for block in [LABEL_COPY_BLOCK, LABEL_BLOCK] {
        lun.write_at(&map.label(volume, number).0, block * BLOCK_U64, Durability::Fua)?;
    }
    if number.is_none() {
        // in parts: the caller may have a time limit
        for blocks in front_without_label(map) {
            for start in blocks.clone().step_by(ERASED_AT_ONCE as usize) {
                lun.write_zeroes(start * BLOCK_U64, (blocks.end - start).min(ERASED_AT_ONCE) * BLOCK_U64)?;
            }
        }
    }
    lun.flush()
}

/// The blocks before the chunks that are the same wherever the front is.
pub fn front_without_label(map: &Map) -> impl Iterator<Item = Range<BlockNo>> + use<> {
    [0..LABEL_COPY_BLOCK, LAST_COPY_BLOCK..LABEL_BLOCK, LABEL_BLOCK + 1..map.start].into_iter()
}

/// The blocks that move with the front. Like its label, the device record stays on each LUN.
pub fn moving_front(map: &Map) -> impl Iterator<Item = Range<BlockNo>> + use<> {
    let around = |blocks: Range<BlockNo>| [blocks.start..blocks.end.min(IDENTITY_BLOCK), blocks.start.max(IDENTITY_BLOCK + 1)..blocks.end];
    front_without_label(map).flat_map(around).filter(|blocks| !blocks.is_empty())
}

impl VolumeLuns {
    /// The volume as one disk. `open` opens a LUN.
    pub fn span<E>(&self, open: &mut dyn FnMut(usize, &LunSpec) -> Result<Lun, E>) -> Result<Arc<Span>, E> {
        let one = |(n, spec): (usize, &Option<LunSpec>)| spec.as_ref().map(|spec| open(n, spec)).transpose();
        let luns = self.specs.iter().enumerate().map(one).collect::<Result<Vec<_>, E>>()?;
        Ok(match &self.map {
            Some(map) => Span::new(Arc::clone(map), luns),
            None => Span::of_one(luns.into_iter().flatten().next().expect("a volume without a map has one LUN")),
        })
    }

    /// Fails if a LUN is older or newer than the others. The volume may be in use.
    fn check_age(&self) -> Result<(), LunsError> {
        let Some(map) = &self.map else { return Ok(()) };
        let disks: Vec<Option<Arc<dyn Disk>>> = self.specs.iter().map(|s| s.as_ref().map(open).transpose()).collect::<Result<_, _>>()?;
        let front = usize::from(map.front.first.lun);
        let Some(disk) = &disks[front] else { return Ok(()) };
        let (id, _, sb) = newest_superblock(&**disk)?;
        let name = |n: usize| self.specs[n].as_ref().map_or_default(ToString::to_string);
        // an emptied LUN that had the front gets its heartbeats in another order
        let is_checked = |n: &usize| map.chunks_on(*n) > 0 && !map.front.places().any(|p| usize::from(p.lun) == *n);
        for n in map.used_luns().filter(is_checked) {
            let (Some(other), since) = (&disks[n], map.luns[n].since) else { continue };
            let ages = || -> Result<_, LunError> { Ok((beats(&**disk, id, &sb)?, beats(&**other, id, &sb)?)) };
            let (first, theirs) = ages()?;
            // read last: a record that a heartbeat on another LUN knows must be in the front
            let newest = newest_record(&**disk, id, &sb)?.map_or(0, |r| r.index);
            let mut is_ahead = false;
            for ((own, there), address) in first.iter().zip(&theirs).zip(sb.beat_start..) {
                match age(own.as_ref(), there.as_ref(), since, newest) {
                    Age::Older if bad_blocks::read_block(&**other, address)?.is_unreadable() => {}
                    Age::Same => {}
                    Age::Ahead => is_ahead = true,
                    Age::Older => return Err(LunsError::Age { lun: name(n), age: "older" }),
                    Age::Newer => return Err(LunsError::Age { lun: name(front), age: "older" }),
                }
            }
            if is_ahead {
                // a host has failed between two writes, or its heartbeats reach only this LUN and the original of the front
                std::thread::sleep(NEXT_BEAT);
                let (now, later) = ages()?;
                if now == first && later != theirs {
                    return Err(LunsError::Age { lun: name(front), age: "older" });
                }
            }
        }
        Ok(())
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Age {
    Same,
    /// Newer by what can be in flight.
    Ahead,
    Older,
    Newer,
}

/// The age of a LUN, by the heartbeat of one slot there, and by the one that was read before in the front.
fn age(front: Option<&Beat>, there: Option<&Beat>, since: u32, newest: u64) -> Age {
    if there.is_some_and(|b| b.epoch_seen > newest) {
        return Age::Newer;
    }
    // other heartbeats in the front are from a time when the volume was not on this LUN
    let Some(front) = front.filter(|b| b.map >= since.max(1)) else { return Age::Same };
    let Some(there) = there else { return Age::Older };
    // a heartbeat that was stuck on a failed path can land late; the last one of a host that leaves cannot
    let is_same_host = there.nonce == front.nonce && front.state != BEAT_FREE;
    match there.counter.cmp(&front.counter) {
        Ordering::Less if is_same_host => {
            if there.counter + IN_FLIGHT < front.counter {
                Age::Older
            } else {
                Age::Same
            }
        }
        Ordering::Equal if is_same_host => Age::Same,
        Ordering::Greater if is_same_host => {
            if there.counter > front.counter + IN_FLIGHT {
                Age::Newer
            } else {
                Age::Ahead
            }
        }
        _ if there.epoch_seen < front.epoch_seen => Age::Older,
        _ if there == front => Age::Same,
        _ => Age::Ahead,
    }
}

/// Looks for LUNs by their identity.
struct Search<'a> {
    first: Option<LunSpec>,
    more: &'a [LunSpec],
    /// Whether to look beyond `first` and `more`.
    may_search: bool,
    /// All block devices with a label; read when they are needed.
    devices: Option<Vec<(PathBuf, [u8; 16])>>,
}

impl Search<'_> {
    /// The address of this LUN.
    fn lun(&mut self, entry: &LunEntry) -> Result<Option<LunSpec>, LunsError> {
        let has_id = |spec: &&LunSpec| open(spec).ok().and_then(|d| label(&*d).ok()?).is_some_and(|l| l.id() == Some(entry.id));
        if let Some(given) = self.first.iter().chain(self.more).find(has_id) {
            return Ok(Some(given.clone()));
        }
        if !self.may_search {
            return Ok(None);
        }
        let known: Option<LunSpec> = entry.name().parse().ok();
        if let Some(known) = known.as_ref().filter(|spec| !matches!(spec, LunSpec::Path(path) if !path.is_file())) {
            return Ok(Some(known).filter(has_id).cloned());
        }
        let devices = self.devices.get_or_insert_with(labels_of_devices);
        let mut found: Vec<&PathBuf> = devices.iter().filter(|(_, id)| *id == entry.id).map(|(path, _)| path).collect();
        if found.len() > 1 {
            let wants_copy = self.first.as_ref().is_some_and(|first| origin(first).is_copy());
            let fits = |path: &&PathBuf| origin(&LunSpec::Path((*path).clone())).is_copy() == wants_copy;
            let fitting: Vec<&PathBuf> = found.iter().copied().filter(fits).collect();
            if !fitting.is_empty() {
                found = fitting;
            }
        }
        match found.as_slice() {
            [] => Ok(None),
            [one] => Ok(Some(LunSpec::Path(luna_lun::multipathd::lasting_name(one)))),
            many => Err(LunsError::Twice(many.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(" and "))),
        }
    }
}

/// The identity of the LUN on each block device of this machine. One thread reads each, because a read of a device without paths may never
/// end.
fn labels_of_devices() -> Vec<(PathBuf, [u8; 16])> {
    let read = |path: PathBuf| Some((path.clone(), label(&*open(&LunSpec::Path(path)).ok()?).ok()??.id()?));
    let reads = device::all().unwrap_or_default().into_iter().map(|path| move || read(path));
    finish_all_within("luna-label", SEARCH, reads).into_iter().filter_map(Option::flatten).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::cluster::BEAT_MEMBER;
    use zerocopy::FromZeros;

    #[test]
    fn the_heartbeats_tell_an_old_lun() {
        let beat = |nonce, counter, epoch_seen| Beat { nonce, counter, epoch_seen, map: 3, state: BEAT_MEMBER, ..Beat::new_zeroed() };
        let free = |epoch_seen| Beat { counter: 9, epoch_seen, map: 3, ..Beat::new_zeroed() };
        let of = |front: Beat, there: Option<Beat>| age(Some(&front), there.as_ref(), 2, 50);
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 200, 40))), Age::Same);
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 201, 40))), Age::Ahead, "the host failed between two writes");
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 190, 40))), Age::Same, "a late write");
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 100, 40))), Age::Older);
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 300, 40))), Age::Newer);
        assert_eq!(of(beat(1, 200, 40), Some(beat(1, 200, 60))), Age::Newer, "it knows a record that the front does not have");
        assert_eq!(of(beat(2, 5, 40), Some(beat(1, 900, 30))), Age::Older, "of an earlier host");
        assert_eq!(of(free(40), Some(free(30))), Age::Older, "after a clean unmount");
        assert_eq!((of(free(40), Some(free(40))), of(free(40), None)), (Age::Same, Age::Older));
        assert_eq!(of(Beat { map: 1, ..free(40) }, None), Age::Same, "from before the volume was on this LUN");
    }
}

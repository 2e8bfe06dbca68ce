//! Creates a volume.
//!
//! Invariant: a partly created volume can never be mounted. [`run`] first erases all superblock copies of an earlier volume, and writes the
//! new copies last, after everything else was flushed.
//!
//! Apart from that it writes a few regions of zeroes and one header per group, which takes about a second for any size. It does not discard
//! the LUN. The caller draws the random values, and asks the user before it overwrites data (see [`luna_label::content::identify`]).

use luna_format::cluster::{self, DECIDE_NOTHING, Decision, MAP_LEVEL, MapState, Record, Settings};
use luna_format::inode::{BODY_AT, Inode, Layout};
use luna_format::map::{MAX_LUNS, Map};
use luna_format::superblock::{INCOMPAT_MAP, Superblock};
use luna_format::{BLOCK_U64, Block, HEADER_BYTES, Ino, Kind, VolumeId, ag, geometry, mbr};
use luna_label::groups::{group_header, header_block, in_parallel, seal, write_header};
use luna_label::luns;
use luna_label::superblock::erase_old_superblocks;
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, Lun, LunError};
use std::sync::Arc;

/// Parameters of a new volume.
#[derive(Clone, Debug)]
pub struct MkfsOptions {
    /// Label, at most 64 bytes of UTF-8.
    pub label: String,
    /// Number of hosts that can have it mounted at the same time, 1 to 64.
    pub slots: u32,
    /// Identity of the volume. Random.
    pub volume: VolumeId,
    /// Key for the hashes of file names. Random.
    pub hash_key: [u8; 16],
    /// Secret for the connections between hosts. Random.
    pub link_secret: [u8; 32],
    /// Current time in nanoseconds since 1970.
    pub now_ns: i64,
}

/// What the membership log of a new volume begins with. The default needs no record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitialSettings {
    /// The timeouts and the feature level.
    pub cluster: Settings,
    /// How long deleted images are retained; 0 for not at all. It needs [`cluster::RETENTION_LEVEL`].
    pub retention_seconds: u32,
}

/// Result of creating a volume.
#[derive(Clone, Debug)]
pub struct MkfsSummary {
    /// The superblock, as it is on the LUN.
    pub sb: Superblock,
    /// Size of the volume.
    pub total_bytes: u64,
    /// Bytes that are free for files and their metadata.
    pub free_bytes: u64,
}

/// Why the volume was not created.
#[derive(Debug, thiserror::Error)]
pub enum MkfsError {
    /// The LUN is too small for this number of hosts.
    #[error("{lun}: {bytes} bytes are too few for a volume of {slots} hosts; use a larger LUN or fewer hosts (--slots)")]
    TooSmall {
        /// Name of the LUN.
        lun: String,
        /// Size of the LUN.
        bytes: u64,
        /// Requested number of hosts.
        slots: u32,
    },
    /// The requested number of hosts is out of range.
    #[error("cannot make a volume for {0} hosts; 1 to 64 are possible")]
    Slots(u32),
    /// A map has no room for so many LUNs.
    #[error("cannot make a volume on {0} LUNs; at most {MAX_LUNS} are possible, so use fewer and larger ones")]
    TooManyLuns(usize),
    /// The label is too long.
    #[error("the label has {0} bytes; at most 64 fit")]
    Label(usize),
    /// The LUN is read-only.
    #[error("cannot make a volume on {0}: it is read-only")]
    ReadOnly(String),
    /// A read or write failed.
    #[error("cannot make the volume; what is on the LUN now cannot be mounted: {0}")]
    Lun(#[from] LunError),
    /// A journal was not written.
    #[error("cannot make the volume; what is on the LUN now cannot be mounted: {0}")]
    Journal(#[from] luna_journal::JournalError),
}

/// Group headers written between two progress reports.
const CHUNK: u64 = 512;

/// Creates a volume on `disk`. Calls `progress` with the completed and the total number of steps.
pub fn run(disk: &dyn Disk, o: &MkfsOptions, progress: &mut dyn FnMut(u64, u64)) -> Result<MkfsSummary, MkfsError> {
    let sb = plan(disk, o)?;
    make(disk, o, sb, progress)
}

/// Creates the volume that `sb` describes (see [`plan`]).
pub fn make(disk: &dyn Disk, o: &MkfsOptions, sb: Superblock, progress: &mut dyn FnMut(u64, u64)) -> Result<MkfsSummary, MkfsError> {
    make_with(disk, o, (sb, InitialSettings::default()), progress)
}

/// Like [`make`], for a volume that starts with these settings.
pub fn make_with(
    disk: &dyn Disk,
    o: &MkfsOptions,
    (sb, settings): (Superblock, InitialSettings),
    progress: &mut dyn FnMut(u64, u64),
) -> Result<MkfsSummary, MkfsError> {
    let steps = sb.ag_count + u64::from(sb.slots) + 2;
    erase_old_superblocks(disk, &sb.copies())?;
    disk.write_zeroes(BLOCK_U64, sb.copy_block * BLOCK_U64)?;
    // Preallocate these regions, because hosts must be able to join, fail and be recovered while a thin pool is full. A journal is
    // preallocated when a host first uses it.
    for blocks in [sb.beat_start..sb.map_start, sb.mail_start..sb.copy_block] {
        disk.allocate(blocks.start * BLOCK_U64, (blocks.end - blocks.start) * BLOCK_U64)?;
    }
    progress(1, steps);
    make_journals(disk, o, &sb)?;
    let mut done = 1 + u64::from(sb.slots);
    progress(done, steps);
    let mut at = 1;
    while at < sb.ag_count {
        let end = (at + CHUNK).min(sb.ag_count);
        in_parallel(at..end, &|n| write_header(disk, o.volume, &sb, n).map_err(MkfsError::from))?;
        done += end - at;
        at = end;
        progress(done, steps);
    }
    // Preallocate the first metadata segment of group 0. Those of other groups are allocated on first use.
    disk.allocate(sb.ag_start * BLOCK_U64, ag::SEGMENT_BLOCKS * BLOCK_U64)?;
    let first = first_group_blocks(o, &sb);
    let bufs: Vec<&[u8]> = first.iter().map(|b| &b.0[..]).collect();
    disk.write_vectored_at(&bufs, sb.ag_start * BLOCK_U64, Durability::Plain)?;
    if settings != InitialSettings::default() {
        write_first_record(disk, o, &sb, settings, MapState::default())?;
    }
    disk.flush()?;
    for block in sb.copies().into_iter().rev() {
        disk.write_at(&sb.seal(o.volume, block, 1).0, block * BLOCK_U64, Durability::Plain)?;
        disk.flush()?;
    }
    progress(steps, steps);
    let free: u64 = (0..sb.ag_count).map(|n| group_header(&sb, n).free).sum();
    Ok(MkfsSummary { sb, total_bytes: sb.total_blocks * BLOCK_U64, free_bytes: free * BLOCK_U64 })
}

/// Fails if a volume cannot have this many LUNs.
pub fn check_lun_count(count: usize) -> Result<(), MkfsError> {
    if count > MAX_LUNS { Err(MkfsError::TooManyLuns(count)) } else { Ok(()) }
}

/// Creates a volume over several LUNs, given with their names. With `stripe`, data is striped across them. `compat`: see
/// [`Superblock::compat`].
pub fn run_over(
    luns: &[(Lun, String)],
    o: &MkfsOptions,
    (stripe, compat, settings): (bool, u64, InitialSettings),
    progress: &mut dyn FnMut(u64, u64),
) -> Result<MkfsSummary, MkfsError> {
    check_lun_count(luns.len())?;
    let sizes: Vec<u64> = luns.iter().map(|(lun, _)| lun.disk.geometry().size_bytes).collect();
    let id = |n: usize| {
        let mut id = o.volume;
        // The LUN's ID must differ from that of the volume.
        id.iter_mut().zip(o.hash_key).for_each(|(id, key)| *id ^= key);
        id[0] = id[0].wrapping_add(n as u8);
        id
    };
    let known = |(n, (_, name)): (usize, &(Lun, String))| (id(n), sizes[n] / BLOCK_U64, name.clone());
    let known: Vec<_> = luns.iter().enumerate().map(known).collect();
    let too_small = || MkfsError::TooSmall { lun: luns[0].1.clone(), bytes: sizes[0], slots: o.slots };
    let sb = plan_size(o, sizes.iter().sum()).ok_or_else(too_small)??;
    let map = Map::of_luns(&sb, &known, stripe).ok_or_else(too_small)?;
    let mut sb = geometry::with_size(&sb, map.blocks).ok_or_else(too_small)?;
    sb.incompat |= INCOMPAT_MAP;
    sb.compat = compat;
    sb.lun_id = id(0);
    for (n, (lun, _)) in luns.iter().enumerate() {
        luns::prepare(&*lun.disk, o.volume, &map, n)?;
        luns::finish(&*lun.disk, o.volume, &sb)?;
    }
    let span = Span::new(Arc::new(map.clone()), luns.iter().map(|l| Some(l.0.clone())).collect());
    let summary = make(&*span, o, sb, progress)?;
    let digest = luns::write_map(&*span, o.volume, &sb, &map)?;
    // The first record makes the map valid. It also sets the level, because the first host raises that only if there is no record.
    let level = if compat & luna_format::superblock::COMPAT_NEWEST_LEVEL != 0 { cluster::FEATURE_LEVEL } else { MAP_LEVEL };
    let settings = InitialSettings { cluster: Settings { level: level.max(settings.cluster.level), ..settings.cluster }, ..settings };
    let state = MapState { version: map.version, digest, ..MapState::default() };
    write_first_record(&*span, o, &sb, settings, state)?;
    span.flush()?;
    for (n, (lun, _)) in luns.iter().enumerate() {
        luns::write_label(&*lun.disk, o.volume, &map, Some(n))?;
    }
    Ok(summary)
}

fn write_first_record(disk: &dyn Disk, o: &MkfsOptions, sb: &Superblock, settings: InitialSettings, map: MapState) -> Result<(), LunError> {
    let decision = Decision { text: cluster::text("mkfs"), ..Decision::new(DECIDE_NOTHING, 0, 0, 0) };
    let retention_seconds = settings.retention_seconds.into();
    let record = Record { index: 1, decision, settings: settings.cluster, retention_seconds, map, ..Record::genesis() };
    let at = sb.log_start + 1;
    disk.write_at(&cluster::seal_record(&record, o.volume, at).0, at * BLOCK_U64, Durability::Plain)
}

/// Computes the layout of a new volume. Writes nothing.
pub fn plan(disk: &dyn Disk, o: &MkfsOptions) -> Result<Superblock, MkfsError> {
    let g = disk.geometry();
    if g.read_only {
        return Err(MkfsError::ReadOnly(disk.describe()));
    }
    plan_size(o, g.size_bytes).ok_or_else(|| MkfsError::TooSmall { lun: disk.describe(), bytes: g.size_bytes, slots: o.slots })?
}

/// The layout of a volume of this size; `None` if it is too small.
fn plan_size(o: &MkfsOptions, bytes: u64) -> Option<Result<Superblock, MkfsError>> {
    if o.slots == 0 || o.slots > u32::from(luna_format::MAX_SLOTS) {
        return Some(Err(MkfsError::Slots(o.slots)));
    }
    if o.label.len() > 64 {
        return Some(Err(MkfsError::Label(o.label.len())));
    }
    let compact = geometry::plan(bytes, o.slots)?;
    let mut sb = mbr::added_to(&geometry::padded(&compact).unwrap_or(compact));
    sb.label[..o.label.len()].copy_from_slice(o.label.as_bytes());
    sb.hash_key = o.hash_key;
    sb.link_secret = o.link_secret;
    sb.made_ns = o.now_ns;
    // Derive the LUN's ID from a hash of all random values.
    sb.lun_id = luna_format::cluster::chain(&sb.seal(o.volume, 0, 1));
    Some(Ok(sb))
}

fn make_journals(disk: &dyn Disk, o: &MkfsOptions, sb: &Superblock) -> Result<(), MkfsError> {
    in_parallel(0..u64::from(sb.slots), &|s| {
        let slot = s as luna_format::Slot;
        Ok(luna_journal::Journal::format(disk, o.volume, sb.journal_region(slot), slot)?)
    })
}

/// The first blocks of group 0: header, bitmaps, root directory, orphan directories.
fn first_group_blocks(o: &MkfsOptions, sb: &Superblock) -> Vec<Block> {
    let (start, blocks) = sb.ag_region(0);
    let bitmaps = sb.bitmaps();
    let used = 1 + bitmaps + 1 + u64::from(sb.slots);
    let mut out = vec![header_block(o.volume, sb, 0)];
    for m in 0..bitmaps {
        let mut b = Block::zeroed();
        for bit in 0..ag::BITS_PER_BITMAP {
            let n = m * ag::BITS_PER_BITMAP + bit;
            if n < used || n >= blocks {
                b.0[HEADER_BYTES + (bit / 8) as usize] |= 1 << (bit % 8);
            }
        }
        seal(o.volume, &mut b, Kind::AgBitmap, start + 1 + m, 0);
        out.push(b);
    }
    out.push(empty_directory(o, sb.root_ino, 0o040_755));
    for s in 0..sb.slots {
        out.push(empty_directory(o, sb.orphan_ino + u64::from(s), 0o040_700));
    }
    out
}

fn empty_directory(o: &MkfsOptions, ino: Ino, mode: u32) -> Block {
    let mut b = Block::zeroed();
    if let Some(i) = b.view_mut::<Inode>(HEADER_BYTES) {
        i.mode = mode;
        i.nlink = 2;
        i.generation = 1;
        i.parent = ino;
        i.atime_ns = o.now_ns;
        i.mtime_ns = o.now_ns;
        i.ctime_ns = o.now_ns;
        i.btime_ns = o.now_ns;
        i.layout = Layout::DirInline as u8;
    }
    debug_assert!(b.0[BODY_AT..].iter().all(|x| *x == 0));
    seal(o.volume, &mut b, Kind::Inode, ino, ino);
    b
}

#[cfg(test)]
mod tests;

//! Finds the volume of a predecessor again. Applications wait meanwhile, and nobody writes heartbeats, so every request counts.
//!
//! Normally, this reads only the first blocks of each LUN, the end of the log, and the map. If anything has changed or is damaged there, the
//! volume is discovered as for a mount. Invariant: nothing is written.

use super::saved::{self, SavedMount};
use crate::cluster::log_copy::LogCopy;
use crate::devices::claim::{self, ClusterContext};
use crate::devices::descriptors::Descriptors;
use crate::devices::luns::{self, HeldLun, HeldLuns, ReleaseOnDrop, SavedLun};
use crate::error::NodeError;
use crate::options::MountOptions;
use luna_cluster::{ClusterLayout, newest_record};
use luna_format::cluster::{SLOT_MEMBER, SlotState};
use luna_format::map::{LABEL_BLOCK, Label, Map};
use luna_format::superblock::{self, Superblock};
use luna_format::{Incarnation, Slot, VolumeId};
use luna_label::luns::{LunsError, VolumeLuns, read_map};
use luna_lun::{Disk, LunError, LunSpec, OpenOptions, bad_blocks};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The volume, with the claims and reservations of the predecessor.
pub(super) struct Reopened {
    pub(super) held: ReleaseOnDrop,
    pub(super) sb: Superblock,
    pub(super) map: Option<Arc<Map>>,
    /// The incarnation that the log lists.
    pub(super) member_id: (Slot, Incarnation),
    pub(super) log: Option<LogCopy>,
}

pub(super) fn evicted() -> NodeError {
    NodeError::Refused("this host was evicted during the restart".into())
}

/// Repeats `open` while an NBD server does not answer, as a mount does for its later connections. A rollback would meet the same stall.
pub(super) fn outlast_stall<T>(open: impl Fn() -> Result<T, NodeError>) -> Result<T, NodeError> {
    let begun = Instant::now();
    loop {
        match open() {
            Err(NodeError::Lun(LunError::Io { source, .. }) | NodeError::Luns(LunsError::Lun(LunError::Io { source, .. })))
                if matches!(source.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) && begun.elapsed() < luns::AWAY =>
            {
                tracing::warn!(error = %source, "the restart waits for the LUN");
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

pub(super) fn reopen(options: &MountOptions, saved: &SavedMount, descriptors: &mut Descriptors) -> Result<Reopened, NodeError> {
    confirm(options, saved, descriptors)?.map_or_else(|| discover(options, saved, descriptors), Ok)
}

/// What the first blocks of a LUN say.
struct LunHead<'a> {
    saved: &'a SavedLun,
    disk: Arc<dyn Disk>,
    /// On the LUN with the front, this is the newest copy, because it is written first.
    sb: Superblock,
    number: usize,
    id: [u8; 16],
    has_front: bool,
}

impl<'a> LunHead<'a> {
    fn read(options: &MountOptions, saved: &'a SavedLun, volume: VolumeId) -> Result<Option<Self>, NodeError> {
        let disk = luns::open(options, &saved.address.parse()?, OpenOptions::default())?.disk;
        let blocks = bad_blocks::read_blocks(&*disk, 0, LABEL_BLOCK + 1)?;
        let Some((.., sb)) = superblock::read(&blocks[0], 0).ok().filter(|(id, ..)| *id == volume) else { return Ok(None) };
        Ok(match Label::read(&blocks[LABEL_BLOCK as usize]) {
            Some(label) => {
                label.number.zip(label.id()).map(|(number, id)| Self { saved, disk, sb, number, id, has_front: label.front == number })
            }
            None => (!sb.has_map()).then_some(Self { saved, disk, sb, number: 0, id: sb.lun_id, has_front: true }),
        })
    }
}

/// `None` unless the volume is where the predecessor has left it.
fn confirm(options: &MountOptions, saved: &SavedMount, descriptors: &mut Descriptors) -> Result<Option<Reopened>, NodeError> {
    let heads = saved.luns.iter().map(|lun| outlast_stall(|| LunHead::read(options, lun, saved.volume)));
    let Some(heads) = heads.collect::<Result<Option<Vec<_>>, _>>()? else { return Ok(None) };
    let Some(front) = heads.iter().find(|head| head.has_front) else { return Ok(None) };
    let sb = front.sb;
    if sb.check_writable().is_err() || sb.is_under_repair() || sb.next_volume().is_some() {
        return Ok(None);
    }
    let layout = ClusterLayout::of(saved.volume, &sb);
    let mut log = LogCopy { layout, blocks: saved::take_log(descriptors) };
    let known_map = newest_record(&layout, &log.blocks).map_or(0, |record| record.map.version);
    log.refresh(&*front.disk).map_err(NodeError::Log)?;
    let Some(record) = newest_record(&layout, &log.blocks).filter(|record| record.map.version == known_map) else { return Ok(None) };
    let Ok(map) = (known_map > 0).then(|| read_map(&*front.disk, saved.volume, &sb, &record.map)).transpose() else { return Ok(None) };
    let is_complete = map.as_ref().map_or(heads.len() == 1 && !sb.has_map(), |map| {
        let is_held = |number: usize| heads.iter().any(|head| head.number == number && head.id == map.luns[number].id);
        let has_same_front = map.front.places().all(|place| usize::from(place.lun) == front.number);
        has_same_front && map.used_luns().count() == heads.len() && map.used_luns().all(is_held)
    });
    if !is_complete {
        return Ok(None);
    }
    let member_id = find_member(&record.slots, saved.nonce)?;
    let held = ReleaseOnDrop(Arc::default());
    for head in &heads {
        let lun = HeldLun::inherit(options, (head.saved, head.id), ClusterContext { layout, nonce: saved.nonce }, descriptors)?;
        lun.set_labelled(saved.volume);
        held.0.insert(head.number, lun);
    }
    Ok(Some(Reopened { held, sb, map: map.map(Arc::new), member_id, log: Some(log) }))
}

fn discover(options: &MountOptions, saved: &SavedMount, descriptors: &mut Descriptors) -> Result<Reopened, NodeError> {
    tracing::info!("searching for the LUNs of the volume again");
    let volume = outlast_stall(|| find_luns(saved.luns.iter().map(|lun| &lun.address)))?;
    let first = volume.span(&mut |_, spec| outlast_stall(|| luns::open(options, spec, OpenOptions::default())))?;
    let sb = require_volume(&*first, saved.volume)?;
    let found = claim::scan_members(&*first, saved.volume, &sb, &options.name)?;
    let member_id = find_member(&found.slots, saved.nonce)?;
    let at = ClusterContext { layout: ClusterLayout::of(saved.volume, &sb), nonce: saved.nonce };
    let held = ReleaseOnDrop(HeldLuns::take(options, (&volume, sb.lun_id), (&*first, &found), at, (&saved.luns, descriptors))?);
    Ok(Reopened { held, sb, map: volume.map, member_id, log: None })
}

fn find_member(slots: &[SlotState], nonce: u64) -> Result<(Slot, Incarnation), NodeError> {
    let found = (0..).zip(slots).find(|(_, owner)| owner.nonce == nonce && owner.state == SLOT_MEMBER);
    found.map(|(slot, owner)| (slot, owner.incarnation)).ok_or_else(evicted)
}

/// Finds the volume on the LUNs that the predecessor used. The one in the mount options may have been replaced.
pub(super) fn find_luns<'a>(addresses: impl Iterator<Item = &'a String>) -> Result<VolumeLuns, NodeError> {
    let specs = addresses.map(|address| address.parse()).collect::<Result<Vec<LunSpec>, _>>()?;
    let (first, more) = specs.split_first().ok_or_else(|| NodeError::Refused("the saved state names no LUN".into()))?;
    Ok(luna_label::luns::find(first, more)?)
}

/// Reads the superblock, and fails unless this executable may go on using the volume.
pub(super) fn require_volume(disk: &dyn Disk, volume: VolumeId) -> Result<Superblock, NodeError> {
    match luna_label::superblock::read_superblock_to_write(disk)? {
        (found, _) if found != volume => Err(NodeError::Refused("the LUN holds another volume now".into())),
        (_, sb) if sb.is_under_repair() => Err(NodeError::UnderRepair { lun: disk.describe() }),
        (_, sb) => Ok(sb),
    }
}

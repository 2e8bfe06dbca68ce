//! Plans the rescue of a volume on a single LUN.

use super::layout;
use super::overlay::Overlay;
use super::plan::{PlannedLun, Remains, Rescue, RescueError, RescueOptions, Step};
use crate::check::Code;
use crate::partitions::ForeignPartitions;
use crate::raw_blocks::read_block;
use crate::repair::log::{LOST_WITH_LOG, continue_log, has_lost_records};
use crate::repair::{self, Event, Level, RepairOptions};
use luna_format::superblock::{INCOMPAT_MAP, INCOMPAT_REPAIR, Superblock};
use luna_format::{BLOCK_U64, VolumeId, cluster, mbr};
use luna_label::superblock::{SuperblockError, newest_superblock_to_write};
use luna_label::traces::{self, Grid, Trace};
use luna_lun::{Disk, LunError};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A superblock that was recovered from the allocation groups.
struct Recovered {
    sb: Superblock,
    version: u64,
    /// Whether it is known that the volume has no groups beyond those in `sb`.
    is_size_certain: bool,
    source: String,
    lost: Vec<&'static str>,
}

/// Plans the rescue of the volume on `lun`, whose address is `name`. `None` if the ordinary repair can cope, or the LUN holds no volume.
pub(super) fn plan_one(name: String, lun: Arc<dyn Disk>, options: &RescueOptions) -> Result<Option<Rescue>, RescueError> {
    match newest_superblock_to_write(&*lun) {
        Ok((volume, version, sb)) => take_back(PlannedLun::new(name, lun)?, volume, &sb, version),
        Err(SuperblockError::Damaged { .. } | SuperblockError::Foreign { .. }) => rebuild(PlannedLun::new(name, lun)?, options),
        Err(_) => Ok(None),
    }
}

/// Another program has changed the first block, but another superblock copy has survived.
fn take_back(draft: PlannedLun, volume: VolumeId, sb: &Superblock, version: u64) -> Result<Option<Rescue>, RescueError> {
    let Some(change) = draft.head.change() else { return Ok(None) };
    draft.erase_foreign_data(volume, sb)?;
    draft.write_superblock(volume, sb, version)?;
    let step = Step::new(Code::S04, format!("{}: {change}", draft.name), "the LUN is taken back for the volume".into(), None);
    let doubts = draft.doubt().into_iter().collect();
    let partitions = ForeignPartitions::on_one_lun(&draft.name, &*draft.actual)?;
    Ok(Some(Rescue { volume, sb: *sb, preview: Arc::clone(&draft.planned) as _, luns: vec![draft], steps: vec![step], doubts, partitions }))
}

fn rebuild(draft: PlannedLun, options: &RescueOptions) -> Result<Option<Rescue>, RescueError> {
    let disk = &*draft.actual;
    let found = traces::search(disk)?;
    if found.is_empty() {
        return Ok(None);
    }
    let grid = choose_volume(disk, &found, options.volume)?;
    let volume = grid.volume;
    let mut recovered = recover(disk, grid, &found, options)?;
    let sb = mbr::added_to(&Superblock { incompat: recovered.sb.incompat & !INCOMPAT_MAP | INCOMPAT_REPAIR, ..recovered.sb });
    sb.check_writable()?;

    draft.erase_foreign_data(volume, &sb)?;
    let log = (sb.log_start..sb.log_start + sb.log_blocks).map(|address| read_block(disk, address)).collect::<Result<Vec<_>, _>>()?;
    let newest = cluster::newest_record(&log, volume, &sb)?;
    if has_lost_records(disk, volume, &sb, newest.as_ref())? || newest.is_some_and(|record| record.map.version > 0) {
        continue_log(&*draft.planned, volume, &sb, options.now_ns, Some(cluster::MapState::default()))?;
        recovered.lost.extend(newest.is_none().then_some(LOST_WITH_LOG));
    }
    // Hosts wait for a superblock that is at least as new as the one that the log names.
    let version = recovered.version.max(newest.map_or(0, |record| u64::from(record.settings.shape))).saturating_add(1);
    draft.write_superblock(volume, &sb, version)?;

    let preview: Arc<dyn Disk> = Arc::clone(&draft.planned) as _;
    let mut doubts: Vec<String> = draft.doubt().into_iter().collect();
    if !recovered.is_size_certain && refers_beyond_its_end(&preview, options.now_ns)? {
        doubts.push(format!(
            "files refer to blocks beyond the end of {0}, and the repair cuts these off; if the volume has other LUNs, run \
             'luna fsck OTHER_LUN -o lun={0}' instead",
            draft.name
        ));
    }
    let cause = draft.head.change().map_or_default(|change| format!(" ({change})"));
    let finding = format!("{} has no superblock copy at either end{cause}, but the volume's allocation groups have survived", draft.name);
    let action = format!("{}: {} groups, {} slots", recovered.source, sb.ag_count, sb.slots);
    let lost = (!recovered.lost.is_empty()).then(|| recovered.lost.join("; "));
    let steps = vec![Step::new(Code::S03, finding, action, lost)];
    let partitions = ForeignPartitions::on_one_lun(&draft.name, disk)?;
    Ok(Some(Rescue { volume, sb, preview, luns: vec![draft], steps, doubts, partitions }))
}

/// The volume to rescue. If there are several, the LUN alone cannot tell which is the right one: the headers of a volume that was formatted
/// over look just like those of a volume inside a disk image, seen from the other volume.
fn choose_volume(disk: &dyn Disk, found: &[Trace], wanted: Option<VolumeId>) -> Result<Grid, RescueError> {
    let mut grids = BTreeSet::new();
    for trace in found {
        grids.extend(trace.grid(disk)?);
    }
    let matching: Vec<Grid> = grids.iter().copied().filter(|grid| wanted.is_none_or(|volume| grid.volume == volume)).collect();
    if let [grid] = matching[..] {
        return Ok(grid);
    }
    if grids.is_empty() {
        let is_any_misplaced = found.iter().any(|trace| trace.position != trace.address);
        return Err(if is_any_misplaced { RescueError::NotWhole } else { RescueError::NoLayout });
    }
    let remains = |grid: &Grid| Ok(Remains { volume: grid.volume, sb: grid.newest_copy(disk)?.map(|copy| Box::new(copy.sb)) });
    Err(RescueError::Ambiguous(grids.iter().map(remains).collect::<Result<_, LunError>>()?))
}

fn recover(disk: &dyn Disk, grid: Grid, found: &[Trace], options: &RescueOptions) -> Result<Recovered, RescueError> {
    let lun_blocks = disk.geometry().size_bytes / BLOCK_U64;
    let last = last_header(disk, grid)?.ok_or(RescueError::NoLayout)?;
    let end = last.address.saturating_add(last.group.blocks);
    let copy = grid.newest_copy(disk)?;
    let had_map = copy.is_none_or(|copy| copy.sb.has_map());
    if end >= lun_blocks || copy.is_some_and(|copy| !copy.is_linear) || had_map && has_displaced_groups(disk, grid, found)? {
        return Err(RescueError::NotWhole);
    }
    let Some(copy) = copy else {
        let layout = layout::infer(disk, grid, &last)?.ok_or(RescueError::NoLayout)?;
        let RescueOptions { hash_key, link_secret, lun_id, now_ns, .. } = *options;
        return Ok(Recovered {
            sb: Superblock { hash_key, link_secret, lun_id, made_ns: now_ns, ..layout },
            version: 1,
            is_size_certain: false,
            source: "rebuilt from the group headers, with a new key for the directory hash".into(),
            lost: vec!["the volume label (set it again with 'luna tune DIR label=NAME')"],
        });
    };
    copy.sb.check(last.address)?;
    let sb = if copy.sb.groups_end() >= end { Some(copy.sb) } else { layout::with_last_group(&copy.sb, &last, lun_blocks) };
    let sb = sb.filter(|sb| sb.total_blocks <= lun_blocks).ok_or(RescueError::NotWhole)?;
    Ok(Recovered {
        sb,
        version: copy.version,
        is_size_certain: !had_map && sb.total_blocks == lun_blocks && last.group.blocks < sb.ag_blocks,
        source: "restored from the copy in a group header".into(),
        lost: Vec::new(),
    })
}

fn last_header(disk: &dyn Disk, grid: Grid) -> Result<Option<Trace>, LunError> {
    (0..grid.room(disk)).rev().find_map(|group| grid.header(disk, group).transpose()).transpose()
}

/// Whether a map has put groups of this volume elsewhere than at their addresses. A header that is also at its address, or that was
/// overwritten there, proves nothing: it may be part of a journal record, or of an image of this volume that is stored in a file.
fn has_displaced_groups(disk: &dyn Disk, grid: Grid, found: &[Trace]) -> Result<bool, LunError> {
    let own = || found.iter().filter(|trace| trace.volume == grid.volume && trace.position >= grid.start);
    let first_in_place = own().find(|trace| trace.position == trace.address).map_or(0, |trace| trace.address);
    for trace in own().filter(|trace| trace.position != trace.address && trace.address > first_in_place) {
        if grid.header(disk, trace.group.index)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a repair would drop extents or names because they lie outside the groups. This tries the repair in memory.
fn refers_beyond_its_end(preview: &Arc<dyn Disk>, now_ns: i64) -> Result<bool, RescueError> {
    let scratch = Overlay::new(Arc::clone(preview));
    let options = RepairOptions { level: Level::All, now_ns, is_clustered: true, progress: None };
    let mut is_cut_off = false;
    repair::run(&scratch, &options, &mut |event| {
        is_cut_off |= matches!(event, Event::Did(did) if matches!(did.code, Code::E02 | Code::E06 | Code::D07) && did.lost.is_some());
    })?;
    Ok(is_cut_off)
}

//! Plans the rescue of a volume that has a map: restores the labels and first blocks of its LUNs and, if necessary, its front.
//!
//! Invariant: a LUN gets its label last, and only when the front has the repair mark. So after a crash, either the rescue is planned again or
//! the ordinary repair continues, and no host mounts the volume in between.

use super::members::{Member, Survey};
use super::plan::{Rescue, RescueError, RescueOptions, Step};
use crate::check::Code;
use crate::partitions::ForeignPartitions;
use crate::raw_blocks::read_block;
use crate::repair::log::{LOST_WITH_LOG, continue_log};
use luna_format::cluster::MapState;
use luna_format::map::{MAX_LUNS, Map};
use luna_format::superblock::{INCOMPAT_MAP, INCOMPAT_REPAIR, Superblock};
use luna_format::{BLOCK_U64, VolumeId, geometry, mbr};
use luna_label::head::Head;
use luna_label::luns::{is_log_empty, write_label, write_map};
use luna_label::map_backup;
use luna_label::superblock::newest_superblock;
use luna_label::traces::Grid;
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, Lun, LunError, LunSpec};
use std::sync::Arc;

/// Plans the rescue of the volume that the `named` LUNs belong to. `None` if it has no map, or none of its LUNs was overwritten.
pub(super) fn plan(named: &[LunSpec], options: &RescueOptions) -> Result<Option<Rescue>, RescueError> {
    let Some(survey) = Survey::open(named)? else { return Ok(None) };
    let volume = survey.volume;
    let layout = survey.sb;
    let (map, record) = survey.current_map()?;
    let mut members = survey.into_members(&map)?;
    members.sort_by_key(|member| member.number != usize::from(map.front.first.lun));
    let Some(front) = members.first().map(|member| &member.candidate) else { return Ok(None) };

    // An intact front whose log is behind the other LUNs is an old copy, and must not be made to look current.
    if record.is_none() && front.label.is_some() && !is_log_empty(front.disk())? {
        return Ok(None);
    }

    let preview = planned_volume(&map, &members);
    let (sb, version) = current_superblock(front.disk(), &*preview, volume, &layout, &map)?;
    let has_map = map_backup::read(front.disk(), volume, &sb)?.contains(&map);
    let mut steps: Vec<Step> = members.iter().filter(|member| is_overwritten(member)).map(describe).collect();
    if record.is_none() || !has_map {
        let found = format!("{}: the map of the volume, or the membership record that names it, is lost", front.draft.name);
        let action = format!("version {} of the map is valid again", map.version);
        steps.push(Step::new(Code::S04, found, action, record.is_none().then(|| LOST_WITH_LOG.into())));
    }
    if steps.is_empty() {
        return Ok(None);
    }

    for member in members.iter().filter(|member| is_overwritten(member)) {
        member.candidate.draft.erase_foreign_data(volume, &sb)?;
    }
    copy_heartbeats(&members, volume, &sb)?;
    let digest = write_map(&*preview, volume, &sb, &map)?;
    if record.is_none() {
        continue_log(&*preview, volume, &sb, options.now_ns, Some(MapState { version: map.version, digest, ..MapState::default() }))?;
    }
    let marked = Superblock { incompat: sb.incompat | INCOMPAT_REPAIR, ..sb };
    front.draft.write_superblock(volume, &marked, version.saturating_add(1))?;
    for member in members.iter().skip(1).filter(|member| is_overwritten(member)) {
        member.candidate.draft.write_superblock(volume, &Superblock { incompat: sb.incompat & !INCOMPAT_REPAIR, ..sb }, 1)?;
    }
    for member in members.iter().filter(|member| member.candidate.label.is_none()) {
        write_label(&*member.candidate.draft.planned, volume, &map, Some(member.number))?;
    }
    let doubts = members.iter().flat_map(doubts).collect();
    let mut partitions = ForeignPartitions::with_map(map);
    for member in &members {
        let draft = &member.candidate.draft;
        partitions.add_lun(member.number, &draft.name, &*draft.actual)?;
    }
    let luns = members.into_iter().map(|member| member.candidate.draft).collect();
    Ok(Some(Rescue { volume, sb: marked, preview, luns, steps, doubts, partitions }))
}

fn is_overwritten(member: &Member) -> bool {
    member.candidate.label.is_none() || !matches!(member.candidate.draft.head, Head::Superblock { .. })
}

fn describe(member: &Member) -> Step {
    let draft = &member.candidate.draft;
    let change = draft.head.change().unwrap_or_else(|| "its start was overwritten".into());
    let action = format!("{} is LUN {} of the volume again", draft.name, member.number);
    let lost = member.candidate.label.is_none().then(|| "any data of files in the overwritten part; compare them with a backup".into());
    Step::new(Code::S04, format!("{}: {change}", draft.name), action, lost)
}

fn doubts(member: &Member) -> impl Iterator<Item = String> + use<> {
    let draft = &member.candidate.draft;
    let unverified =
        format!("nothing on {} proves that it is LUN {} of the volume, and the repair overwrites it", draft.name, member.number);
    draft.doubt().into_iter().chain((!member.is_verified).then_some(unverified))
}

/// The whole volume, on the LUNs with their planned writes.
fn planned_volume(map: &Map, members: &[Member]) -> Arc<dyn Disk> {
    let mut luns = vec![None; MAX_LUNS];
    for Member { number, candidate, .. } in members {
        luns[*number] = Some(Lun { disk: Arc::clone(&candidate.draft.planned) as _, ..candidate.lun.clone() });
    }
    Span::new(Arc::new(map.clone()), luns)
}

/// The superblock and its version: that of the front if it has survived, or else the newest other copy, with the size of the map.
fn current_superblock(
    front: &dyn Disk,
    whole: &dyn Disk,
    volume: VolumeId,
    layout: &Superblock,
    map: &Map,
) -> Result<(Superblock, u64), RescueError> {
    if let Ok((id, version, sb)) = newest_superblock(front)
        && id == volume
    {
        return Ok((sb, version));
    }
    let copy = Grid::of(volume, layout).newest_copy(whole)?.filter(|copy| copy.sb.check(0).is_ok());
    let base = copy.map_or(*layout, |copy| copy.sb);
    let sb =
        geometry::with_size(&Superblock { incompat: base.incompat | INCOMPAT_MAP, ..base }, map.blocks).ok_or(RescueError::NoLayout)?;
    Ok((mbr::added_to(&sb), copy.map_or(1, |copy| copy.version)))
}

/// Gives the overwritten LUNs the heartbeats of an intact one. Without them, they would be taken for old copies of themselves.
fn copy_heartbeats(members: &[Member], volume: VolumeId, sb: &Superblock) -> Result<(), LunError> {
    let Some(source) = members.iter().find(|member| !is_overwritten(member)) else { return Ok(()) };
    for member in members.iter().filter(|member| is_overwritten(member)) {
        if member.candidate.label.is_some() && !member.candidate.beats(volume, sb)?.is_empty() {
            continue;
        }
        for address in sb.beat_start..sb.beat_start + u64::from(sb.slots) {
            let block = read_block(source.candidate.disk(), address)?;
            member.candidate.draft.planned.write_at(&block.0, address * BLOCK_U64, Durability::Plain)?;
        }
    }
    Ok(())
}

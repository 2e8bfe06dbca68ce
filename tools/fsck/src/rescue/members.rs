//! Finds the LUNs and the map of a volume on several LUNs, when some of them have lost their label or the front is overwritten.
//!
//! Invariants: a map is used only if no heartbeat names a newer one. A LUN without a label is accepted only if it has a group header where
//! the map expects one, or if the administrator has named it and confirms that.

use super::plan::{PlannedLun, RescueError};
use crate::raw_blocks::read_block;
use luna_format::cluster::{self, Beat, Record};
use luna_format::map::{Label, LunEntry, Map};
use luna_format::superblock::{self, Superblock};
use luna_format::{BLOCK_U64, Slot, VolumeId, geometry};
use luna_label::superblock::newest_superblock;
use luna_label::{devices, luns, map_backup, traces};
use luna_lun::{Disk, Lun, LunError, LunSpec, OpenOptions};
use std::sync::Arc;
use std::time::Duration;

/// A LUN that belongs to the volume, or may do so.
pub(super) struct Candidate {
    spec: LunSpec,
    pub(super) lun: Lun,
    pub(super) draft: PlannedLun,
    pub(super) label: Option<Label>,
    is_named: bool,
}

impl Candidate {
    fn open(spec: &LunSpec, is_named: bool) -> Result<Self, LunError> {
        let options = OpenOptions { read_only: true, connections: 1, reconnect: Duration::from_secs(5), ..OpenOptions::default() };
        let lun = luna_lun::open(spec, &options)?;
        let draft = PlannedLun::new(spec.to_string(), Arc::clone(&lun.disk))?;
        Ok(Self { spec: spec.clone(), label: luns::label(&*lun.disk)?, lun, draft, is_named })
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.lun.disk
    }

    fn is(&self, entry: &LunEntry) -> bool {
        self.label.and_then(|label| label.id()) == Some(entry.id)
    }

    pub(super) fn beats(&self, volume: VolumeId, sb: &Superblock) -> Result<Vec<Beat>, LunError> {
        let mut beats = Vec::new();
        for slot in 0..sb.slots as Slot {
            let address = sb.beat_start + u64::from(slot);
            beats.extend(cluster::read_beat(&read_block(self.disk(), address)?, volume, address, slot).ok().flatten());
        }
        Ok(beats)
    }

    /// Whether nothing rules out that this unlabeled LUN is `entry`.
    fn can_be(&self, entry: &LunEntry, volume: VolumeId) -> Result<bool, LunError> {
        let first = superblock::read(&read_block(self.disk(), 0)?, 0).ok();
        let is_large_enough = self.disk().geometry().size_bytes / BLOCK_U64 >= entry.blocks;
        Ok(self.label.is_none() && is_large_enough && first.is_none_or(|(id, _, sb)| id == volume && sb.has_map()))
    }
}

fn missing_lun(number: usize, entry: &LunEntry) -> RescueError {
    RescueError::Missing(format!("LUN {number} of the volume (last seen as {})", entry.name()))
}

/// A LUN of the volume.
pub(super) struct Member {
    pub(super) number: usize,
    pub(super) candidate: Candidate,
    /// False if only the administrator says that it is this LUN.
    pub(super) is_verified: bool,
}

/// What the LUNs say about their volume.
pub(super) struct Survey {
    pub(super) volume: VolumeId,
    /// The superblock of any LUN. Only its layout is certain to be current.
    pub(super) sb: Superblock,
    candidates: Vec<Candidate>,
}

impl Survey {
    /// Opens the named LUNs and those that they refer to. `None` if no named LUN belongs to a volume with a map.
    pub(super) fn open(named: &[LunSpec]) -> Result<Option<Self>, RescueError> {
        let candidates = named.iter().map(|spec| Candidate::open(spec, true)).collect::<Result<Vec<_>, _>>()?;
        let label = candidates.iter().find_map(|candidate| candidate.label.filter(|label| label.number.is_some()));
        let mut survey = Self { volume: label.map_or([0; 16], |label| label.volume), sb: Superblock::empty(), candidates };
        if let Some(label) = label {
            survey.add_luns(&label.luns)?;
        }
        let superblocks = survey.candidates.iter().filter_map(|candidate| newest_superblock(candidate.disk()).ok());
        let own = superblocks.filter(|(volume, _, sb)| sb.has_map() && label.is_none_or(|label| label.volume == *volume));
        let Some((volume, _, sb)) = own.max_by_key(|(_, version, _)| *version) else { return Ok(None) };
        sb.check_writable()?;
        survey.volume = volume;
        survey.sb = sb;
        let front_bytes = sb.journal_start * BLOCK_U64;
        survey.candidates.retain(|candidate| candidate.disk().geometry().size_bytes > front_bytes);
        for map in survey.maps()? {
            survey.add_luns(&map.luns)?;
        }
        survey.candidates.retain(|candidate| candidate.disk().geometry().size_bytes > front_bytes);
        Ok(Some(survey))
    }

    /// Adds the LUNs with these labels or, if there is none, whatever is now at the address where a LUN was last seen.
    /// The rescue of a copy must not write to the original, nor the other way round.
    fn add_luns(&mut self, entries: &[LunEntry]) -> Result<(), RescueError> {
        let is_copy = |spec: &LunSpec| devices::origin(spec).is_copy();
        let wants_copy = self.candidates.iter().any(|candidate| candidate.is_named && is_copy(&candidate.spec));
        for entry in entries.iter().filter(|entry| entry.is_used()) {
            if self.candidates.iter().any(|candidate| candidate.is(entry)) {
                continue;
            }
            let spec = luns::locate(entry, &[])?.or_else(|| entry.name().parse().ok());
            let spec = spec.filter(|spec| is_copy(spec) == wants_copy && self.candidates.iter().all(|candidate| candidate.spec != *spec));
            self.candidates.extend(spec.and_then(|spec| Candidate::open(&spec, false).ok()));
        }
        Ok(())
    }

    fn maps(&self) -> Result<Vec<Map>, LunError> {
        let on_each = self.candidates.iter().map(|candidate| map_backup::read(candidate.disk(), self.volume, &self.sb));
        Ok(on_each.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// The map that the hosts used last, and the newest record if the log is intact and names this map.
    pub(super) fn current_map(&self) -> Result<(Map, Option<Record>), RescueError> {
        let Self { volume, sb, .. } = self;
        let mut beats = Vec::new();
        let mut records = Vec::new();
        for candidate in &self.candidates {
            beats.extend(candidate.beats(*volume, sb)?);
            let log = (sb.log_start..sb.log_start + sb.log_blocks).map(|address| read_block(candidate.disk(), address));
            records.extend(cluster::newest_record(&log.collect::<Result<Vec<_>, _>>()?, *volume, sb)?);
        }
        let newest = records.into_iter().max_by_key(|record| record.index);
        let last_used = beats.iter().map(|beat| u64::from(beat.map)).chain(newest.map(|record| record.map.version)).max().unwrap_or(0);
        // If all heartbeats were overwritten, nothing confirms that the log has kept its newest records.
        let is_any_intact = self.candidates.iter().any(|candidate| candidate.label.is_some());
        let last_epoch = beats.iter().map(|beat| beat.epoch_seen).max().unwrap_or(if is_any_intact { 0 } else { u64::MAX });
        let maps = self.maps()?;
        if let Some(record) = newest.filter(|record| record.index.saturating_add(1) >= last_epoch && record.map.version == last_used)
            && let Some(map) = maps.iter().find(|map| cluster::digest(&map.encode(*volume, sb)) == record.map.digest)
        {
            return Ok((map.clone(), Some(record)));
        }
        // During a move, only the log can tell whether the new locations of a map are complete.
        let newest_map = maps.into_iter().max_by_key(|map| map.version).filter(|map| map.version >= last_used && !map.is_moving());
        Ok((newest_map.ok_or_else(|| self.why_no_map())?, None))
    }

    /// The map is lost only if the LUN with the front is here. That LUN may simply be disconnected.
    fn why_no_map(&self) -> RescueError {
        let label = self.candidates.iter().filter_map(|candidate| candidate.label).find(|label| label.volume == self.volume);
        let Some(label) = label else { return RescueError::NoLabel };
        let front = &label.luns[label.front];
        let is_front = |candidate: &Candidate| candidate.is(front) || candidate.is_named && candidate.label.is_none();
        if self.candidates.iter().any(is_front) { RescueError::MapLost } else { missing_lun(label.front, front) }
    }

    /// Decides which candidate is which LUN of the map.
    pub(super) fn into_members(mut self, map: &Map) -> Result<Vec<Member>, RescueError> {
        let mut members = Vec::new();
        let mut missing = Vec::new();
        for number in map.used_luns() {
            match self.identify(map, number)? {
                Some(index) => members.push(Member { number, candidate: self.candidates.remove(index), is_verified: true }),
                None => missing.push(number),
            }
        }
        let Some(&number) = missing.first() else { return Ok(members) };
        let entry = &map.luns[number];
        self.candidates.retain(|candidate| candidate.is_named && candidate.label.is_none());
        match self.candidates.pop() {
            Some(candidate) if missing.len() == 1 && self.candidates.is_empty() && candidate.can_be(entry, self.volume)? => {
                members.push(Member { number, candidate, is_verified: false });
                Ok(members)
            }
            _ => Err(missing_lun(number, entry)),
        }
    }

    /// The candidate that has the label of this LUN, or else one of its group headers.
    fn identify(&self, map: &Map, number: usize) -> Result<Option<usize>, LunError> {
        let entry = &map.luns[number];
        if let Some(index) = self.candidates.iter().position(|candidate| candidate.is(entry)) {
            return Ok(Some(index));
        }
        let sb = geometry::with_size(&self.sb, map.blocks).unwrap_or(self.sb);
        for (index, candidate) in self.candidates.iter().enumerate() {
            if !candidate.can_be(entry, self.volume)? {
                continue;
            }
            for address in (0..sb.ag_count).map(|group| sb.ag_region(group).0) {
                let Some(part) = map.part(address, 1).filter(|part| usize::from(part.entry.first.lun) == number) else { continue };
                let found = traces::read(candidate.disk(), part.address(part.entry.first))?;
                if found.is_some_and(|trace| trace.volume == self.volume && trace.address == address) {
                    return Ok(Some(index));
                }
            }
        }
        Ok(None)
    }
}

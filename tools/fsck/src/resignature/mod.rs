//! Turns a copy of a volume into a new volume, by giving every metadata block a new volume identity.
//!
//! 1. [`drop_members`] replays the journals and frees all slots. The volume is still the old one.
//! 2. [`begin`] writes the new identity, secret and label into the superblock of each LUN, with a mark that makes every release reject it.
//! 3. [`Unfinished::finish`] restamps the metadata, writes a new map, membership log and labels, and finally the superblocks.
//!
//! Heartbeats, registers, mail and journal records keep the old identity, which makes them count as never written.
//!
//! Invariant: step 3 can be repeated after a crash at any point. It overwrites none of its inputs, which are the first block of the LUN with
//! the front, the newest old record and the old map, until its last write replaces that first block. The caller ensures that no host uses
//! the volume.

mod error;
mod members;
mod restamp;
#[cfg(test)]
mod tests;

pub use error::ResignatureError;
pub use members::drop_members;

use crate::raw_blocks::{read_block, write_durably};
use luna_format::cluster::{self, DECIDE_NOTHING, Decision, EVENT_RESIGNATURED, MAX_RETENTION_SECONDS, MapState, Record};
use luna_format::group_copy::{self, GroupCopy};
use luna_format::identity::VolumeLun;
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK, LUN_NONE, MAX_LUNS, Map, name_field};
use luna_format::superblock::{self, INCOMPAT_REPAIR, Superblock};
use luna_format::{Block, VolumeId};
use luna_label::luns::{self, LunsError};
use luna_label::map_backup;
use luna_label::superblock::newest_superblock;
use luna_lun::span::Span;
use luna_lun::{Disk, Lun, LunError};
use members::{FIRST_RECORD, newest_record, now_ms};
use std::sync::Arc;

/// An open LUN of the copy.
#[derive(Clone)]
pub struct Device {
    /// Its content.
    pub disk: Arc<dyn Disk>,
    /// Its address on this host.
    pub name: String,
    /// Its identifiers, which become those of the original.
    pub identifiers: Vec<String>,
}

/// What the new volume does not share with the old one.
#[derive(Clone, Debug)]
pub struct Signature {
    /// Identity of the volume. Random.
    pub volume: VolumeId,
    /// Secret for the connections between hosts. Random.
    pub link_secret: [u8; 32],
    /// Label, at most 64 bytes.
    pub label: String,
}

/// The number of a LUN in the map, according to its label.
fn number_of(device: &Device) -> Result<Option<usize>, LunError> {
    Ok(luns::label(&*device.disk)?.and_then(|label| label.number))
}

/// Marks all LUNs of the volume that is open as `span`. From then on, only [`Unfinished::finish`] can use them.
pub fn begin(span: &Span, devices: &[Device], signature: &Signature) -> Result<(), ResignatureError> {
    let (volume, version, old) = newest_superblock(span)?;
    restamp::check_group_headers(span, volume, &old)?;
    let mut sb = Superblock { link_secret: signature.link_secret, label: cluster::text(&signature.label), ..old };
    sb.set_next_volume(Some(signature.volume));
    let marked = sb.seal(volume, 0, version + 1);
    // The front comes last. A command that continues can then insist on the mark, and never takes a LUN of the original for one of the copy.
    if let Some(map) = span.map() {
        for device in devices {
            if number_of(device)? != Some(usize::from(map.front.first.lun)) {
                write_durably(&*device.disk, 0, &marked)?;
            }
        }
    }
    Ok(write_durably(span, 0, &marked)?)
}

/// A resignature that has begun.
pub struct Unfinished {
    /// Identity of the volume that was copied.
    pub old_volume: VolumeId,
    /// Identity of the new volume.
    pub new_volume: VolumeId,
    /// The marked superblock, with the new secret and label.
    pub sb: Superblock,
    version: u64,
    record: Record,
    map: Option<Arc<Map>>,
    /// The number of each device in the map.
    numbers: Vec<usize>,
}

impl Unfinished {
    /// The resignature that has begun on these LUNs, if any. Writes nothing.
    pub fn find(devices: &[Device]) -> Result<Option<Self>, ResignatureError> {
        for device in devices {
            if let Some(mut found) = Self::on_front(device)? {
                for device in devices {
                    found.add(device)?;
                }
                let missing = found.map.iter().flat_map(|map| map.used_luns()).find(|number| !found.numbers.contains(number));
                return missing.map_or(Ok(Some(found)), |number| Err(ResignatureError::Missing(number)));
            }
        }
        Ok(None)
    }

    fn on_front(device: &Device) -> Result<Option<Self>, ResignatureError> {
        let disk = &*device.disk;
        let Ok((old_volume, version, sb)) = superblock::read(&read_block(disk, 0)?, 0) else { return Ok(None) };
        let Some(new_volume) = sb.next_volume() else { return Ok(None) };
        let Some(record) = newest_record(disk, old_volume, &sb)? else { return Ok(None) };
        let number = number_of(device)?;
        let map = match (record.map.version > 0).then(|| luns::read_map(disk, old_volume, &sb, &record.map)).transpose() {
            // The front may be half copied to this LUN.
            Err(LunsError::Damaged(_)) => return Ok(None),
            map => map?,
        };
        let has_front = map.as_ref().is_none_or(|map| number == Some(usize::from(map.front.first.lun)));
        Ok(has_front.then(|| Self { old_volume, new_volume, sb, version, record, map: map.map(Arc::new), numbers: Vec::new() }))
    }

    fn add(&mut self, device: &Device) -> Result<(), ResignatureError> {
        let first = superblock::read(&read_block(&*device.disk, 0)?, 0);
        let has_begun = first.is_ok_and(|(volume, _, sb)| volume == self.new_volume || sb.next_volume() == Some(self.new_volume));
        let number = if self.map.is_some() { number_of(device)? } else { Some(0) };
        let number = number.filter(|number| has_begun && !self.numbers.contains(number));
        self.numbers.push(number.ok_or_else(|| ResignatureError::Foreign(device.name.clone()))?);
        Ok(())
    }

    /// The volume on `devices`, which are those given to [`Self::find`], in the same order.
    pub fn span(&self, devices: &[Device]) -> Arc<Span> {
        let Some(map) = &self.map else { return Span::of_one(Lun::inline(Arc::clone(&devices[0].disk))) };
        let mut by_number = vec![None; MAX_LUNS];
        for (device, number) in devices.iter().zip(&self.numbers) {
            by_number[*number] = Some(Lun::inline(Arc::clone(&device.disk)));
        }
        Span::new(Arc::clone(map), by_number)
    }

    /// Completes the new volume. Calls `progress` after each allocation group.
    pub fn finish(&self, devices: &[Device], progress: &(dyn Fn() + Sync)) -> Result<(), ResignatureError> {
        let span = self.span(devices);
        // If the first block is damaged later, the other copies must not describe a usable volume.
        for address in self.sb.copies() {
            write_durably(&*span, address, &self.sb.seal(self.old_volume, address, self.version))?;
        }
        restamp::Restamp { disk: &*span, sb: &self.sb, old_volume: self.old_volume, new_volume: self.new_volume }.run(progress)?;

        let mut sb = Superblock { lun_id: self.new_lun_id(self.sb.lun_id), incompat: self.sb.incompat & !INCOMPAT_REPAIR, ..self.sb };
        sb.set_next_volume(None);
        let map = self.map.as_ref().map(|old| self.new_map(old, devices));
        self.write_first_record(&*span, map.as_ref())?;
        for (device, number) in devices.iter().zip(&self.numbers) {
            self.write_identity(device, *number, map.as_ref(), &sb)?;
        }
        self.write_group_copies(&*span, map.as_ref(), &sb)?;

        let seal = |address| sb.seal(self.new_volume, address, self.version + 1);
        for address in sb.copies().into_iter().filter(|address| *address != 0) {
            write_durably(&*span, address, &seal(address))?;
        }
        let front = map.map_or(0, |map| usize::from(map.front.first.lun));
        let mut front_last: Vec<_> = devices.iter().zip(&self.numbers).collect();
        front_last.sort_by_key(|(_, number)| **number == front);
        Ok(front_last.into_iter().try_for_each(|(device, _)| write_durably(&*device.disk, 0, &seal(0)))?)
    }

    /// As random as the new volume identity, and the same in each attempt.
    fn new_lun_id(&self, old: [u8; 16]) -> [u8; 16] {
        std::array::from_fn(|at| old[at] ^ self.old_volume[at] ^ self.new_volume[at])
    }

    /// No entry may lead to a LUN of the original, not even one that is about to be added or erased. The next version lies in the other half.
    fn new_map(&self, old: &Map, devices: &[Device]) -> Map {
        let mut map = old.next();
        for (number, entry) in map.luns.iter_mut().enumerate().filter(|(_, entry)| entry.state != LUN_NONE) {
            let device = devices.iter().zip(&self.numbers).find(|(_, own)| **own == number);
            entry.id = self.new_lun_id(entry.id);
            entry.name = name_field(device.map_or("", |(device, _)| &device.name));
        }
        map
    }

    /// Starts a new membership log. The slots keep their incarnations, because the journals admit no lower ones.
    fn write_first_record(&self, span: &dyn Disk, map: Option<&Map>) -> Result<(), LunError> {
        let text = cluster::text("resignature: this volume was made from a copy");
        let decision = Decision { method: EVENT_RESIGNATURED, host_id: self.old_volume, text, ..Decision::new(DECIDE_NOTHING, 0, 0, 0) };
        let mut record = Record { index: FIRST_RECORD, prev: [0; 16], view_epoch: 0, decision: decision.at(now_ms()), ..self.record };
        record.slots.iter_mut().for_each(|slot| members::free(slot, FIRST_RECORD));
        if let Some(map) = map {
            let digest = luns::write_map(span, self.new_volume, &self.sb, map)?;
            record.map = MapState { version: map.version, last_evict: 0, digest, ..record.map };
        }
        let address = self.sb.log_start + FIRST_RECORD;
        write_durably(span, address, &cluster::seal_record(&record, self.new_volume, address))
    }

    /// The superblock copies in the group headers have the label and the secret of the original. A write may tear, but the headers were valid
    /// at the beginning, and each sector is right in either version. So the next attempt seals them again.
    fn write_group_copies(&self, span: &dyn Disk, map: Option<&Map>, sb: &Superblock) -> Result<(), LunError> {
        let copy = GroupCopy {
            sb: *sb,
            version: self.version + 1,
            level: self.record.settings.level.max(1),
            retention_seconds: u32::try_from(self.record.retention_seconds).unwrap_or(MAX_RETENTION_SECONDS),
            is_linear: map.is_none_or(map_backup::is_linear),
        };
        for group in group_copy::groups(sb) {
            let (address, _) = sb.ag_region(group);
            let mut header = read_block(span, address)?;
            copy.write(&mut header);
            luna_format::block::reseal(&mut header);
            write_durably(span, address, &header)?;
        }
        Ok(())
    }

    /// Writes the label and the device record of one LUN, and its backup of the map.
    fn write_identity(&self, device: &Device, number: usize, map: Option<&Map>, sb: &Superblock) -> Result<(), LunError> {
        let disk = &*device.disk;
        match map {
            Some(map) => luns::write_label(disk, self.new_volume, map, Some(number))?,
            // An interrupted 'luna volume add' may have left a label.
            None => [LABEL_COPY_BLOCK, LABEL_BLOCK].into_iter().try_for_each(|address| write_durably(disk, address, &Block::zeroed()))?,
        }
        if let Some(map) = map.filter(|map| !map.is_moving() && usize::from(map.front.first.lun) != number) {
            map_backup::write(disk, self.new_volume, sb, map)?;
        }
        let lun = VolumeLun { volume: self.new_volume, lun_id: map.map_or(sb.lun_id, |map| map.luns[number].id) };
        luna_label::identity::record(disk, lun, &device.identifiers)
    }
}

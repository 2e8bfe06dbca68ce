//! Keeps a backup of the map on the LUNs that do not have the front, in the same place, which is unused there.
//!
//! Without it, overwriting the start of one LUN would make the data on all the others unreachable. Only a repair reads it.
//!
//! Invariant: a backup is valid only while no heartbeat names a newer map, because a move does not update it, and early releases did not.

use luna_format::map::Map;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, VolumeId};
use luna_lun::{Disk, Durability, LunError, bad_blocks};

/// The complete maps in both halves of the map's region on this LUN, whether it has the front or not.
pub fn read(lun: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Vec<Map>, LunError> {
    let read_block = |address: u64| bad_blocks::read_block(lun, address);
    let mut maps = Vec::new();
    for start in [Map::half(sb, 0), Map::half(sb, 1)] {
        let head = read_block(start)?;
        let version = head.header().version;
        let Ok(count) = Map::count_blocks(&head, volume, sb, version) else { continue };
        let blocks = (start..start + count).map(read_block).collect::<Result<Vec<_>, _>>()?;
        maps.extend(Map::decode(&blocks, volume, sb, version));
    }
    Ok(maps)
}

/// Writes the backup. Fails instead of waiting if a thin-provisioned LUN is full.
pub fn write(lun: &dyn Disk, volume: VolumeId, sb: &Superblock, map: &Map) -> Result<(), LunError> {
    for (address, block) in (Map::half(sb, map.version)..).zip(map.encode(volume, sb)) {
        lun.write_at_once(&block.0, address * BLOCK_U64, Durability::Plain)?;
    }
    lun.flush()
}

/// Whether the map leaves every block at its own address on one LUN.
pub fn is_linear(map: &Map) -> bool {
    let is_in_place = |chunk: usize| {
        let address = map.address_of(chunk);
        let entry = map.entries[chunk];
        entry.is_placed() && entry.first.stripe == 0 && u64::from(entry.first.mib) << 20 == address * BLOCK_U64
    };
    map.used_luns().count() == 1 && (0..map.entries.len()).all(is_in_place)
}

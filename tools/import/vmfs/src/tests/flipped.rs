//! One flipped bit in the metadata gives an error, a missing name or the same extents. The format has no checksum that is known, so there are
//! three exceptions, which [`cannot_tell`] describes.
//!
//! `LUNA_FLIPS` and `LUNA_SEED` set the number of flips and their seed.

use super::{MIB, find};
use crate::sample::Sample;
use crate::{Datastore, Extent};

/// Whether the flip of this bit of a structure may change the extents of the disk at `path`.
fn cannot_tell(version: u8, structure: &str, bit: u64, path: &str) -> bool {
    let (fields, addresses, width) = if version == 5 { (512, 1024, 32) } else { (4096, 0x1600, 64) };
    let is_own = structure == format!("descriptor {path}");
    // 1. The number of a block of 1 MiB becomes that of a block which neither this file nor the system has.
    let has_blocks = structure.starts_with(&format!("pointers {path} 1 ")) || is_own && path == "vm/direct" && bit / 8 >= addresses;
    let is_number = if version == 5 { bit % width >= 6 } else { matches!(bit % width, 15..=17 | 51..=59) };
    // 2. The length changes, and no block is cut off. The description of a disk has its length too, and the import compares them.
    let is_length = is_own && (fields + 0x14..fields + 0x1c).contains(&(bit / 8));
    // 3. An extent that is not the first of its partition moves by whole MiB, and still fits.
    let is_place = structure == "extents 0" && ((128 + 9) * 8 + 20..(128 + 17) * 8).contains(&bit);
    has_blocks && is_number || is_length || is_place
}

fn read(sample: &Sample, path: &str) -> Option<Vec<Extent>> {
    let store = Datastore::open_all(&sample.luns).ok()?.pop()?;
    store.extents(&find(&store, path).ok()??).ok()
}

/// The offsets in a structure that are at most 7 bytes behind a byte that is not 0, or right before one.
fn used_bytes(sample: &Sample, structure: &str) -> Vec<u64> {
    let (location, len) = sample.structures[structure];
    let mut bytes = vec![0; len];
    sample.luns[location.lun].read(&mut bytes, location.at);
    (0..len).filter(|n| bytes[n.saturating_sub(7)..len.min(n + 2)].iter().any(|byte| *byte != 0)).map(|n| n as u64).collect()
}

fn flip_bits(version: u8) {
    let setting = |name, otherwise| std::env::var(name).map_or(otherwise, |text| text.parse().unwrap());
    let mut rng = fastrand::Rng::with_seed(setting("LUNA_SEED", 1));
    let flips = setting("LUNA_FLIPS", 4000);
    let (mut sample, disks) = Sample::varied(version);
    let names = sample.structures.keys().filter(|name| !name.contains("many/"));
    let structures: Vec<_> = names.map(|name| (name.clone(), used_bytes(&sample, name))).collect();
    let mut refused = 0;
    let mut same = 0;
    let mut changed = 0;
    for _ in 0..flips {
        let (name, used) = &structures[rng.usize(..structures.len())];
        let anywhere = rng.u64(..sample.structures[name].1 as u64);
        let byte = if rng.u8(..4) == 0 { anywhere } else { rng.choice(used).copied().unwrap_or(anywhere) };
        let bit = rng.u64(..8);
        let (path, wanted) = disks.iter().find(|(path, _)| name.contains(path)).unwrap_or(&disks[rng.usize(..disks.len())]);
        let old = sample.get(name, byte, 1);
        sample.set(name, byte, 1, old ^ 1 << bit);
        match read(&sample, path) {
            None => refused += 1,
            Some(found) if found == *wanted => same += 1,
            Some(found) => {
                assert!(cannot_tell(version, name, byte * 8 + bit, path), "{name}, byte {byte:#x}, bit {bit}: {path} has {found:?}");
                let is_inside =
                    |extent: &Extent| extent.location.is_none_or(|p| p.at >= 17 * MIB && p.at + extent.bytes <= sample.luns[p.lun].bytes);
                assert!(found.iter().all(is_inside), "{name}, byte {byte:#x}, bit {bit}");
                changed += 1;
            }
        }
        sample.set(name, byte, 1, old);
    }
    println!("VMFS {version}: {refused} refused, {same} without effect, {changed} not noticed");
    assert!(refused > flips / 10 && same > flips / 10 && changed > 0);
}

#[test]
fn in_vmfs_5() {
    flip_bits(5);
}

#[test]
fn in_vmfs_6() {
    flip_bits(6);
}

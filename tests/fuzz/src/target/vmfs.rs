//! The reader of VMware's datastores, on one whose metadata a script has changed.
//!
//! The first byte of the input selects VMFS 5 or 6. Each step of [`STEP`] bytes then sets one field:
//!
//! | bytes | meaning |
//! |---|---|
//! | 0 | how the new value is made |
//! | 1, 2 | the structure |
//! | 3 to 5 | the offset in it, mostly near a byte that is not 0 |
//! | 6 | the width |
//! | 8 to 15 | the value, or the field from which it is copied |

use crate::damage::{STEP, STEPS};
use luna_vmfs::sample::{Image, Sample};
use luna_vmfs::{Datastore, File, Kind, Lun, MAX_SMALL_FILE_BYTES};
use std::{cell::Cell, collections::BTreeSet, sync::LazyLock};

/// More requests to one LUN count as an endless loop.
const MOST_REQUESTS: u32 = 20_000;

/// A datastore; the name and length of each structure, and the offsets of its bytes that are not 0.
struct Scene(Sample, Vec<(String, u64, Vec<u64>)>);

static SCENES: LazyLock<[Scene; 2]> = LazyLock::new(|| [5, 6].map(Scene::new));

impl Scene {
    fn new(version: u8) -> Self {
        let sample = Sample::varied(version).0;
        let structures = sample.structures.iter().filter(|(name, _)| !name.contains("many/")).map(|(name, (location, len))| {
            let mut bytes = vec![0; *len];
            sample.luns[location.lun].read(&mut bytes, location.at);
            (name.clone(), *len as u64, (0..*len as u64).filter(|n| bytes[*n as usize] != 0).collect())
        });
        let structures = structures.collect();
        Self(sample, structures)
    }

    /// The structure and the offset that five bytes select.
    fn field(&self, bytes: &[u8]) -> (&str, u64) {
        let (name, len, used) = &self.1[usize::from(u16::from_le_bytes([bytes[0], bytes[1]])) % self.1.len()];
        let n = u16::from_le_bytes([bytes[2], bytes[3]]);
        let near = used.get(usize::from(n) % used.len().max(1)).copied().unwrap_or(0);
        let offsets = [near, near, near & !3, near & !7, (near & !7) + 8, near.saturating_sub(2), near + 4, u64::from(n) % len];
        (name, offsets[usize::from(bytes[4] % 8)])
    }
}

struct Counted(Image, Cell<u32>);

impl Lun for Counted {
    fn name(&self) -> String {
        self.0.name()
    }

    fn bytes(&self) -> u64 {
        self.0.bytes
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> std::io::Result<()> {
        assert!(self.1.replace(self.1.get() + 1) < MOST_REQUESTS, "an endless loop");
        self.0.read_at(buffer, at)
    }
}

/// No step, and some single ones, for both versions.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut rng = fastrand::Rng::with_seed(7);
    (0..64).map(|n| [n].into_iter().chain((0..if n < 2 { 0 } else { STEP }).map(|_| rng.u8(..))).collect()).collect()
}

/// The target.
pub fn vmfs(input: &[u8]) {
    disks(input);
}

/// Reads all that can be read. Returns the number of files whose pieces were found.
pub fn disks(input: &[u8]) -> usize {
    let Some((version, script)) = input.split_first() else { return 0 };
    let scene = &SCENES[usize::from(version % 2)];
    let mut sample = scene.0.clone();
    for step in script.as_chunks::<STEP>().0.iter().take(STEPS) {
        let ((name, offset), (other, from)) = (scene.field(&step[1..]), scene.field(&step[8..]));
        let (width, number) = ([1, 4, 4, 8][usize::from(step[6] % 4)], step[8..].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)));
        let (old, bit) = (sample.get(name, offset, width), 1 << (number % (8 * width as u64)));
        let values = [0, u64::MAX, number, bit, old ^ bit, old.wrapping_add(1), old.wrapping_sub(1), sample.get(other, from, width)];
        sample.set(name, offset, width, values[usize::from(step[0] % 8)]);
    }
    let luns: Vec<_> = sample.luns.into_iter().map(|lun| Counted(lun, Cell::new(0))).collect();
    let stores = Datastore::open_all(&luns).unwrap_or_default();
    stores.iter().map(|store| store.root().map_or(0, |root| visit(store, &luns, &root, &mut BTreeSet::new()))).sum()
}

fn visit(store: &Datastore<'_, Counted>, luns: &[Counted], file: &File, seen: &mut BTreeSet<u64>) -> usize {
    if !seen.insert(file.id.address) {
        return 0;
    }
    if let Ok(content) = store.read(file) {
        assert!(content.len() as u64 == file.bytes && file.bytes <= MAX_SMALL_FILE_BYTES);
    }
    let mut found = 0;
    if let Ok(extents) = store.extents(file) {
        assert_eq!(extents.iter().map(|extent| extent.bytes).sum::<u64>(), file.bytes);
        let mut taken: Vec<_> = extents.iter().filter_map(|extent| Some((extent.location?, extent.bytes))).collect();
        taken.sort();
        assert!(taken.iter().all(|(location, bytes)| *bytes > 0 && location.at + bytes <= luns[location.lun].bytes()), "{taken:?}");
        assert!(taken.array_windows().all(|[left, right]| left.0.lun != right.0.lun || left.0.at + left.1 <= right.0.at), "{taken:?}");
        found += usize::from(file.kind == Kind::Regular);
    }
    for entry in store.entries(file).unwrap_or_default() {
        assert!(!["", ".", ".."].contains(&&*entry.name) && !entry.name.contains('/'), "{entry:?}");
        found += store.file(&entry).map_or(0, |child| visit(store, luns, &child, seen));
    }
    found
}

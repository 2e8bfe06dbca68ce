//! The tables of a shortcut, made from the map of a file. No I/O.
//!
//! The *packed* device has the chosen blocks one after the other, without gaps. So none of its requests can wait for the file system.

use luna_format::BLOCK_U64;
use luna_fs::metadata::extent::{Run, RunKind};
use luna_lun::mapper::{Chunk, Number, Table};

/// Sectors in a block.
pub(super) const SECTORS: u64 = BLOCK_U64 / 512;
/// Each chunk costs the kernel about 150 bytes in each table. Of a file with more, the shortest ones stay slow.
const MAX_CHUNKS: usize = 100_000;
/// The kernel logs a line for each chunk that does not fit the smallest transfer of the LUN. So many lines do not hurt.
const FEW_MISFITS: usize = 8;

/// The LUN below a shortcut.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its device.
    pub device: Number,
    /// Its size.
    pub sectors: u64,
    /// The smallest transfer that it prefers, in blocks.
    pub granule: u64,
}

/// Written blocks that are neighbours in the file and on the LUN.
#[derive(Clone, Copy, Debug)]
struct Place {
    logical: u64,
    len: u64,
    at: u64,
    is_inherited: bool,
}

/// The blocks of a disk that the kernel serves.
#[derive(Debug)]
pub(super) struct Layout {
    places: Vec<Place>,
    /// The whole disk on the loop device.
    slow: Chunk,
}

impl Layout {
    pub(super) fn new(runs: &[Run], slow: Chunk, granule: u64) -> Self {
        Self::with_limit(runs, slow, granule.max(1), MAX_CHUNKS)
    }

    fn with_limit(runs: &[Run], slow: Chunk, granule: u64, most: usize) -> Self {
        let (blocks, mut places) = (slow.sectors / SECTORS, Vec::<Place>::new());
        for run in runs.iter().filter(|run| run.logical < blocks) {
            let Some(at) = run.kind.data() else { continue };
            let (logical, len, is_inherited) = (run.logical, run.len.min(blocks - run.logical), matches!(run.kind, RunKind::Inherited(_)));
            match places.last_mut() {
                Some(p) if (p.logical + p.len, p.at + p.len, p.is_inherited) == (logical, at, is_inherited) => p.len += len,
                _ => places.push(Place { logical, len, at, is_inherited }),
            }
        }
        if places.iter().filter(|p| !p.at.is_multiple_of(granule) || !p.len.is_multiple_of(granule)).count() > FEW_MISFITS {
            places.retain_mut(|p| {
                let skipped = p.at.next_multiple_of(granule) - p.at;
                (p.logical, p.at, p.len) = (p.logical + skipped, p.at + skipped, p.len.saturating_sub(skipped) / granule * granule);
                p.len > 0
            });
        }
        if places.len() > most {
            places.select_nth_unstable_by_key(most, |p| std::cmp::Reverse(p.len));
            places.truncate(most);
            places.sort_unstable_by_key(|p| p.logical);
        }
        places.shrink_to_fit();
        Self { places, slow }
    }

    pub(super) fn chunks(&self) -> usize {
        self.places.len()
    }

    pub(super) fn has_inherited(&self) -> bool {
        self.places.iter().any(|p| p.is_inherited)
    }

    /// The packed device, over the LUN.
    pub(super) fn to_lun(&self, lun: Number) -> Table {
        Table::linear(self.places.iter().map(|p| Chunk { sectors: p.len * SECTORS, device: lun, at: p.at * SECTORS }))
    }

    /// The packed device, over the same blocks of the loop device.
    pub(super) fn to_file(&self) -> Table {
        Table::linear(self.places.iter().map(|p| self.slow_chunk(p.logical * SECTORS, (p.logical + p.len) * SECTORS)))
    }

    /// The whole disk: own blocks lead to the packed device, `with_inherited` the inherited ones too, and all others to the loop device.
    pub(super) fn whole(&self, packed: Number, with_inherited: bool) -> Table {
        let (mut chunks, mut done, mut at) = (Vec::new(), 0, 0);
        for p in &self.places {
            let (start, sectors) = (p.logical * SECTORS, p.len * SECTORS);
            if with_inherited || !p.is_inherited {
                chunks.extend([self.slow_chunk(done, start), Chunk { sectors, device: packed, at }]);
                done = start + sectors;
            }
            at += sectors;
        }
        Table::linear(chunks.into_iter().chain([self.slow_chunk(done, self.slow.sectors)]))
    }

    fn slow_chunk(&self, from: u64, to: u64) -> Chunk {
        Chunk { sectors: to - from, at: from, ..self.slow }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LUN: Number = (8, 0);
    const LOOP: Number = (7, 0);
    const PACKED: Number = (254, 0);

    fn follow(table: &Table, mut sector: u64) -> (Number, u64) {
        let Table::Linear(chunks) = table else { panic!("{table:?}") };
        for chunk in chunks {
            if sector < chunk.sectors {
                return (chunk.device, chunk.at + sector);
            }
            sector -= chunk.sectors;
        }
        panic!("past the end");
    }

    fn random_runs(rng: &mut fastrand::Rng) -> Vec<Run> {
        let (mut logical, mut at) = (0, 100);
        let run = |_| {
            let len = rng.u64(1..12);
            at += rng.u64(..2) * rng.u64(..9) + len;
            let start = at - len;
            let kind = [RunKind::Hole, RunKind::Unwritten(start), RunKind::Written(start), RunKind::Inherited(start)][rng.usize(..4)];
            logical += len;
            Run { logical: logical - len, len, kind }
        };
        (0..60).map(run).collect()
    }

    #[test]
    fn each_sector_leads_to_its_place_on_the_lun_or_in_the_file() {
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let runs = random_runs(&mut rng);
            let (sectors, granule, most) = (rng.u64(1..3500), [1, 1, 4][rng.usize(..3)], [5, 100][rng.usize(..2)]);
            let layout = Layout::with_limit(&runs, Chunk { sectors, device: LOOP, at: 0 }, granule, most);
            assert!(layout.chunks() <= most);
            assert!(layout.places.iter().filter(|p| !p.at.is_multiple_of(granule)).count() <= FEW_MISFITS);
            let (to_lun, to_file) = (layout.to_lun(LUN), layout.to_file());
            for with_inherited in [false, true] {
                let whole = layout.whole(PACKED, with_inherited);
                assert!(matches!(&whole, Table::Linear(chunks) if chunks.iter().map(|p| p.sectors).sum::<u64>() == sectors));
                for sector in (0..sectors).step_by(3) {
                    let run = runs.iter().find(|r| (r.logical..r.logical + r.len).contains(&(sector / SECTORS)));
                    let place = run.filter(|_| sector / SECTORS < sectors / SECTORS).and_then(|r| match r.kind {
                        RunKind::Inherited(_) if !with_inherited => None,
                        kind => kind.data().map(|at| (LUN, at * SECTORS + sector - r.logical * SECTORS)),
                    });
                    match follow(&whole, sector) {
                        (PACKED, at) => assert_eq!((Some(follow(&to_lun, at)), follow(&to_file, at)), (place, (LOOP, sector)), "{seed}"),
                        other => assert!(other == (LOOP, sector) && (place.is_none() || (granule, most) != (1, 100)), "{seed} {sector}"),
                    }
                }
            }
        }
    }
}

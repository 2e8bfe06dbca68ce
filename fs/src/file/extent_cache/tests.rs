//! Compares the extent cache with a plain table that has one cell for each unit of blocks.

use super::*;

const CELLS: usize = 700;

struct Model {
    cache: ExtentCache,
    cells: Vec<Option<StoredRun>>,
    blocks_per_cell: u64,
    rng: fastrand::Rng,
}

impl Model {
    fn block(&self, cell: usize) -> u64 {
        cell as u64 * self.blocks_per_cell
    }

    /// Most ranges are short, so that leaves grow until they split.
    fn random_cells(&mut self) -> Range<usize> {
        let start = self.rng.usize(..CELLS);
        let max_len = if self.rng.u16(..400) == 0 { CELLS } else { 2 };
        start..CELLS.min(start + self.rng.usize(1..=max_len))
    }

    fn insert(&mut self, cells: Range<usize>, cells_per_run: usize) {
        let mut runs = Vec::new();
        for first in cells.clone().step_by(cells_per_run) {
            let end = cells.end.min(first + cells_per_run);
            // There are few addresses, so that neighbors are often adjacent on the volume.
            let physical = [0, 100, 200][self.rng.usize(..3)];
            let flags = if physical == 0 { 0 } else { self.rng.u32(..2) | self.rng.u32(..3) << 4 };
            let whole = StoredRun { logical: 0, len: self.block(CELLS), physical, flags };
            runs.push(whole.part(self.block(first), self.block(end)));
            (first..end).for_each(|cell| self.cells[cell] = Some(whole.part(self.block(cell), self.block(cell + 1))));
        }
        self.cache.insert(&runs);
    }

    fn change(&mut self) {
        let cells = self.random_cells();
        match self.rng.u16(..2000) {
            0 => self.insert(0..CELLS, CELLS),
            1 => self.insert(0..CELLS, 1),
            2..10 => self.insert(cells, 1),
            10..200 => {
                self.cache.remove(self.block(cells.start), self.block(cells.end));
                self.cells[cells].fill(None);
            }
            _ => self.insert(cells, CELLS),
        }
    }

    fn check(&mut self) {
        assert_eq!(self.cache.account.used_bytes.load(Ordering::Relaxed), self.cache.leaves.values().map(Leaf::bytes).sum::<usize>());
        assert!(self.cache.leaves.values().all(|leaf| leaf.has_runs() && leaf.split_point().is_none()));
        self.cache.writable_from = self.rng.u32(..3);
        let start = self.rng.usize(..CELLS);
        let end = CELLS.min(start + self.rng.usize(1..12));
        let seen = |cell: usize| self.cells.get(cell).copied().flatten().map(|run| run.seen_by(self.cache.writable_from));
        let mut expected = Vec::new();
        (start..end).map(seen).collect::<Option<Vec<_>>>().into_iter().flatten().for_each(|run| extent::push(&mut expected, run));
        assert_eq!(self.cache.lookup(self.block(start), self.block(end)).runs(), expected);

        let is_data = |kind: RunKind| kind.data().is_some();
        let stop = (start..CELLS).find(|cell| seen(*cell).is_none_or(|run| is_data(run.kind))).unwrap_or(CELLS);
        assert_eq!(self.cache.find(self.block(start), is_data), seen(stop).map(|run| run.logical).ok_or(self.block(stop)));
    }
}

#[test]
fn it_agrees_with_a_plain_table_even_beyond_32_bit_offsets() {
    for blocks_per_cell in [1, 1 << 26, u64::from(u32::MAX), 1 << 33] {
        let mut model =
            Model { cache: ExtentCache::default(), cells: vec![None; CELLS], blocks_per_cell, rng: fastrand::Rng::with_seed(7) };
        for _ in 0..20_000 {
            model.change();
            model.check();
        }
        let account = Arc::clone(&model.cache.account);
        drop(model);
        assert_eq!(account.used_bytes.load(Ordering::Relaxed), 0);
    }
}

#[test]
fn a_file_that_is_written_in_sequence_has_one_run() {
    let mut cache = ExtentCache::default();
    (0..1000).for_each(|logical| cache.insert(&[StoredRun { logical, len: 1, physical: 500 + logical, flags: 0 }]));
    assert_eq!(cache.cached_runs(0, 1000).count(), 1);
}

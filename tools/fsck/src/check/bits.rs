//! A bitmap whose memory follows its content, so that free and preallocated space cost next to nothing.
//!
//! Each chunk is a list of runs, and turns into plain words when these take less room. A bitmap therefore never needs much more than one bit
//! per block.
//!
//! Invariant: the runs of a chunk are sorted and not empty, and no two of them touch.

use std::ops::Range;

const CHUNK_BITS: u64 = 1 << 16;
const CHUNK_WORDS: usize = (CHUNK_BITS / 64) as usize;
/// This many runs take as much room as the words of a chunk.
const MAX_RUNS: usize = CHUNK_WORDS;
/// How far [`Bitmap::only_in`] looks ahead in one bitmap before it consults the other, so that many short runs take linear time.
const LOOKAHEAD_BITS: u64 = 4096;

/// A bitmap of unlimited length. All bits are clear at first.
#[derive(Debug, Default)]
pub(crate) struct Bitmap {
    chunks: Vec<Chunk>,
}

/// The bits of a range that were set already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overlap {
    pub(crate) count: u64,
    pub(crate) first: Option<u64>,
}

#[derive(Debug)]
enum Chunk {
    /// The ranges of set bits.
    Runs(Vec<Range<u32>>),
    Words(Box<[u64]>),
}

/// The part of a range that lies in one chunk, relative to the start of that chunk.
struct Part {
    chunk: usize,
    bits: Range<u32>,
}

fn parts(from: u64, to: u64) -> impl Iterator<Item = Part> {
    let chunks = if from < to { from / CHUNK_BITS..to.div_ceil(CHUNK_BITS) } else { 0..0 };
    chunks.map(move |chunk| {
        let base = chunk * CHUNK_BITS;
        Part { chunk: chunk as usize, bits: from.saturating_sub(base) as u32..(to - base).min(CHUNK_BITS) as u32 }
    })
}

/// The indexes of the words that contain `bits`.
fn word_span(bits: &Range<u32>) -> Range<usize> {
    (bits.start / 64) as usize..bits.end.div_ceil(64) as usize
}

/// The mask of those `bits` that lie in word `index`.
fn mask(index: usize, bits: &Range<u32>) -> u64 {
    let base = index as u32 * 64;
    let below = |n: u32| if n >= 64 { u64::MAX } else { (1 << n) - 1 };
    below(bits.end.saturating_sub(base)) & !below(bits.start.saturating_sub(base))
}

fn fill_words(words: &mut [u64], bits: &Range<u32>, value: bool) {
    for index in word_span(bits) {
        words[index] = if value { words[index] | mask(index, bits) } else { words[index] & !mask(index, bits) };
    }
}

fn fill_runs(runs: &mut Vec<Range<u32>>, bits: &Range<u32>, value: bool) {
    let first = runs.partition_point(|run| run.end < bits.start);
    let end = runs.partition_point(|run| run.start <= bits.end);
    let touched = &runs[first..end];
    let outer_start = touched.first().map_or(bits.start, |run| run.start.min(bits.start));
    let outer_end = touched.last().map_or(bits.end, |run| run.end.max(bits.end));
    let replacement = if value { [outer_start..outer_end, 0..0] } else { [outer_start..bits.start, bits.end..outer_end] };
    runs.splice(first..end, replacement.into_iter().filter(|run| !run.is_empty()));
}

/// The parts of the runs that lie in `bits`.
fn clipped<'a>(runs: &'a [Range<u32>], bits: &'a Range<u32>) -> impl Iterator<Item = Range<u32>> + 'a {
    let first = runs.partition_point(|run| run.end <= bits.start);
    runs[first..].iter().take_while(|run| run.start < bits.end).map(|run| run.start.max(bits.start)..run.end.min(bits.end))
}

impl Chunk {
    fn fill(&mut self, bits: &Range<u32>, value: bool) {
        match self {
            Self::Words(words) => fill_words(words, bits, value),
            Self::Runs(runs) => {
                fill_runs(runs, bits, value);
                if runs.len() >= MAX_RUNS {
                    let mut words = vec![0; CHUNK_WORDS].into_boxed_slice();
                    runs.iter().for_each(|run| fill_words(&mut words, run, true));
                    *self = Self::Words(words);
                }
            }
        }
    }

    fn count(&self, bits: &Range<u32>) -> u32 {
        match self {
            Self::Words(words) => word_span(bits).map(|index| (words[index] & mask(index, bits)).count_ones()).sum(),
            Self::Runs(runs) if runs.is_empty() => 0,
            Self::Runs(runs) => clipped(runs, bits).map(|run| run.end - run.start).sum(),
        }
    }

    fn find(&self, bits: &Range<u32>, value: bool) -> Option<u32> {
        match self {
            Self::Words(words) => word_span(bits).find_map(|index| {
                let word = if value { words[index] } else { !words[index] } & mask(index, bits);
                (word != 0).then(|| index as u32 * 64 + word.trailing_zeros())
            }),
            Self::Runs(runs) => match clipped(runs, bits).next() {
                first if value => first.map(|run| run.start),
                Some(run) if run.start == bits.start => (run.end < bits.end).then_some(run.end),
                _ => Some(bits.start),
            },
        }
    }

    fn word(&self, index: usize) -> u64 {
        let bits = index as u32 * 64..(index as u32 + 1) * 64;
        match self {
            Self::Words(words) => words[index],
            Self::Runs(runs) => clipped(runs, &bits).fold(0, |word, run| word | mask(index, &run)),
        }
    }
}

impl Bitmap {
    fn fill(&mut self, from: u64, to: u64, value: bool) {
        for part in parts(from, to) {
            if part.chunk >= self.chunks.len() {
                self.chunks.reserve_exact(part.chunk + 1 - self.chunks.len());
                self.chunks.resize_with(part.chunk + 1, || Chunk::Runs(Vec::new()));
            }
            self.chunks[part.chunk].fill(&part.bits, value);
        }
    }

    /// Sets `[from, to)`, and returns which of these bits were set before.
    pub(crate) fn set(&mut self, from: u64, to: u64) -> Overlap {
        let first = self.find(from, to, true);
        let count = first.map_or(0, |first| self.count(first, to));
        self.fill(from, to, true);
        Overlap { count, first }
    }

    /// Clears `[from, to)`.
    pub(crate) fn clear(&mut self, from: u64, to: u64) {
        self.fill(from, to, false);
    }

    /// Sets the bits that are set in `bytes`, which are little-endian words of an on-disk bitmap and begin with bit `from`.
    pub(crate) fn load(&mut self, from: u64, bytes: &[u8]) {
        let mut run_start = None;
        let mut base = from;
        for word in bytes.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)) {
            // Each bit that differs from the one before it begins or ends a run.
            let mut edges = word ^ (word << 1 | u64::from(run_start.is_some()));
            while edges != 0 {
                let edge = base + u64::from(edges.trailing_zeros());
                match run_start.take() {
                    Some(start) => self.fill(start, edge, true),
                    None => run_start = Some(edge),
                }
                edges &= edges - 1;
            }
            base += 64;
        }
        if let Some(start) = run_start {
            self.fill(start, base, true);
        }
    }

    /// The 64 bits from `at` on, which must be a multiple of 64.
    pub(crate) fn word(&self, at: u64) -> u64 {
        self.chunks.get((at / CHUNK_BITS) as usize).map_or(0, |chunk| chunk.word((at % CHUNK_BITS / 64) as usize))
    }

    /// Counts the set bits in `[from, to)`.
    pub(crate) fn count(&self, from: u64, to: u64) -> u64 {
        parts(from, to).map_while(|part| Some(u64::from(self.chunks.get(part.chunk)?.count(&part.bits)))).sum()
    }

    /// Finds the first bit in `[from, to)` that equals `value`.
    pub(crate) fn find(&self, from: u64, to: u64, value: bool) -> Option<u64> {
        parts(from, to).find_map(|part| {
            let found = match self.chunks.get(part.chunk) {
                Some(chunk) => chunk.find(&part.bits, value),
                None => (!value).then_some(part.bits.start),
            };
            Some(part.chunk as u64 * CHUNK_BITS + u64::from(found?))
        })
    }

    /// Whether any bit in `[from, to)` is set.
    pub(crate) fn any(&self, from: u64, to: u64) -> bool {
        self.find(from, to, true).is_some()
    }

    /// Finds the first run of bits in `[from, to)` that are set here and clear in `other`.
    pub(crate) fn only_in(&self, other: &Self, from: u64, to: u64) -> Option<(u64, u64)> {
        let mut start = from;
        loop {
            let set_here = self.find(start, to, true)?;
            start = other.find(set_here, to, false)?;
            if start == set_here {
                break;
            }
        }
        let end = (start..to).step_by(LOOKAHEAD_BITS as usize).find_map(|at| {
            let limit = to.min(at + LOOKAHEAD_BITS);
            let clear_here = self.find(at, limit, false);
            other.find(at, clear_here.unwrap_or(limit), true).or(clear_here)
        });
        Some((start, end.unwrap_or(to)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BITS: u64 = 2 * CHUNK_BITS + 640;

    fn heap_bytes(bitmap: &Bitmap) -> usize {
        let of_chunk = |chunk: &Chunk| match chunk {
            Chunk::Runs(runs) => runs.capacity() * size_of::<Range<u32>>(),
            Chunk::Words(words) => size_of_val(&**words),
        };
        bitmap.chunks.capacity() * size_of::<Chunk>() + bitmap.chunks.iter().map(of_chunk).sum::<usize>()
    }

    /// Mostly short ranges around the boundary between two chunks, so that they often touch and overlap.
    fn random_range(rng: &mut fastrand::Rng) -> (u64, u64) {
        let is_long = rng.u32(..100) == 0;
        let from = if is_long { rng.u64(..BITS) } else { rng.u64(CHUNK_BITS - 200..CHUNK_BITS + 200) };
        (from, if is_long { rng.u64(from..=BITS) } else { from + rng.u64(..70) })
    }

    /// A bitmap and its model. With `is_dense`, its first chunk consists of words.
    fn loaded(rng: &mut fastrand::Rng, is_dense: bool) -> (Bitmap, Vec<bool>) {
        let byte = |n: u64| if is_dense && n < 1024 || n % 500 < 2 { rng.u8(..) } else { [0, 0xff][(n / 1500 % 2) as usize] };
        let bytes: Vec<u8> = (0..BITS / 8).map(byte).collect();
        let mut bitmap = Bitmap::default();
        for (n, block) in (0..).zip(bytes.chunks(4032)) {
            bitmap.load(n * 4032 * 8, block);
        }
        assert_eq!(matches!(bitmap.chunks[0], Chunk::Words(_)), is_dense);
        (bitmap, (0..BITS as usize).map(|n| bytes[n / 8] >> (n % 8) & 1 == 1).collect())
    }

    #[test]
    fn bit_ranges_match_a_simple_model() {
        let mut rng = fastrand::Rng::with_seed(1);
        for round in 0..6 {
            let (other, other_model) = loaded(&mut rng, round % 2 == 0);
            let (mut bitmap, mut model) =
                if round < 4 { loaded(&mut rng, round < 2) } else { (Bitmap::default(), vec![false; BITS as usize]) };
            for _ in 0..500 {
                let (from, to) = random_range(&mut rng);
                let count = (from..to).filter(|n| model[*n as usize]).count() as u64;
                let first = |value| (from..to).find(|n| model[*n as usize] == value);
                assert_eq!(bitmap.count(from, to), count);
                assert_eq!([true, false].map(|value| bitmap.find(from, to, value)), [true, false].map(first));
                let is_only_here = |n: &u64| model[*n as usize] && !other_model[*n as usize];
                let run = (from..to).find(is_only_here).map(|start| (start, (start..to).find(|n| !is_only_here(n)).unwrap_or(to)));
                assert_eq!(bitmap.only_in(&other, from, to), run);
                let value = rng.bool();
                if value {
                    assert_eq!(bitmap.set(from, to), Overlap { count, first: first(true) });
                } else {
                    bitmap.clear(from, to);
                }
                model[from as usize..to as usize].fill(value);
            }
            for (at, bits) in (0..).step_by(64).zip(model.chunks(64)) {
                assert_eq!(bitmap.word(at), bits.iter().rev().fold(0, |word, bit| word << 1 | u64::from(*bit)), "at bit {at}");
            }
        }
    }

    #[test]
    fn memory_follows_the_runs_and_is_limited_to_a_bit_per_block() {
        let mut preallocated = Bitmap::default();
        for at in (0..16 * CHUNK_BITS).step_by(256) {
            preallocated.set(at, at + 256);
        }
        assert!(heap_bytes(&preallocated) <= 1024, "{} bytes", heap_bytes(&preallocated));
        let mut fragmented = Bitmap::default();
        fragmented.load(0, &[0x55; CHUNK_WORDS * 8]);
        assert_eq!(heap_bytes(&fragmented), CHUNK_WORDS * 8 + size_of::<Chunk>());
    }
}

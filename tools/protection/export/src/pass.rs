//! Reads the image of a chain and the checksums of its files in one pass.
//!
//! The data of an export lies in the order of the image. So a walk over the image moves through each file from its start to its end.

use super::layer::Extent;
use super::reader::{Place, Reader};
use super::stream::{READAHEAD_BYTES, Stream};
use anyhow::{Context, Error, Result};
use luna_client::progress::Progress;
use luna_client::snapshots::chunks::{CHUNK_BYTES, map_in_order};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::mpsc::{SyncSender, sync_channel};

/// A part of an image.
pub enum Part<'a> {
    /// It reads as zeros.
    Hole(Range<u64>),
    /// The bytes from this offset on, which is a multiple of [`CHUNK_BYTES`].
    Data(u64, &'a [u8]),
}

/// What a pass has found out.
pub struct Pass {
    /// For each file, the oldest first. **The data is wrong unless these are the expected ones.**
    pub checksums: Vec<io::Result<String>>,
    /// The worst one, or the first of its kind.
    pub defect: Option<Defect>,
}

/// Why a part of the image could not be decoded.
pub enum Defect {
    /// That part has been delivered as zeros.
    Data(Error),
    /// The rest of the image has not been delivered.
    Table(Error),
}

/// A chunk of the image, and the hole before it.
#[derive(Default)]
struct Job {
    hole_start: u64,
    chunk: Range<u64>,
    pieces: Vec<Piece>,
}

struct Piece {
    layer: usize,
    extent: Extent,
    stored: Vec<u8>,
}

/// Turns the ranges of the image into jobs.
struct Collector<'a> {
    reader: &'a Reader,
    size: u64,
    streams: Vec<Stream<'a>>,
    job: Job,
    jobs: SyncSender<Job>,
    defect: Option<Error>,
}

/// That is the result of a damaged table. Any other error may be the share's, and must not become zeros.
fn is_beyond_file(error: &io::Error) -> bool {
    error.kind() == ErrorKind::UnexpectedEof
}

impl Collector<'_> {
    fn begin_chunk(&mut self, start: u64) -> Result<()> {
        let next = Job { hole_start: self.job.chunk.end, chunk: start..self.size.min(start + CHUNK_BYTES), pieces: Vec::new() };
        self.jobs.send(std::mem::replace(&mut self.job, next)).ok().context("the copy has failed")
    }

    fn add(&mut self, range: Range<u64>, place: Place) -> Result<()> {
        let layer = &self.reader.layers[place.layer];
        let mut rest = range.start..range.end.min(self.size);
        while !rest.is_empty() {
            if rest.start >= self.job.chunk.end {
                self.begin_chunk(rest.start - rest.start % CHUNK_BYTES)?;
            }
            let extent = Extent { range: rest.start..rest.end.min(self.job.chunk.end), location: place.location };
            rest.start = extent.range.end;
            let stored_range = layer.stored_range(&extent);
            match self.streams[place.layer].take(&stored_range).map_or_else(|| layer.read_bytes(stored_range), Ok) {
                Ok(stored) => self.job.pieces.push(Piece { layer: place.layer, extent, stored }),
                Err(error) if is_beyond_file(&error) => {
                    self.defect.get_or_insert(Error::new(error).context(layer.unreadable()));
                }
                Err(error) => return Err(error).context(layer.unreadable()),
            }
        }
        Ok(())
    }

    fn run(mut self) -> Result<Pass> {
        let reader = self.reader;
        let defect = match reader.for_each_data_range(|range, place| self.add(range, place)) {
            Err(error) if error.downcast_ref().is_some_and(is_beyond_file) => Some(Defect::Table(error)),
            walked => {
                walked?;
                // The first call sends the last chunk, and the second one the hole after it.
                self.begin_chunk(self.size)?;
                self.begin_chunk(self.size)?;
                self.defect.map(Defect::Data)
            }
        };
        Ok(Pass { checksums: self.streams.into_iter().rev().map(Stream::finish).collect(), defect })
    }
}

impl Reader {
    /// Returns the first defect.
    fn deliver(&self, job: Job, put: &impl Fn(Part<'_>) -> Result<()>) -> Result<Option<Error>> {
        let Job { hole_start, chunk, pieces } = job;
        let index = |offset: u64| (offset - chunk.start) as usize;
        let mut bytes = vec![0; index(chunk.end)];
        let mut defect = None;
        for Piece { layer, extent, stored } in pieces {
            let layer = &self.layers[layer];
            let decoded = layer.decode(&extent, &stored, &mut bytes[index(extent.range.start)..index(extent.range.end)]);
            defect = defect.or(decoded.with_context(|| layer.unreadable()).err());
        }
        if hole_start < chunk.start {
            put(Part::Hole(hole_start..chunk.start))?;
        }
        if !bytes.is_empty() {
            put(Part::Data(chunk.start, &bytes))?;
        }
        Ok(defect)
    }

    /// Gives `put` each part of the first `size` bytes once, from several threads.
    pub fn read_once(&self, size: u64, put: impl Fn(Part<'_>) -> Result<()> + Sync) -> Result<Pass> {
        let lengths = self.layers.iter().map(|layer| Ok(layer.file.metadata()?.len())).collect::<io::Result<Vec<u64>>>()?;
        let total_bytes: u64 = lengths.iter().sum();
        let progress = Progress::begin("restoring", total_bytes);
        let readahead_bytes = |length: u64| (u128::from(READAHEAD_BYTES) * u128::from(length) / u128::from(total_bytes.max(1))) as u64;
        let streams = self.layers.iter().zip(lengths).map(|(layer, length)| Stream::new(&layer.file, readahead_bytes(length), &progress));
        let (jobs, queue) = sync_channel(1);
        let collector =
            Collector { reader: self, size, streams: streams.collect::<io::Result<_>>()?, job: Job::default(), jobs, defect: None };
        std::thread::scope(|scope| {
            let collecting = scope.spawn(|| collector.run());
            let mut defect = None;
            let note_defect = |found: Option<Error>| {
                defect = defect.take().or(found);
                Ok(())
            };
            map_in_order(queue.into_iter().map(Ok), |job| self.deliver(job, &put), note_defect)?;
            let pass = collecting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(Pass { defect: pass.defect.or(defect.map(Defect::Data)), ..pass })
        })
    }
}

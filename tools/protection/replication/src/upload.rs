//! Sends the content of one recovery point.

use super::checksums;
use super::link::Link;
use crate::rules::message::{MAX_CHECKSUMS, Message, Method, Position, unexpected};
use crate::rules::transfer::{BLOCK_BYTES, CHECKSUM_SPAN_BYTES};
use anyhow::{Context, Result, bail};
use luna_client::compression;
use luna_client::progress::Progress;
use luna_client::snapshots::attribute::path_of;
use luna_client::snapshots::changes::{Changes, Range, data_ranges, next_data};
use luna_client::snapshots::chunks::{Chunk, in_chunks, is_zero, map_in_order};
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use rustix::io::Errno;
use std::{
    fs::File,
    iter::Peekable,
    time::{Duration, Instant},
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Shorter runs of zeros within data are sent as data, because holes would only fragment the replica.
const MIN_HOLE_BYTES: usize = 64 << 10;
const BATCH_BYTES: u64 = MAX_CHECKSUMS as u64 * CHECKSUM_SPAN_BYTES;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The snapshot of an image, and that of its base.
pub(crate) struct Snapshots {
    pub new: File,
    pub size: u64,
    pub base: Option<Base>,
}

/// An earlier snapshot that the target has too.
pub(crate) struct Base {
    pub point: String,
    file: File,
    size: u64,
    changes: Peekable<Changes>,
}

impl Base {
    /// `None` if the image was replaced by an unrelated one.
    pub(crate) fn new(point: &str, file: File, new: &File, new_size: u64) -> Result<Option<Self>> {
        match Changes::between(&path_of(&file), &path_of(new), new_size) {
            Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(None),
            changes => {
                Ok(Some(Self { point: point.to_owned(), size: file.metadata()?.len(), file, changes: changes?.in_parts().peekable() }))
            }
        }
    }

    /// The parts of this span that have changed. The spans of successive calls must ascend.
    fn changes_in(&mut self, span: Range) -> Result<Vec<Range>> {
        let mut parts = Vec::new();
        loop {
            self.changes.next_if(Result::is_err).transpose()?;
            let Some(&Ok(change)) = self.changes.peek() else { return Ok(parts) };
            let offset = change.offset.max(span.offset);
            let end = change.end().min(span.end());
            if offset < end {
                parts.push(Range { offset, length: end - offset, ..change });
            }
            if change.end() > span.end() {
                return Ok(parts);
            }
            self.changes.next();
        }
    }
}

/// What a transfer has done.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    /// The data that was read because it may differ from the target's.
    pub changed_bytes: u64,
    /// What a comparison has found wrong in the target's copy of the base.
    pub repaired_bytes: u64,
    /// An image was sent without a comparison, or without a base that tells damage from change.
    pub is_damage_unknown: bool,
    /// The number of `data` and `zero` messages.
    pub writes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Block {
    Data,
    Zero,
    Unchanged,
}

/// Adjacent blocks of a chunk of which the target needs the same.
struct Run {
    kind: Block,
    bytes: std::ops::Range<usize>,
    compressed: Option<Vec<u8>>,
}

/// A range that was read, and what the target needs of it.
struct Piece {
    range: Range,
    content: Option<(Chunk, Vec<Run>)>,
}

pub(crate) struct Upload<'a> {
    link: &'a Link,
    compresses: bool,
    progress: &'a Progress,
    /// Is called every few seconds, and can end the transfer.
    watch: &'a dyn Fn() -> Result<()>,
    last_progress: Instant,
    image: usize,
    /// The sum of the sizes of the images before it.
    finished_bytes: u64,
    pub counts: Counts,
}

impl<'a> Upload<'a> {
    pub(crate) fn new(link: &'a Link, compresses: bool, progress: &'a Progress, watch: &'a dyn Fn() -> Result<()>) -> Self {
        Self { link, compresses, progress, watch, last_progress: Instant::now(), image: 0, finished_bytes: 0, counts: Counts::default() }
    }

    /// Sends the next image, as far as it lies behind `start`.
    pub(crate) fn send_image(&mut self, snapshots: Snapshots, method: Method, start: Position) -> Result<()> {
        let Snapshots { new, size, base } = snapshots;
        self.counts.is_damage_unknown |= method != Method::Compare || base.is_none();
        let from = if self.image == start.image { start.offset } else { 0 };
        match method {
            _ if self.image < start.image => {}
            Method::Full => self.send_ranges(&new, data_ranges(&new, from, size), None, method)?,
            Method::Compare => self.compare(&new, from, size, base)?,
            Method::Changes => {
                let Base { file, size: base_size, changes, .. } = base.context("the target wants changes, but there is no base")?;
                let remaining = changes.filter(|range| !range.as_ref().is_ok_and(|range| range.end() <= from));
                let clip = |range: Range| Range { offset: range.offset.max(from), length: range.end() - range.offset.max(from), ..range };
                // Leaving a block out relies on the target's working copy, which an interruption may have torn.
                let intact_base = (start == Position::default()).then_some(BaseContent { file: &file, size: base_size });
                self.send_ranges(&new, remaining.map(|range| range.map(clip)), intact_base, method)?;
            }
        }
        self.image += 1;
        self.finished_bytes += size;
        Ok(())
    }

    fn send_ranges(
        &mut self,
        file: &File,
        ranges: impl Iterator<Item = Result<Range>>,
        base: Option<BaseContent<'_>>,
        method: Method,
    ) -> Result<()> {
        let compresses = self.compresses;
        let read = |range: Range| {
            let mut content = range.has_data.then(|| read_and_classify(file, range, base)).transpose()?;
            if compresses && let Some((chunk, runs)) = &mut content {
                for run in runs.iter_mut().filter(|run| run.kind == Block::Data) {
                    run.compressed = compression::compress(&chunk.bytes()[run.bytes.clone()])?;
                }
            }
            Ok(Piece { range, content })
        };
        map_in_order(in_chunks(ranges), read, |piece| self.send_piece(&piece, method))
    }

    fn send_piece(&mut self, Piece { range, content }: &Piece, method: Method) -> Result<()> {
        let Some((chunk, runs)) = content else {
            self.write(&Message::Zero { at: self.position(range.offset), length: range.length })?;
            return self.reach(range.end());
        };
        self.counts.changed_bytes += range.length;
        for run in runs {
            let bytes = &chunk.bytes()[run.bytes.clone()];
            let at = self.position(range.offset + run.bytes.start as u64);
            match (run.kind, &run.compressed) {
                (Block::Data, Some(frame)) => self.write(&Message::Compressed { at, frame })?,
                (Block::Data, None) => self.write(&Message::Data { at, bytes })?,
                (Block::Zero, _) if method != Method::Full => self.write(&Message::Zero { at, length: bytes.len() as u64 })?,
                (Block::Zero | Block::Unchanged, _) => {}
            }
        }
        self.reach(range.end())
    }

    /// Sends the checksums of one batch ahead, so that both sites read at the same time.
    ///
    /// Where there is a base, they are those of the base. A span that matches then needs only its changed blocks instead of the whole MiB.
    fn compare(&mut self, file: &File, from: u64, size: u64, mut base: Option<Base>) -> Result<()> {
        let mut offset = from;
        let mut pending = None;
        while offset < size {
            let hole_end = next_data(file, offset)?.map_or(size, |data| data.min(size) / CHECKSUM_SPAN_BYTES * CHECKSUM_SPAN_BYTES);
            let is_long_hole = hole_end.saturating_sub(offset) >= BATCH_BYTES;
            if !is_long_hole {
                let spans = || checksums::spans(offset, MAX_CHECKSUMS, size);
                let mut checksums = match &base {
                    Some(base) => checksums::compute(&base.file, spans().take_while(|span| span.end() <= base.size))?,
                    None => Vec::new(),
                };
                checksums.extend(checksums::compute(file, spans().skip(checksums.len()))?);
                self.link.send(&Message::Checksums { at: self.position(offset), checksums })?;
            }
            pending.take().map_or(Ok(()), |batch| self.send_wanted(file, batch, size, &mut base))?;
            if is_long_hole {
                self.write(&Message::Zero { at: self.position(offset), length: hole_end - offset })?;
                offset = hole_end;
            } else {
                pending = Some(offset);
                offset += BATCH_BYTES;
            }
        }
        pending.map_or(Ok(()), |batch| self.send_wanted(file, batch, size, &mut base))
    }

    fn send_wanted(&mut self, file: &File, batch: u64, size: u64, base: &mut Option<Base>) -> Result<()> {
        let bits = match self.link.receive()? {
            Message::Wanted { at, bits } if at == self.position(batch) => bits,
            _ => bail!(unexpected()),
        };
        let wanted: Vec<usize> = bits.ones().collect();
        let spans: Vec<(Range, bool)> =
            checksums::spans(batch, MAX_CHECKSUMS, size).enumerate().map(|(index, span)| (span, wanted.contains(&index))).collect();
        let base_size = base.as_ref().map_or(0, |base| base.size);
        for run in spans.chunk_by(|(_, is_wanted), (_, is_next_wanted)| is_wanted == is_next_wanted) {
            let (_, is_wanted) = run[0];
            let run = run.iter().map(|(span, _)| *span);
            let in_base = run.clone().filter(|span| span.end() <= base_size);
            if is_wanted {
                self.counts.repaired_bytes += in_base.map(|span| span.length).sum::<u64>();
                self.send_ranges(file, run.map(Ok), None, Method::Compare)?;
            } else if let Some(base) = base {
                let changes = in_base.map(|span| base.changes_in(span)).collect::<Result<Vec<_>>>()?;
                let content = BaseContent { file: &base.file, size: base_size };
                self.send_ranges(file, changes.into_iter().flatten().map(Ok), Some(content), Method::Compare)?;
            }
        }
        self.reach(size.min(batch + BATCH_BYTES))
    }

    fn position(&self, offset: u64) -> Position {
        Position { image: self.image, offset }
    }

    fn write(&mut self, message: &Message<&[u8]>) -> Result<()> {
        self.counts.writes += 1;
        self.link.send(message)
    }

    /// Everything before this offset has been sent.
    fn reach(&mut self, offset: u64) -> Result<()> {
        self.progress.set_position(self.finished_bytes + offset);
        if self.last_progress.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }
        self.last_progress = Instant::now();
        (self.watch)()?;
        self.link.send(&Message::Progress(self.position(offset)))
    }
}

fn read_and_classify(file: &File, range: Range, base: Option<BaseContent<'_>>) -> Result<(Chunk, Vec<Run>)> {
    let chunk = Chunk::read(file, range.offset, range.length)?;
    let mut blocks = vec![Block::Unchanged; chunk.bytes().len().div_ceil(BLOCK)];
    for run in changed_runs(chunk.bytes(), range.offset, base) {
        let changed = &mut blocks[run.start / BLOCK..run.end.div_ceil(BLOCK)];
        for (block, bytes) in changed.iter_mut().zip(chunk.bytes()[run].chunks(BLOCK)) {
            *block = if is_zero(bytes) { Block::Zero } else { Block::Data };
        }
        if changed.contains(&Block::Data) {
            for short in changed.chunk_by_mut(|a, b| a == b).filter(|same| same.len() * BLOCK < MIN_HOLE_BYTES) {
                short.fill(Block::Data);
            }
        }
    }
    let mut runs = Vec::<Run>::new();
    for same in blocks.chunk_by(|a, b| a == b) {
        let start = runs.last().map_or(0, |last| last.bytes.end);
        runs.push(Run { kind: same[0], bytes: start..chunk.bytes().len().min(start + same.len() * BLOCK), compressed: None });
    }
    Ok((chunk, runs))
}

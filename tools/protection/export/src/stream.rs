//! Reads an export from its first byte to its last, with several requests in flight, and computes its checksum on the way.

use super::checksum::Summing;
use super::header::HEADER_BYTES;
use luna_client::progress::Progress;
use luna_client::snapshots::chunks::CHUNK_BYTES;
use rustix::fs::{Advice, fadvise};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Sink, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// How far the streams of one job read ahead together.
pub(super) const READAHEAD_BYTES: u64 = 32 << 20;
const MIN_BLOCK_BYTES: u64 = 128 << 10;
const MIN_REQUESTS: u64 = 2;

pub(super) struct Stream<'a> {
    file: Arc<File>,
    length: u64,
    progress: &'a Progress,
    block_bytes: u64,
    max_requests: usize,
    /// The end of the last request.
    requested: u64,
    requests: VecDeque<JoinHandle<io::Result<Vec<u8>>>>,
    /// The bytes that were read last, from the offset `kept_from` on.
    kept: Vec<u8>,
    kept_from: u64,
    header: Vec<u8>,
    /// The first error ends the stream.
    summing: io::Result<Summing<Sink>>,
}

impl<'a> Stream<'a> {
    pub(super) fn new(file: &File, readahead_bytes: u64, progress: &'a Progress) -> io::Result<Self> {
        // The page cache would hide damage. Not every file system takes advice.
        let _ = fadvise(file, 0, None, Advice::DontNeed);
        let block_bytes = (readahead_bytes / MIN_REQUESTS).clamp(MIN_BLOCK_BYTES, CHUNK_BYTES) / MIN_BLOCK_BYTES * MIN_BLOCK_BYTES;
        Ok(Self {
            file: file.try_clone()?.into(),
            length: file.metadata()?.len(),
            progress,
            block_bytes,
            max_requests: (readahead_bytes / block_bytes).max(MIN_REQUESTS) as usize,
            requested: 0,
            requests: VecDeque::new(),
            kept: Vec::new(),
            kept_from: 0,
            header: Vec::new(),
            summing: Ok(Summing::new(io::sink())),
        })
    }

    fn position(&self) -> u64 {
        self.kept_from + self.kept.len() as u64
    }

    fn next_block(&mut self) -> io::Result<Vec<u8>> {
        while self.requested < self.length && self.requests.len() < self.max_requests {
            let (file, offset) = (Arc::clone(&self.file), self.requested);
            self.requested = self.length.min(offset + self.block_bytes);
            let mut block = vec![0; (self.requested - offset) as usize];
            self.requests.push_back(thread::Builder::new().spawn(move || file.read_exact_at(&mut block, offset).map(|()| block))?);
        }
        let request = self.requests.pop_front().ok_or(io::ErrorKind::UnexpectedEof)?;
        request.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Reads up to the end of a range, and forgets what lies before its start.
    fn advance_to(&mut self, range: &Range<u64>) {
        while self.summing.is_ok() && self.position() < range.end {
            let block = match self.next_block() {
                Ok(block) => block,
                Err(error) => {
                    self.summing = Err(error);
                    return;
                }
            };
            self.progress.advance(block.len() as u64);
            if let Ok(summing) = &mut self.summing {
                // A sink takes everything.
                let _ = summing.write_all(&block);
            }
            self.header.extend(block.iter().take(HEADER_BYTES - self.header.len()));
            let passed = range.start.min(self.position()).saturating_sub(self.kept_from);
            self.kept.drain(..passed as usize);
            self.kept_from += passed;
            self.kept.extend(block);
        }
    }

    /// `None` if the stream has failed, or does not come to this range any more. The ranges of an intact export ascend.
    pub(super) fn take(&mut self, range: &Range<u64>) -> Option<Vec<u8>> {
        if range.end <= self.length {
            self.advance_to(range);
        }
        let start = range.start.checked_sub(self.kept_from)?;
        self.kept.get(start as usize..(range.end - self.kept_from) as usize).map(<[u8]>::to_vec)
    }

    /// Reads the rest, and returns the checksum.
    pub(super) fn finish(mut self) -> io::Result<String> {
        self.advance_to(&(self.length..self.length));
        Ok(self.summing?.finish(&self.header))
    }
}

/// Reads a whole export from its storage, and returns its checksum.
pub fn checksum_of(path: &Path, progress: &Progress) -> io::Result<String> {
    Stream::new(&File::open(path)?, READAHEAD_BYTES, progress)?.finish()
}

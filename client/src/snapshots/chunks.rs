//! Reads images in chunks, with many requests in flight. One request at a time would make a backup of scattered changes as slow as the LUN's latency.

use super::changes::Range;
use anyhow::{Context, Result, ensure};
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use luna_lun::AlignedBuf;
use std::{
    collections::VecDeque,
    fs::{File, OpenOptions},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

/// The largest request that FUSE passes on in one piece.
pub const CHUNK_BYTES: u64 = 1 << 20;
const WORKERS: usize = 16;
/// Limits the memory of results that wait for an earlier one.
const MAX_PENDING: usize = 2 * WORKERS;

/// Data of an image, in a buffer that suits `O_DIRECT`.
pub struct Chunk {
    buffer: AlignedBuf,
    length: usize,
}

impl Chunk {
    /// Reads whole blocks, or up to the end of the file. `offset` is a multiple of the block size.
    pub fn read(file: &File, offset: u64, length: u64) -> Result<Self> {
        let length = usize::try_from(length)?;
        let mut buffer = AlignedBuf::new(length);
        let mut filled = 0;
        while filled < length {
            let count = file.read_at(&mut buffer.bytes_mut()[filled..], offset + filled as u64)?;
            ensure!(count > 0, "the file ends before offset {}", offset + length as u64);
            filled += count;
        }
        Ok(Self { buffer, length })
    }

    /// A copy of `data` that can be written with `O_DIRECT`. The kernel would split a write from other memory in the middle of a sector.
    pub fn copy_of(data: &[u8]) -> Self {
        Self { buffer: AlignedBuf::padded_copy(data), length: data.len() }
    }

    /// The data that was asked for, without the padding of direct I/O.
    pub fn bytes(&self) -> &[u8] {
        &self.buffer.bytes()[..self.length]
    }
}

/// Opens an image for [`Chunk::read`]. That bypasses the page cache, whose readahead would read what has not changed.
pub fn open_direct(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECT | libc::O_NONBLOCK).open(path)
}

/// Whether a hole could stand for this data.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}

/// Splits the ranges with data at every multiple of [`CHUNK_BYTES`].
pub fn in_chunks(mut ranges: impl Iterator<Item = Result<Range>>) -> impl Iterator<Item = Result<Range>> {
    let mut rest = None;
    std::iter::from_fn(move || {
        let range: Range = match rest.take().map(Ok).or_else(|| ranges.next())? {
            Ok(range) => range,
            Err(error) => return Some(Err(error)),
        };
        let boundary = (range.offset + 1).next_multiple_of(CHUNK_BYTES);
        if !range.has_data || range.end() <= boundary {
            return Some(Ok(range));
        }
        rest = Some(Range { offset: boundary, length: range.end() - boundary, ..range });
        Some(Ok(Range { length: boundary - range.offset, ..range }))
    })
}

/// Runs `work` for several jobs at a time, and passes the results to `consume` in the order of the jobs. Stops at the first error in that order.
pub fn map_in_order<Job: Send, Output: Send>(
    jobs: impl Iterator<Item = Result<Job>>,
    work: impl Fn(Job) -> Result<Output> + Sync,
    mut consume: impl FnMut(Output) -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let (queue, queued) = unbounded::<(Result<Job>, Sender<Result<Output>>)>();
        let mut pending = VecDeque::<Receiver<Result<Output>>>::new();
        let mut finish = |result: Receiver<Result<Output>>| consume(result.recv().context("a worker thread has exited")??);
        for (number, job) in jobs.enumerate() {
            if number < WORKERS {
                let queued = queued.clone();
                let work = &work;
                std::thread::Builder::new().spawn_scoped(scope, move || {
                    for (job, reply) in queued {
                        // Nobody waits for the result after an earlier error.
                        let _ = reply.send(job.and_then(work));
                    }
                })?;
            }
            let is_last = job.is_err();
            let (reply, result) = bounded(1);
            queue.send((job, reply)).ok().context("the worker threads have exited")?;
            pending.push_back(result);
            if is_last {
                break;
            }
            while pending.len() >= MAX_PENDING || pending.front().is_some_and(|first| !first.is_empty()) {
                pending.pop_front().map_or(Ok(()), &mut finish)?;
            }
        }
        pending.into_iter().try_for_each(finish)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;
    use std::time::Duration;

    #[test]
    fn only_data_is_split_and_only_at_chunk_boundaries() {
        let data = |offset, length| Range { offset, length, has_data: true };
        let hole = Range { offset: 3 << 20, length: 5 << 20, has_data: false };
        let ranges = [data(4096, 2 << 20), hole, data(8 << 20, 1 << 20)];
        let chunks: Vec<Range> = in_chunks(ranges.into_iter().map(Ok)).flatten().collect();
        assert_eq!(chunks, [data(4096, (1 << 20) - 4096), data(1 << 20, 1 << 20), data(2 << 20, 4096), hole, data(8 << 20, 1 << 20)]);
    }

    #[test]
    fn results_keep_their_order_up_to_the_first_error() {
        for fails_in_work in [false, true] {
            let jobs = (0..200u64).map(|job| if job == 150 && !fails_in_work { Err(anyhow!("failed")) } else { Ok(job) });
            let work = |job: u64| {
                std::thread::sleep(Duration::from_micros(job * 7919 % 500));
                ensure!(job != 150, "failed");
                Ok(job)
            };
            let mut results = Vec::new();
            let outcome = map_in_order(jobs, work, |job| {
                results.push(job);
                Ok(())
            });
            assert!(outcome.is_err());
            assert_eq!(results, (0..150).collect::<Vec<_>>());
        }
    }
}

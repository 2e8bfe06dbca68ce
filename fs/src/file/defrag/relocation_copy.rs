//! Copies the data of a relocation (`relocate.rs`), with many requests in flight.
//!
//! Invariant: the copy counts as I/O in flight, so that this host does not leave the cluster unfenced while a write may still arrive.

use crate::error::FsError;
use crate::file::defrag::relocation_plan::Transfer;
use crate::file::io::FileIo;
use crate::metadata::extent::Run;
use crate::metadata::rule::Rule;
use luna_dlm::Answer;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::{AlignedBuf, Durability, LunError};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const MAX_READS_IN_FLIGHT: usize = 64;

/// The new location of adjacent runs of data.
struct Write {
    window: u64,
    address: u64,
    data: AlignedBuf,
}

/// Fills a part of one [`Write`].
#[derive(Clone, Copy)]
struct Read {
    address: u64,
    bytes: u32,
    write: usize,
    offset: usize,
}

/// What the completions of the reads share.
#[derive(Default)]
struct Gathered {
    writes: Vec<Write>,
    pending_reads: usize,
    unreadable_windows: BTreeSet<u64>,
    failure: Option<LunError>,
}

impl Gathered {
    /// Returns whether this was the last read in flight.
    fn complete(&mut self, read: Read, result: Result<&[u8], LunError>) -> bool {
        let write = &mut self.writes[read.write];
        match result {
            Ok(data) => write.data.bytes_mut()[read.offset..][..read.bytes as usize].copy_from_slice(data),
            Err(LunError::Io { .. }) => _ = self.unreadable_windows.insert(write.window),
            Err(error) => self.failure = Some(error),
        }
        self.pending_reads -= 1;
        self.pending_reads == 0
    }
}

fn plan(transfers: &[Transfer]) -> (Vec<Read>, Vec<Write>) {
    let mut reads = Vec::new();
    let mut writes = Vec::new();
    for transfer in transfers {
        let sources: Vec<(&Run, u64)> = transfer.old.iter().filter_map(|run| Some((run, run.kind.data()?))).collect();
        for adjacent in sources.chunk_by(|(run, _), (next, _)| run.logical + run.len == next.logical) {
            let mut offset = 0;
            for (run, block) in adjacent {
                reads.push(Read { address: block * BLOCK_U64, bytes: (run.len * BLOCK_U64) as u32, write: writes.len(), offset });
                offset += run.len as usize * BLOCK_BYTES;
            }
            let (first, _) = adjacent[0];
            let address = (transfer.new.physical + transfer.offset_of(first.logical)) * BLOCK_U64;
            writes.push(Write { window: transfer.window(), address, data: AlignedBuf::new(offset) });
        }
    }
    (reads, writes)
}

impl FileIo {
    /// Returns the windows that were left out because the LUN cannot read them.
    pub(in crate::file) fn copy_data(&self, transfers: &[Transfer]) -> Result<BTreeSet<u64>, FsError> {
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        let copied = self.gather(transfers).and_then(|Gathered { mut writes, unreadable_windows, .. }| {
            writes.retain(|write| !unreadable_windows.contains(&write.window));
            self.write_copies(writes).map(|()| unreadable_windows)
        });
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        copied
    }

    fn gather(&self, transfers: &[Transfer]) -> Result<Gathered, FsError> {
        let (reads, writes) = plan(transfers);
        let gathered = Arc::new(Mutex::new(Gathered { writes, ..Gathered::default() }));
        for batch in reads.chunks(MAX_READS_IN_FLIGHT) {
            if self.has_ended() {
                return Err(FsError::ended());
            }
            gathered.lock().pending_reads = batch.len();
            let done = Arc::new(Answer::default());
            for &read in batch {
                let gathered = Arc::clone(&gathered);
                let done = Arc::clone(&done);
                let completion = move |result: Result<&[u8], LunError>| {
                    let is_last = gathered.lock().complete(read, result);
                    if is_last {
                        done.give(());
                    }
                };
                self.volume.queue.read(read.address, read.bytes, Box::new(completion));
            }
            // On NBD, the polling thread may go on receiving the replies for guests.
            let volume = Arc::clone(&self.volume);
            self.pool.spawn_transaction(move || volume.queue.poll_completions(&|| false));
            done.take(self.volume.threads());
            gathered.lock().failure.take().map_or(Ok(()), Err)?;
        }
        Ok(std::mem::take(&mut *gathered.lock()))
    }

    /// The queue would keep these writes while a thin-provisioned LUN is full, and the caller holds locks that guests need.
    fn write_copies(&self, writes: Vec<Write>) -> Result<(), FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let durability = if self.disabled.contains(Rule::FlushBeforeMove) { Durability::Plain } else { Durability::Fua };
        self.volume.write_in_parallel(writes.into_iter().map(|write| (write.address, write.data)).collect(), durability)
    }
}

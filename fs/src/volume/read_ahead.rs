//! Reads many metadata blocks at once, for scans and background work. Nearby blocks share a request, and requests run concurrently.
//!
//! Invariant: this only fills the cache, under the locks of the blocks. An error surfaces when an operation needs the block.

use super::{Volume, Wait};
use crate::error::{Fetch, FsError};
use crate::metadata::cache::Fetching;
use luna_dlm::{Mode, Name};
use luna_format::{BLOCK_U64, Block};
use luna_lun::Durability;
use luna_sys::lane;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use zerocopy::IntoBytes;

/// Blocks in one aligned range of this size are read with one request. It divides a segment, so no request includes file data.
const MAX_REQUEST_BLOCKS: u64 = 32;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A lock that is not granted within this many intervals is left to the operation that needs it.
const MAX_LOCK_POLLS: u32 = 10;

/// One read from the LUN.
struct Request {
    /// In address order, and not empty.
    wanted: Vec<Fetch>,
    content: OnceLock<Vec<Block>>,
}

impl Request {
    fn offset_of(&self, fetch: &Fetch) -> usize {
        (fetch.block - self.wanted[0].block) as usize
    }
}

impl Volume {
    /// Like [`Self::fetch`], and reads the blocks `ahead` too, because the next operations probably need them. The caller holds all locks.
    pub(super) fn fetch_with(&self, needed: &Fetch, ahead: &[Fetch]) -> Result<(), FsError> {
        // On a low-latency LUN, one read is faster than waking other threads.
        if ahead.is_empty() || lane::is_lane() || self.disk.is_quick(Durability::Plain) {
            return self.fetch(needed);
        }
        self.fetch_all(&self.missing(std::iter::once(needed).chain(ahead)));
        let is_missing = self.meta.lock().lacks(needed);
        if is_missing { self.fetch(needed) } else { Ok(()) }
    }

    /// Reads blocks that are about to be changed. The caller holds the lock `given`. The others are requested together, and stay cached.
    pub(crate) fn read_ahead_for_change(&self, given: &Name, wanted: &[Fetch]) {
        let mut missing = self.missing(wanted.iter());
        let names: BTreeSet<Name> = missing.iter().map(|fetch| fetch.lock).filter(|name| name != given).collect();
        let mut awaited: Vec<&Name> = names.iter().filter(|name| self.try_acquire(name, Mode::Ex, Wait::No).is_none()).collect();
        for _ in 0..MAX_LOCK_POLLS {
            if awaited.is_empty() {
                break;
            }
            self.sleep(LOCK_POLL_INTERVAL);
            awaited.retain(|name| self.locks.mode(name) != Mode::Ex);
        }
        let (held, _holds): (BTreeSet<Name>, Vec<_>) =
            names.iter().filter_map(|name| Some((*name, self.locks.try_hold(name, Mode::Ex)?))).unzip();
        missing.retain(|fetch| fetch.lock == *given || held.contains(&fetch.lock));
        self.fetch_all(&missing);
    }

    /// Ends a read that nobody depends on. `block` is `None` if it has failed.
    pub(crate) fn store_if_valid(&self, begun: Fetching, fetch: &Fetch, block: Option<&Block>) {
        let valid = block.filter(|block| self.check_read(fetch, block).is_ok()).map(|block| (Arc::new(block.clone()), fetch.kind));
        self.meta.lock().fetch_end(begun, fetch.block, fetch.lock, valid);
    }

    /// Those that are not cached, in address order.
    fn missing<'a>(&self, wanted: impl Iterator<Item = &'a Fetch>) -> Vec<Fetch> {
        let total_blocks = self.sb().total_blocks;
        let mut missing: Vec<Fetch> = wanted.copied().filter(|fetch| fetch.block < total_blocks).collect();
        missing.sort_by_key(|fetch| fetch.block);
        missing.dedup_by_key(|fetch| fetch.block);
        let meta = self.meta.lock();
        missing.retain(|fetch| meta.lacks(fetch));
        missing
    }

    fn fetch_all(&self, sorted: &[Fetch]) {
        let mut meta = self.meta.lock();
        let begun: Vec<_> = sorted.iter().map(|_| meta.fetch_begin()).collect();
        drop(meta);
        let nearby = sorted.chunk_by(|one, next| one.block / MAX_REQUEST_BLOCKS == next.block / MAX_REQUEST_BLOCKS);
        let requests: Arc<[Request]> = nearby.map(|wanted| Request { wanted: wanted.to_vec(), content: OnceLock::new() }).collect();
        let disk = Arc::clone(&self.disk);
        let in_flight = Arc::clone(&requests);
        self.send_in_parallel(requests.len(), move |number| {
            let request = &in_flight[number];
            let mut content = Block::zeroed_vec(request.wanted.last().map_or(0, |last| request.offset_of(last) + 1));
            if disk.read_at(content.as_mut_bytes(), request.wanted[0].block * BLOCK_U64).is_ok() {
                let _ = request.content.set(content);
            }
        });
        let blocks = requests.iter().flat_map(|request| request.wanted.iter().map(move |fetch| (request, fetch)));
        for ((request, fetch), begun) in blocks.zip(begun) {
            self.store_if_valid(begun, fetch, request.content.get().map(|content| &content[request.offset_of(fetch)]));
        }
    }
}

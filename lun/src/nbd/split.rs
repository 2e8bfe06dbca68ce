//! Splits requests that are longer than the server accepts, and completes each as one.
//!
//! This is rare, because servers accept 32 MiB, so the code is simple and not fast. The last chunk completes the request. If chunks fail,
//! the request fails with the first error.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::join::Join;
use crate::{DataQueue, Durability, LunError, ReadDone, WriteDone};

struct Reading {
    bytes: Vec<u8>,
    left: usize,
    error: Option<LunError>,
    done: Option<ReadDone>,
}

/// Reads in chunks of at most `max` bytes.
pub(crate) fn read(queue: &dyn DataQueue, offset: u64, len: u32, max: u32, done: ReadDone) {
    let chunks = len.div_ceil(max) as usize;
    let state = Arc::new(Mutex::new(Reading { bytes: vec![0; len as usize], left: chunks, error: None, done: Some(done) }));
    for chunk in 0..chunks as u32 {
        let start = chunk * max;
        let state = Arc::clone(&state);
        let count = max.min(len - start);
        let finish: ReadDone = Box::new(move |result| {
            let mut now = state.lock();
            match result {
                Ok(data) => now.bytes[start as usize..][..data.len()].copy_from_slice(data),
                Err(error) => now.error = now.error.take().or(Some(error)),
            }
            now.left -= 1;
            if now.left > 0 {
                return;
            }
            let bytes = std::mem::take(&mut now.bytes);
            let error = now.error.take();
            let done = now.done.take();
            drop(now);
            if let Some(done) = done {
                match error {
                    Some(error) => done(Err(error)),
                    None => done(Ok(&bytes)),
                }
            }
        });
        queue.read(offset + u64::from(start), count, finish);
    }
}

/// Writes in chunks of at most `max` bytes.
pub(crate) fn write(queue: &dyn DataQueue, offset: u64, data: &[u8], max: usize, durability: Durability, done: WriteDone) {
    let join = Join::new(data.len().div_ceil(max), done);
    for (index, part) in data.chunks(max).enumerate() {
        let start = index * max;
        queue.write(offset + start as u64, part, durability, join.part(start));
    }
}

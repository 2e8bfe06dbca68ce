//! Stops all writes of a [`Span`], so that its LUNs can be copied.
//!
//! The barrier is a property of the era, which every request takes anyway, so an open span pays nothing for it. Writes that began earlier
//! keep their era alive, and so does the [`MapPin`] of whoever writes to a LUN past the span.
//!
//! Invariant: once [`Span::is_settled`] has been true behind a [`WriteBarrier`], nothing is written, zeroed or discarded through this span until
//! the barrier is dropped. Such requests wait and then run; none fails. Reads and flushes pass.

use std::sync::{Arc, Weak};

use super::blocked::QueuedWrite;
use super::{Era, MapPin, Span};
use crate::{DataQueue, Durability, WriteDone};

/// New writes wait until this is dropped. A span must not have two barriers at a time.
#[derive(Debug)]
pub struct WriteBarrier(Arc<Span>);

impl Drop for WriteBarrier {
    fn drop(&mut self) {
        let span = &self.0;
        span.set_frozen(false);
        let queued = std::mem::take(&mut *span.blocked.queued.lock());
        span.blocked.lifted.notify_all();
        for write in queued {
            span.write(write.offset, &write.data, write.durability, write.done);
        }
        span.poll_completions(&|| false);
    }
}

impl MapPin {
    /// Whether the pin was taken behind a [`WriteBarrier`]. Its holder must not write then.
    pub fn is_frozen(&self) -> bool {
        self.0.is_frozen
    }
}

impl Span {
    /// Makes new writes wait, and outdates all pins. Does not wait for the writes in flight: see [`Self::is_settled`].
    pub fn block_writes(self: &Arc<Self>) -> WriteBarrier {
        self.set_frozen(true);
        WriteBarrier(Arc::clone(self))
    }

    /// Waits until there is no barrier. The caller may then write directly to a LUN until it drops the pin, but must not write through the span.
    pub fn pin_for_write(&self) -> MapPin {
        MapPin(self.era_for_write())
    }

    fn set_frozen(&self, is_frozen: bool) {
        let next = |old: &Era| Arc::new(Era { map: old.map.clone(), luns: Arc::clone(&old.luns), span: Weak::clone(&old.span), is_frozen });
        self.change(&mut self.era.write(), next);
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.era.read().is_frozen
    }

    /// The era for a synchronous write. Waits while there is a barrier.
    pub(super) fn era_for_write(&self) -> Arc<Era> {
        loop {
            let era = self.era();
            if !era.is_frozen {
                return era;
            }
            drop(era);
            self.blocked.lifted.wait_while(&mut self.blocked.queued.lock(), |_| self.is_frozen());
        }
    }

    /// Submits an asynchronous write when the barrier has been lifted.
    #[cold]
    pub(super) fn write_after_barrier(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        let mut queued = self.blocked.queued.lock();
        if self.is_frozen() {
            return queued.push(QueuedWrite { offset, data: data.to_vec(), durability, done });
        }
        drop(queued);
        self.write(offset, data, durability, done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDisk;
    use crate::{Disk, Lun};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    const BLOCK: usize = 4096;

    fn first_bytes(span: &Span) -> Vec<u8> {
        let mut blocks = vec![0; 7 * BLOCK];
        span.read_at(&mut blocks, 0).expect("reads pass the barrier");
        blocks.into_iter().step_by(BLOCK).collect()
    }

    #[test]
    fn every_kind_of_write_waits_at_the_barrier_and_then_succeeds() {
        let span = Span::of_one(Lun::inline(Arc::new(MemoryDisk::new(1 << 20))));
        span.write_at(&[9; 7 * BLOCK], 0, Durability::Plain).expect("write");
        let at = |block: usize| (block * BLOCK) as u64;
        let barrier = span.block_writes();
        // A LUN that is opened or closed meanwhile must not lift the barrier.
        span.set_lun(1, None);
        let (sender, completed) = channel();
        span.write(at(0), &[1; BLOCK], Durability::Plain, Box::new(move |result| sender.send(result).expect("the test waits")));
        std::thread::scope(|scope| {
            scope.spawn(|| span.write_at(&[1; BLOCK], at(1), Durability::Plain).expect("write"));
            scope.spawn(|| span.write_at_once(&[1; BLOCK], at(2), Durability::Fua).expect("write"));
            scope.spawn(|| span.write_vectored_at(&[&[1; BLOCK]], at(3), Durability::Plain).expect("write"));
            scope.spawn(|| span.write_and_flush(&[&[1; BLOCK]], at(4)).expect("write"));
            scope.spawn(|| span.write_zeroes(at(5), at(1)).expect("write"));
            scope.spawn(|| span.allocate(at(6), at(1)).expect("write"));
            let discard = scope.spawn(|| span.discard(at(7), at(1)).expect("discard"));
            std::thread::sleep(Duration::from_millis(50));
            let seen = (first_bytes(&span), discard.is_finished(), span.is_settled());
            drop(barrier);
            assert_eq!(seen, (vec![9; 7], false, true));
        });
        completed.recv().expect("a completion").expect("write");
        assert_eq!(first_bytes(&span), [1, 1, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn the_span_does_not_settle_while_somebody_writes_past_it() {
        let span = Span::of_one(Lun::inline(Arc::new(MemoryDisk::new(1 << 20))));
        let pin = span.pin_for_write();
        let _barrier = span.block_writes();
        assert!(pin.is_outdated() && !span.is_settled() && span.pin_map().is_frozen());
        drop(pin);
        assert!(span.is_settled());
    }
}

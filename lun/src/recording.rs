//! A disk wrapper that logs all changes, for crash tests.
//!
//! It passes each call to the inner disk and logs writes, discards and flushes in the order in which they completed. A test replays a
//! prefix of the log (or a subset of the writes since the last flush) onto a snapshot. So it gets every state that a power failure
//! could leave. Reads are not logged. The log grows without limit.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Disk, Durability, Geometry, Result};

/// One logged operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A write. A forced one is durable without a flush.
    Write {
        /// In bytes.
        offset: u64,
        /// The new content.
        data: Vec<u8>,
        /// Plain or forced.
        durability: Durability,
    },
    /// A range was zeroed.
    Zeroes {
        /// In bytes.
        offset: u64,
        /// In bytes.
        len: u64,
    },
    /// A range was discarded.
    Discard {
        /// In bytes.
        offset: u64,
        /// In bytes.
        len: u64,
    },
    /// All earlier events are durable.
    Flush,
}

/// A disk that logs its changes.
pub struct RecordingDisk {
    inner: Arc<dyn Disk>,
    log: Mutex<Vec<Event>>,
}

impl RecordingDisk {
    /// Wraps `inner` with an empty log.
    pub fn new(inner: Arc<dyn Disk>) -> Self {
        Self { inner, log: Mutex::new(Vec::new()) }
    }

    /// A copy of the log.
    pub fn log(&self) -> Vec<Event> {
        self.log.lock().clone()
    }

    /// Returns the log and clears it.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut *self.log.lock())
    }

    /// Number of events in the log.
    pub fn events(&self) -> usize {
        self.log.lock().len()
    }

    /// Applies `events` to `disk`.
    pub fn replay(events: &[Event], disk: &dyn Disk) -> Result<()> {
        for event in events {
            match event {
                Event::Write { offset, data, durability } => disk.write_at(data, *offset, *durability)?,
                Event::Zeroes { offset, len } => disk.write_zeroes(*offset, *len)?,
                Event::Discard { offset, len } => disk.discard(*offset, *len)?,
                Event::Flush => disk.flush()?,
            }
        }
        Ok(())
    }
}

impl Disk for RecordingDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        // Hold the log during the write, so that two writes to the same block are logged in the order in which they took effect.
        let mut log = self.log.lock();
        self.inner.write_at(buf, offset, durability)?;
        log.push(Event::Write { offset, data: buf.to_vec(), durability });
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        let mut log = self.log.lock();
        self.inner.flush()?;
        log.push(Event::Flush);
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        let mut log = self.log.lock();
        self.inner.discard(offset, len)?;
        log.push(Event::Discard { offset, len });
        Ok(())
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let mut log = self.log.lock();
        self.inner.write_zeroes(offset, len)?;
        log.push(Event::Zeroes { offset, len });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDisk;

    #[test]
    fn a_replayed_log_gives_the_same_disk() {
        let disk = RecordingDisk::new(Arc::new(MemoryDisk::new(1 << 20)));
        disk.write_at(&[1; 8192], 4096, Durability::Plain).unwrap();
        disk.write_zeroes(8192, 4096).unwrap();
        disk.flush().unwrap();
        disk.write_at(&[2; 4096], 0, Durability::Fua).unwrap();
        let copy = MemoryDisk::new(1 << 20);
        RecordingDisk::replay(&disk.log(), &copy).unwrap();
        let (mut a, mut b) = (vec![0; 1 << 20], vec![1; 1 << 20]);
        disk.read_at(&mut a, 0).unwrap();
        copy.read_at(&mut b, 0).unwrap();
        assert_eq!(a, b);
        assert_eq!(disk.events(), 4);
        assert_eq!(disk.take()[2], Event::Flush);
        assert_eq!(disk.events(), 0);
    }
}

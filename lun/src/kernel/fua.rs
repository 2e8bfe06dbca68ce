//! Sends a write with FUA to a block device, as one request.
//!
//! After a synchronous write with `RWF_DSYNC`, the kernel also flushes the device's whole cache. After an asynchronous one it does not, so the
//! write goes through Linux AIO, and the caller waits for it.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use luna_sys::aio::{Batch, Completions, Operation, Transfer};
use luna_sys::buffers;
use parking_lot::Mutex;

/// A longer write is followed by a flush instead. That adds little to the time of its data.
const MAX_WRITE_BYTES: usize = 1 << 20;
/// So are the writes beyond this number.
const MAX_IN_FLIGHT: usize = 128;

pub(super) struct FuaWriter {
    completions: Arc<Completions>,
    /// Keeps concurrent writers from all taking the last free place.
    in_flight: Mutex<usize>,
}

impl FuaWriter {
    /// Returns `None` if AIO is not available on this host or in this container.
    pub(super) fn new() -> Option<Self> {
        let completions = Completions::new(1, MAX_IN_FLIGHT).ok().filter(|group| group.context(0, 0).is_some())?;
        Some(Self { completions, in_flight: Mutex::new(0) })
    }

    /// Writes `bufs` one after the other. `None`: nothing was written, because they are too long or too many writes are in flight.
    pub(super) fn write(&self, device: &File, bufs: &[&[u8]], offset: u64) -> Option<io::Result<()>> {
        let len: usize = bufs.iter().map(|part| part.len()).sum();
        let context = self.completions.context(0, 0)?;
        let mut in_flight = self.in_flight.lock();
        if len > MAX_WRITE_BYTES || *in_flight == MAX_IN_FLIGHT {
            return None;
        }
        *in_flight += 1;
        drop(in_flight);
        let mut buffer = buffers::take(len);
        let mut filled = 0;
        for part in bufs {
            buffer.bytes_mut()[filled..][..part.len()].copy_from_slice(part);
            filled += part.len();
        }
        let (sender, answer) = std::sync::mpsc::sync_channel(1);
        let done = move |buffer, result| {
            buffers::give_back(buffer);
            drop(sender.send(result));
        };
        let transfer = Transfer { buffer, len, offset, operation: Operation::ForcedWrite, done: Box::new(done) };
        context.submit(device.as_fd(), Batch::from_iter([transfer]), true, || true);
        self.completions.delegate();
        let result = answer.recv().unwrap_or_else(|error| Err(io::Error::other(error)));
        *self.in_flight.lock() -= 1;
        match result {
            Ok(count) if count == len => Some(Ok(())),
            // The device has reported no error, so the ordinary path may try again.
            Ok(_) => None,
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOMEM | libc::EINVAL | libc::EOPNOTSUPP)) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn concurrent_writes_arrive_and_errors_are_returned() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = FuaWriter::new().expect("this host has AIO");
        std::thread::scope(|scope| {
            for n in 0..16 {
                let (writer, file) = (&writer, file.as_file());
                scope.spawn(move || writer.write(file, &[&[n; 4096], &[n + 100; 4096]], u64::from(n) * 8192).unwrap().unwrap());
            }
        });
        let mut data = vec![0; 16 * 8192];
        file.as_file().read_exact_at(&mut data, 0).unwrap();
        assert!(data == (0..16).flat_map(|n| [[n; 4096], [n + 100; 4096]]).flatten().collect::<Vec<u8>>());
        assert!(writer.write(file.as_file(), &[&vec![0; MAX_WRITE_BYTES + 4096]], 0).is_none());
        assert!(writer.write(&File::open(file.path()).unwrap(), &[&[0; 4096]], 0).unwrap().is_err());
    }
}

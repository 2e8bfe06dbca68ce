//! The LUN without a host, to make a volume and to check it.

use super::medium::{Medium, Shared};
use luna_lun::{Disk, Durability, Geometry, Result};
use parking_lot::Mutex;

/// Access to the medium without a host: no lease, no latency.
pub(crate) struct DirectDisk<M>(pub(crate) M, pub(crate) u64);

/// Access to a medium that is owned or shared.
pub(crate) trait MediumAccess: Send + Sync {
    fn with<T>(&self, f: impl FnOnce(&mut Medium) -> T) -> T;
}

impl MediumAccess for Mutex<Medium> {
    fn with<T>(&self, f: impl FnOnce(&mut Medium) -> T) -> T {
        f(&mut self.lock())
    }
}

impl MediumAccess for Shared {
    fn with<T>(&self, f: impl FnOnce(&mut Medium) -> T) -> T {
        f(&mut self.lock())
    }
}

impl<M: MediumAccess> Disk for DirectDisk<M> {
    fn geometry(&self) -> Geometry {
        Geometry::able(self.1)
    }

    fn describe(&self) -> String {
        "simulated LUN".into()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.0.with(|m| m.read(buf, offset));
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, d: Durability) -> Result<()> {
        self.0.with(|m| m.write(None, offset, buf, d == Durability::Fua));
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.0.with(|m| m.flush(m.written));
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.write_zeroes(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.0.with(|m| m.clear(None, offset, len));
        Ok(())
    }
}

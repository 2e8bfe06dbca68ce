//! Limits the IOPS and the throughput of an image.

pub(super) mod delayed;
pub(super) mod limit;
pub(super) mod limiter;

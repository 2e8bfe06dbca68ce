//! Chooses the size of an image.

use crate::error::coded;
use crate::protocol::CapacityRange;
use anyhow::{Result, ensure};

const MIB: u64 = 1 << 20;
const DEFAULT_BYTES: u64 = 1 << 30;

/// The sizes that a request accepts.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeRange {
    min_bytes: u64,
    max_bytes: u64,
}

impl SizeRange {
    pub(super) fn parse(range: Option<&CapacityRange>) -> Result<Self> {
        let CapacityRange { required_bytes, limit_bytes } = range.cloned().unwrap_or_default();
        let max_bytes = if limit_bytes == 0 { i64::MAX } else { limit_bytes };
        ensure!(
            (0..=max_bytes).contains(&required_bytes),
            coded!(InvalidArgument, "{required_bytes} to {limit_bytes} bytes is not a valid size")
        );
        Ok(Self { min_bytes: required_bytes.cast_unsigned(), max_bytes: max_bytes.cast_unsigned() })
    }

    pub(super) fn contains(self, bytes: u64) -> bool {
        (self.min_bytes..=self.max_bytes).contains(&bytes)
    }

    /// For an empty image, whose size nothing else determines.
    pub(super) fn or_default(self) -> Self {
        if self.min_bytes > 0 { self } else { Self { min_bytes: DEFAULT_BYTES.min(self.max_bytes / MIB * MIB), ..self } }
    }

    /// The smallest acceptable number of whole MiB that holds `content_bytes`, in bytes.
    pub(super) fn fit(self, content_bytes: u64) -> Result<u64> {
        let bytes = self.min_bytes.max(content_bytes).max(1).next_multiple_of(MIB);
        ensure!(self.contains(bytes), coded!(OutOfRange, "the image needs {bytes} bytes, but the limit is {}", self.max_bytes));
        Ok(bytes)
    }
}

//! Linux AIO, which runs reads and writes without a thread for each. `lun/src/kernel/async_device.rs` decides what is submitted.

pub mod collected;
mod completions;
mod context;

pub use completions::Completions;
pub use context::{Batch, Context, MAX_BATCH, Transfer};

//! Linux AIO, which runs reads and writes without a thread for each. `kernel::async_device` decides what is submitted.

pub(crate) mod collected;
mod completions;
mod context;

pub(crate) use completions::Completions;
pub(crate) use context::{Batch, MAX_BATCH, Transfer};

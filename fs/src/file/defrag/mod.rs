//! Measures the fragmentation of an image, and moves its blocks while it is in use.

pub(crate) mod fragmentation;
pub(crate) mod relocate;
pub(super) mod relocation_copy;
pub(crate) mod relocation_plan;
pub(crate) mod relocation_state;

//! Standalone mounts: they read a snapshot of a LUN as it would be after recovery, never write, and never return data of a LUN that has
//! changed. The tests of the golden volumes mount those standalone too.

mod beside_original;
pub(crate) mod kit;
mod refusals;

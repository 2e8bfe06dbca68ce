//! Direct access to LUNs, for the commands that work without a mount.

pub mod content;
pub mod find;
pub mod open;
pub mod slots;

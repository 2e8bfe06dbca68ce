//! The Controller service, which works on files and needs no devices.
//!
//! Invariants:
//! - A file gets its name only when it is complete (`draft`), and a call succeeds only when its change is durable.
//! - The directory of an image is changed only under its `lock`, which holds on all hosts.

pub(crate) mod bindings;
pub(crate) mod create;
pub(crate) mod delete;
mod draft;
pub(crate) mod images;
mod size;
pub(crate) mod snapshots;

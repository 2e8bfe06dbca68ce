//! The engine of `luna import`. It has three importers:
//!
//! - [`image`] converts a VMware, Hyper-V or QEMU disk image to a raw image on a Luna mount.
//! - [`vmfs`] imports a whole VM from a VMFS datastore.
//! - [`format0`] copies all files of a Luna volume in format 0.
//!
//! They share `target` (checks of the destination), `part` (the temporary file), `program` (running qemu-img and curl), `origin` (the
//! recorded source) and `vmdk` (VMDK descriptors). Results reach the caller as [`Event`]s, and warnings through `luna_client::progress`.
//!
//! Invariant: an imported file appears under its name only when it is complete and durable (`part`).
#![forbid(unsafe_code)]

mod event;
pub mod format0;
pub mod image;
mod options;
mod origin;
mod part;
mod program;
mod target;
mod vmdk;
pub mod vmfs;

pub use event::{Event, Report};
pub use options::{ImageOptions, SourceName, VmAction, VmOptions};

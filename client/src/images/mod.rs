//! The inventory of disk images: which files a feature works on, and what each of them is.
//!
//! A [`Policy`] selects files by their place, name and size. [`Entry::kind`] tells images from snapshots and from a platform's auxiliary
//! files, and [`backing_file`] finds what an overlay depends on.
//!
//! Invariants:
//! - A search follows no symbolic link, and stays on the file system where it began.
//! - The attributes of a file are read only when a rule needs them, because that takes the file's lock from the host that runs its VM.

mod backing;
mod entry;
pub mod lost_writes;
mod policy;
mod references;

pub use backing::{backing_file, rebased_header};
pub use entry::{Auxiliary, Entry, IMAGE_EXTENSIONS, Kind, has_image_extension, is_auxiliary, is_medium, is_temporary};
pub use luna_format::image::MIN_IMAGE_BYTES;
pub use policy::{Listing, Policy};
pub use references::{Format, HEAD_BYTES, Reference, VmdkName, data_files, references, references_as, references_in, vmdk_names};

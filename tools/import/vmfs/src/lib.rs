//! Reads the metadata of VMware VMFS 5 and 6: directories, small files, and the extents of virtual disks on the LUNs.
//!
//! | file | purpose |
//! |---|---|
//! | `partition` | finds the VMFS partitions on a LUN |
//! | `volume` | joins them into the address space of a datastore |
//! | `layout` | the file system header, and the sizes that differ between versions |
//! | `address` | decodes block and resource addresses |
//! | `file` | file descriptors (VMFS's inodes) |
//! | `blocks` | maps a file to its blocks, through the system files |
//! | `directory` | directory entries |
//! | `sample` | builds datastores in memory, for tests |
//!
//! VMware does not publish the format. This reader follows the descriptions by the openvmfs and dissect.vmfs projects.
//!
//! Invariants:
//! - Nothing is written: [`Lun`] has no write method.
//! - A value that those descriptions do not cover, or on which they disagree, is an error that includes its offset.
//! - The journal is not read, so a file is consistent only if no host has it open ([`File::lock`]).
//! - Time and memory are bounded by the contents of the LUNs, regardless of the counts in the metadata.
#![forbid(unsafe_code)]

mod address;
mod blocks;
mod datastore;
mod directory;
mod error;
mod file;
mod layout;
mod partition;
mod record;
#[doc(hidden)]
pub mod sample;
mod volume;

pub use datastore::{Datastore, MAX_SMALL_FILE_BYTES};
pub use directory::{Entry, MAX_DIRECTORY_ENTRIES};
pub use error::{Error, Result};
pub use file::{File, FileId, Kind, Lock};
pub use record::Lun;
pub use volume::{Extent, Location};

#[cfg(test)]
mod tests;

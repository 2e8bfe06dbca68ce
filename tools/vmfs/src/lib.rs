//! Reads the metadata of VMware's file system, VMFS 5 and 6: names, small files, and where the data of a disk lies on its LUNs.
//!
//! | file | job |
//! |---|---|
//! | `partition` | finds the partitions of a LUN that have VMFS |
//! | `volume` | joins them to the address space of a datastore |
//! | `layout` | the header of the file system, and the sizes that differ between its versions |
//! | `address` | what the bits of an address mean |
//! | `file` | the descriptor of a file |
//! | `blocks` | from the descriptor to the blocks, through the system files |
//! | `directory` | names |
//! | `sample` | makes datastores in memory, for tests |
//!
//! VMware does not publish the format. The facts are from the descriptions of the projects openvmfs and dissect.vmfs.
//!
//! Invariants:
//! - Nothing is written: [`Lun`] has no function for that.
//! - A value that these descriptions have not seen, or on which they disagree, is an error that names its place.
//! - The journal is not read. So a file is complete only if no host has it open ([`File::lock`]).
//! - Time and memory are bounded by what the LUNs contain, whatever the numbers in the metadata say.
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

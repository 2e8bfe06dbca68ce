//! Attached images: disk images that `luna attach` has made available as block devices.
//!
//! A *direct mapping* sends I/O for blocks with a stable location straight to the LUN. All other I/O takes the *loop path*, through a loop
//! device and FUSE.
//!
//! | file | job |
//! |---|---|
//! | `table` | the attached images of a mount |
//! | `attached_disk` | the life cycle of one attached image |
//! | `pace` | decides when remapping is worth its cost |
//! | `route` | switches the guest's device between the loop path and a direct mapping |
//! | `direct_mapping` | the devices that bypass the daemon |
//! | `layout` | computes their tables from the image's extents |
//! | `loop_path` | sets up the loop device |
//! | `write_lock` | keeps a second writer away from an attached image |
//! | `loan` | lets device-mapper claim the LUN |
//! | `error` | the errors of all of these |
//!
//! The commands and the watcher thread are in `commands::attach`.

pub(crate) mod attached_disk;
mod direct_mapping;
pub mod error;
pub mod layout;
pub(crate) mod loan;
pub mod loop_path;
pub(crate) mod pace;
pub mod route;
pub(crate) mod table;
pub(crate) mod write_lock;

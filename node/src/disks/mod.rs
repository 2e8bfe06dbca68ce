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
//! | `selection` | chooses the extents that they map |
//! | `heat` | estimates where the I/O goes, if not all extents fit |
//! | `layout` | computes their tables from the chosen extents |
//! | `loop_path` | sets up the loop device |
//! | `placement` | translates addresses of the volume into ranges of its LUNs |
//! | `lun_access` | lets device-mapper use the LUNs |
//! | `guest_device` | the devices that last as long as the attachment |
//! | `bare_device` | takes their place on a kernel without device-mapper |
//! | `device_name` | chooses the name of the guest's device |
//! | `device_helper` | changes a device from another process |
//! | `doorbell` | wakes the watcher thread |
//! | `write_lock` | keeps a second writer away from an attached image |
//! | `error` | the errors of all of these |
//!
//! The commands and the watcher thread are in `commands::attach`.

pub(crate) mod attached_disk;
mod bare_device;
pub mod device_helper;
pub(crate) mod device_name;
mod direct_mapping;
pub(crate) mod doorbell;
pub mod error;
mod guest_device;
mod heat;
mod layout;
pub mod loop_path;
pub(crate) mod lun_access;
pub(crate) mod pace;
pub mod placement;
pub mod route;
mod selection;
#[cfg(test)]
mod share_tests;
pub(crate) mod table;
pub(crate) mod write_lock;

//! Files that are block devices (`luna attach`). The kernel serves the blocks that stay where they are; all other requests go through a loop
//! device to the file.
//!
//! | file | job |
//! |---|---|
//! | `table` | the attached disks of a mount |
//! | `attached_disk` | one of them: its steps and its end |
//! | `pace` | decides when a step is worth its cost |
//! | `route` | where the device of the guest leads |
//! | `shortcut` | the devices that lead past this process, made from one reading of the map |
//! | `layout` | their tables |
//! | `loop_path` | the loop device |
//! | `loan` | lets device-mapper claim the LUN |
//!
//! The commands, and the thread that watches the disks, are in `commands::attach`.

pub(crate) mod attached_disk;
pub mod layout;
pub(crate) mod loan;
pub mod loop_path;
pub(crate) mod pace;
pub mod route;
mod shortcut;
pub(crate) mod table;

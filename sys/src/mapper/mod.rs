//! Device-mapper devices, for `luna attach` and `luna import`.
//!
//! | file | job |
//! |---|---|
//! | `table` | the tables that Luna loads |
//! | `ioctl` | the kernel interface |
//! | `device` | creates, reloads and removes one device |
//! | `deadline` | interrupts an ioctl that takes too long |
//! | `stale` | finds and stops the devices that a killed daemon has left behind |
//! | `view` | a read-only device assembled from ranges of other devices, for `luna import` |
//! | `error` | the errors of all of these |

mod deadline;
mod device;
mod error;
mod ioctl;
pub mod stale;
mod table;
pub mod view;

pub use device::{Counters, Device, MappedDevice, Status, UUID_PREFIX, property, target_status, target_table};
pub use error::MapperError;
pub use ioctl::is_missing;
pub use table::{Number, STRIPE_UNIT_SECTORS, Segment, Stripe, Table, split_number};

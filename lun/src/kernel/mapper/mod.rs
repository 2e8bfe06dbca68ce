//! Block devices that device-mapper makes of other ones, for `luna attach` and `luna import`.
//!
//! | file | job |
//! |---|---|
//! | `table` | where a device sends its requests |
//! | `call` | the calls of the kernel |
//! | `device` | one device |
//! | `left` | finds and stops the devices that a killed process has left |
//! | `view` | a read-only device of parts of other ones, for `luna import` |

mod call;
mod device;
pub mod left;
mod table;
pub mod view;

pub use device::{Counters, Device, MappedDevice, PREFIX, Status, fails_without_paths, property};
pub use table::{Chunk, Number, Table, split_number};

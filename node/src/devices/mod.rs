//! The LUNs as this machine holds them while the volume is mounted.
//!
//! `claim` has the device, the reservation and the watchdog of one LUN, `luns` all LUNs of the volume with their connections.

pub(crate) mod claim;
pub(crate) mod luns;

//! The LUNs as this machine holds them while the volume is mounted.
//!
//! `claim` has the device, the reservation and the watchdog of one LUN, `luns` all LUNs of the volume with their connections.
//! `loan` lets device-mapper claim a LUN for attached images.

pub(crate) mod claim;
pub(crate) mod descriptors;
pub(crate) mod loan;
pub(crate) mod luns;

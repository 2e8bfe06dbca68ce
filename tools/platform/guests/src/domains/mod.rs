//! The libvirt domains of this host for the check before each start and for high availability, and their way into and out of the store.
//!
//! Invariant: only [`Keeper::install`], [`Keeper::retire`] and [`Keeper::missing_file`] call libvirt, so its hook can use all the rest.

mod domain;
mod facts;
mod keeper;
mod refusals;

pub use crate::guest::{Disk, Mirror};
pub use crate::libvirt::escape;
pub use crate::traits::{Activity, Traits};
pub use domain::{Domain, DomainCache, drive_hashes};
pub(crate) use facts::forget_left_images;
pub use keeper::{Keeper, Replace, Saving};
pub use refusals::{Explanation, explain};

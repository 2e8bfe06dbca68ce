//! The libvirt domains of this host for high availability, and their way into and out of the store.
//!
//! Invariant: only [`Keeper::install`] and [`Keeper::retire`] call libvirt, so its hook can use all the rest.

mod domain;
mod keeper;

pub use domain::{Activity, Domain, DomainCache};
pub use keeper::{Keeper, Replace, Saving};

//! The checkers: one property each. They get the events of a run and return an error text for a violation.
//!
//! They use only what was written to the LUN and when, and what the hosts do. They never trust the state that a core reports.

mod all;
pub(crate) mod data;
pub(crate) mod locks;
pub(crate) mod membership;
pub(crate) mod progress;

pub(crate) use all::Checks;

/// Slot and incarnation: one process on one host, between its join and its end.
pub(crate) type HostId = (luna_format::Slot, luna_format::Incarnation);

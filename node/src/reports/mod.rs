//! What this host tells the other hosts and the administrator in the background.
//!
//! `space`: free space. `exchange`: the disk files in use. `history`: what has happened (`luna events`). `deletions`: deleted images.
//! `lost_names`: those that VMs still use.

pub(crate) mod deletions;
pub(crate) mod exchange;
pub(crate) mod history;
pub(crate) mod lost_names;
pub(crate) mod space;

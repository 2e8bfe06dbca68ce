//! The checkers of one run.

use super::{data, locks, membership, progress};

#[derive(Default)]
pub(crate) struct Checks {
    pub(crate) locks: locks::Locks,
    pub(crate) members: membership::Membership,
    pub(crate) progress: progress::Progress,
    pub(crate) data: data::Data,
}

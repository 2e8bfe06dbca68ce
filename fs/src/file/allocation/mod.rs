//! Gives blocks to files and takes them away: for writes, in advance, and for fallocate(2) and truncation.

pub(crate) mod ahead;
pub(super) mod allocate;
pub(super) mod fallocate;
pub(super) mod growth;
pub(super) mod retain;
pub(super) mod space;
pub(super) mod spare;
pub(super) mod truncate;

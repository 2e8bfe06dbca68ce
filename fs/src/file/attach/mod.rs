//! Images that are attached as block devices, whose I/O may bypass FUSE.

pub(super) mod attached;
pub(super) mod bypass;
pub(super) mod passthrough;
pub(super) mod region_counts;

//! What a VM is: which VMs a volume has, which files each of them needs, and what its jobs have recorded about it.
//!
//! | subject | modules |
//! |---|---|
//! | the VMs of a volume | [`vms`], [`kubernetes`] |
//! | the files of one VM | [`vm_files`], [`defect`], [`links`] |
//! | marks beside those files | [`restore_marks`], [`test_copies`] |
//! | the space and the I/O of images | [`disks`] |
//! | recurring jobs | [`jobs`] |
//!
//! Invariant: the answers depend only on the volume, so all hosts agree on them. `luna-guests` asks the platforms, and saves what they say.
#![forbid(unsafe_code)]

pub mod defect;
pub mod disks;
pub mod jobs;
pub mod kubernetes;
pub mod links;
pub mod restore_marks;
mod short_hash;
pub mod test_copies;
pub mod vm_files;
pub mod vms;

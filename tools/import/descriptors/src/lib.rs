//! Parses the text files that describe the disks of a VM, for `luna import`: OVF descriptors, their manifests, and VMDK descriptors.
//!
//! Invariants:
//! - Nothing here opens a file. The parsers accept any bytes, and their time and memory are bounded by the limits that they export.
//! - Names in the results and in errors come from the input as they are. The caller must escape them before it prints them.

pub mod manifest;
pub mod ovf;
pub mod text;
pub mod vmdk;
pub mod xml;

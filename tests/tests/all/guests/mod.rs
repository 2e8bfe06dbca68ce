//! Saved configurations and guest freezes. The files of the platforms and virsh are stand-ins; the volume, QEMU and its agent are real.

mod agent;
mod configurations;
mod platform;

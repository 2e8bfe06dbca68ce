//! What an application on a host needs to work with Luna volumes. The `luna` commands and their engines are built on it.
//!
//! | subject | modules |
//! |---|---|
//! | this host | [`mounts`], [`mount_copies`], [`hidden_files`], [`fstab`], [`processes`], [`open_files`], [`emulator`] |
//! | the daemon of a mount | [`daemon`], [`absence`], [`attach`], [`lun_check`], [`looking`], [`refusal`] |
//! | files on a volume | [`images`], [`snapshots`], [`fragmentation`], [`quota`], [`qos`], [`rights`], [`temporary`], [`replacement`], [`file_flags`], [`file_locks`] |
//! | volumes without a mount | [`luns`], [`events`] |
//! | long operations | [`progress`], [`signals`], [`limited`], [`concurrent`], [`compression`], [`background_scan`] |
//! | text | [`size`], [`duration`], [`local_time`], [`address`], [`switch`], [`escape`], [`paste`], [`failure`], [`manual`], [`settings`] |
//!
//! Invariant: nothing here parses a command line or prints. Notices reach the user through [`progress`].
#![forbid(unsafe_code)]

pub mod absence;
pub mod address;
pub mod attach;
pub mod background_scan;
pub mod compression;
pub mod concurrent;
pub mod daemon;
pub mod duration;
pub mod emulator;
pub mod escape;
pub mod events;
pub mod failure;
pub mod file_flags;
pub mod file_locks;
pub mod fragmentation;
pub mod fstab;
pub mod held_locks;
pub mod hidden_files;
pub mod images;
pub mod limited;
pub mod local_time;
pub mod lock_urgency;
pub mod looking;
pub mod lun_check;
pub mod luns;
pub mod manual;
pub mod mount_copies;
pub mod mounts;
pub mod open_files;
pub mod processes;
pub mod progress;
pub mod qos;
pub mod quota;
pub mod refusal;
pub mod replacement;
pub mod rights;
pub mod runtime_dir;
pub mod settings;
pub mod signals;
pub mod size;
pub mod snapshots;
pub mod switch;
pub mod system;
pub mod temporary;

// The daemon also quotes names, in the advice that it logs.
pub use luna_control::paste;

//! Simulation of files: hosts with the production lock cache, volume, data path and journal on one simulated LUN.
//!
//! | part | file |
//! |---|---|
//! | the state of a run, and its new volume | `state` |
//! | content of the LUN, torn writes, fences, power failures | `medium` |
//! | the LUN as one host uses it; without a host | `sim_disk`; `direct_disk` |
//! | stacks instead of threads, and which one runs | `runtime`, `stacks` |
//! | what runs on a host | `host_fs`, `mount` |
//! | fences and replays | `takeover` |
//! | programs of the guests | `work`, `guest`, `versions` |
//! | undelete, freeze, split and export | `maintenance` |
//! | guests of attached disks; their block devices | `attach`; `kernel` |
//! | a volume over two LUNs | `maps`, `two_luns` |
//! | what jobs report, and who gets it | `report`, `observe` |
//! | what was guaranteed to the guests | `oracle/` |
//! | faults; disabled rules | `faults`; `mutant` |
//! | a snapshot on the array, and the revert to it | `revert` |
//! | the end of a run | `end` |
//!
//! A host runs one stack at a time, as with one processor. It may have up to [`crate::Setup::at_once`] requests in flight while its
//! other stacks continue; if the limit is one, they stand still. Not simulated: the kernel's page cache, clock drift,
//! and damage without a fault.

mod attach;
mod direct_disk;
pub(crate) mod end;
mod faults;
mod guest;
pub(crate) mod host_fs;
mod kernel;
mod maintenance;
mod maps;
pub(crate) mod medium;
mod mount;
pub(crate) mod mutant;
mod observe;
mod oracle;
mod report;
pub(crate) mod revert;
pub(crate) mod runtime;
mod sim_disk;
mod stacks;
pub(crate) mod state;
mod takeover;
mod two_luns;
mod versions;
mod work;

pub(crate) use attach::MapHold;
pub(crate) use kernel::without_stripes;

use luna_format::VolumeId;

/// Size of the LUN: the smallest that can hold a volume.
const SIZE: u64 = 64 << 20;
const VOLUME: VolumeId = [3; 16];

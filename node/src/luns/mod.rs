//! Changes the LUNs of a volume while all hosts use it.
//!
//! | modules | job |
//! |---|---|
//! | `changes`, `chosen_lun`, `first_map` | add, replace and remove LUNs (`luna volume`) |
//! | `background`, `mover` | move the content between them |
//! | `map` | each host follows the valid map |
//! | `grow` | uses the space of a LUN that has grown |
//! | `protect` | keeps the protective MBR and the backups of the superblock and the map up to date |
//! | `scrub` | rewrites and reports unreadable blocks of redundant structures |

pub(crate) mod background;
pub(crate) mod changes;
mod chosen_lun;
pub(crate) mod error;
pub(crate) mod first_map;
pub(crate) mod grow;
pub(crate) mod map;
mod mover;
pub(crate) mod protect;
pub(crate) mod scrub;

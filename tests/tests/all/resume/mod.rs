//! The mount option `resume`: applications keep their files after a crash of the daemon or an eviction.

mod deadline;
mod enabling;
mod evictions;
mod guests;
mod kit;
mod limits;
mod lost_locks;
mod luns;
mod reverts;
mod small_files;
mod state;

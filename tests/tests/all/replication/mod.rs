//! `luna send`, `luna receive` and `luna replica` between two volumes with real mounts. The product has no hooks for these tests.
//!
//! In most files, the tests at the end run the cases above them on the same two volumes.

// The fixtures.
mod link;
mod policy;
mod set;
mod sites;
mod strace;

// The tests.
mod arguments;
mod broken_links;
mod changes;
mod consistency;
mod failed_hosts;
mod full_volumes;
mod history;
mod kills;
mod mistakes;
mod primary_site;
mod random_rounds;
mod releases;
mod restore;
mod retention;
mod whole_vms;

//! Test harness: real processes and real mounts on one machine.
//!
//! A [`Cluster`] is a LUN file behind a server (`luna serve`, `qemu-nbd` or `nbdkit`) and some mounted hosts. Each host is a real `luna
//! mount`. Everything is in one directory below the temporary directory of the system. Tests run in parallel, so names, sockets and
//! mount points are unique. The binary under test is `$LUNA_BIN`, or the newest of `target/{debug,release}/luna`.
//!
//! Invariant: dropping a [`Cluster`] ends its mounts and processes, also after an error or a panic. The directory (logs, LUN) is kept,
//! and its path printed, if the test failed or `LUNA_TEST_KEEP` is set.

mod cluster;
mod proc;
mod server;
mod wreck;

pub mod aging;
pub mod attached;
pub mod cases;
pub mod copied_machine;
pub mod creds;
pub mod deviations;
pub mod exerciser;
pub mod failing_device;
pub mod ha;
pub mod io;
pub mod judge;
pub mod large;
pub mod liar;
pub mod lin;
pub mod load;
pub mod machine;
pub mod matrix;
pub mod memory;
pub mod net;
pub mod posix;
pub mod proxy;
pub mod recipe;
pub mod soak;
pub mod system_disk;
pub mod threads;
pub mod vmfs;
pub mod write_protection;

pub use cluster::{Cluster, Host, Rescue, Setup, connect_to};
pub use proc::{Output, have, parent_of, run, run_in, run_long, tool, wait_until};
pub use server::{Kind, Server};
pub use wreck::wreck;

use std::{path::PathBuf, sync::OnceLock};

/// Result of a test. An error says what was expected and what was found.
pub type Result<T = ()> = anyhow::Result<T>;

/// Shell code for a new private mount namespace. It drops the copies of all Luna mounts except the one on `$KEEP`, because they would make the
/// unmounts of other tests fail.
pub const DROP_MOUNT_COPIES: &str = r#"awk '/ - fuse\.luna/ { print $5 }' /proc/self/mountinfo | while read -r m; do
    m=$(printf '%s' "$m" | sed 's/\\/\\0/g'); m=$(printf '%b' "$m"); [ "$m" = "${KEEP:-}" ] || umount -qilcn "$m" || true; done"#;

static SELECTED_BIN: OnceLock<PathBuf> = OnceLock::new();

/// Makes `path` the binary under test for the rest of this process, whatever `$LUNA_BIN` says.
pub fn select_luna_bin(path: PathBuf) -> Result {
    SELECTED_BIN.set(path).map_err(|path| anyhow::anyhow!("cannot select {}: another binary is already under test", path.display()))
}

/// Path of the binary under test.
pub fn luna_bin() -> PathBuf {
    if let Some(selected) = SELECTED_BIN.get() {
        return selected.clone();
    }
    if let Some(named) = std::env::var_os("LUNA_BIN") {
        return named.into();
    }
    let target = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target");
    let newest = ["debug", "release"]
        .map(|profile| target.join(profile).join("luna"))
        .into_iter()
        .filter_map(|p| Some((p.metadata().ok()?.modified().ok()?, p)))
        .max();
    newest.map_or_else(|| target.join("debug/luna"), |(_, p)| p)
}

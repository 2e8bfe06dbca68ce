//! What the mount options set.

use luna_control::resume::ResumeMode;
use luna_node::options::{CacheBudget, DiscardMode};
use std::{net::SocketAddr, path::PathBuf, time::Duration};

/// The error for an option that Luna does not know.
#[derive(Debug, thiserror::Error)]
#[error("unknown mount option '{0}'; see 'luna mount --help'")]
pub struct UnknownOption(pub(super) String);

/// The options of the daemon, from the command-line flags and `-o`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// `ro`.
    pub read_only: bool,
    /// `remount`: change an existing mount.
    pub remount: bool,
    /// `bind`, with `remount`: change only this mount point, not the file system.
    pub bind: bool,
    /// `context=`, `fscontext=`, `defcontext=` and `rootcontext=`, quoted for the kernel.
    pub security_options: Vec<String>,
    /// `standalone`: never write to the LUN, and join no cluster.
    pub standalone: bool,
    /// `discard`, `discard=force`, `nodiscard`: whether to discard freed blocks on the LUN.
    pub discard: DiscardMode,
    /// `sync`: every change is durable when the call returns.
    pub sync: bool,
    /// `dirsync`: changes of directories are durable when the call returns.
    pub dirsync: bool,
    /// `noautodefrag`: images are not defragmented in the background.
    pub noautodefrag: bool,
    /// `cache=SIZE`: the memory for caches.
    pub cache: CacheBudget,
    /// `lanes=N`: how many threads may serve requests in parallel; `None` is `auto`.
    pub lanes: Option<usize>,
    /// `suid`: honor set-user-id bits (off by default).
    pub suid: bool,
    /// `dev`: honor device nodes (off by default).
    pub dev: bool,
    /// `noexec`: processes on the volume cannot be started.
    pub noexec: bool,
    /// `nosymfollow`: symbolic links are not followed.
    pub nosymfollow: bool,
    /// `lun=`: further LUNs of the volume.
    pub more_luns: Vec<String>,
    /// `name=`.
    pub name: Option<String>,
    /// `listen=`.
    pub listen: Option<String>,
    /// `log=`.
    pub log: Option<PathBuf>,
    /// `metrics=`: where to serve metrics.
    pub metrics: Option<SocketAddr>,
    /// `on_evict=`: a program that runs when this host has lost the volume.
    pub on_evict: Option<PathBuf>,
    /// `fence_cmd=`: a program that powers off a failed host.
    pub fence_cmd: Option<PathBuf>,
    /// `fence=lease`: accept fencing by time alone, on any device.
    pub fence_lease: bool,
    /// `fence=watchdog`: the watchdog resets this host when its lease has expired.
    pub fence_watchdog: bool,
    /// `trust_lun`: the LUN is no copy, although its device does not show that.
    pub trust_lun: bool,
    /// `quick_evict`: recover this host quickly after a power loss, at the price of not surviving short outages.
    pub quick_evict: bool,
    /// `resume`, `resume=auto`, `noresume`: whether open files survive a crash of the daemon and an eviction.
    pub resume: ResumeMode,
    /// `resume_within=`: for how long after the last heartbeat.
    pub resume_within: Option<Duration>,
    /// `preempt_abort=`: whether to fence with PREEMPT AND ABORT; `None` is `auto`.
    pub preempt_abort: Option<bool>,
    /// `fence_qmp=`: the control socket of the `qemu-storage-daemon` that serves the LUN.
    pub fence_qmp: Option<PathBuf>,
}

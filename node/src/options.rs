//! The options of a mount, and what a host finds out about itself: its name, its identity and its addresses.
//!
//! There is no configuration file: the other hosts read this host's addresses in its heartbeat on the LUN.

use luna_control::names::PORTS;
use luna_control::resume::ResumeMode;
use luna_format::superblock::{COMPAT_DISCARD, COMPAT_UNSAFE_DISCARD, Superblock};
pub use luna_fs::metadata::budget::CacheBudget;
use luna_lun::LunSpec;
use nix::net::if_::InterfaceFlags;
use rustix::net::sockopt::ipv6_v6only;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// What the mount options say about discards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiscardMode {
    /// Nothing.
    #[default]
    AsVolume,
    /// `nodiscard`.
    Off,
    /// `discard`.
    On,
    /// `discard=force`: even if they were found to destroy data.
    Forced,
}

/// Options of a mount.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Address of the LUN.
    pub lun: LunSpec,
    /// Addresses of further LUNs of the volume, if this host would not find them.
    pub more_luns: Vec<LunSpec>,
    /// The LUN as the user has named it, for messages.
    pub source: String,
    /// The mount point; an absolute path.
    pub dir: PathBuf,
    /// Name of this host. It must be unique among the hosts that mount the volume.
    pub name: String,
    /// Address for connections from other hosts. With `0.0.0.0`, all IPv4 addresses of this host are announced, with `[::]` all. `None`: all
    /// addresses, and a free port.
    pub listen: Option<SocketAddr>,
    /// Whether to discard freed blocks on the LUN.
    pub discard: DiscardMode,
    /// Every write and every other change is durable when the call returns.
    pub sync: bool,
    /// A changed directory is durable when the call returns.
    pub dirsync: bool,
    /// Defragment images in the background.
    pub auto_defrag: bool,
    /// The memory for extent maps, metadata blocks and the data of writes.
    pub cache: CacheBudget,
    /// How many threads may serve FUSE requests in parallel, if that should not follow the cores.
    pub lanes: Option<usize>,
    /// Ignore set-user-id bits on the volume.
    pub nosuid: bool,
    /// Ignore device nodes on the volume.
    pub nodev: bool,
    /// Programs on the volume cannot be started.
    pub noexec: bool,
    /// The kernel follows no symbolic links of the volume.
    pub nosymfollow: bool,
    /// Options for the kernel's security module, such as `context="..."`.
    pub security_options: Vec<String>,
    /// Mount read-only.
    pub read_only: bool,
    /// Number of data connections to an NBD target; 0 selects a default.
    pub connections: usize,
    /// Program that switches a failed host off. Its arguments are slot, host name and incarnation; exit status 0 means that the host is
    /// off.
    pub fence_cmd: Option<PathBuf>,
    /// Accept fencing by lease alone on a device that other machines may write to. Becomes a setting of the volume.
    pub fence_lease: bool,
    /// On such a device, fence by lease together with a watchdog on each machine. Becomes a setting of the volume.
    pub fence_watchdog: bool,
    /// The administrator vouches that a LUN without a recorded identity is no copy, so `fence_cmd` may power off its silent members.
    pub trust_lun: bool,
    /// The other hosts evict this one a few seconds after it has lost all its links, even if none of them waits for it.
    pub quick_evict: bool,
    /// The mount option `resume`.
    pub resume: ResumeMode,
    /// The mount option `resume_within`.
    pub resume_within: Option<Duration>,
    /// Set if that option is in use, and the supervisor can serve it.
    pub supervision: Option<Supervision>,
    /// Whether to fence with PREEMPT AND ABORT, and to rely on its reply. `None` leaves the choice to [`luna_lun::reserve`].
    pub preempt_abort: Option<bool>,
    /// QMP socket of the `qemu-storage-daemon` that serves the LUN.
    pub fence_qmp: Option<PathBuf>,
    /// Timing of the cluster. All hosts of a volume must use the same values.
    pub timing: luna_cluster::Timing,
    /// The commit that this binary was built from, for `luna status`. Empty if unknown.
    pub commit: &'static str,
    /// Called with the reason if mounting takes long.
    pub report: fn(&str),
}

/// What a daemon needs whose supervisor replaces it after a crash or an eviction.
#[derive(Clone, Debug)]
pub struct Supervision {
    /// The state that outlives the daemon, if an earlier daemon has created it.
    pub mirror: Option<Arc<luna_fs::file::Mirror>>,
    /// The parent of this process.
    pub supervisor: Arc<dyn Supervisor>,
    /// The supervisor, as the owner of attached devices.
    pub device_owner: luna_sys::mapper::Number,
}

/// What a daemon can ask of its supervisor.
pub trait Supervisor: std::fmt::Debug + Send + Sync {
    /// From now on, it keeps the mirror, the FUSE connection and the control socket, and replaces this daemon if it fails.
    fn keep(&self, mirror: File, connection: OwnedFd, control: UnixListener, device_owner: luna_sys::mapper::Number)
    -> std::io::Result<()>;
    /// Tells it why it has not got them, for its message after a crash.
    fn explain(&self, obstacle: &str);
    /// Ends this process at once, because it has lost the volume.
    fn exit(&self) -> !;
}

impl MountOptions {
    /// Whether this mount may send any discard, including those of `luna trim`.
    pub(crate) fn may_discard(&self, sb: &Superblock) -> bool {
        sb.compat & COMPAT_UNSAFE_DISCARD == 0 || self.discard == DiscardMode::Forced
    }

    /// Whether this mount of the volume discards freed blocks.
    pub(crate) fn discards(&self, sb: &Superblock) -> bool {
        let is_wanted = match self.discard {
            DiscardMode::AsVolume => sb.compat & COMPAT_DISCARD != 0,
            DiscardMode::Off => false,
            DiscardMode::On | DiscardMode::Forced => true,
        };
        is_wanted && self.may_discard(sb)
    }

    /// For how long after its last heartbeat this host may resume its open files.
    pub(crate) fn resume_limit(&self) -> Duration {
        self.resume_within.unwrap_or(self.resume.default_limit())
    }

    /// Defaults for `lun` at `dir`.
    pub fn new(lun: LunSpec, dir: PathBuf) -> Self {
        Self {
            source: lun.to_string(),
            lun,
            more_luns: Vec::new(),
            dir,
            name: luna_lun::host::host_name(),
            listen: None,
            discard: DiscardMode::AsVolume,
            sync: false,
            dirsync: false,
            auto_defrag: true,
            cache: CacheBudget::default(),
            lanes: None,
            nosuid: true,
            nodev: true,
            noexec: false,
            nosymfollow: false,
            security_options: Vec::new(),
            read_only: false,
            connections: 0,
            fence_cmd: None,
            fence_lease: false,
            fence_watchdog: false,
            trust_lun: false,
            quick_evict: false,
            resume: ResumeMode::Off,
            resume_within: None,
            supervision: None,
            preempt_abort: None,
            fence_qmp: None,
            timing: luna_cluster::Timing::default(),
            commit: "",
            report: |_| {},
        }
    }
}

/// Listens on all addresses, on the first free one of [`PORTS`] from a place that `seed` chooses. If none is free, any port will do.
///
/// `avoided` has the port of a crashed daemon of this host. It must refuse connections, because that shows the crash to the other hosts.
pub(crate) fn listen_on_default_port(seed: usize, avoided: &[u16]) -> std::io::Result<TcpListener> {
    let ports = PORTS.cycle().skip(seed % PORTS.len()).take(PORTS.len());
    ports.filter(|port| !avoided.contains(port)).find_map(|port| listen_on(port).ok()).map_or_else(|| listen_on(0), Ok)
}

fn listen_on(port: u16) -> std::io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)) {
        // It accepts IPv4 too, unless the kernel separates the two (net.ipv6.bindv6only).
        Ok(both) if ipv6_v6only(&both).is_ok_and(|only| !only) => Ok(both),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Err(error),
        _ => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)),
    }
}

/// Whether a socket that is bound to `bound` is what `listen=wanted` asks for.
pub fn is_listening_as_wanted(bound: SocketAddr, wanted: SocketAddr) -> bool {
    bound.ip() == wanted.ip() && [0, bound.port()].contains(&wanted.port())
}

/// The addresses to announce for this listener, at most four. Contains a loopback address only if the listener is bound to it or the host
/// has no other address. Those of interfaces without a connection come last: it may be a switch that starts later, or a bridge of libvirt or
/// Docker without guests.
pub fn announced(listener: &TcpListener) -> std::io::Result<Vec<String>> {
    Ok(own_addresses(listener)?.into_iter().take(4).collect())
}

/// Like [`announced`], but without a limit.
pub(crate) fn own_addresses(listener: &TcpListener) -> std::io::Result<Vec<String>> {
    let bound = listener.local_addr()?;
    if !bound.ip().is_unspecified() {
        return Ok(vec![bound.to_string()]);
    }
    let mut all: Vec<(bool, IpAddr)> = Vec::new();
    for i in nix::ifaddrs::getifaddrs()? {
        let Some(a) = i.address else { continue };
        let is_down = !i.flags.contains(InterfaceFlags::IFF_RUNNING);
        let ip = a.as_sockaddr_in().map(|s| IpAddr::V4(s.ip())).or_else(|| a.as_sockaddr_in6().map(|s| IpAddr::V6(s.ip())));
        let usable = |ip: &IpAddr| !ip.is_loopback() && !matches!(ip, IpAddr::V6(v) if v.segments()[0] & 0xffc0 == 0xfe80);
        all.extend(ip.filter(|ip| usable(ip) && (ip.is_ipv4() || bound.is_ipv6())).map(|ip| (is_down, ip)));
    }
    all.sort_by_key(|(is_down, ip)| (*is_down, !ip.is_ipv4()));
    if all.is_empty() {
        all.push((false, IpAddr::from([127, 0, 0, 1])));
    }
    Ok(all.into_iter().map(|(_, ip)| SocketAddr::new(ip, bound.port()).to_string()).collect())
}

//! What only libvirt says about a guest.

use std::path::PathBuf;

/// Something without which a domain does not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// A file, directory or device.
    Path(PathBuf),
    /// A socket on which another program listens.
    Socket(PathBuf),
    /// An interface of this domain alone, which libvirt does not create.
    Tap(String),
    /// A FIFO, or a pair with the further extensions `in` and `out`.
    Pipe(PathBuf),
    /// A bridge or another network interface.
    Interface(String),
    /// A virtual network, which must be active.
    Network(String),
    NetworkFilter(String),
    Pool(String),
    /// The UUID or the usage of a secret.
    Secret(String),
}

/// A disk or a medium as `<source pool= volume=>` names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolVolume {
    pub(crate) pool: String,
    pub(crate) name: String,
    /// The domain also starts without it.
    pub(crate) is_optional: bool,
}

/// What libvirt has last noted about a domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// It has no process.
    #[default]
    Stopped,
    /// It is starting, stopping or switching hosts.
    InTransition,
    /// Its processors run.
    Running,
    /// A user has paused it.
    Paused,
    /// An I/O error, a panic or a broken post-copy migration has paused it.
    Stuck,
}

/// What the XML says beyond that which Proxmox VE has too.
#[derive(Clone, Debug, Default)]
pub struct Traits {
    /// The short description of the domain.
    pub title: Option<String>,
    /// The most that the guest can use without a hot-plug.
    pub memory_bytes: u64,
    /// Only libvirt's status file says more than [`Activity::Stopped`].
    pub activity: Activity,
    /// OpenStack has defined it.
    pub has_other_manager: bool,
    /// It has a PCI, USB or SCSI device of the host.
    pub has_host_device: bool,
    /// All its writable disks bypass the page cache.
    pub is_uncached: bool,
    /// It forbids libvirt to change the owner of any of them.
    pub keeps_owners: bool,
    /// libvirt chooses a UEFI firmware for it.
    pub(crate) selects_uefi: bool,
    /// What the host must have for it to start.
    pub(crate) requirements: Vec<Requirement>,
    /// The disks and media that it names by their storage pools.
    pub pool_volumes: Vec<PoolVolume>,
}

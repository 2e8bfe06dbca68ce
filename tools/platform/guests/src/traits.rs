//! What only libvirt says about a guest.

use std::path::PathBuf;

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
    /// The programs, firmware, media and images without which it does not start.
    pub(crate) required_files: Vec<PathBuf>,
    /// The bridges and other interfaces of the host that it is connected to.
    pub(crate) interfaces: Vec<String>,
    /// The virtual networks of libvirt that it is connected to.
    pub(crate) networks: Vec<String>,
    /// Each storage pool with the volume that it takes from there.
    pub(crate) pool_volumes: Vec<(String, String)>,
}

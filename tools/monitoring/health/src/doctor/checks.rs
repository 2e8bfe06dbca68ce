//! The table of all checks of `luna doctor`. `docs/reference/doctor.md` is generated from it.

use super::scene::{Finding, Scene};
use super::{boot, cluster, fragmentation, host, kernel, lun, lvm, migration, mount_points, proxmox, selinux, signature};

/// Which checks run for what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Always.
    Host,
    /// For a block device that other hosts may write to.
    Lun,
    /// For a LUN that was given.
    Given,
    /// For a LUN that was given, and for a mount.
    Volume,
    /// For a mount.
    Mount,
}

/// One check, with its description for the manual.
#[derive(Debug)]
pub struct Check {
    /// The value of the JSON key `check`.
    pub name: &'static str,
    /// When it runs.
    pub group: Group,
    /// What it reports.
    pub finding: &'static str,
    /// What that costs.
    pub impact: &'static str,
    /// Further sentences, or nothing.
    pub details: &'static str,
    pub(super) run: fn(&Scene) -> Vec<Finding>,
}

/// In the order in which they run.
pub const CHECKS: &[Check] = &[
    Check {
        name: "fuse",
        group: Group::Host,
        finding: "`/dev/fuse` is missing",
        impact: "nothing can be mounted",
        details: "",
        run: host::fuse,
    },
    Check {
        name: "fuse-timeout",
        group: Group::Host,
        finding: "`fs.fuse.default_request_timeout` or `max_request_timeout` is set",
        impact: "a longer outage or lock wait aborts the mount",
        details: "",
        run: host::fuse_timeout,
    },
    Check {
        name: "kernel",
        group: Group::Host,
        finding: "the kernel is too old for a feature",
        impact: "none for VMs on image files, so each such line starts with `ok`",
        details: "",
        run: kernel::features,
    },
    Check {
        name: "host-name",
        group: Group::Host,
        finding: "the host name is `localhost`",
        impact: "hosts need unique names",
        details: "",
        run: host::name,
    },
    Check {
        name: "clock",
        group: Group::Host,
        finding: "the clock is not synchronized",
        impact: "file timestamps differ between hosts; leases are not affected",
        details: "",
        run: host::clock,
    },
    Check {
        name: "run-dir",
        group: Group::Host,
        finding: "`/run/luna` is not writable",
        impact: "control sockets and logs cannot be created",
        details: "",
        run: host::run_dir,
    },
    Check {
        name: "dead-mounts",
        group: Group::Host,
        finding: "the kernel reports that the daemon of a mount has exited",
        impact: "I/O fails until you unmount and mount again",
        details: "",
        run: host::dead_mounts,
    },
    Check {
        name: "not-mounted",
        group: Group::Host,
        finding: "a volume that fstab mounts at boot is not mounted",
        impact: "its VMs cannot run here, and libvirt may be waiting for it",
        details: "",
        run: mount_points::absent_volumes,
    },
    Check {
        name: "held-volumes",
        group: Group::Host,
        finding: "a bind mount, a container or a process still holds an unmounted volume",
        impact: "the LUN is in use, and the next mount fails",
        details: "",
        run: mount_points::held_volumes,
    },
    Check {
        name: "fstab",
        group: Group::Host,
        finding: "an entry would not mount, differs from its running mount, uses a name such as `/dev/sdb`, lacks `_netdev` or a mount \
            timeout, or has `nofail`",
        impact: "the wrong volume, or none, is mounted at boot",
        details: "It also runs the checks of `luna mount`, which `mount -a` skips for a mounted volume. An entry is `bad` if it is \
            malformed or duplicated, if an option is refused, if a program, address or host name cannot be used, or if its LUN is \
            missing or holds another volume than the mounted one. The fencing method and the host name can be checked only while the \
            volume is mounted, so mount a new entry once before you reboot.",
        run: boot::fstab,
    },
    Check {
        name: "late-lun",
        group: Group::Host,
        finding: "an fstab entry lacks `noauto,x-luna.wait`",
        impact: "a late LUN stays unmounted",
        details: "It applies only to hosts with systemd.",
        run: boot::late_lun,
    },
    Check {
        name: "lvm-filter",
        group: Group::Host,
        finding: "LVM is installed, and its `global_filter` does not reject attached images",
        impact: "LVM can activate or change the volume groups of guests",
        details: "The filter needs the patterns `\"r|^/dev/mapper/luna-|\",\"r|^/dev/loop|\"`, and no pattern that accepts these devices \
            under another name, such as `\"a|.*|\"`. You can ignore the finding on a host that attaches no images.",
        run: lvm::filter,
    },
    Check {
        name: "proxmox-plugin",
        group: Group::Host,
        finding: "`luna-proxmox` is not installed (`bad` if `storage.cfg` needs it)",
        impact: "changing any storage on this node deletes the Luna storages",
        details: "It accepts a cluster that uses Luna only through storages of the type `dir`.",
        run: proxmox::plugin,
    },
    Check {
        name: "proxmox-storage",
        group: Group::Host,
        finding: "the path of a `luna` storage is not on a Luna mount, or a `dir` storage on one lacks `is_mountpoint`",
        impact: "the storage is offline on this node, or could use its local disk",
        details: "It skips storages that are disabled or restricted to other nodes, and only warns when you check a LUN.",
        run: proxmox::storage,
    },
    Check {
        name: "proxmox-kernel",
        group: Group::Host,
        finding: "Linux is older than 6.6",
        impact: "VMs with TPM state on the volume cannot start",
        details: "",
        run: proxmox::kernel,
    },
    Check {
        name: "whole-lun",
        group: Group::Lun,
        finding: "the device is a partition, a logical volume or a single path",
        impact: "the array can fence only on a whole LUN",
        details: "",
        run: lun::is_whole,
    },
    Check {
        name: "paths",
        group: Group::Lun,
        finding: "a path has failed, or a multipath device has only one",
        impact: "the next failure stalls this host's VMs",
        details: "It also reports NVMe paths that the array has given up, and namespaces with no accessible path (ANA).",
        run: lun::paths,
    },
    Check {
        name: "path-timeouts",
        group: Group::Lun,
        finding: "failover to another path takes 30 s or more",
        impact: "VMs stall that long; beyond the failover time, the host may be evicted",
        details: "By default, iSCSI waits 120 s. With NVMe, a long or disabled keep-alive timeout delays failover.",
        run: lun::timeouts,
    },
    Check {
        name: "reconnect",
        group: Group::Lun,
        finding: "NVMe: `ctrl_loss_tmo` is not off (`bad` below the default failover time)",
        impact: "a longer outage removes the path, and finally the device",
        details: "The default of `ctrl_loss_tmo` is 600 s.",
        run: lun::reconnect,
    },
    Check {
        name: "path-policy",
        group: Group::Lun,
        finding: "NVMe: `iopolicy` is `numa` with several optimized paths",
        impact: "each CPU uses only one path",
        details: "",
        run: lun::policy,
    },
    Check {
        name: "flushes",
        group: Group::Lun,
        finding: "the array has a volatile write cache (`bad` if it gets no flushes)",
        impact: "a power failure or restart can silently lose acknowledged writes",
        details: "",
        run: lun::flushes,
    },
    Check {
        name: "keys",
        group: Group::Lun,
        finding: "reservation keys do not persist across an array restart",
        impact: "a fenced host can write for a few seconds after a restart",
        details: "It applies to reserved LUNs.",
        run: lun::keys,
    },
    Check {
        name: "queue",
        group: Group::Lun,
        finding: "the scheduler is `bfq`, or the queue depth is below 32",
        impact: "VMs delay each other and the heartbeats",
        details: "",
        run: lun::queue,
    },
    Check {
        name: "format",
        group: Group::Given,
        finding: "the volume on the specified LUN has format 0",
        impact: "it cannot be mounted; `luna import` copies its files",
        details: "",
        run: lun::format,
    },
    Check {
        name: "copy",
        group: Group::Given,
        finding: "the specified LUN is a copy",
        impact: "it cannot be mounted for writing before `luna resignature`",
        details: "",
        run: lun::copy,
    },
    Check {
        name: "signature",
        group: Group::Volume,
        finding: "a LUN of the volume has no protective MBR, or its start was overwritten or wiped",
        impact: "other programs take it for empty, or already have",
        details: "",
        run: signature::check,
    },
    Check {
        name: "state",
        group: Group::Mount,
        finding: "a problem that `luna status` reports",
        impact: "`luna help` explains each kind",
        details: "",
        run: cluster::state,
    },
    Check {
        name: "fencing",
        group: Group::Mount,
        finding: "a SAN LUN has no reservations",
        impact: "recovery is slower, or a delayed write can overwrite newer data",
        details: "",
        run: cluster::fencing,
    },
    Check {
        name: "resume",
        group: Group::Mount,
        finding: "the mount option `resume` has no effect, the kernel may lack fixes for it, or the daemon has just crashed",
        impact: "a daemon crash or an eviction stops the VMs",
        details: "",
        run: cluster::resume,
    },
    Check {
        name: "watchdog",
        group: Group::Mount,
        finding: "with `fence=watchdog`: it is missing, used by Proxmox VE, or cannot be stopped",
        impact: "the next mount fails, or unmounting resets the host",
        details: "",
        run: cluster::watchdog,
    },
    Check {
        name: "network",
        group: Group::Mount,
        finding: "no TCP connection to a host; the finding names the port to open",
        impact: "messages go through the LUN, which is much slower",
        details: "",
        run: cluster::network,
    },
    Check {
        name: "versions",
        group: Group::Mount,
        finding: "a host runs an older release",
        impact: "new features cannot be enabled",
        details: "",
        run: cluster::versions,
    },
    Check {
        name: "memory",
        group: Group::Mount,
        finding: "the daemon's memory is not locked, and the host has swap",
        impact: "the host can hang under memory pressure",
        details: "",
        run: cluster::memory,
    },
    Check {
        name: "async-io",
        group: Group::Mount,
        finding: "`fs.aio-max-nr` is exhausted",
        impact: "the next mount of a SAN LUN is slower",
        details: "",
        run: cluster::async_io,
    },
    Check {
        name: "attached-disks",
        group: Group::Mount,
        finding: "images are attached, but multipath does not queue I/O indefinitely",
        impact: "they get no FUSE bypass",
        details: "With NVMe, it warns if every path has a `fast_io_fail_tmo`.",
        run: cluster::attached_disks,
    },
    Check {
        name: "leftovers",
        group: Group::Mount,
        finding: "hidden files from interrupted imports, snapshots or clones",
        impact: "they waste space",
        details: "It searches the top two directory levels of the volume, and gives up after 10 s, so an unreachable LUN does not block \
            the command. While a host is silent, it only says that the files were not examined.",
        run: cluster::leftovers,
    },
    Check {
        name: "hidden-files",
        group: Group::Mount,
        finding: "the directory below the mount contains files",
        impact: "images created while the volume was missing are out of reach",
        details: "",
        run: mount_points::hidden_files,
    },
    Check {
        name: "fragmentation",
        group: Group::Mount,
        finding: "`luna defrag` would save an image 16 requests per MiB",
        impact: "sequential reads are slow",
        details: "It examines as much as it can in 5 s. While a host is silent, it only says that the files were not examined.",
        run: fragmentation::check,
    },
    Check {
        name: "boot-mount",
        group: Group::Mount,
        finding: "no fstab line or enabled unit mounts the volume",
        impact: "VMs cannot start after a reboot",
        details: "It only warns.",
        run: boot::boot_mount,
    },
    Check {
        name: "on-evict",
        group: Group::Mount,
        finding: "on Proxmox VE or libvirt, the running mount, its fstab line or its unit lacks `on_evict`",
        impact: "after an eviction, VMs keep running without disks",
        details: "It only warns.",
        run: boot::on_evict,
    },
    Check {
        name: "setup",
        group: Group::Mount,
        finding: "a discovery would turn off the iSCSI login, udev has not seen the label, libvirt's `shared_filesystems` lacks the volume, \
            or the directory below the mount is writable",
        impact: "the next mount or migration fails, or images end up on the local disk; `luna setup` repairs that",
        details: "",
        run: boot::drift,
    },
    Check {
        name: "selinux",
        group: Group::Mount,
        finding: "with libvirt and SELinux, the boolean `virt_use_fusefs` is not on permanently, and the mount has no `context=`",
        impact: "no VM can open its images, now or after a reboot",
        details: "",
        run: selinux::check,
    },
    Check {
        name: "migration",
        group: Group::Mount,
        finding: "with libvirt, another member's name, migration ports or ssh login do not work",
        impact: "no VM can migrate there",
        details: "",
        run: migration::check,
    },
    Check {
        name: "proxmox-ha",
        group: Group::Mount,
        finding: "on Proxmox VE, `lease` or `failover` is above 90 s",
        impact: "HA may start a guest before its images are free",
        details: "",
        run: proxmox::high_availability,
    },
];

//! Problems of the LUN, of its space and of the metadata.

use super::explanation::Explanation;

pub(super) const LUN_AWAY: Explanation = Explanation {
    title: "The LUN is unreachable",
    cause: "No heartbeat of this host has reached the LUN for so long that its lease has expired, by default 8 s.",
    impact: "The VMs of this host are paused, although cached data stays readable. `kill -9` does not end a process that has a write in \
        flight, which is likely for a busy VM.",
    response: "I/O resumes without errors when the LUN returns. On a SAN, Luna sets no time limit, but `fence=watchdog` resets the host. \
        With an NBD server, I/O eventually fails, and `luna status` shows the remaining time. Hosts that still reach the LUN may evict \
        this one in the meantime.",
    steps: &[
        "Do not reboot the host. That would kill VMs that could have continued.",
        "Run `luna status` on the other hosts too, unless it says here that they have lost the LUN. If only one host is affected, \
         suspect its paths. If all are, suspect the array, the server or the storage network.",
        "On a SAN, find the failed paths with `multipath -ll` or `nvme list-subsys`, and with `luna doctor`. With NBD, check the server \
         and its log.",
        "If the LUN will never return, run `luna umount --lazy DIR`. All I/O on the mount then fails within about 30 s, and the processes \
         can exit. I/O that multipath has queued in the kernel stays blocked until a path returns or the host reboots.",
    ],
    pages: &["failures.md", "reference/semantics.md"],
};

pub(super) const LUN_SLOW: Explanation = Explanation {
    title: "The LUN has stopped responding",
    cause: "The heartbeats of this host have not completed for several seconds, and its lease is about to expire. This is how an outage \
        or a path failover begins.",
    impact: "I/O is already slow or stalled, and will be paused when the lease expires. No data is lost.",
    response: "Everything continues as soon as the LUN responds.",
    steps: &["If the problem lasts, follow `luna help lun-away`."],
    pages: &[],
};

pub(super) const PATH_DOWN: Explanation = Explanation {
    title: "A path to the LUN is down",
    cause: "For at least 30 s, a path of this host has been failing, or the host has had fewer paths than it once had. It remembers that \
        number in `/var/lib/luna/paths`, so it also notices a controller or a switch that was down when it booted.",
    impact: "The VMs keep running. If the remaining paths fail, as they do in a controller failover, the VMs pause, and the host may be \
        evicted.",
    response: "The kernel reconnects a path that has failed. After a boot, `luna-login@.service` repeats the iSCSI logins and NVMe \
        connections until no path is missing. Luna does not undo a later logout.",
    steps: &[
        "Find the path with `multipath -ll` or `nvme list-subsys`, and repair its cable, switch or array port.",
        "If it is not listed, run `iscsiadm -m node --loginall=automatic` or `nvme connect-all`.",
        "If you have removed it on purpose, run `luna status DIR --forget-paths`.",
    ],
    pages: &["san.md"],
};

pub(super) const PATH_WITHOUT_KEY: Explanation = Explanation {
    title: "The array refuses the reservation key on a path",
    cause: "Each path of each host needs a registration on the array, and a path that came up after the mount did not get one. Usually the \
        array has reached its limit of registrations for the LUN.",
    impact: "The array rejects the writes that take this path. Luna repeats them, but stalls the other writes of the host each time.",
    response: "Luna tries to register the path at least once a minute. A new mount with such a path is refused.",
    steps: &[
        "Count the registrations with `sg_persist -k LUN`, and compare them with the limit of the array.",
        "Remove paths from the hosts until all fit, or unmount the volume on a host that does not need it.",
    ],
    pages: &["arrays.md"],
};

pub(super) const NO_LOGIN: Explanation = Explanation {
    title: "The LUN would be missing after a reboot",
    cause: "This host mounts the volume at boot, but would not connect to its array. An iSCSI portal that is in use has `node.startup = \
        manual` or no record, or `/etc/nvme/discovery.conf` names no port, or the service that connects is disabled. Each iSCSI discovery \
        resets the records to the setting in `/etc/iscsi/iscsid.conf`.",
    impact: "None until the next boot. Then the host lacks a path, or waits for the volume without end, and so do its VMs.",
    response: "Nothing.",
    steps: &["Run the command in the `do` line. `luna setup` repairs the iSCSI settings, and names the lines that NVMe needs."],
    pages: &["san.md"],
};

pub(super) const WRITE_PROTECTED: Explanation = Explanation {
    title: "The LUN is write-protected",
    cause: "The LUN responds, but refuses the writes of this host. Arrays do that while they switch replication roles, and some do it \
        when their pool is full.",
    impact: "Writes wait, and after 8 s reads do too.",
    response: "The guests continue without an error when the LUN is writable again. A host that is the only one affected is treated as if \
        it had lost the LUN, so it may be evicted. If an NBD server restarts with a read-only export, I/O fails after 10 minutes.",
    steps: &[
        "Make the LUN writable on the array.",
        "If `blockdev --getro DEVICE` still prints 1 then, rescan the paths or run `blockdev --setrw DEVICE`.",
    ],
    pages: &["failures.md"],
};

pub(super) const BYPASS_STUCK: Explanation = Explanation {
    title: "FUSE bypass cannot be ended",
    cause: "Something needs an attached image, but I/O that its device has sent directly to the LUN has not completed. The usual cause is \
        an outage of the LUN.",
    impact: "The VM that uses the image is stalled, and so is whatever waits for the image.",
    response: "Luna keeps waiting, because that I/O could otherwise overwrite newer data.",
    steps: &["Repair the paths, as `luna help lun-away` describes."],
    pages: &[],
};

pub(super) const STORAGE_FULL: Explanation = Explanation {
    title: "The storage behind the LUN is full",
    cause: "The pool behind a thin-provisioned LUN, or the file system of the NBD server, has no space left. The volume itself may still \
        have free space.",
    impact: "Writes that need new space on the LUN are paused. Processes on other hosts also wait if they access files with such writes.",
    response: "The writes continue without an error when there is space again.",
    steps: &[
        "Extend the pool or the server's file system, or free some space there.",
        "To make room on the volume, delete an image that nobody is writing, and do that on another host. Removing a file whose writes \
         wait for space waits too, and blocks its directory meanwhile.",
        "If the hosts mount without `discard`, `luna trim DIR` returns the space of deleted images to the storage.",
    ],
    pages: &[],
};

pub(super) const LOW_SPACE: Explanation = Explanation {
    title: "The volume is nearly full",
    cause: "Less than 15% of the volume is free, or less than `luna tune DIR low_space=PERCENT` has set.",
    impact: "When it is full, allocating writes fail with \"No space left on device\", and QEMU pauses the VM by default. Overwrites \
        still succeed, except on blocks that are shared with a snapshot or a clone.",
    response: "Luna frees the images that it has retained for `luna undelete` as their space is needed, but already counts that space as \
        free. Below 3%, it also deletes the snapshots that it keeps for incremental backups and replication. It never deletes your own \
        snapshots.",
    steps: &[
        "Delete old snapshots or images. `luna disks` and `luna disks --snapshots` show how much each deletion would free.",
        "Alternatively, extend the LUN and run `luna grow DIR`, or add a LUN with `luna volume add`.",
        "Resume the VMs that were paused, for example with `virsh resume NAME` or `qm resume ID`.",
    ],
    pages: &["troubleshooting.md", "volumes.md"],
};

pub(super) const LOW_METADATA_SPACE: Explanation = Explanation {
    title: "Metadata has no room",
    cause: "The free space consists of short gaps between data, which metadata cannot use. This can happen after a volume was almost \
        full.",
    impact: "Writes, snapshots and new files fail with \"No space left on device\", or soon will, although `df` shows free space.",
    response: "Luna keeps 5% of the volume empty for metadata, but data has taken that reserve because nothing else was free. Snapshots \
        keep their blocks where they are, and Luna deletes none to make room.",
    steps: &[
        "Delete the oldest snapshots. That frees their metadata, so paused VMs can resume.",
        "Delete all snapshots of the most fragmented images, which `luna du --extents` shows.",
        "Run `luna defrag --in-place` on those images. It moves their scattered blocks into the gaps, and the segments that become empty \
         refill the reserve.",
        "To keep all snapshots, extend the LUN and run `luna grow DIR` instead.",
    ],
    pages: &["volumes.md"],
};

pub(super) const DAMAGE: Explanation = Explanation {
    title: "The volume is damaged",
    cause: "This host has read a metadata block that is invalid.",
    impact: "Operations that need the block fail with an I/O error. VMs whose images are not affected keep running.",
    response: "Nothing. A repair needs the volume to be unmounted.",
    steps: &[
        "Run `luna fsck -n LUN`, which works online. `luna help CODE` explains each code that it reports, and what its repair would lose.",
        "Unmount the volume on all hosts.",
        "Run `luna fsck -p LUN` to repair only if nothing would be lost, or `luna fsck -y LUN` to repair everything and report the \
         losses.",
    ],
    pages: &["troubleshooting.md", "reference/fsck.md"],
};

pub(super) const DAMAGED_SLOT: Explanation = Explanation {
    title: "A slot is damaged",
    cause: "A block that the hosts need to agree on their membership is damaged. This occurs only if the slot's owner has also failed and \
        the fencing method is `reservation` or `lease`.",
    impact: "VMs on mounted hosts keep running. No host can mount, unmount or be recovered, so the images of a failed host stay blocked.",
    response: "Nothing, because the block may have held a decision that must not be lost while any host is up.",
    steps: &[
        "Stop the VMs, and unmount the volume on all hosts. They cannot leave the cluster in this state, so `luna umount` exits with \
         status 3.",
        "Run `luna fsck -y LUN`.",
    ],
    pages: &["reference/fsck.md"],
};

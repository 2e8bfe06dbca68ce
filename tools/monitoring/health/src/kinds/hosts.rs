//! Problems of this host's daemon, of other hosts, and of the network between them.

use super::explanation::Explanation;

pub(super) const STOPPED: Explanation = Explanation {
    title: "This host has stopped",
    cause: "This host has withdrawn from the volume. Either the other hosts have evicted and fenced it, or it has lost the LUN for good, \
        or a write or a flush has failed, or its daemon has exited. Status also reports this if the daemon merely does not reply. The \
        `why` line and the log give the cause.",
    impact: "Unless the daemon is only stopped or hung, all I/O on the mount fails. For the VMs this is like a power failure: their \
        images are crash-consistent, and can be used on another host once this one has been recovered.",
    response: "A mount that has withdrawn never works again by itself. With the mount option `on_evict`, which `luna setup` adds, Luna \
        stops the VMs and mounts the volume again, so that HA can restart them.",
    steps: &[
        "If the daemon does not reply, do not stop the VMs yet. Try the `kill -CONT` command in the message. Unless the other hosts have \
         evicted this one, everything resumes.",
        "Otherwise, correct the cause. The troubleshooting guide lists the messages that need more than a new mount.",
        "Stop the VMs and other processes that use the mount. `fuser -vm DIR` lists them.",
        "Run `luna umount DIR`, and mount the volume again with the same options.",
    ],
    pages: &["troubleshooting.md", "failures.md"],
};

pub(super) const NOT_MOUNTED: Explanation = Explanation {
    title: "A volume is not mounted",
    cause: "`/etc/fstab` mounts the volume at boot, but it is not mounted now. Either the host is still waiting for the LUN, or the mount \
        has failed, or somebody has unmounted it.",
    impact: "This host can neither run the VMs of the volume nor take them over. While it waits at boot, libvirt and the guests of Proxmox \
        VE wait too, even those on local disks, and `virsh` hangs.",
    response: "With the option `x-luna.wait`, the boot repeats the logins and the mount until they succeed. The directory that `luna setup` \
        has prepared is immutable, so no image ends up on the local disk.",
    steps: &[
        "Restore the connection to the LUN. `luna doctor` says why the mount would fail now.",
        "To start libvirt without the volume, run the two `systemctl` commands in the `do` line. The first ends the wait, and the second \
         keeps trying in the background.",
        "If nothing is waiting, run `mount DIR`.",
        "If this host no longer needs the volume, remove its line from `/etc/fstab`.",
    ],
    pages: &["reference/boot.md"],
};

pub(super) const SOCKET_LOST: Explanation = Explanation {
    title: "The control socket is missing",
    cause: "Commands reach the daemon through a socket in `/run/luna/mounts`, and that socket was deleted or is not visible here.",
    impact: "The daemon keeps serving the mount and its attached images, and keeps its locks. But every command that asks it fails, \
        including `luna attach` and `luna restart`, and so do the Proxmox VE plugin and the CSI driver.",
    response: "Only a new mount creates the socket. A shutdown works without it.",
    steps: &[
        "In a container, bind-mount `/run/luna` from the host. Nothing else is needed.",
        "On the host, migrate or stop the VMs that use the mount, and run `luna umount DIR`. It first syncs every file on the volume, and \
         refuses if one takes more than 15 s, as on a full LUN. If images are still attached, add `--lazy`; the daemon then detaches \
         them and exits.",
        "Mount the volume again with the same options. The unmount has exited with status 3, because the daemon could not confirm that \
         the host has left the cluster.",
    ],
    pages: &[],
};

pub(super) const SILENT: Explanation = Explanation {
    title: "A host is silent",
    cause: "Another host has stopped writing heartbeats. It may have lost its paths to the LUN, be hung, or have failed.",
    impact: "Its VMs may well be alive. After a short outage, they continue without an error. VMs on other hosts pause only if they need \
        one of its locks.",
    response: "If the host does not respond on the network either, the others evict and recover it: by default after 75 s, or after 12 s \
        if a process waits for its files. High availability restarts its VMs after 20 s. A host that still responds may get longer, as \
        the `why` line says.",
    steps: &[
        "Do not start its VMs elsewhere yet, and do not examine their images. That counts as waiting for the host, gets it evicted \
         sooner, and kills VMs that would have survived.",
        "Check the host, its network and its paths to the LUN.",
        "If you know that it has lost power, you can start its VMs on another host, where they wait until it has been recovered. With \
         libvirt, first run `luna vm register DIR VM` there, or the guest gets blank UEFI variables and a new TPM.",
    ],
    pages: &["failures.md", "restore.md"],
};

pub(super) const BEING_FENCED: Explanation = Explanation {
    title: "A failed host is being fenced",
    cause: "A host has been evicted. Fencing, the first step of its recovery, makes sure that it can no longer write. `luna events` shows \
        when and why it was evicted.",
    impact: "Its VMs have lost their disks, as in a power failure. The files that it was writing are blocked until it has been recovered.",
    response: "Recovery normally takes a few seconds. High availability, if it is enabled, then restarts the VMs on other hosts.",
    steps: &[
        "Without HA, start its VMs on other hosts. With libvirt, first run `luna vm register DIR VM` there, or the guest gets blank UEFI \
         variables and a new TPM. If status says that the host may still resume them, read `luna help may-resume` first.",
        "If this state lasts, run `luna status` on the coordinator, which knows why fencing fails. On the other hosts, `luna status` \
         names the coordinator.",
        "To bring the host back, reboot it. If only its daemon has exited, follow `luna help stopped` there.",
    ],
    pages: &["restore.md", "failures.md", "fencing.md"],
};

pub(super) const BEING_REPLAYED: Explanation = Explanation {
    title: "The journal of a failed host is being replayed",
    cause: "A failed host has been fenced, and another host is replaying its journal. This is the last step of its recovery.",
    impact: "The files that it was writing are blocked until the replay has finished. Its VMs can then start on any host.",
    response: "The recovery finishes by itself.",
    steps: &["If this state lasts, run `luna status` on the other hosts, because only the one that replays the journal knows of errors."],
    pages: &[],
};

pub(super) const REPLAY_FAILING: Explanation = Explanation {
    title: "A journal cannot be replayed",
    cause: "The replay of a failed host's journal keeps failing. Either the LUN returns errors, or the journal is damaged.",
    impact: "The files that the host was writing stay blocked, so its VMs cannot start. Other VMs keep running.",
    response: "The replay is retried every second.",
    steps: &[
        "If the message names an I/O error, repair the storage.",
        "If the journal is damaged (J01 to J03) or stays unreadable, unmount the volume on all hosts and run `luna fsck -y LUN`. That \
         loses the changes that the host had not written back.",
    ],
    pages: &["reference/fsck.md"],
};

pub(super) const WRITE_IN_STORAGE: Explanation = Explanation {
    title: "A write of a failed host is still in flight",
    cause: "The storage has not completed a write from a failed host, or is not responding. This is normal for a few seconds.",
    impact: "The files that the host was writing stay blocked, so its VMs cannot start.",
    response: "Fencing is retried indefinitely, and the recovery continues when the storage has completed the write.",
    steps: &[
        "Repair the storage or the path to it. Powering off the host does not help, because the write could still land and overwrite \
         newer data, so `luna confirm-dead` refuses.",
        "Only if the storage will never complete the write, and restarting it did not help: verify that the HOST is powered off, and run \
         `luna confirm-dead` with `--accept-data-loss`. Then check or restore the files that the host was writing.",
    ],
    pages: &["fencing.md"],
};

pub(super) const CANNOT_BE_FENCED: Explanation = Explanation {
    title: "A failed host cannot be fenced",
    cause: "The `fence_cmd` program is failing, or the LUN has no reservations and no other fencing method is available.",
    impact: "The files that the host was writing stay blocked, so its VMs cannot start.",
    response: "Fencing is retried indefinitely. Luna never assumes that the host is off.",
    steps: &[
        "Repair the program if you can.",
        "Otherwise, power off the failed HOST, and verify that it is powered off. Stopping its VMs is not enough: if the host still runs, \
         the next step destroys data.",
        "Only then run the `luna confirm-dead` command that `luna status` prints, on the host that printed it.",
    ],
    pages: &["fencing.md"],
};

pub(super) const FENCE_IN_DOUBT: Explanation = Explanation {
    title: "The target has failed the fencing test",
    cause: "The storage target did not confirm the fencing test that every mount performs. It cannot store fences, perhaps because its \
        disk is full, or an I/O is still running there.",
    impact: "VMs run normally. But if a host failed now, the files that it was writing would stay blocked.",
    response: "Luna repeats the test every 10 s.",
    steps: &["If this lasts for more than a minute, repair the storage behind the target."],
    pages: &["fencing.md"],
};

pub(super) const NOT_LEFT: Explanation = Explanation {
    title: "A host has stopped without unmounting",
    cause: "`luna status LUN` has found a host that writes no heartbeats, but has neither unmounted the volume nor been recovered.",
    impact: "Its VMs are not making progress. If it is only cut off from the LUN, they continue when its links return.",
    response: "Only a host that has the volume mounted recovers others. If there is none, nothing happens.",
    steps: &[
        "If the hosts are only cut off, restore their links. A new mount would evict them.",
        "Otherwise, mount the volume on any host. That mount first waits for the failed hosts, and then recovers them. Until then, do not \
         use the LUN for anything else.",
    ],
    pages: &["failures.md"],
};

pub(super) const MAY_RESUME: Explanation = Explanation {
    title: "A failed host may still resume its VMs",
    cause: "A host that has the mount option `resume` has failed. Until the time in the message, it may return and continue its VMs.",
    impact: "A VM that you start elsewhere from its own images is safe, because the returning host notices that. It cannot notice a VM \
        that was recovered on an overlay, a clone or a backup, which would then run twice.",
    response: "After that time, the host resumes nothing, and this problem disappears.",
    steps: &[
        "Start its VMs elsewhere only from their own images.",
        "Before you use an overlay, a clone or a backup, power the host off, or wait for that time.",
    ],
    pages: &["failures.md"],
};

pub(super) const MISSING: Explanation = Explanation {
    title: "A host has failed, and has not returned",
    cause: "A host has failed and was recovered, and has not mounted the volume since. `luna events` shows when and why it was evicted. \
        The volume is healthy.",
    impact: "Its VMs have lost their disks, as in a power failure. Their images can be used on any host.",
    response: "High availability, if it is enabled, restarts them on other hosts. The note disappears when the host mounts the volume \
        again.",
    steps: &[
        "Without HA, start its VMs on other hosts. With libvirt, first run `luna vm register DIR VM` there, or the guest gets blank UEFI \
         variables and a new TPM.",
        "To bring the host back, reboot it. If only its daemon has exited, follow `luna help stopped` there.",
        "If the host is gone for good, run `luna status DIR --forget HOST`.",
    ],
    pages: &["restore.md", "ha.md"],
};

pub(super) const RESTARTING: Explanation = Explanation {
    title: "A daemon is restarting",
    cause: "`luna restart` is replacing the daemon of a host.",
    impact: "The VMs of that host pause briefly.",
    response: "The new daemon takes over the mount. If the LUN is unreachable, it waits for the LUN.",
    steps: &["If this lasts, read the log of that host, and check its paths to the LUN."],
    pages: &["upgrade.md"],
};

pub(super) const UNSUPPORTED_RELEASE: Explanation = Explanation {
    title: "A host runs a release that is too old",
    cause: "A daemon is older than the release before the installed one. An upgrade has skipped a release, or has left out a host.",
    impact: "VMs run, but these releases have not been tested together. The old host may ignore settings and prune backups by its own rules, \
             and its `luna fsck` can report false errors while the volume is mounted.",
    response: "`luna restart` refuses to replace that daemon by this release.",
    steps: &[
        "Install the previous release on that host and run `luna restart DIR`, under which VMs keep running. Then upgrade the host again.",
        "Alternatively, migrate its VMs away, install this release there, and unmount and mount the volume.",
    ],
    pages: &["upgrade.md"],
};

pub(super) const UPGRADE_PENDING: Explanation = Explanation {
    title: "An upgrade awaits a restart",
    cause: "A newer release of Luna is installed, but installing a package leaves the daemons running.",
    impact: "VMs run normally, but without the fixes of the new release.",
    response: "Nothing, so that you choose the moment of the brief pause.",
    steps: &[
        "Run `luna restart DIR`, under which VMs keep running. Alternatively, migrate the VMs away, and unmount and mount the volume.",
    ],
    pages: &["upgrade.md"],
};

pub(super) const START_REFUSED: Explanation = Explanation {
    title: "A mount or a service would not start again",
    cause: "The installed release refuses a configuration that is still in use: a mount on an NBD server that cannot fence, without another \
        fencing method, `luna serve` on a network address without `--allow`, or a `luna-send@` unit.",
    impact: "VMs run normally. After the next reboot, the volume would be missing, or nothing would replicate the VM.",
    response: "Nothing, because only you know which hosts to trust and which risk to accept. The package prints the same message when it is \
        upgraded.",
    steps: &[
        "For a mount, export the LUN with `luna serve`, or choose another fencing method. `luna tune DIR fence=lease` accepts the risk of \
         late writes for all hosts.",
        "For `luna serve`, add `--allow` with the addresses or the network of all hosts.",
        "For `luna-send@`, stop the unit on all hosts, and run `luna protect DIR --replicate` with the parent of its replica directory. The \
         replicas continue if that directory is named after the VM, so rename it at both sites if necessary. Then delete the files that the message names.",
    ],
    pages: &["fencing.md", "upgrade.md"],
};

pub(super) const CANNOT_RESUME: Explanation = Explanation {
    title: "VMs would not survive a crash",
    cause: "The volume is mounted with `resume`, but the kernel, the fencing method or the NBD server rules it out.",
    impact: "VMs run normally. After a daemon crash or an eviction, they would get I/O errors.",
    response: "If only a setting of the volume rules it out, the mount becomes ready when that is changed.",
    steps: &["Do what `luna status` says, or remove the option."],
    pages: &["failures.md"],
};

pub(super) const NO_CONNECTION: Explanation = Explanation {
    title: "There is no connection to a host",
    cause: "This host has no TCP connection to another one, which the `link` column of `luna status` shows as `lun`.",
    impact: "All VMs keep running while their hosts reach the LUN, but whatever needs a lock from another host is slower. Your VM manager \
        may react differently: Proxmox VE HA has its own quorum.",
    response: "The hosts send their messages through the LUN, and keep trying to connect.",
    steps: &[
        "Check the network and the firewall of the named host. `luna doctor` tests the connection and prints the TCP port, and `luna \
         setup` opens it in firewalld or ufw.",
    ],
    pages: &["reference/network.md"],
};

pub(super) const LOSSY_NETWORK: Explanation = Explanation {
    title: "The network drops messages",
    cause: "Small packets reach another host, but large ones do not. The usual cause is an MTU mismatch.",
    impact: "All VMs keep running, but whatever needs a lock from that host is slower.",
    response: "The hosts send their messages through the LUN.",
    steps: &["If `ping -M do -s 1252 ADDRESS` gets no replies, correct the MTU on the hosts, switches or tunnels."],
    pages: &["reference/network.md"],
};

//! Problems of high availability, backups and replication. The volume itself works in all of them.

use super::explanation::Explanation;

pub(super) const VM_DOWN: Explanation = Explanation {
    title: "A VM is down",
    cause: "A VM that high availability covers should be running, but is not. `luna ha DIR` gives the reason.",
    impact: "That VM is out of service. Other VMs are not affected.",
    response: "HA starts the VM as soon as a host can run it, unless several hosts have failed soon after starting it. Such a VM waits \
        for `luna ha DIR VM --start`.",
    steps: &[
        "After an outage of the whole site or a revert of the LUN, a VM waits because it may be running elsewhere. Use `--start` only if \
         you know that it runs nowhere else.",
        "If its start fails, correct libvirt's error, and run `luna ha DIR VM --start`. `--stop` leaves the VM off.",
        "If every host refuses it, apply the remedy that `luna ha` names. If only its failed host had an ISO image, `luna vm register DIR \
         VM` defines it on this host without that image.",
        "If no host has room, stop or exclude other VMs, add a host, end a drain with `--undrain`, or allow more with `--overcommit`.",
        "If the VM no longer exists, run `luna ha DIR VM --forget`.",
    ],
    pages: &["ha.md"],
};

pub(super) const HA_AT_RISK: Explanation = Explanation {
    title: "High availability is at risk",
    cause: "A host lacks something that HA needs, the other hosts could not run all VMs of a failed one, a VM is paused by an error, or a \
        VM has moved to a volume without HA. `luna ha DIR` gives the reason for each host and VM.",
    impact: "If a host failed now, some VMs might stay down.",
    response: "HA keeps restarting the VMs that it can, and notices by itself when the cause is gone.",
    steps: &[
        "Apply the remedy that `luna ha` names. `luna setup` repairs the configuration of a host.",
        "A VM that is a suspect needs no action. Two of its hosts have failed in quick succession, and the suspicion ends after five minutes.",
        "If the reserve is too small, stop or exclude some VMs, add a host, end a drain with `--undrain`, or allow more with \
         `--overcommit`.",
    ],
    pages: &["ha.md"],
};

pub(super) const VM_UNPROTECTED: Explanation = Explanation {
    title: "A VM is not protected",
    cause: "A VM lacks a copy that its policy demands, a copy is incomplete or damaged, the VM's disks are gone, or it has moved to a \
        volume without a policy. `luna protect DIR` gives the reason for each VM.",
    impact: "A running VM is not affected, but a restore would lose more than you have planned for, or fail.",
    response: "The service `luna-protect` retries failed jobs. It keeps the last backups of a VM whose disks are gone.",
    steps: &[
        "If a job has failed or is late, correct the cause, check `systemctl status luna-protect`, and run `luna protect DIR --run`.",
        "If a copy lacks a file, move that file into the VM's directory, and run `luna protect DIR --now`.",
        "If a disk was deleted by mistake, keep its VM running, and bring the disk back with `luna undelete IMAGE`. If that is too late, \
         `luna vm restore REPOSITORY IMAGE` restores that disk from a backup, and `luna vm restore REPOSITORY VM --replace` sets the \
         whole VM back.",
        "If it was deleted or moved away on purpose, confirm that with `luna protect DIR --forget`.",
    ],
    pages: &["backup.md", "restore.md"],
};

pub(super) const JOB_FAILING: Explanation = Explanation {
    title: "A recurring job needs attention",
    cause: "A snapshot schedule or a backup that runs from your own timer is late, failing or incomplete, or the records of the jobs \
        cannot be read.",
    impact: "VMs are not affected, but their newest copies may be older than you expect.",
    response: "Luna watches a job of your own timer, but does not run it.",
    steps: &[
        "Correct the cause, which `luna protect DIR` shows, and check the job's timer.",
        "If the job has ended for good, run `luna protect DIR --forget` for its directory.",
    ],
    pages: &["reference/timers.md"],
};

pub(super) const REPLICATION_LATE: Explanation = Explanation {
    title: "Replication is late",
    cause: "The newest recovery point of a set is older than three intervals plus a minute, or than 30 hours if the set is sent only by \
        hand or by cron.",
    impact: "VMs keep running, but a failover would lose all work since that recovery point.",
    response: "The sender keeps retrying.",
    steps: &[
        "Run `luna status` on the primary site, which knows the sender's last error. Without an error, either no host runs `luna-protect`, \
         or the link is too slow for the interval.",
        "If no policy replicates the VM, as after the removal of its `luna-send@` unit, add one with `luna protect --replicate`. The replicas \
         continue if the replica directory is named after the VM, so rename it at both sites if necessary.",
        "To end a set for good, stop its replication, and remove its replica directory on both sites.",
    ],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_NO_FIRST_COPY: Explanation = Explanation {
    title: "A replication set has no first copy",
    cause: "The first copy of a set, or the first one after a failover, has an error or is still incomplete after a day.",
    impact: "VMs keep running, but the replica site has nothing current to restore.",
    response: "The sender keeps retrying.",
    steps: &["Look for the cause as `luna help replication-late` describes."],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_SUPERSEDED: Explanation = Explanation {
    title: "Another site has taken over",
    cause: "A set has failed over to the other site, which has sent nothing back yet.",
    impact: "The images on this site are outdated. A VM that started from them would run beside the one at the other site.",
    response: "This site sends nothing more for the set.",
    steps: &["Keep the VMs stopped on this site, and follow the failback in the guide."],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_SPLIT_BRAIN: Explanation = Explanation {
    title: "A VM runs at the replica site",
    cause: "An image of at least 16 MiB is open for writing at the replica site, which has not taken over.",
    impact: "The VM may be running at both sites, and nothing replicates what it writes at the replica site.",
    response: "Luna stops neither VM, because it cannot know which has the right data.",
    steps: &[
        "Find the host that writes with `luna disks` at the replica site, and stop the VM there.",
        "If that copy is the right one, stop the other instead, and run `luna send --claim` at the replica site.",
    ],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_INCOMPLETE: Explanation = Explanation {
    title: "A recovery point is incomplete",
    cause: "The newest recovery point of a set has no disk, or lacks a file that its VM needs, such as a backing file.",
    impact: "The VM keeps running, but could not start from that recovery point.",
    response: "The other files are still replicated.",
    steps: &[
        "Replicate the template's directory too, or move the named file into the VM's directory.",
        "If the VM has no disk any more, its last state remains available to `luna replica failover --at` until you remove the replica \
         directory.",
    ],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_DISK_DEPARTED: Explanation = Explanation {
    title: "A disk has left a replication set",
    cause: "A disk of a replicated VM was deleted or moved away, and nobody has acknowledged that.",
    impact: "If the VM still uses that disk, its new data is no longer replicated.",
    response: "The last recovery point that has the disk is kept.",
    steps: &[
        "If the change is intended, run `luna protect DIR --forget` or `luna send --acknowledge` at the primary site. That recovery point \
         then expires like any other.",
        "Otherwise, move the disk back, or restore it.",
    ],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_WRONG_CLOCK: Explanation = Explanation {
    title: "A wrong clock affects replication",
    cause: "The clocks of the sites differ by more than five minutes, or the newest recovery point is in the future.",
    impact: "VMs keep running, but the reported lag cannot be trusted.",
    response: "The next round with correct clocks ends this state.",
    steps: &["Check `timedatectl` on all hosts of both sites."],
    pages: &[],
};

pub(super) const REPLICATION_LOW_SPACE: Explanation = Explanation {
    title: "The replica site is nearly full",
    cause: "Less than 10% of the replica site's volume or quota is free.",
    impact: "VMs at the primary site are not affected, but their recovery points become older if replication has to pause.",
    response: "Replication pauses while either site is nearly full, and continues where it was.",
    steps: &["Enlarge the volume or the quota, or delete old recovery points with `luna replica prune` at the replica site."],
    pages: &["disaster-recovery.md"],
};

pub(super) const REPLICATION_UNREADABLE: Explanation = Explanation {
    title: "The state of a replication set cannot be read",
    cause: "A file that describes a set is damaged, or the sets cannot be listed. The message gives the cause.",
    impact: "VMs keep running, but the lag of the set is unknown.",
    response: "Nothing. The recovery points that are still intact stay usable.",
    steps: &[
        "See which recovery points are usable with `luna replica list DIR`. `luna replica failover --allow-damaged-state` fails over \
         regardless of the damage.",
        "To continue replicating instead, delete the damaged `set.json`. The next round rebuilds it.",
    ],
    pages: &["disaster-recovery.md"],
};

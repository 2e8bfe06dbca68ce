//! Problems of single disk images.

use super::explanation::Explanation;

pub(super) const TWO_WRITERS: Explanation = Explanation {
    title: "Two hosts write to the same image",
    cause: "Either one VM is running on two hosts, or two VMs use the same image. Luna detects that within about eight seconds, for files \
        of at least 16 MiB.",
    impact: "The file systems inside the image are being corrupted.",
    response: "Luna records an event and reports the problem on every host. It stops neither writer, because an image may be shared on \
        purpose.",
    steps: &[
        "Immediately power off the VM that was started last, without a shutdown. `luna status` names its host, as far as the clocks of the \
         hosts agree, and `luna disks IMAGE` shows its process.",
        "Check the guest's file system, or roll back to a snapshot.",
        "Find out how it happened. QEMU's image locks work across hosts, but Proxmox VE disables them, and so does \
         `luna attach --lock none`.",
        "If the image is shared on purpose, mark it with `setfattr -n user.luna.shared -v 1 IMAGE`.",
    ],
    pages: &[],
};

pub(super) const DELETED_IN_USE: Explanation = Explanation {
    title: "An image was deleted while it is in use",
    cause: "Somebody has deleted an image that a VM still has open. `luna events` shows when, and on which host.",
    impact: "The VM keeps running, and nothing is lost yet. But it could not start again, and unless undelete is on, the data is freed \
        when the VM stops.",
    response: "Luna keeps the data for as long as the image is open on any host.",
    steps: &[
        "Do not stop the VM, unless the deletion was intended.",
        "Run the `luna undelete` command that `luna status` prints. It gives the image its name back while the VM keeps running, even if \
         undelete is off.",
    ],
    pages: &["troubleshooting.md"],
};

pub(super) const LOST_WRITES: Explanation = Explanation {
    title: "A file has lost writes",
    cause: "Luna had buffered data of a copy, an import or a log, and the LUN then failed to write it, even to other blocks. The log of the \
        host that wrote the file has the error. `luna fsck -y` also marks each file that it leaves with a gap, or with blocks that another \
        file owned too.",
    impact: "The file is incomplete, so nobody can read it, start a VM on it, or make a snapshot, a clone or a backup of it. These fail \
        with an I/O error. If it is a qcow2 image, Luna cannot see which files it is based on, so old snapshots may not expire meanwhile.",
    response: "Luna marks the file, and reports it on every host until it is deleted, truncated to 0 bytes or unmarked. It names up to 12 \
        files at a time.",
    steps: &[
        "Keep the source of the copy, and check the array for failing disks.",
        "Copy, import or restore the file again, roll it back, or delete it.",
        "A rollback or a restore keeps the damaged content as a snapshot, `IMAGE@before-...`. Delete that too, or the problem stays.",
        "To use the file as it is, remove the mark with `setfattr -x user.luna.lost_writes FILE`. The missing parts read as zeroes, or the \
         file ends early. After a repair, it may hold data of another VM.",
    ],
    pages: &["reference/semantics.md"],
};

pub(super) const NOT_RESUMED: Explanation = Explanation {
    title: "A file was not resumed",
    cause: "This host has survived a crash or an eviction, but could not prove that it is safe to continue with this file. Usually \
        another host has used it in the meantime.",
    impact: "The process that has the file open gets I/O errors. Its VM may already be running on another host.",
    response: "Luna lets no further I/O through these file handles. The lock files of its own services need no action.",
    steps: &[
        "Stop all processes that `luna status` names, or else those that `fuser -v FILE` lists. For an attached image, stop the VM that \
         used its device.",
        "Before you start a VM again, check with `luna disks` that no other host runs it.",
    ],
    pages: &["failures.md"],
};

pub(super) const CACHE_TOO_SMALL: Explanation = Explanation {
    title: "The cache is too small",
    cause: "The extent maps of the images in use on this host do not fit into the daemon's cache.",
    impact: "Random I/O is slower than it could be, because some requests must first read the extent tree.",
    response: "Luna keeps the parts of the maps that were used last.",
    steps: &[
        "Move some VMs to another host or, if this one has memory to spare, mount the volume with the `cache=` option that `luna status` \
         suggests.",
    ],
    pages: &["reference/requirements.md"],
};

pub(super) const ATTACH_INEFFECTIVE: Explanation = Explanation {
    title: "An image gains nothing from being attached",
    cause: "Most I/O of an attached image passes through the daemon instead of going directly to the LUN. Without `--bypass-writes`, all \
        writes do. Otherwise, frequent snapshots are the usual cause.",
    impact: "The VM would be faster on the image file.",
    response: "Nothing. The device keeps working.",
    steps: &["If this lasts, let the VM open the image file instead of the device at its next start."],
    pages: &[],
};

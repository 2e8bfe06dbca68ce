//! The results of an import. Each is reported as soon as it is true, because a later step may fail without undoing it.

use std::path::Path;
use std::time::Duration;

/// Receives the results of an import, on the thread that runs it.
pub type Report<'a> = &'a dyn Fn(Event<'_>);

/// One result of an import.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// An image is complete and has its name.
    ImageImported {
        /// Its format, if the source contained another image instead of a raw disk.
        inner_format: Option<&'static str>,
        /// Its path.
        path: &'a Path,
        /// Its size.
        bytes: u64,
        /// The space that it occupies.
        allocated_bytes: u64,
        /// How long this has taken.
        elapsed: Duration,
    },
    /// A directory has all files of a format 0 volume.
    VolumeImported {
        /// Its path.
        path: &'a Path,
        /// The number of files and directories.
        files: usize,
        /// The amount of data.
        data_bytes: u64,
        /// How long this has taken.
        elapsed: Duration,
    },
    /// An image holds all data of a disk from a datastore.
    DiskCopied {
        /// Its path.
        path: &'a Path,
        /// Its size.
        bytes: u64,
        /// The space that it occupies.
        allocated_bytes: u64,
    },
    /// All disks of a VM have been copied offline.
    VmCopied {
        /// The name of the VM.
        vm: &'a str,
        /// How long this has taken.
        elapsed: Duration,
    },
    /// The definition of the copied VM has been written.
    VmDefined {
        /// The command that runs it.
        command: &'a str,
    },
    /// An overlay reads from the old LUN.
    OverlayReady {
        /// Its path.
        path: &'a Path,
        /// Its size.
        bytes: u64,
        /// The read-only device that maps the old disk.
        device: &'a Path,
    },
    /// Proxmox VE has moved or removed an overlay.
    OverlayGone {
        /// Its path.
        path: &'a Path,
    },
    /// An earlier run has switched the VM to this image.
    AlreadyMigrated {
        /// Its path.
        path: &'a Path,
    },
    /// The VM can run from the old LUN.
    VmReady {
        /// The name of the VM.
        vm: &'a str,
        /// How long this has taken.
        elapsed: Duration,
    },
    /// The VM already runs on this host.
    VmRunning {
        /// The name of the VM.
        vm: &'a str,
        /// The number of disks whose block copy has been started.
        copying: usize,
        /// The number of all disks.
        disks: usize,
    },
    /// The libvirt definition was edited, so the administrator has to correct one of its disks.
    DefinitionEdited {
        /// The file of the definition.
        path: &'a Path,
        /// The image that it must not use.
        wrong_image: &'a Path,
        /// The correct elements of that disk.
        xml: &'a str,
    },
    /// What the administrator has to do to complete the migration.
    NextSteps {
        /// The command that runs the VM, unless it is running.
        run: Option<&'a str>,
        /// The commands that copy the remaining disks.
        copies: &'a [String],
        /// The command that finishes the migration.
        finish: &'a str,
    },
    /// The running VM uses its copied images.
    VmSwitched {
        /// The name of the VM.
        vm: &'a str,
        /// How long the VM was paused.
        pause: Duration,
    },
    /// The VM is paused, and was not resumed.
    VmPaused {
        /// The name of the VM.
        vm: &'a str,
    },
    /// The VM no longer needs the old LUN.
    VmMigrated {
        /// The name of the VM.
        vm: &'a str,
    },
    /// Other hosts may still have devices that map the old LUN.
    DevicesLeft {
        /// The names of these hosts.
        hosts: &'a [&'a str],
        /// The device-mapper names.
        devices: &'a [&'a str],
    },
}

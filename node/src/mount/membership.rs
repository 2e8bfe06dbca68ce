//! Answers the file system's questions about the cluster, and passes its withdrawal on to the membership core.

use crate::cluster::host::Host;
use crate::commands::{image_users, writer_reports};
use crate::state::MountState;
use crate::state::ending::{Ending, FirstEnding};
use luna_format::{Ino, Slot};
use luna_fs::Cluster;
use luna_fs::volume::WriterEpochs;
use std::sync::{Arc, Weak};

/// The cluster as one of its members sees it.
pub(super) struct Membership {
    /// Weak, because the mount owns the volume that owns this.
    mount: Weak<MountState>,
    host: Arc<Host>,
    ending: Arc<FirstEnding>,
    slot: Slot,
}

impl Membership {
    pub(super) fn new(mount: &Arc<MountState>, slot: Slot) -> Self {
        Self { mount: Arc::downgrade(mount), host: Arc::clone(&mount.host), ending: Arc::clone(&mount.ending), slot }
    }
}

impl Cluster for Membership {
    fn is_degraded(&self) -> bool {
        !self.host.gate().is_open() || self.host.inspect(|_, _, view| view.is_some_and(|view| !view.dead.is_empty()))
    }

    fn awaits_lease(&self) -> bool {
        let gate = self.host.gate();
        !gate.is_open() && !gate.is_closed_forever()
    }

    fn newest_failure(&self) -> u64 {
        self.host.newest_failure()
    }

    fn writer_epochs(&self) -> WriterEpochs {
        self.host.writer_epochs()
    }

    fn has_remote_writer(&self, ino: Ino) -> bool {
        self.mount.upgrade().is_some_and(|mount| mount.activity.has_remote_writer(ino, self.slot))
    }

    fn report_at_writer(&self, image: Ino, file: Ino, name: &[u8]) -> Option<Vec<u8>> {
        let mount = self.mount.upgrade()?;
        writer_reports::ask(&mount, mount.activity.reporting_writer(image, self.slot)?, file, name)
    }

    fn may_have_idle_attachments(&self) -> bool {
        true
    }

    fn detach_idle(&self, ino: Ino) {
        if let Some(mount) = self.mount.upgrade() {
            let _ = image_users::find(&mount, ino, true);
        }
    }

    fn on_withdraw(&self, reason: &str) {
        // The file system withdraws by itself only after an I/O error. Whoever else makes it withdraw has stated the cause before.
        self.host.withdraw_after_io_error(reason.to_owned());
        self.host.wake();
        self.ending.set(Ending::Lost(reason.to_owned()));
    }
}

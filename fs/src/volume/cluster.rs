//! What the file system needs from the cluster, apart from locks.
//!
//! Every volume is created with a [`Cluster`], and the trait has no default methods, so no check can be disabled by omission.

use luna_format::Ino;

/// The epochs that writers store in inodes (`file/open/writer_epoch.rs`). Both are 0 on a volume whose hosts resume no files.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriterEpochs {
    /// Grows with each eviction of another host, before any of its locks is granted here.
    pub current: u32,
    /// The value of `current` when there was last no host to recover.
    pub recovered: u32,
}

/// The cluster in which a volume is mounted. Any thread may call these methods. Only [`Self::detach_idle`] and
/// [`Self::report_at_writer`] may wait for another host.
pub trait Cluster: Send + Sync {
    /// Whether a host is being recovered or the LUN is unreachable, so that lock requests may take long.
    fn is_degraded(&self) -> bool;

    /// Whether the lease of this host has expired and may be renewed, so that I/O waits. Every write asks, so this must take no lock.
    fn awaits_lease(&self) -> bool;

    /// A number that increases whenever a host fails, before its locks are granted to another host.
    fn newest_failure(&self) -> u64;

    /// Every write asks, so this must take no lock.
    fn writer_epochs(&self) -> WriterEpochs;

    /// Whether another host has reported that it has the image open for writing.
    fn has_remote_writer(&self, ino: Ino) -> bool;

    /// Asks another host that writes `image` for the value of the attribute `name` of `file`. `None`: the caller must compute it.
    fn report_at_writer(&self, image: Ino, file: Ino, name: &[u8]) -> Option<Vec<u8>>;

    /// Whether hosts can have idle attachments, which keep an image open although no VM uses it.
    fn may_have_idle_attachments(&self) -> bool;

    /// Asks all hosts to drop their idle attachments of an image. The caller must check whether the image is closed afterwards.
    fn detach_idle(&self, ino: Ino);

    /// Called once, when this host withdraws from the volume. Must not block.
    fn on_withdraw(&self, reason: &str);
}

/// Stands in for the cluster if a volume has no membership, as on a standalone mount.
#[derive(Clone, Copy, Debug)]
pub struct NoCluster;

impl Cluster for NoCluster {
    fn report_at_writer(&self, _image: Ino, _file: Ino, _name: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn is_degraded(&self) -> bool {
        false
    }

    fn awaits_lease(&self) -> bool {
        false
    }

    fn newest_failure(&self) -> u64 {
        0
    }

    fn writer_epochs(&self) -> WriterEpochs {
        WriterEpochs::default()
    }

    fn has_remote_writer(&self, _ino: Ino) -> bool {
        false
    }

    fn may_have_idle_attachments(&self) -> bool {
        false
    }

    fn detach_idle(&self, _ino: Ino) {}

    fn on_withdraw(&self, _reason: &str) {}
}

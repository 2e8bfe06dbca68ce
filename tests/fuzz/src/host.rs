//! A mounted volume on the disk of a fuzz run, in one thread and without a kernel. The mount replays all journals and
//! opens the journal of its slot.
//!
//! Invariant: volume, lock cache, journal and data path are the production code. Only two parts are replaced: every
//! lock request is granted, and [`TestRuntime`] supplies the clock and the threads. Errors are returned as text.

use crate::disk::GuardDisk;
use crate::runtime::TestRuntime;
use luna_dlm::{LockCache, Mode, Name, PosixClient, Requester, Threads, ValueBlock};
use luna_format::Slot;
use luna_fs::{Fs, NoCluster, Volume, VolumeConfig};
use luna_journal::{InFlightWrites, Journal, ReplayProof};
use luna_label::superblock;
use luna_lun::Disk;
use std::sync::{Arc, OnceLock, Weak};

/// Replaces the lock manager: grants every request, in a separate job.
struct Grants {
    runtime: Arc<TestRuntime>,
    cache: OnceLock<Weak<LockCache>>,
}

impl Requester for Grants {
    fn lock(&self, name: Name, mode: Mode, _noqueue: bool) {
        let cache = self.cache.get().cloned().unwrap_or_default();
        self.runtime.spawn(Box::new(move || {
            if let Some(cache) = cache.upgrade() {
                cache.granted(&name, mode, ValueBlock::default());
            }
        }));
    }

    fn release(&self, _name: Name, _from: Mode, _to: Mode, _value: Option<ValueBlock>) {}

    fn busy(&self, _name: Name, _wanted: Mode) {}

    fn failed(&self, reason: &str) {
        panic!("the lock cache failed: {reason}");
    }
}

/// A mounted volume.
pub struct Host {
    /// The disk with the mutated image.
    pub disk: Arc<GuardDisk>,
    /// Clock and jobs of this host.
    pub runtime: Arc<TestRuntime>,
    /// The mounted file system.
    pub fs: Arc<Fs>,
}

impl Host {
    /// Replays all journals, then mounts in `slot`.
    pub fn mount(disk: &Arc<GuardDisk>, slot: Slot) -> Result<Self, String> {
        let (id, sb) = superblock::read_superblock(&**disk).map_err(|e| e.to_string())?;
        for s in 0..sb.slots as Slot {
            let plan = luna_journal::plan(&**disk, id, sb.journal_region(s), sb.homes(), s, ReplayProof::FirstMount);
            let plan = plan.map_err(|e| e.to_string())?;
            if !plan.is_clean() {
                plan.replay(&**disk, &InFlightWrites::NONE).map_err(|e| e.to_string())?;
            }
        }
        Self::mount_only(disk, slot)
    }

    /// Mounts in `slot` without a replay. The journal of `slot` must be clean; the other journals do not change.
    pub fn mount_only(disk: &Arc<GuardDisk>, slot: Slot) -> Result<Self, String> {
        let (id, sb) = superblock::read_superblock(&**disk).map_err(|e| e.to_string())?;
        let slot = slot.min(sb.slots.saturating_sub(1) as Slot);
        let door = Arc::clone(disk) as Arc<dyn Disk>;
        let found = luna_journal::inspect(&*door, id, sb.journal_region(slot), slot).map_err(|e| e.to_string())?;
        let journal = Journal::open(Arc::clone(&door), id, sb.journal_region(slot), slot, found.incarnation).map_err(|e| e.to_string())?;
        let runtime = Arc::new(TestRuntime::default());
        let grants = Arc::new(Grants { runtime: Arc::clone(&runtime), cache: OnceLock::new() });
        let locks = LockCache::with_threads(Arc::clone(&grants) as _, Arc::clone(&runtime) as _);
        let _ = grants.cache.set(Arc::downgrade(&locks));
        let queue = disk.queue();
        let parts = VolumeConfig {
            sb,
            id,
            slot,
            epoch: 1,
            disk: door,
            queue,
            journal,
            locks: Arc::clone(&locks),
            cluster: Arc::new(NoCluster),
            discard: true,
        };
        let volume = Volume::with_runtime(parts, Arc::clone(&runtime) as _);
        let fs = Fs::new(volume, PosixClient::local(), Arc::new(|_| ()));
        locks.set_hooks(fs.hooks());
        Ok(Self { disk: Arc::clone(disk), runtime, fs })
    }

    /// Writes back everything and closes the journal.
    pub fn unmount(self) -> Result<(), String> {
        self.runtime.run_jobs();
        self.fs.shutdown().map_err(|e| e.to_string())?;
        self.runtime.run_jobs();
        self.fs.volume.journal.close().map_err(|e| e.to_string())
    }
}

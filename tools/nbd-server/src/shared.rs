//! The state that all connections of a server share.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use luna_lun::{LunError, Result, Shortage};
use parking_lot::Mutex;

use crate::admission::Admission;
use crate::fence::Registry;
use crate::volatile::VolatileCache;

/// How often a waiting thread checks whether the server must stop.
pub(crate) const STOP_CHECK: Duration = Duration::from_millis(100);

/// State that all connections share.
pub(crate) struct Shared {
    pub(crate) file: File,
    pub(crate) size_bytes: AtomicU64,
    pub(crate) read_only: bool,
    pub(crate) export: String,
    pub(crate) admission: Admission,
    /// See [`instance_token`](crate::instance_token).
    pub(crate) instance: String,
    pub(crate) registry: Registry,
    pub(crate) volatile: Option<VolatileCache>,
    pub(crate) losses: Losses,
    /// The disk has no space for writes.
    pub(crate) shortage: Shortage,
    pub(crate) stop: AtomicBool,
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
    pub(crate) open: AtomicUsize,
    pub(crate) handshake_timeout: Duration,
    pub(crate) delay: Duration,
    pub(crate) flush_delay: Duration,
}

/// What the server knows about lost writes; `losses` has the rules.
pub(crate) struct Losses {
    /// The exported file, for messages.
    pub(crate) path: PathBuf,
    /// Another open file description of the exported file.
    pub(crate) witness: File,
    /// Failed flushes and forced writes, including those whose error was found by another request.
    pub(crate) failures: AtomicU64,
    /// Whether plain writes were accepted since the last loss. An earlier process may have accepted some.
    pub(crate) has_plain_writes: AtomicBool,
    /// Held while the result of a flush or forced write is examined.
    pub(crate) turn: Mutex<()>,
}

impl Shared {
    /// Size of the export in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    /// Size of the export in bytes for a new client. Grows with the file, but does not shrink with it.
    pub(crate) fn refresh_size(&self) -> u64 {
        let now = file_size(&self.file).unwrap_or(0);
        self.size_bytes.fetch_max(now - now % luna_lun::BLOCK_BYTES, Ordering::AcqRel);
        self.size()
    }

    /// The instance token for clients. It changes with each loss and each simulated power failure, because completed writes may be lost.
    pub(crate) fn instance(&self) -> String {
        let mut token = self.instance.clone();
        for (what, count) in [("cuts", self.volatile.as_ref().map_or(0, VolatileCache::cuts)), ("losses", self.registry.losses())] {
            if count > 0 {
                token.push_str(&format!(" {what}={count}"));
            }
        }
        token
    }

    /// The cache that simulates failures.
    pub(crate) fn volatile(&self) -> Result<&VolatileCache> {
        self.volatile.as_ref().ok_or_else(|| LunError::Usage("the server was started without --power-cut-cache".into()))
    }

    /// Simulates a power failure: closes all connections and loses unflushed writes at random.
    pub(crate) fn power_cut(&self, seed: u64) -> Result<String> {
        let volatile = self.volatile()?;
        let (all, lost) = self.registry.without_clients(|| volatile.lose_power(&self.file, seed, self.size()))?;
        Ok(format!("ok power cut: {all} blocks were not flushed, {lost} of them lost something"))
    }
}

pub(crate) fn file_size(file: &File) -> io::Result<u64> {
    let meta = file.metadata()?;
    if meta.file_type().is_block_device() {
        return Ok(rustix::fs::seek(file, rustix::fs::SeekFrom::End(0))?);
    }
    Ok(meta.len())
}

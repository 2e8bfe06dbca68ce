//! Tells why the daemon of a mount gives no answer. Whoever deletes, unmounts or advises without an answer decides by this.
//!
//! Invariant: only the kernel can say that a daemon has exited. A daemon whose socket is missing or silent may still serve VMs, and hold
//! locks and unwritten data.

use crate::mounts::Mount;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The daemon answers statfs(2) from memory.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The probes in progress, by mount ID. Callers share them, so a service that keeps asking a stuck daemon blocks only one thread.
static PROBES: Mutex<BTreeMap<u64, Arc<OnceLock<Absence>>>> = Mutex::new(BTreeMap::new());

/// Why a daemon gives no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The kernel has ended the FUSE connection.
    Exited,
    /// The daemon serves the mount, but its control socket was deleted, or is not visible in this container.
    SocketLost,
    /// The daemon is stopped, stuck or overloaded. It may continue at any time.
    Silent,
}

/// The error of a request that no daemon has answered, or the context of that error.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct NoAnswer {
    pub(crate) absence: Absence,
    pub(crate) message: String,
}

impl Absence {
    /// The absence that has caused an error of [`crate::daemon`]. `None` for other causes, such as a refusal, a restart or missing privileges.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref::<NoAnswer>().map(|error| error.absence)
    }

    /// Asks the kernel about a mount whose control socket accepts no connection. After [`Self::Silent`], the request keeps the mount busy
    /// until the daemon answers it or this process exits.
    pub(crate) fn probe(mount: &Mount) -> Self {
        let Ok(result) = start_probe(mount) else { return Self::Silent };
        let deadline = Instant::now() + PROBE_TIMEOUT;
        while result.get().is_none() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        result.get().copied().unwrap_or(Self::Silent)
    }
}

fn start_probe(mount: &Mount) -> std::io::Result<Arc<OnceLock<Absence>>> {
    let mut probes = PROBES.lock();
    if let Some(running) = probes.get(&mount.id) {
        return Ok(Arc::clone(running));
    }
    let result = Arc::new(OnceLock::new());
    let thread_result = Arc::clone(&result);
    let Mount { id, dir, .. } = mount.clone();
    std::thread::Builder::new().name("luna-probe".into()).spawn(move || {
        let absence = match rustix::fs::statfs(dir) {
            Err(Errno::NOTCONN | Errno::CONNABORTED) => Absence::Exited,
            _ => Absence::SocketLost,
        };
        PROBES.lock().remove(&id);
        let _ = thread_result.set(absence);
    })?;
    probes.insert(mount.id, Arc::clone(&result));
    Ok(result)
}

/// What to do about [`Absence::SocketLost`].
pub fn advice_for_lost_socket(dir: &std::path::Path) -> String {
    format!(
        "in a container, bind-mount /run/luna from the host; on the host, migrate or stop the VMs that use the mount, run 'luna umount {}', \
         which first saves all written data, then mount again",
        crate::paste::path(dir)
    )
}

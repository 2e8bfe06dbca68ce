//! Executes the LUN requests of the membership core.
//!
//! Heartbeats have their own connection and threads, so they never wait for file data.

use crate::cluster::host::{DiskJob, Host, RouterInput, now_ms};
use crate::cluster::log_copy::LogCopy;
use crate::cluster::write_mark::WriteMark;
use crossbeam_channel::{Receiver, RecvTimeoutError};
use luna_cluster::Input;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, Slot};
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, bad_blocks};
use luna_sys::heap;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval for checking whether the old connection is still in use.
const POLL: Duration = Duration::from_millis(20);

/// Number of threads that execute the requests of the membership core. A request on a failed path hangs until the path fails over; the
/// next heartbeats must be sent meanwhile.
pub const LANES: usize = 18;
/// Delay before a failed write of the Paxos register is repeated.
const REGISTER_RETRY: Duration = Duration::from_millis(250);
/// Time limit for these repetitions while the lease is valid.
const REGISTER_MS: u64 = 10_000;

/// The connection for the cluster's blocks (heartbeats, Paxos registers, log). After JOIN it is replaced once: the first connection has no
/// client name, so the target could not fence it; the second one has the name of this host's slot.
pub struct ClusterDisk {
    /// A request keeps a reference to its connection until it has completed.
    disk: Mutex<Arc<Connection>>,
    /// Addresses of the heartbeats.
    beats: std::ops::Range<BlockNo>,
    /// Locked for reading while a replay uses the connection without a name.
    unnamed_use: RwLock<()>,
    /// Addresses of the Paxos registers.
    registers: std::ops::Range<BlockNo>,
    pub(crate) write_mark: WriteMark,
    /// Shortens the first scan of the log.
    pub(crate) log_copy: Mutex<Option<LogCopy>>,
}

struct Connection(Arc<Span>);

impl ClusterDisk {
    /// Uses `disk` until [`Self::change`].
    pub fn new(disk: Arc<Span>, sb: &Superblock) -> Arc<Self> {
        let beats = sb.beat_start..sb.px_start;
        let registers = sb.px_start..sb.px_start + u64::from(sb.slots);
        Arc::new(Self {
            disk: Mutex::new(Arc::new(Connection(disk))),
            beats,
            unnamed_use: RwLock::default(),
            registers,
            write_mark: WriteMark::default(),
            log_copy: Mutex::default(),
        })
    }

    /// Replaces the connection. When this returns, no request uses the old one.
    pub fn change(&self, disk: Arc<Span>) {
        let old = std::mem::replace(&mut *self.disk.lock(), Arc::new(Connection(disk)));
        // wait without the mutex: new heartbeats already use the new connection and must not wait for old requests
        while Arc::strong_count(&old) > 1 {
            std::thread::sleep(POLL);
        }
    }

    fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.disk.lock())
    }

    /// The present connection.
    pub(crate) fn span(&self) -> Arc<Span> {
        Arc::clone(&self.connection().0)
    }

    /// Whether it is certain that no request on the current connection is in flight.
    pub fn is_drained(&self) -> bool {
        Disk::is_drained(&*self.connection().0)
    }

    /// A replay holds this while it may use the connection without a name.
    pub(crate) fn begin_replay(&self) -> RwLockReadGuard<'_, ()> {
        self.unnamed_use.read()
    }

    /// Waits until no replay uses the connection without a name.
    pub fn wait_for_replays(&self) {
        drop(self.unnamed_use.write());
    }
}

/// Why a request of the membership core has failed.
#[derive(Debug, thiserror::Error)]
enum BlockError {
    #[error("the lease expired before the write was sent")]
    LeaseExpired,
    #[error(transparent)]
    Lun(#[from] luna_lun::LunError),
}

impl BlockError {
    /// Whether the write can no longer take effect.
    fn is_over(&self) -> bool {
        match self {
            Self::LeaseExpired => true,
            Self::Lun(error) => error.is_over(),
        }
    }
}

/// Executes LUN requests of the membership core until the channel closes. Runs on [`LANES`] threads.
pub fn serve_disk(host: &Arc<Host>, cluster_disk: &ClusterDisk, jobs: &Receiver<DiskJob>) {
    let mut reported = false;
    let mut next_trim = Instant::now() + heap::TRIM_INTERVAL;
    loop {
        // The threads take turns, so none may ever be idle for a whole interval.
        if Instant::now() >= next_trim {
            heap::trim();
            next_trim = Instant::now() + heap::TRIM_INTERVAL;
        }
        let job = match jobs.recv_deadline(next_trim) {
            Ok(job) => job,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let connection = cluster_disk.connection();
        let disk = &connection.0;
        let done = match job {
            DiskJob::Read(token, start, count) => {
                // a host that looks only for its own heartbeat needs no other LUN for that
                let is_beats = count > 1 && cluster_disk.beats.contains(&start);
                let from = |buf: &mut [u8], at| if is_beats { disk.read_everywhere(buf, at) } else { disk.read_at(buf, at) };
                let copy = cluster_disk.log_copy.lock().take_if(|copy| start == copy.layout.log_start && count == copy.layout.log_blocks);
                let result = match copy {
                    Some(mut copy) => copy.refresh(&**disk).map(|()| copy.blocks),
                    None => bad_blocks::read_around_errors(from, start, count),
                };
                Input::ReadDone { token, result: result.map_err(|error| error.to_string()) }
            }
            DiskJob::Write(token, block, bytes, forced) => {
                let durability = if forced { Durability::Fua } else { Durability::Plain };
                let result = if cluster_disk.registers.contains(&block) {
                    let slot = (block - cluster_disk.registers.start) as Slot;
                    let write = || write_register(host, &**disk, &bytes, (block, slot), durability);
                    cluster_disk.write_mark.around_unless(write, BlockError::is_over)
                } else if cluster_disk.beats.contains(&block) {
                    // a host that does not reach all LUNs of the volume must not look alive: others would wait for what it cannot write
                    let written = disk.write_everywhere(&bytes.0, block * BLOCK_U64, durability);
                    host.gate().note_heartbeat(written.is_ok());
                    written.map_err(BlockError::Lun)
                } else {
                    disk.write_at(&bytes.0, block * BLOCK_U64, durability).map_err(BlockError::Lun)
                };
                match result {
                    Err(BlockError::LeaseExpired) => Input::WriteWithheld { token },
                    result => Input::WriteDone { token, result: result.map_err(|error| error.to_string()) },
                }
            }
        };
        let gone = disk.permanent_error();
        drop(connection);
        if let Some(why) = gone.filter(|_| !std::mem::replace(&mut reported, true)) {
            host.withdraw_after_io_error(why.to_string());
        }
        host.post(RouterInput::Cluster(done));
    }
}

/// Writes this host's Paxos register, but only while its lease or its claim is valid. If a failed write may still take effect later, this
/// host must give up its membership. If it was never sent, or the disk guarantees that a failed request has ended, the write is repeated while
/// this host is a member in the same slot.
fn write_register(
    host: &Host,
    disk: &dyn Disk,
    bytes: &Block,
    (block, slot): (BlockNo, Slot),
    durability: Durability,
) -> Result<(), BlockError> {
    let keeps_register = || disk.permanent_error().is_none() && host.inspect(|c, _, _| c.keeps_register(slot));
    let may_repeat = || disk.ends_failed_requests() && keeps_register();
    let mut fails_since = None;
    loop {
        if !host.register().is_open() {
            fails_since = None;
            // whatever was sent until now has ended
            if !keeps_register() {
                return Err(BlockError::LeaseExpired);
            }
        } else if let Err(e) = disk.write_at(&bytes.0, block * BLOCK_U64, durability) {
            fails_since.take_if(|_| host.gate().are_heartbeats_failing());
            // if heartbeats reach the LUN, only this block fails: give up, so that another host decides instead
            let since = *fails_since.get_or_insert_with(now_ms);
            // a LUN that has no space, or was away, delays the other hosts, too
            let has_time = now_ms() <= since + REGISTER_MS;
            let may_wait = match (e.is_write_protected(), e.is_over()) {
                (true, _) => has_time && keeps_register(),
                (false, true) => keeps_register(),
                (false, false) => has_time && may_repeat(),
            };
            if !may_wait {
                return Err(e.into());
            }
            tracing::warn!(error = %e, "cannot write the Paxos register of this host; trying again");
        } else {
            return Ok(());
        }
        std::thread::sleep(REGISTER_RETRY);
    }
}

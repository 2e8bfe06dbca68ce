//! Measures a cluster whose hosts reach each other only through the mailboxes.
//!
//! Mailbox I/O takes no time here, so the counts are the most that any LUN would see.

use super::{SETTLE_MS, load, meter::Meter};
use crate::world::World;
use crate::{Setup, Violation};
use luna_cluster::Timing;
use luna_dlm::Mode;
use luna_format::{BLOCK_U64, MAX_SLOTS};
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::memory::MemoryDisk;
use luna_node::links::mailboxes::{Mailboxes, Rings};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// As in the daemon.
const ROUND_MS: u64 = 10;
const RING_BLOCKS: u64 = 64;
/// The connections are given up, a coordinator is elected, and the mailboxes back off.
const BACK_OFF_MS: u64 = 30_000;
const IDLE_SECONDS: u64 = 5;
const TRANSFERS: u64 = 40;

/// The results for one number of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoNetwork {
    /// Number of hosts.
    pub hosts: usize,
    /// The LUN reads per second of the idle host that reads its mail most often.
    pub idle_reads: u64,
    /// The KiB per second that an average idle host reads.
    pub idle_kib: u64,
    /// The wait for the first lock that an idle host needs from another.
    pub first_lock_ms: u64,
    /// The mean wait while two hosts keep taking that lock from each other.
    pub next_locks_ms: u64,
    /// The LUN reads per second of the median host meanwhile.
    pub bystander_reads: u64,
}

#[derive(Default)]
struct MailReads {
    requests: AtomicU64,
    bytes: AtomicU64,
}

/// Measures one number of hosts.
///
/// # Errors
/// The first violation, or an eviction.
pub fn measure_without_network(seed: u64, hosts: usize) -> Result<NoNetwork, Violation> {
    let hosts = hosts.clamp(2, usize::from(MAX_SLOTS));
    let mut world = World::build(&Setup { hosts, ..Setup::of(seed) }, fastrand::Rng::with_seed(seed), hosts, MAX_SLOTS, Timing::default());
    world.scale = Some(Box::new(Meter { exact: true, mail_round_ms: Some(ROUND_MS), ..Meter::default() }));
    world.requests_enabled = false;
    crate::run::guarded(&mut world, World::lose_network)
}

/// The requests of each host since the last call, in ascending order, and the bytes of all.
fn take_counts(reads: &[Arc<MailReads>]) -> (Vec<u64>, u64) {
    let mut requests: Vec<u64> = reads.iter().map(|host| host.requests.swap(0, Relaxed)).collect();
    requests.sort_unstable();
    (requests, reads.iter().map(|host| host.bytes.swap(0, Relaxed)).sum())
}

impl World {
    fn lose_network(&mut self) -> Result<NoNetwork, String> {
        let hosts = self.hosts.len();
        self.storm()?;
        self.run_until(self.now + SETTLE_MS)?;
        self.transfer_lock(0)?;
        let reads = self.count_mail_reads();
        (0..hosts).for_each(|host| self.net.unplug(host));
        self.run_until(self.now + BACK_OFF_MS)?;

        take_counts(&reads);
        let membership = self.rate(IDLE_SECONDS * 1000)?.counts;
        let (idle_requests, idle_bytes) = take_counts(&reads);
        let host_seconds = hosts as u64 * IDLE_SECONDS;
        let membership_reads = membership.reads.div_ceil(host_seconds);

        let first_lock_ms = self.transfer_lock(1)?;
        take_counts(&reads);
        let busy_ms = (0..TRANSFERS).map(|turn| self.transfer_lock(turn)).sum::<Result<u64, _>>()?;
        let (busy_requests, _) = take_counts(&reads);
        if self.check.members.evictions > 0 {
            return Err("availability: a host was evicted".into());
        }
        Ok(NoNetwork {
            hosts,
            idle_reads: idle_requests[hosts - 1] / IDLE_SECONDS + membership_reads,
            idle_kib: (idle_bytes + membership.blocks * BLOCK_U64) / 1024 / host_seconds,
            first_lock_ms,
            next_locks_ms: busy_ms / TRANSFERS,
            bystander_reads: busy_requests[hosts / 2] * 1000 / busy_ms.max(1) + membership_reads,
        })
    }

    /// The last two hosts take one lock in turns. Returns the wait.
    fn transfer_lock(&mut self, turn: u64) -> Result<u64, String> {
        let host = self.hosts.len() - 1 - (turn % 2) as usize;
        self.request_lock(host, load::own_name(0, 0), Mode::Ex, false)?;
        self.wait_for("a lock is not granted", |world| world.check.progress.all_ended())
    }

    /// Gives all hosts new mailboxes of the real size, whose reads are counted.
    fn count_mail_reads(&mut self) -> Vec<Arc<MailReads>> {
        let lun = Arc::new(MemoryDisk::new(u64::from(MAX_SLOTS) * RING_BLOCKS * BLOCK_U64));
        let mut all = Vec::new();
        for process in self.hosts.iter_mut().filter_map(|host| host.process.as_mut()) {
            let reads = Arc::<MailReads>::default();
            all.push(Arc::clone(&reads));
            let count = move |_, operation| {
                if let Operation::Read { len, .. } = operation {
                    reads.requests.fetch_add(1, Relaxed);
                    reads.bytes.fetch_add(len, Relaxed);
                }
                Verdict::Pass
            };
            let disk = Arc::new(FaultyDisk::new(Arc::clone(&lun) as _, Box::new(count)));
            let rings = Rings { disk, volume: self.layout.volume, start: 0, blocks_per_slot: RING_BLOCKS };
            process.mailboxes = process.identity.map(|me| Mailboxes::new(rings, me));
        }
        all
    }
}

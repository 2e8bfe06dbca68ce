//! The thread that passes messages between the peers and the `mailboxes`. While all peers have TCP connections, it does not use the LUN.

use crate::links::mailboxes::{Mailboxes, Rings};
use crate::links::peers::Peers;
use luna_format::superblock::Superblock;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_lun::{Disk, LeaseGate, boottime_ms};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Delay between two rounds while a peer has no TCP connection.
const ROUND: Duration = Duration::from_millis(10);
/// Delay while all peers have TCP connections, and after an error.
const IDLE: Duration = Duration::from_millis(100);
/// A connection may be missing because this host's addresses have changed.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// They may also have changed if none is missing, because this host can connect to its peers from any address.
const IDLE_ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The thread that writes this host's mailbox and reads those of the peers.
pub struct Mail {
    mailboxes: Mailboxes,
    slots: u32,
    peers: Arc<Peers>,
    gate: Arc<LeaseGate>,
}

impl Mail {
    /// `me`: slot and incarnation of this host. `disk` must not pass the lease gate; [`Self::run`] checks `gate` before it writes.
    pub fn new(
        disk: Arc<dyn Disk>,
        sb: Superblock,
        volume: VolumeId,
        me: (Slot, Incarnation),
        peers: Arc<Peers>,
        gate: Arc<LeaseGate>,
    ) -> Self {
        let rings = Rings { disk, volume, start: sb.mail_start, blocks_per_slot: sb.mail_blocks };
        Self { mailboxes: Mailboxes::new(rings, me), slots: sb.slots, peers, gate }
    }

    /// Runs until `stop` is set. `pause` sleeps for the given time, or for longer as long as all peers are connected.
    pub fn run(mut self, stop: &AtomicBool, pause: impl Fn(Duration)) {
        let mut has_failed = false;
        let mut addresses_checked_at = Instant::now();
        while !stop.load(Ordering::Acquire) {
            let mut silent = self.peers.silent();
            silent.retain(|(slot, _)| u32::from(*slot) < self.slots);
            self.mailboxes.set_peers(&silent);
            let check_interval = if silent.is_empty() { IDLE_ADDRESS_CHECK_INTERVAL } else { ADDRESS_CHECK_INTERVAL };
            if addresses_checked_at.elapsed() >= check_interval {
                addresses_checked_at = Instant::now();
                self.peers.refresh_own_addresses();
            }
            if silent.is_empty() {
                pause(IDLE);
                continue;
            }
            let result = self.round();
            if let Err(e) = &result {
                if !has_failed {
                    tracing::warn!(error = %e, "exchanging messages through the LUN failed; trying again");
                }
                std::thread::sleep(IDLE);
            }
            has_failed = result.is_err();
            std::thread::sleep(ROUND);
        }
    }

    fn round(&mut self) -> luna_lun::Result<()> {
        let written = self.mailboxes.write(boottime_ms(), || self.gate.is_open(), || self.peers.outgoing());
        written.and(self.mailboxes.read(boottime_ms(), |slot, incoming| match incoming {
            Ok(frame) => self.peers.incoming(frame.slot, frame.incarnation, frame.ack, frame.message.into_iter().collect()),
            Err(refused) => self.peers.counters.refused.note(&refused, &format_args!("the mailbox of slot {slot}")),
        }))
    }
}

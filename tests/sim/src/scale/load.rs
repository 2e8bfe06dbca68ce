//! Counts what the hosts do, and gives a measured run its load and its latencies. `meter` says what is counted.
//!
//! Invariant: a run without measurement ([`World::scale`] is `None`) has the same random choices and the same trace as without counters.

use super::meter::Counts;
use crate::check::HostId;
use crate::world::World;
use crate::world::event::{Fallible, HostEvent};
use luna_cluster::Msg;
use luna_dlm::{Mode, Name};
use luna_node::cluster::router::{DiskJob, RouterOutput};
use luna_node::links::wire::{self, Packet};

/// Number of locks that belong to each host.
const NAMES: usize = 8;
/// Maximum number of waits on one host.
const WAITS: usize = 32;

pub(super) fn own_name(host: usize, n: usize) -> Name {
    let mut name = Name::default();
    name.0[..8].copy_from_slice(&((host * NAMES + n + 1) as u64).to_le_bytes());
    name
}

impl World {
    /// Counts an output of a router.
    pub(crate) fn measure(&mut self, o: &RouterOutput) {
        let Some(c) = self.scale.as_mut().map(|s| &mut s.counts) else { return };
        match o {
            RouterOutput::Disk(DiskJob::Read(_, _, count)) => (c.reads, c.blocks) = (c.reads + 1, c.blocks + count),
            RouterOutput::Disk(DiskJob::Write(..)) => c.writes += 1,
            RouterOutput::Send { packet, .. } => {
                match packet {
                    Packet::Cluster(Msg::Raft { .. }) => c.raft += 1,
                    Packet::Cluster(_) | Packet::Space(_) | Packet::Activity(_) => c.membership += 1,
                    Packet::Dlm(_) => c.locks += 1,
                }
                c.bytes += wire::encode_packet(packet).len() as u64;
            }
            _ => {}
        }
    }

    /// Counts a packet on a connection.
    pub(crate) fn measure_frame(&mut self) {
        if let Some(s) = &mut self.scale {
            s.counts.frames += 1;
        }
    }

    /// Notes a new membership record.
    pub(crate) fn measure_record(&mut self, kind: u16, who: HostId) {
        let now = self.now;
        if let Some(s) = &mut self.scale {
            s.counts.records += 1;
            s.records.push((now, kind, who));
        }
    }

    /// All counts so far.
    pub(crate) fn counted(&self) -> Counts {
        Counts { grants: self.check.locks.grants, ..self.scale.as_ref().map_or_else(Counts::default, |s| s.counts) }
    }

    /// Time of a message on the network, in ms.
    pub(crate) fn hop(&mut self) -> u64 {
        if self.scale.is_some() { u64::from(self.rng.u8(0..5) == 0) } else { self.rng.u64(0..3) }
    }

    /// Time between checking the lease and submitting a write, in ms.
    pub(crate) fn pause(&mut self) -> u64 {
        if self.scale.is_some() { 0 } else { self.rng.u64(0..self.timing.pause_ms / 20) }
    }

    /// Time that a program keeps a hold, in ms.
    pub(crate) fn hold_time(&mut self) -> u64 {
        if self.scale.is_some() { 2 } else { self.rng.u64(1..60) }
    }

    /// The load: 20 requests per second. Four of five are for a lock of the host itself, in EX. The others are for a random lock of any
    /// host, half of them only for reading.
    pub(crate) fn steady_request(&mut self, i: usize) -> Fallible {
        let next = self.rng.u64(25..75);
        self.later(next, i, HostEvent::RequestLock);
        let Some(p) = &self.hosts[i].process else { return Ok(()) };
        if !self.requests_enabled || p.withdrawn || self.check.progress.waits_of(i) >= WAITS {
            return Ok(());
        }
        let others = self.rng.u8(0..5) == 0;
        let of = if others { self.rng.usize(0..self.hosts.len()) } else { i };
        let name = own_name(of, self.rng.usize(0..NAMES));
        let mode = if others && self.rng.bool() { Mode::Pr } else { Mode::Ex };
        self.request_lock(i, name, mode, false)
    }
}

/// All locks of the load.
pub(crate) fn all_names(hosts: usize) -> impl Iterator<Item = Name> {
    (0..hosts).flat_map(|h| (0..NAMES).map(move |n| own_name(h, n)))
}

//! Draws one or two tolerable faults, and an operation beside them. The limits are those of the table in `docs/reference/outages.md`.

use fastrand::Rng;
use luna_cluster::Timing;

/// For how long a host may be silent, if others wait for it and if they do not.
const MAX_SILENCE_NEEDED_MS: u64 = 8000;
const MAX_SILENCE_UNNEEDED_MS: u64 = 71_000;
/// The longest run of a fault that has no limit.
const UNLIMITED_MS: u64 = 120_000;
const MAX_WITH_FILES_MS: u64 = 20_000;
/// After an interruption of this length, one end may have given up a connection.
const GIVE_UP_MS: u64 = 3000;
const MAX_LATENCY_MS: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    AllLinksOfOne,
    FlappingLink,
    Hang,
    LunOfOne,
    NetworkOfOne,
    NetworkOfAll,
    ResetConnections,
    SlowLun,
    /// The hosts return at different times.
    LunOfAll,
    AllLinksOfAll,
    /// The LUN refuses writes, but can be read.
    WritesOfOne,
    WritesOfAll,
}

impl Fault {
    const OUTAGES: [Self; 10] = [
        Self::AllLinksOfOne,
        Self::FlappingLink,
        Self::Hang,
        Self::LunOfOne,
        Self::NetworkOfOne,
        Self::NetworkOfAll,
        Self::ResetConnections,
        Self::SlowLun,
        Self::LunOfAll,
        Self::AllLinksOfAll,
    ];

    fn draw_outage(rng: &mut Rng) -> Self {
        Self::OUTAGES[rng.usize(..Self::OUTAGES.len())]
    }

    fn stops_heartbeats(self) -> bool {
        !matches!(self, Self::NetworkOfOne | Self::NetworkOfAll | Self::ResetConnections | Self::SlowLun)
    }

    fn stops_messages(self) -> bool {
        !matches!(self, Self::LunOfOne | Self::LunOfAll | Self::WritesOfOne | Self::WritesOfAll | Self::ResetConnections | Self::SlowLun)
    }

    fn is_common_outage(self) -> bool {
        matches!(self, Self::LunOfAll | Self::AllLinksOfAll | Self::WritesOfAll)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    LoseLun { host: usize, ms: u64 },
    WriteProtect { host: usize, ms: u64 },
    Stop { host: usize, ms: u64 },
    Unplug(usize),
    Plug { host: usize, resets: bool },
    Reset(usize),
    SetLatency(u64),
    Remount(usize),
    Restart(usize),
}

#[derive(Debug)]
pub(super) struct Scene {
    pub(super) faults: Vec<Fault>,
    /// Whether the hosts request each other's locks.
    pub(super) is_busy: bool,
    /// Ordered by their time after the start.
    pub(super) actions: Vec<(u64, Action)>,
    /// For how long the faults may keep locks from being granted.
    pub(super) blocks_ms: u64,
}

impl Scene {
    pub(super) fn draw(rng: &mut Rng, hosts: usize, timing: &Timing, has_files: bool) -> Self {
        let faults = (0..rng.usize(1..=2)).map(|_| Fault::draw_outage(rng)).collect();
        Self::of(faults, rng, hosts, timing, has_files)
    }

    pub(super) fn with_write_protection(rng: &mut Rng, hosts: usize, timing: &Timing, has_files: bool) -> Self {
        let mut faults = vec![if rng.u8(..3) == 0 { Fault::WritesOfOne } else { Fault::WritesOfAll }];
        faults.extend(rng.bool().then(|| Fault::draw_outage(rng)));
        Self::of(faults, rng, hosts, timing, has_files)
    }

    fn of(faults: Vec<Fault>, rng: &mut Rng, hosts: usize, timing: &Timing, has_files: bool) -> Self {
        let mut scene = Self { faults, is_busy: has_files || rng.u8(..3) > 0, actions: Vec::new(), blocks_ms: 0 };
        let limit_ms = scene.limit_ms(timing).min(if has_files { MAX_WITH_FILES_MS } else { u64::MAX });
        let window_ms = if rng.bool() { limit_ms } else { rng.u64(1000..=limit_ms) };
        for (number, fault) in scene.faults.clone().into_iter().enumerate() {
            let start_ms = if number == 0 { 0 } else { rng.u64(..window_ms / 2) };
            let end_ms = if number == 0 { window_ms } else { rng.u64(start_ms + 1..=window_ms) };
            scene.add(rng, hosts, fault, start_ms, end_ms);
        }
        let host = rng.usize(..hosts);
        match rng.u8(..3) {
            // A restart waits for all other hosts.
            0 if scene.is_busy && !has_files => scene.actions.push((rng.u64(..window_ms), Action::Restart(host))),
            0 | 1 => scene.actions.push((rng.u64(..window_ms), Action::Remount(host))),
            _ => {}
        }
        scene.actions.sort_by_key(|(offset_ms, _)| *offset_ms);
        scene
    }

    fn limit_ms(&self, timing: &Timing) -> u64 {
        let has = |property: fn(Fault) -> bool| self.faults.iter().copied().any(property);
        let is_path_failover = timing.away_ms > timing.lease_ms && !has(Fault::stops_messages);
        if !has(Fault::stops_heartbeats) {
            UNLIMITED_MS
        } else if !self.is_busy || is_path_failover || matches!(self.faults[..], [fault] if fault.is_common_outage()) {
            MAX_SILENCE_UNNEEDED_MS
        } else {
            MAX_SILENCE_NEEDED_MS
        }
    }

    fn add(&mut self, rng: &mut Rng, hosts: usize, fault: Fault, start_ms: u64, end_ms: u64) {
        let host = rng.usize(..hosts);
        match fault {
            Fault::AllLinksOfOne | Fault::LunOfOne | Fault::NetworkOfOne | Fault::WritesOfOne => {
                self.disconnect(host, fault, start_ms, end_ms)
            }
            Fault::NetworkOfAll => (0..hosts).for_each(|host| self.disconnect(host, fault, start_ms, end_ms)),
            Fault::FlappingLink => {
                let mut down_ms = start_ms;
                while down_ms < end_ms {
                    let up_ms = end_ms.min(down_ms + rng.u64(100..5000));
                    self.disconnect(host, fault, down_ms, up_ms);
                    down_ms = up_ms + rng.u64(20..1500);
                }
            }
            Fault::LunOfAll | Fault::AllLinksOfAll | Fault::WritesOfAll => {
                let is_long = self.faults.len() == 1 && end_ms > MAX_SILENCE_NEEDED_MS;
                let common_ms = if is_long { rng.u64(MAX_SILENCE_NEEDED_MS..UNLIMITED_MS) } else { 0 };
                (0..hosts).for_each(|host| self.disconnect(host, fault, start_ms, common_ms + rng.u64(start_ms..=end_ms)));
            }
            Fault::Hang => {
                self.actions.push((start_ms, Action::Stop { host, ms: end_ms - start_ms }));
                self.blocks_ms = self.blocks_ms.max(end_ms);
            }
            Fault::ResetConnections => self.actions.push((start_ms, Action::Reset(host))),
            Fault::SlowLun => {
                self.actions.extend([(start_ms, Action::SetLatency(rng.u64(..=MAX_LATENCY_MS))), (end_ms, Action::SetLatency(0))]);
                // Every transfer of a contended lock takes longer, so the queues grow.
                self.blocks_ms = self.blocks_ms.max(end_ms);
            }
        }
    }

    fn disconnect(&mut self, host: usize, fault: Fault, start_ms: u64, end_ms: u64) {
        let ms = end_ms - start_ms;
        if fault.stops_heartbeats() {
            let is_readable = matches!(fault, Fault::WritesOfOne | Fault::WritesOfAll);
            self.actions.push((start_ms, if is_readable { Action::WriteProtect { host, ms } } else { Action::LoseLun { host, ms } }));
            self.blocks_ms = self.blocks_ms.max(end_ms);
        }
        if fault.stops_messages() {
            self.actions.extend([(start_ms, Action::Unplug(host)), (end_ms, Action::Plug { host, resets: ms >= GIVE_UP_MS })]);
        }
    }
}

//! An array in memory, which executes reservation commands as SCSI disks, NVMe namespaces and several real targets do.
//! `docs/internals/assumptions.md` has the sources.

use super::abort::TargetName;
use super::order::{Call, Device, PrCommand, PrOutcome};
use super::paths::{Paths, Report, Survey};
use super::{Keys, NoReservation, Policy, Reservation};
use crate::kernel::device::PathsError;
use crate::kernel::inquiry::KeyList;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Paths of each host.
const PATHS: usize = 2;
pub(super) const WRITE_TIME: Duration = Duration::from_millis(20);
const CHECK_CONDITION: u32 = 2;
const CONFLICT: u32 = 0x18;
const PATH_FAILED: u32 = 0x10000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Scsi,
    Lio,
    /// LIO without the directory for its keys: registrations take effect, but return an error.
    LioWithoutDirectory,
    /// An NVMe namespace, with the kernel of a host before 6.5, or a newer one.
    OldNvme,
    Nvme,
    /// SPDK without `ptpl_file`, which refuses APTPL.
    Spdk,
    /// FreeBSD's target, which refuses APTPL and a PREEMPT of the caller's own key.
    Ctl,
    /// SCST with the names of TrueNAS. Each path leads to another controller. They share their keys, but ABORT reaches only the commands on
    /// one, and drops them without a reply. It crashes the target while that frees a session of the victim.
    Scst,
    /// The same under a name that Luna does not know.
    RenamedScst,
    /// It refuses APTPL, and does not compare the key of a RESERVE.
    Tgt,
    /// Each path leads to a gateway with its own keys.
    TwoGateways,
    /// An array that refuses PREEMPT AND ABORT.
    NoAbort,
    /// One that refuses PREEMPT, too.
    NoPreempt,
    /// One that can be reserved for one host only.
    OneHost,
    /// A virtual disk that passes on PERSISTENT RESERVE IN, but not OUT.
    ListsOnly,
    /// A virtual disk without reservations.
    Simple,
}

impl Kind {
    fn is_nvme(self) -> bool {
        matches!(self, Self::OldNvme | Self::Nvme | Self::Spdk)
    }

    fn is_scst(self) -> bool {
        matches!(self, Self::Scst | Self::RenamedScst)
    }

    fn lacks_aptpl(self) -> bool {
        matches!(self, Self::Spdk | Self::Ctl | Self::Tgt)
    }

    fn paths(self) -> usize {
        if self.is_nvme() { 1 } else { PATHS }
    }
}

/// A host over one of its paths. An NVMe namespace knows only the host.
pub(super) type Nexus = (usize, usize);

/// What becomes of a write that the target has accepted, but not yet executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueuedWrite {
    LandsAt(Instant),
    /// Its host has got an error.
    Aborted,
    /// It will not land, and its host waits for a reply that never comes.
    Dropped,
}

/// One set of keys.
#[derive(Default)]
pub(super) struct Gateway {
    pub(super) keys: BTreeMap<Nexus, u64>,
    /// The one that has reserved the LUN. For SCSI, all registered ones hold the reservation, but LIO remembers one.
    pub(super) holder: Option<Nexus>,
    /// The reservation is not "write exclusive, all registrants".
    pub(super) has_other_type: bool,
    pub(super) generation: u32,
    /// This host lost power in the middle of a write.
    pub(super) half_written: Option<usize>,
    pub(super) queued: BTreeMap<Nexus, QueuedWrite>,
    /// The target is freeing a session of this host.
    pub(super) closing_session: Option<usize>,
    /// The target answers no more, because it waits forever or has crashed.
    pub(super) hangs: bool,
}

#[derive(Default)]
pub(super) struct State {
    /// Only [`Kind::TwoGateways`] uses the second one.
    pub(super) gateways: [Gateway; 2],
    /// All commands that could have changed something.
    pub(super) calls: Vec<Call>,
    /// The paths that are down, on all hosts.
    pub(super) down: BTreeSet<usize>,
    /// Whether to answer a command over this path with "not ready".
    pub(super) is_busy: Option<Box<dyn FnMut(usize, Call) -> bool + Send>>,
    /// The paths of the last [`Paths::enable_flushes`].
    pub(super) flushed_paths: Vec<PathBuf>,
}

pub(super) struct Array {
    kind: Kind,
    pub(super) state: Mutex<State>,
    interruption: Mutex<Option<Interruption>>,
}

/// An event that occurs between two requests to the array.
struct Interruption {
    requests_before: usize,
    event: Box<dyn FnOnce() + Send>,
}

impl Array {
    pub(super) fn new(kind: Kind) -> Arc<Self> {
        Arc::new(Self { kind, state: Mutex::default(), interruption: Mutex::default() })
    }

    /// Lets this many commands, surveys and waits for writes pass, and runs `event` just before the next one.
    pub(super) fn interrupt_after(&self, requests_before: usize, event: impl FnOnce() + Send + 'static) {
        *self.interruption.lock() = Some(Interruption { requests_before, event: Box::new(event) });
    }

    /// Returns whether the event was still waiting for its turn.
    pub(super) fn cancel_interruption(&self) -> bool {
        self.interruption.lock().take().is_some()
    }

    fn begin_request(&self) {
        let mut interruption = self.interruption.lock();
        if let Some(due) = interruption.take_if(|waiting| waiting.requests_before == 0) {
            drop(interruption);
            (due.event)();
        } else if let Some(waiting) = &mut *interruption {
            waiting.requests_before -= 1;
        }
    }

    /// A process of the host registers and reserves.
    pub(super) fn take(self: &Arc<Self>, host: usize, key: u64, known: &Keys) -> Result<Arc<Reservation>, NoReservation> {
        self.take_with(host, key, known, Policy::default())
    }

    pub(super) fn take_with(
        self: &Arc<Self>,
        host: usize,
        key: u64,
        known: &Keys,
        policy: Policy,
    ) -> Result<Arc<Reservation>, NoReservation> {
        Reservation::take_over(Path::new("/dev/array"), Arc::new(Initiator { array: Arc::clone(self), host }), key, known, policy)
    }

    fn gateway_of(&self, path: usize) -> usize {
        if self.kind == Kind::TwoGateways { path } else { 0 }
    }

    /// Whether the array accepts writes of the host over all its paths.
    pub(super) fn serves(&self, host: usize) -> bool {
        let state = self.state.lock();
        (0..self.kind.paths()).all(|path| {
            let gateway = &state.gateways[self.gateway_of(path)];
            gateway.holder.is_none() || gateway.keys.contains_key(&(host, path))
        })
    }

    pub(super) fn keys(&self) -> Vec<u64> {
        self.state.lock().gateways.iter().flat_map(|gateway| gateway.keys.values().copied()).collect()
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.state.lock().gateways.iter().any(|gateway| gateway.holder.is_some())
    }

    /// The commands since the last call.
    pub(super) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.state.lock().calls)
    }

    pub(super) fn set_down(&self, paths: &[usize]) {
        self.state.lock().down = paths.iter().copied().collect();
    }

    pub(super) fn set_busy(&self, rule: impl FnMut(usize, Call) -> bool + Send + 'static) {
        self.state.lock().is_busy = Some(Box::new(rule));
    }
}

impl Gateway {
    fn remove(&mut self, victims: &[Nexus], by: Nexus) {
        self.keys.retain(|nexus, _| !victims.contains(nexus));
        if self.holder.is_some_and(|holder| victims.contains(&holder)) {
            self.holder = if self.keys.contains_key(&by) { Some(by) } else { self.keys.keys().next().copied() };
        }
    }

    fn register(&mut self, me: Nexus, (old, new): (u64, u64), ignores_old: bool) -> bool {
        let fits = ignores_old || self.keys.get(&me).copied().unwrap_or(0) == old;
        if fits && new == 0 {
            self.remove(&[me], me);
        } else if fits {
            self.keys.insert(me, new);
        }
        fits
    }

    /// As `nvme_pr_register` of the host and `nvmet_pr_register` of the target do. The key 0 is a key like any other.
    fn register_nvme(&mut self, me: Nexus, (old, new): (u64, u64), ignores_old: bool, is_old: bool) -> bool {
        let fits = match self.keys.get(&me) {
            None => old == 0 || !is_old && ignores_old,
            Some(key) if old == 0 => *key == new,
            Some(key) => ignores_old || *key == old,
        };
        if fits {
            self.keys.insert(me, new);
        }
        fits
    }

    fn preempt(&mut self, me: Nexus, (mine, victim): (u64, u64), (kind, aborts): (Kind, bool)) -> bool {
        let is_victim = |(nexus, key): &(&Nexus, &u64)| match victim {
            0 => **nexus != me,
            _ => **key == victim && (kind.is_nvme() || **nexus != me),
        };
        let victims: Vec<Nexus> = self.keys.iter().filter(is_victim).map(|(nexus, _)| *nexus).collect();
        if self.keys.get(&me) != Some(&mine) || victims.is_empty() {
            return false;
        }
        let waits_for = self.half_written.filter(|host| self.holder.is_some_and(|holder| holder.0 == *host && victims.contains(&holder)));
        self.hangs |= kind == Kind::Lio && aborts && victim != 0 && waits_for.is_some();
        if aborts {
            self.abort(&victims, me, kind);
        }
        self.remove(&victims, me);
        true
    }

    fn abort(&mut self, victims: &[Nexus], (_, controller): Nexus, kind: Kind) {
        self.hangs |= kind.is_scst() && victims.iter().any(|(host, _)| self.closing_session == Some(*host));
        for ((_, path), write) in self.queued.iter_mut().filter(|(nexus, _)| victims.contains(nexus)) {
            *write = match kind {
                Kind::Scst | Kind::RenamedScst if *path == controller => QueuedWrite::Dropped,
                Kind::Scst | Kind::RenamedScst | Kind::Ctl => *write,
                _ => QueuedWrite::Aborted,
            };
        }
    }
}

struct Initiator {
    array: Arc<Array>,
    host: usize,
}

struct OnePath<'a> {
    array: &'a Array,
    nexus: Nexus,
}

impl OnePath<'_> {
    fn execute(&self, gateway: &mut Gateway, call: Call) -> bool {
        let kind = self.array.kind;
        let me = self.nexus;
        let fits = match call {
            Call::Register { old, new, ignores_old } | Call::RegisterWithoutAptpl { old, new, ignores_old } => match kind.is_nvme() {
                true => gateway.register_nvme(me, (old, new), ignores_old, kind == Kind::OldNvme),
                false => gateway.register(me, (old, new), ignores_old),
            },
            Call::Reserve(key) => {
                let has_key = gateway.keys.get(&me).is_some_and(|own| *own == key || kind == Kind::Tgt);
                let may = has_key && !gateway.has_other_type && (!kind.is_nvme() || gateway.holder.is_none_or(|holder| holder == me));
                if may {
                    gateway.holder.get_or_insert(me);
                }
                return may;
            }
            Call::Preempt { mine, victim, aborts } => gateway.preempt(me, (mine, victim), (kind, aborts)),
            Call::NvmeUnregister(key) => {
                let is_mine = gateway.keys.get(&me) == Some(&key);
                if is_mine {
                    gateway.remove(&[me], me);
                }
                is_mine
            }
        };
        gateway.generation += u32::from(fits);
        fits
    }
}

impl Device for OnePath<'_> {
    fn call(&self, call: Call) -> io::Result<u32> {
        let kind = self.array.kind;
        let (_, path) = self.nexus;
        let mut state = self.array.state.lock();
        if state.down.contains(&path) {
            return Ok(PATH_FAILED);
        }
        state.calls.push(call);
        let is_refused = match call {
            Call::RegisterWithoutAptpl { .. } if kind == Kind::ListsOnly => return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP)),
            Call::Register { .. } => kind.lacks_aptpl() || kind == Kind::ListsOnly,
            Call::Preempt { mine, victim, .. } if kind == Kind::Ctl => mine == victim,
            Call::Preempt { aborts, .. } => kind == Kind::NoPreempt || kind == Kind::NoAbort && aborts,
            Call::Reserve(_) => kind == Kind::OneHost,
            _ => false,
        };
        if is_refused || state.is_busy.as_mut().is_some_and(|is_busy| is_busy(path, call)) {
            return Ok(CHECK_CONDITION);
        }
        let fits = self.execute(&mut state.gateways[self.array.gateway_of(path)], call);
        Ok(match kind {
            Kind::LioWithoutDirectory if fits && matches!(call, Call::Register { .. }) => CHECK_CONDITION,
            _ if fits => 0,
            Kind::OldNvme => 0x4083,
            _ => CONFLICT,
        })
    }

    fn nvme_reservation(&self) -> Option<u8> {
        self.array.kind.is_nvme().then(|| if self.array.is_reserved() { 5 } else { 0 })
    }

    fn lacks_aptpl(&self) -> bool {
        self.array.kind.lacks_aptpl()
    }
}

impl Paths for Initiator {
    fn all(&self) -> Result<Vec<PathBuf>, PathsError> {
        Ok((0..self.array.kind.paths()).map(|path| PathBuf::from(path.to_string())).collect())
    }

    fn survey(&self, _: Duration) -> Survey {
        self.array.begin_request();
        if self.array.kind == Kind::Simple {
            return Survey { reports: Vec::new(), errors: vec![io::ErrorKind::Unsupported.into()] };
        }
        let state = self.array.state.lock();
        let report = |path: usize| {
            let gateway = &state.gateways[self.array.gateway_of(path)];
            let list = KeyList {
                keys: gateway.keys.values().copied().collect(),
                is_reserved: gateway.holder.is_some() && !gateway.has_other_type,
                has_other_reservation: gateway.holder.is_some() && gateway.has_other_type,
                generation: gateway.generation,
            };
            Report { path: path.to_string().into(), node: 1, list }
        };
        Survey { reports: (0..self.array.kind.paths()).filter(|path| !state.down.contains(path)).map(report).collect(), errors: Vec::new() }
    }

    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
        let path = path.to_str().and_then(|name| name.parse().ok()).expect("one of `all`");
        self.array.begin_request();
        command.run(&OnePath { array: &self.array, nexus: (self.host, path) })
    }

    fn lacks_aptpl(&self, _: &Path) -> bool {
        self.array.kind.lacks_aptpl()
    }

    fn target_names(&self) -> Vec<TargetName> {
        let is_nvme = self.array.kind.is_nvme();
        let (vendor, wwid) = match self.array.kind {
            _ if is_nvme => ("", ""),
            Kind::Lio => ("ACME", "naa.60014051"),
            Kind::Scst => ("TrueNAS", "naa.6589cfc1"),
            _ => ("ACME", "naa.61234561"),
        };
        vec![TargetName { vendor: vendor.into(), wwid: wwid.into(), is_nvme }]
    }

    fn enable_flushes(&self, registered: &[PathBuf], _: bool) -> io::Result<()> {
        self.array.state.lock().flushed_paths = registered.to_vec();
        Ok(())
    }

    fn write_time(&self) -> Duration {
        self.array.begin_request();
        WRITE_TIME
    }

    fn retry_time(&self) -> Duration {
        Duration::from_millis(100)
    }
}

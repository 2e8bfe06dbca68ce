//! The LUNs of a mount: their claims, reservations, fencing and connections.
//!
//! A volume can be on several LUNs. Each of them is claimed on this machine, reserved and fenced on its own. A failed host is fenced when all
//! LUNs reject its writes.

use crate::cluster::blocks::ClusterDisk;
use crate::cluster::host::Host;
use crate::devices::claim::{Attachment, ClusterContext, MembershipScan, WATCHDOG};
use crate::devices::descriptors::Descriptors;
use crate::devices::loan::Lender;
use crate::error::NodeError;
use crate::fencing::error::TargetError;
use crate::fencing::fencer;
use crate::fencing::target::FenceTarget;
use crate::options::MountOptions;
use luna_cluster::FenceMethod;
use luna_format::map::{MAX_LUNS, Map};
use luna_format::{Incarnation, Slot, VolumeId};
use luna_label::luns::VolumeLuns;
use luna_lun::reserve::SavedReservation;
use luna_lun::span::{Span, all_fenced};
use luna_lun::{Disk, FenceOutcome, LeaseGate, Lun, LunSpec, OpenOptions};
use luna_sys::Watchdog;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Requests fail if an NBD target cannot be reached for this time. Until then they wait.
pub(crate) const AWAY: Duration = Duration::from_mins(10);

/// The same for a LUN that the volume has left.
const BRIEF: Duration = Duration::from_secs(10);

/// A LUN that this host may use.
pub(crate) struct HeldLun {
    pub(crate) spec: LunSpec,
    /// Identity, as in the map.
    pub(crate) id: [u8; 16],
    pub(crate) attachment: Attachment,
    /// The claim, if the LUN is a SAN device.
    pub(crate) lender: Option<Arc<Lender>>,
    target: Arc<dyn FenceTarget>,
    /// What an NBD server must have on it at each new connection: set when it has a label.
    identity: luna_lun::LunIdentity,
    /// Address and client name since this host is a member.
    entered: Mutex<Option<Entered>>,
    /// The volume has left it, so it may be gone.
    is_left: AtomicBool,
}

#[derive(Clone)]
struct Entered {
    incarnation: Incarnation,
    spec: LunSpec,
    client_name: Option<String>,
}

/// A LUN that a daemon passes to its successor.
#[derive(serde::Deserialize, serde::Serialize)]
pub(crate) struct SavedLun {
    pub(crate) address: String,
    reservation: Option<SavedReservation>,
}

impl HeldLun {
    /// Claims the LUN on this machine and registers at it. `volume_disk` reads the heartbeats.
    pub(crate) fn take(
        options: &MountOptions,
        (spec, id): (&LunSpec, [u8; 16]),
        (volume_disk, scan): (&dyn Disk, &MembershipScan),
        at: ClusterContext,
        has_watchdog: bool,
    ) -> Result<Arc<Self>, NodeError> {
        let attachment = Attachment::new((options, spec), volume_disk, scan, at, has_watchdog)?;
        Ok(Self::new(options, (spec, id), at, attachment))
    }

    /// Takes over the claim and the registration of a predecessor, without a request to the LUN.
    pub(crate) fn inherit(
        options: &MountOptions,
        (saved, id): (&SavedLun, [u8; 16]),
        at: ClusterContext,
        descriptors: &mut Descriptors,
    ) -> Result<Arc<Self>, NodeError> {
        let spec = saved.address.parse()?;
        let attachment = Attachment::inherit(&spec, saved.reservation.clone(), options.preempt_abort, descriptors)?;
        let lun = Self::new(options, (&spec, id), at, attachment);
        lun.target.inherit();
        Ok(lun)
    }

    fn new(options: &MountOptions, (spec, id): (&LunSpec, [u8; 16]), at: ClusterContext, attachment: Attachment) -> Arc<Self> {
        let target = fencer::target(options, spec, at.layout.volume, attachment.reservation.clone());
        Arc::new(Self {
            spec: spec.clone(),
            id,
            lender: attachment.claim.clone().filter(|claim| claim.is_of_san_disk()).map(Lender::new),
            attachment,
            target,
            identity: Arc::default(),
            entered: Mutex::default(),
            is_left: AtomicBool::new(false),
        })
    }

    /// The LUN has its label now, or it is the only one of the volume and needs none.
    pub(crate) fn set_labelled(&self, volume: VolumeId) {
        let _ = self.identity.set((volume, self.id));
    }

    /// The LUN was found by its identity.
    pub(crate) fn set_found(&self, volume: VolumeId) -> Result<(), NodeError> {
        let is_server = !matches!(self.spec, LunSpec::Path(_));
        if is_server && !luna_label::luns::is_recognizable(&self.spec, volume, self.id)? {
            let effect = "another LUN at its address would not be noticed; 'luna fsck' repairs them";
            tracing::warn!(lun = %self.spec, "the first blocks of this LUN are damaged, so {effect}");
        } else {
            self.set_labelled(volume);
        }
        Ok(())
    }

    /// Opens the LUN before this host is a member.
    pub(crate) fn open_unnamed(&self, options: &MountOptions) -> Result<Lun, NodeError> {
        open(options, &self.spec, self.unnamed())
    }

    /// Opens the LUN with the client name of this slot and incarnation, so that the target can fence this host. With a lease gate: for the
    /// file system. Without: for heartbeats, registers and records, which must be written also when this host has no lease.
    pub(crate) fn open(
        &self,
        options: &MountOptions,
        member_id: (Slot, Incarnation),
        gate: Option<Arc<LeaseGate>>,
    ) -> Result<Lun, NodeError> {
        self.open_as(options, member_id, gate, false)
    }

    /// Opens the LUN for the file system, but for writes that fail if there is no space for them. While a host changes the LUNs of the volume, no
    /// other one can do so, and it cannot leave before it has ended. So it must not wait for space.
    pub(crate) fn open_impatient(
        &self,
        options: &MountOptions,
        member_id: (Slot, Incarnation),
        gate: &Arc<LeaseGate>,
    ) -> Result<Lun, NodeError> {
        self.open_as(options, member_id, Some(Arc::clone(gate)), true)
    }

    fn open_as(
        &self,
        options: &MountOptions,
        (slot, incarnation): (Slot, Incarnation),
        gate: Option<Arc<LeaseGate>>,
        fails_when_full: bool,
    ) -> Result<Lun, NodeError> {
        let is_entered = self.entered.lock().as_ref().is_some_and(|entered| entered.incarnation == incarnation);
        if !is_entered {
            let (spec, client_name) = self.target.enter(slot, incarnation).map_err(|error| NodeError::Fence(error.to_string()))?;
            *self.entered.lock() = Some(Entered { incarnation, spec, client_name });
        }
        let (spec, how) = self.named();
        open(options, &spec, OpenOptions { gate, fails_when_full, ..how })
    }

    /// The volume has left the LUN. Nothing waits until failed hosts are fenced there.
    pub(crate) fn set_left(&self) {
        self.is_left.store(true, Ordering::Relaxed);
    }

    /// Opens the LUN for a last change, when the volume has left it. It may be gone, so requests do not wait for it, and after `limit` none
    /// is sent.
    pub(crate) fn open_briefly(&self, gate: &Arc<LeaseGate>, limit: Duration) -> Result<Arc<dyn Disk>, NodeError> {
        let end = LeaseGate::new();
        end.open_until(luna_lun::boottime_ms() + limit.as_millis() as u64);
        let (spec, how) = self.named();
        let lun = luna_lun::open(&spec, &OpenOptions { reconnect: BRIEF, request_timeout: BRIEF, ..how })?;
        Ok(gate.guard(end.guard_at_once(lun.disk)))
    }

    fn unnamed(&self) -> OpenOptions {
        let reservation = self.attachment.reservation.clone();
        let identity = Some(Arc::clone(&self.identity));
        OpenOptions { reservation, identity, ..OpenOptions::default() }
    }

    /// Address and options with the client name of this host, if it is a member.
    fn named(&self) -> (LunSpec, OpenOptions) {
        let Some(Entered { spec, client_name, .. }) = self.entered.lock().clone() else { return (self.spec.clone(), self.unnamed()) };
        let has_own_export = spec != self.spec;
        (spec, OpenOptions { client_name, has_own_export, ..self.unnamed() })
    }
}

/// Opens a LUN as a mount needs it.
pub(crate) fn open(o: &MountOptions, spec: &LunSpec, how: OpenOptions) -> Result<Lun, NodeError> {
    let connections = if how.gate.is_some() { o.connections } else { 1 };
    // do not repeat the cluster's writes on a new connection: there is always a newer heartbeat, and a register write that takes effect
    // late could let two hosts choose different records
    let resend_ok: Option<luna_lun::ResendHook> = if how.gate.is_some() { None } else { Some(Arc::new(|| false)) };
    let disk_only = how.gate.is_none();
    let options = OpenOptions { need_multi_conn: true, connections, disk_only, direct: true, reconnect: AWAY, resend_ok, ..how };
    Ok(luna_lun::open(spec, &options)?)
}

/// All LUNs that this host holds, by number.
#[derive(Default)]
pub(crate) struct HeldLuns {
    luns: RwLock<BTreeMap<usize, Arc<HeldLun>>>,
    /// The watchdog of a LUN that was given up. It is there for the others too, and resets this machine if it is not stopped.
    watchdog: OnceLock<Arc<Watchdog>>,
}

impl HeldLuns {
    /// Claims all LUNs of a volume. `first_id`: identity of the LUN on which it was made. A successor takes over those in `saved`.
    pub(crate) fn take(
        options: &MountOptions,
        (found, first_id): (&VolumeLuns, [u8; 16]),
        (volume_disk, scan): (&dyn Disk, &MembershipScan),
        at: ClusterContext,
        (saved, descriptors): (&[SavedLun], &mut Descriptors),
    ) -> Result<Arc<Self>, NodeError> {
        let me = Arc::new(Self::default());
        for (number, spec) in found.specs.iter().enumerate().filter_map(|(n, spec)| Some((n, spec.as_ref()?))) {
            let id = found.map.as_ref().map_or(first_id, |map| map.luns[number].id);
            let lun = match saved.iter().find(|saved| saved.address == spec.to_string()) {
                Some(saved) => HeldLun::inherit(options, (saved, id), at, descriptors)?,
                None => HeldLun::take(options, (spec, id), (volume_disk, scan), at, me.has_watchdog())?,
            };
            lun.set_found(at.layout.volume)?;
            me.insert(number, lun);
        }
        Ok(me)
    }

    /// What a successor needs for [`Self::take`].
    pub(crate) fn pass_on(&self, descriptors: &mut Descriptors) -> std::io::Result<Vec<SavedLun>> {
        for watchdog in self.all().iter().filter_map(|lun| lun.attachment.watchdog.as_ref()).chain(self.watchdog.get()) {
            descriptors.put(WATCHDOG, watchdog.file()?);
        }
        self.in_use().iter().try_for_each(|lun| lun.attachment.pass_on(&lun.spec, descriptors))?;
        Ok(self.save())
    }

    /// The address and the reservation of each LUN in use.
    pub(crate) fn save(&self) -> Vec<SavedLun> {
        let save = |lun: &Arc<HeldLun>| SavedLun {
            address: lun.spec.to_string(),
            reservation: lun.attachment.reservation.as_ref().map(|held| held.save()),
        };
        self.in_use().iter().map(save).collect()
    }

    /// No rollback will follow, so this process releases the LUNs when it ends.
    pub(crate) fn commit_restart(&self) {
        self.all().iter().for_each(|lun| lun.attachment.may_roll_back.store(false, Ordering::Release));
    }

    /// Fails if a successor could not connect as this member.
    pub(crate) fn check_targets(&self, (slot, incarnation): (Slot, Incarnation)) -> Result<(), NodeError> {
        let entered = self.in_use().iter().try_for_each(|lun| lun.target.enter(slot, incarnation).map(drop));
        entered.map_err(|error| NodeError::Fence(error.to_string()))
    }

    pub(crate) fn insert(&self, number: usize, lun: Arc<HeldLun>) {
        self.luns.write().insert(number, lun);
    }

    /// Gives up a LUN that the volume has left: ends its registration, then its claim.
    pub(crate) fn remove(&self, number: usize) {
        let gone = self.luns.write().remove(&number);
        if let Some(watchdog) = gone.as_ref().and_then(|lun| lun.attachment.watchdog.as_ref()) {
            let _ = self.watchdog.set(Arc::clone(watchdog));
        }
        if let Some(lun) = &gone
            && let Some(reservation) = &lun.attachment.reservation
        {
            if lun.is_left.load(Ordering::Relaxed) {
                // late writes of failed hosts hurt nothing there any more
                reservation.may_end();
            } else {
                reservation.may_end_if_new();
            }
        }
        drop(gone);
    }

    /// Whether other machines may write to one of the LUNs.
    pub(crate) fn has_shared_disk(&self) -> bool {
        self.all().iter().any(|lun| matches!(&lun.spec, LunSpec::Path(path) if !luna_lun::device::is_private(path)))
    }

    /// Whether this process has claimed each LUN to which other machines may write.
    pub(crate) fn claims_disks(&self) -> bool {
        self.all().iter().all(|lun| match &lun.spec {
            LunSpec::Path(path) => luna_lun::device::is_private(path) || luna_lun::device::is_shared_disk(path),
            LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. } => true,
        })
    }

    pub(crate) fn get(&self, number: usize) -> Option<Arc<HeldLun>> {
        self.luns.read().get(&number).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<HeldLun>> {
        self.luns.read().values().cloned().collect()
    }

    /// Those that the volume uses.
    pub(crate) fn in_use(&self) -> Vec<Arc<HeldLun>> {
        self.all().into_iter().filter(|lun| !lun.is_left.load(Ordering::Relaxed)).collect()
    }

    pub(crate) fn has_watchdog(&self) -> bool {
        self.watchdog.get().is_some() || self.all().iter().any(|lun| lun.attachment.watchdog.is_some())
    }

    pub(crate) fn has_unfenced_export(&self) -> bool {
        self.all().iter().any(|lun| lun.attachment.is_unfenced_export)
    }

    pub(crate) fn has_reservation(&self) -> bool {
        self.all().iter().any(|lun| lun.attachment.reservation.is_some())
    }

    /// A LUN at which this mount has lost its reservation key for good.
    pub(crate) fn fenced_lun(&self) -> Option<LunSpec> {
        let is_fenced = |lun: &Arc<HeldLun>| lun.attachment.reservation.as_ref().is_some_and(|held| held.end_reason().is_some());
        self.in_use().into_iter().find(is_fenced).map(|lun| lun.spec.clone())
    }

    /// Whether this host holds the LUN with this address.
    pub(crate) fn has(&self, spec: &LunSpec) -> bool {
        self.all().iter().any(|lun| lun.spec == *spec)
    }

    /// The only LUN of a volume without a map.
    pub(crate) fn first(&self) -> Option<Arc<HeldLun>> {
        self.luns.read().values().next().cloned()
    }

    /// The volume on its LUNs, opened by `open`.
    pub(crate) fn span(
        &self,
        map: Option<&Arc<Map>>,
        open: &mut dyn FnMut(&HeldLun) -> Result<Lun, NodeError>,
    ) -> Result<Arc<Span>, NodeError> {
        let missing = || NodeError::Refused("a LUN of the volume is not open on this host".into());
        let Some(map) = map else { return Ok(Span::of_one(open(&*self.first().ok_or_else(missing)?)?)) };
        let mut luns = vec![None; MAX_LUNS];
        for n in map.used_luns() {
            luns[n] = Some(open(&*self.get(n).ok_or_else(missing)?)?);
        }
        Ok(Span::new(Arc::clone(map), luns))
    }

    /// Starts the threads that check the registrations and feed the watchdog.
    pub(crate) fn start_watchers(&self, host: &Arc<Host>, disk: &Arc<ClusterDisk>, at: ClusterContext) -> std::io::Result<()> {
        self.all().iter().try_for_each(|lun| lun.attachment.start_watchers(host, disk, at))
    }

    /// Stops the watchdog. Call it only when no request of this host is in flight and none will be sent.
    pub(crate) fn stop_watchdog(&self) {
        self.all().iter().for_each(|lun| lun.attachment.stop_watchdog());
        self.watchdog.get().iter().for_each(|watchdog| watchdog.disarm());
    }
}

/// Gives up all LUNs when it is dropped.
pub(crate) struct ReleaseOnDrop(pub(crate) Arc<HeldLuns>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        let all = std::mem::take(&mut *self.0.luns.write());
        // A thread may still have a reference to a LUN, and the process would exit before that thread has removed the key.
        all.values().for_each(|lun| lun.attachment.release());
    }
}

impl FenceTarget for HeldLuns {
    fn enter(&self, _: Slot, _: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
        Err(TargetError::SeveralLuns)
    }

    fn fence(&self, slot: Slot, incarnation: Incarnation, key: u64) -> FenceOutcome {
        let (left, used): (Vec<_>, Vec<_>) = self.all().into_iter().partition(|lun| lun.is_left.load(Ordering::Relaxed));
        for lun in left {
            // something else may use it soon; but it may be gone, so this does not wait for it
            std::thread::spawn(move || lun.target.fence(slot, incarnation, key));
        }
        if used.is_empty() {
            return FenceOutcome::MayStillRun("this host has given up the LUNs of the volume".into());
        }
        // at the same time: each target may have to wait for earlier writes
        let outcomes: Vec<_> = std::thread::scope(|scope| {
            let all: Vec<_> = used.iter().map(|lun| scope.spawn(move || lun.target.fence(slot, incarnation, key))).collect();
            let failed = |_| FenceOutcome::MayStillRun("a thread failed".into());
            all.into_iter().map(|one| one.join().unwrap_or_else(failed)).collect()
        });
        all_fenced(outcomes.into_iter())
    }

    fn test(&self, slot: Slot, incarnation: Incarnation) -> FenceOutcome {
        all_fenced(self.in_use().iter().map(|lun| lun.target.test(slot, incarnation)))
    }

    fn fence_others(&self) -> Option<FenceOutcome> {
        let luns = self.in_use();
        let outcome = all_fenced(luns.iter().filter_map(|lun| lun.target.fence_others()));
        (self.method() == FenceMethod::Reservation).then_some(outcome)
    }

    fn method(&self) -> FenceMethod {
        let all = self.in_use();
        let is_reserved = all.iter().all(|lun| lun.target.method() == FenceMethod::Reservation);
        if is_reserved && !all.is_empty() { FenceMethod::Reservation } else { FenceMethod::Target }
    }

    fn outlasts_membership(&self) -> bool {
        self.in_use().iter().all(|lun| lun.target.outlasts_membership())
    }

    fn excludes_lease(&self) -> bool {
        self.in_use().iter().any(|lun| lun.target.excludes_lease())
    }

    fn needs_consent_to_lease(&self) -> bool {
        self.in_use().iter().any(|lun| lun.target.needs_consent_to_lease())
    }

    fn forgets_fences(&self) -> bool {
        self.in_use().iter().any(|lun| lun.target.forgets_fences())
    }

    fn more_time(&self) -> Duration {
        self.in_use().iter().map(|lun| lun.target.more_time()).max().unwrap_or_default()
    }

    fn can_fence(&self, named: bool) -> bool {
        self.in_use().iter().all(|lun| lun.target.can_fence(named))
    }

    fn leave(&self, slot: Slot, incarnation: Incarnation) {
        self.all().iter().for_each(|lun| lun.target.leave(slot, incarnation));
    }
}

/// The LUNs of the volume that the options name.
pub(crate) fn find(options: &MountOptions) -> Result<VolumeLuns, NodeError> {
    Ok(luna_label::luns::find(&options.lun, &options.more_luns)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fencing::target::Reserved;
    use std::path::Path;

    /// A LUN as a successor inherits it. That sends no command, so a file can stand in for the device.
    fn inherited_lun(path: &Path) -> Arc<HeldLun> {
        let spec = LunSpec::Path(path.into());
        let mut descriptors = Descriptors::default();
        descriptors.put(&format!("claim {spec}"), std::fs::File::open(path).unwrap());
        let saved = r#"{"key": 1, "past": [], "loses_keys": false, "was_kept": false, "known_paths": {"paths": {}}}"#;
        let attachment = Attachment::inherit(&spec, serde_json::from_str(saved).unwrap(), None, &mut descriptors).unwrap();
        Arc::new(HeldLun {
            target: Arc::new(Reserved { spec: spec.clone(), reservation: attachment.reservation.clone().unwrap() }),
            spec,
            id: [0; 16],
            attachment,
            lender: None,
            identity: Arc::default(),
            entered: Mutex::default(),
            is_left: AtomicBool::new(false),
        })
    }

    #[test]
    fn an_unmount_ends_the_registration_even_if_a_thread_still_refers_to_the_lun() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lun = inherited_lun(file.path());
        let held = ReleaseOnDrop(Arc::default());
        held.0.insert(0, Arc::clone(&lun));
        held.0.commit_restart();
        drop(held);
        assert_eq!(lun.attachment.reservation.as_ref().unwrap().end_reason(), Some("this host has left the LUN"));
    }

    #[test]
    fn a_failed_successor_keeps_the_registration_for_the_rollback() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lun = inherited_lun(file.path());
        let reservation = lun.attachment.reservation.clone().unwrap();
        let held = ReleaseOnDrop(Arc::default());
        held.0.insert(0, lun);
        drop(held);
        assert_eq!(reservation.end_reason(), Some("another copy of this host uses the LUN"));
    }
}

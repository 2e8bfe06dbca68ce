//! Exclusive use of the LUN's device on this machine while the volume is mounted: claim, persistent reservation, watchdog.
//!
//! | LUN | claim of the device | how a failed host is fenced |
//! |---|---|---|
//! | disk that other machines may write to | one mount on this machine | by reservation |
//! | such a disk without reservations | one mount on this machine | by `fence_cmd`, watchdog, or lease if the settings allow it |
//! | file, loop device | several mounts, but no server | by lease: no write can be delayed for longer |
//! | file on a network file system | the same, on each machine | as a disk without reservations |
//! | NBD export | none | by the server, see `fencing` |
//! | export of a server that cannot fence | none | as a disk without reservations |
//!
//! Invariants: the registration ends before the claim, or another program could use the device in between. A running watchdog is stopped
//! only when no request of this host is in flight. Nothing is registered while another machine with the identity of this one is a member: the
//! first registration would remove the key of that one.

use crate::cluster::blocks::ClusterDisk;
use crate::cluster::host::{Host, RouterInput, now_ms};
use crate::devices::descriptors::Descriptors;
use crate::error::NodeError;
use crate::options::MountOptions;
use luna_cluster as cluster;
use luna_format::cluster::*;
use luna_format::superblock::Superblock;
use luna_format::{Block, Slot, VolumeId};
use luna_lun::host::host_id;
use luna_lun::reserve::{Keys, Listing, NoReservation, Policy, SavedReservation};
use luna_lun::wire::REPLY_TIMEOUT;
use luna_lun::{Claim, Disk, LunSpec, Reservation, bad_blocks, device};
use luna_sys::Watchdog;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(crate) const WATCHDOG: &str = "/dev/watchdog";
/// Interval for feeding the watchdog.
const FEED: Duration = Duration::from_secs(1);
/// Interval for checking that the LUN still has this host's registration.
const CHECK: Duration = Duration::from_secs(5);
/// Longest wait for the next heartbeat of other hosts.
const MAX_BEAT_WAIT: Duration = Duration::from_secs(5);
/// Interval for checking whether the host stops.
const TICK: Duration = Duration::from_millis(200);

/// What a mount holds on this machine; released when dropped.
pub(crate) struct Attachment {
    /// This host's registration at the LUN, if the LUN has reservations.
    pub(crate) reservation: Option<Arc<Reservation>>,
    pub(crate) watchdog: Option<Arc<Watchdog>>,
    /// Set by [`Self::start_watchers`]. From then on only [`Self::stop_watchdog`] stops the watchdog.
    host: OnceLock<Arc<Host>>,
    pub(crate) claim: Option<Arc<Claim>>,
    /// The LUN was found on an NBD server that cannot fence.
    pub(crate) is_unfenced_export: bool,
    /// Another successor may follow this one, so the key and the watchdog must outlive this process.
    pub(crate) may_roll_back: AtomicBool,
}

/// Which cluster a mount joins, and under which key.
#[derive(Clone, Copy)]
pub(crate) struct ClusterContext {
    pub(crate) layout: cluster::ClusterLayout,
    /// Random number of this process: its reservation key.
    pub(crate) nonce: u64,
}

/// What the records and heartbeats on the LUN say before this host joins.
pub(crate) struct MembershipScan {
    pub(crate) settings: Settings,
    /// No host has ever mounted the volume.
    pub(crate) is_new: bool,
    keys: Keys,
    /// The state of all slots; empty on a new volume.
    pub(crate) slots: Vec<SlotState>,
    /// The ports of earlier daemons of this host that have not been recovered yet.
    pub(crate) former_ports: Vec<u16>,
    /// The result of [`check_live_hosts`].
    without_key: OnceLock<Vec<String>>,
}

impl MembershipScan {
    /// The slots that have an owner, each with its owner's nonce.
    pub(crate) fn owners(&self) -> impl Iterator<Item = (Slot, u64)> {
        let owned = (0..).zip(&self.slots).filter(|(_, entry)| matches!(entry.state, SLOT_MEMBER | SLOT_JOINED));
        owned.map(|(slot, entry)| (slot, entry.nonce))
    }

    fn is_from_owner(&self, slot: Slot, beat: &Beat) -> bool {
        self.owners().any(|owner| owner == (slot, beat.nonce))
    }
}

/// Reads the newest record and the heartbeats. `me` is the name of this host.
pub(crate) fn scan_members(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, me: &str) -> Result<MembershipScan, NodeError> {
    let layout = cluster::ClusterLayout::of(volume, sb);
    let log = bad_blocks::read_blocks(disk, layout.log_start, layout.log_blocks).map_err(NodeError::Log)?;
    let Some(record) = cluster::newest_record(&layout, &log) else {
        let settings = Settings::default();
        let keys = Keys::default();
        return Ok(MembershipScan {
            settings,
            is_new: true,
            keys,
            slots: Vec::new(),
            former_ports: Vec::new(),
            without_key: OnceLock::new(),
        });
    };
    let own = host_id(me);
    let state_of = |slot: Slot| record.slots[usize::from(slot)].state;
    let may_write = |slot: Slot| matches!(state_of(slot), SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED);
    let writers = beats(disk, &layout)?.into_iter().filter(|(slot, _)| may_write(*slot));
    let (former, theirs): (Vec<_>, Vec<_>) = writers.partition(|(_, b)| b.host_id == own);
    let others = theirs.into_iter().map(|(slot, b)| (record.slots[usize::from(slot)].nonce, untext(&b.name))).collect();
    let port_of = |beat: &Beat| untext(&beat.addresses[0]).parse().ok().map(|address: std::net::SocketAddr| address.port());
    let former_ports = former.iter().filter_map(|(_, beat)| port_of(beat)).collect();
    let past = record.slots.iter().filter(|s| s.host_id == own).map(|s| s.nonce).collect();
    let keys = Keys { others, past, ..Keys::default() };
    Ok(MembershipScan {
        settings: record.settings,
        is_new: false,
        keys,
        slots: record.slots.to_vec(),
        former_ports,
        without_key: OnceLock::new(),
    })
}

/// Returns the names of live members without a reservation key: if this host reserved the LUN, their writes would fail. Call it after the claim
/// of the device, when no heartbeat of an earlier process of this machine can arrive any more.
///
/// # Errors
/// A live member has the name and the identity of this host, so one of the two machines is a copy.
fn check_live_hosts(disk: &dyn Disk, found: &MembershipScan, me: &str, at: ClusterContext) -> Result<Vec<String>, NodeError> {
    let own = host_id(me);
    let is_copy = |b: &Beat| b.host_id == own && b.nonce != at.nonce;
    let has_no_key = |b: &Beat| b.host_id != own && b.state == BEAT_MEMBER && b.target_fence & FENCED_AT_TARGET == 0;
    let mut doubtful = beats(disk, &at.layout)?;
    doubtful.retain(|(slot, b)| found.is_from_owner(*slot, b) && (is_copy(b) || has_no_key(b)));
    if doubtful.is_empty() {
        return Ok(Vec::new());
    }
    // a host that has just joined announces its key in its next heartbeat; a failed host writes no next heartbeat
    let live = changed_beats(disk, &at.layout, &doubtful)?;
    match live.iter().find(|(_, b)| is_copy(b)) {
        Some((slot, _)) => Err(NodeError::Copied { name: me.to_owned(), slot: *slot }),
        None => Ok(live.iter().filter(|(_, b)| has_no_key(b)).map(|(_, b)| untext(&b.name)).collect()),
    }
}

/// Returns the names of live members that the storage fences. This host may be unable to read their keys, for example through a virtual disk.
/// The result is empty if this host is a member already and adds a LUN, because the heartbeats say nothing about that one.
fn live_hosts_with_key(disk: &dyn Disk, found: &MembershipScan, at: ClusterContext) -> Result<Vec<String>, NodeError> {
    let mut fenced = beats(disk, &at.layout)?;
    if fenced.iter().any(|(_, b)| b.nonce == at.nonce) {
        return Ok(Vec::new());
    }
    fenced.retain(|(slot, b)| found.is_from_owner(*slot, b) && b.target_fence & FENCED_AT_TARGET != 0);
    Ok(changed_beats(disk, &at.layout, &fenced)?.iter().map(|(_, b)| untext(&b.name)).collect())
}

fn beats(disk: &dyn Disk, layout: &cluster::ClusterLayout) -> Result<Vec<(Slot, Beat)>, NodeError> {
    let blocks = bad_blocks::read_blocks(disk, layout.beat_start, u64::from(layout.slots)).map_err(NodeError::Log)?;
    let read = |(slot, b): (Slot, &Block)| Some((slot, read_beat(b, layout.volume, layout.beat(slot), slot).ok()??));
    Ok((0..layout.slots).zip(&blocks).filter_map(read).collect())
}

/// Waits for three heartbeat periods and returns the heartbeats that have changed since `first`: those of live hosts.
fn changed_beats(disk: &dyn Disk, layout: &cluster::ClusterLayout, first: &[(Slot, Beat)]) -> Result<Vec<(Slot, Beat)>, NodeError> {
    std::thread::sleep(Duration::from_millis(u64::from(first.iter().map(|(_, b)| b.beat_ms).max().unwrap_or(0)) * 3).min(MAX_BEAT_WAIT));
    let mut now = beats(disk, layout)?;
    now.retain(|(slot, b)| first.iter().any(|(s, old)| s == slot && b.counter != old.counter));
    Ok(now)
}

impl Attachment {
    /// Claims the device and registers at the LUN. Must succeed before this host writes to the LUN.
    ///
    /// `disk` reads the heartbeats. `has_watchdog`: another LUN of the volume has one already.
    pub(crate) fn new(
        (o, lun): (&MountOptions, &LunSpec),
        disk: &dyn Disk,
        found: &MembershipScan,
        at: ClusterContext,
        has_watchdog: bool,
    ) -> Result<Self, NodeError> {
        let mut me = Self {
            reservation: None,
            watchdog: None,
            host: OnceLock::new(),
            claim: None,
            is_unfenced_export: false,
            may_roll_back: false.into(),
        };
        let LunSpec::Path(path) = lun else {
            me.is_unfenced_export = o.fence_qmp.is_none() && !luna_lun::server_can_fence(lun, REPLY_TIMEOUT)?;
            if me.is_unfenced_export {
                if !has_other_method(o, &found.settings) {
                    return Err(NodeError::ServerCannotFence(lun.to_string()));
                }
                let why = format!("the server of {lun} cannot fence");
                me.watchdog = without_reservation((o, lun), &found.settings, why, has_watchdog)?.map(Arc::new);
            }
            return Ok(me);
        };
        let is_shared = device::is_shared_disk(path);
        let in_use = || if is_shared { NodeError::InUse } else { NodeError::Served };
        let claim = Claim::take(path).map_err(NodeError::system("cannot open the LUN"))?;
        let claim = Arc::new(claim.ok_or_else(in_use)?);
        me.claim = Some(Arc::clone(&claim));
        if !is_shared {
            if !device::is_private(path) {
                let why = format!("{lun} is a file on a network file system; serve it with 'luna serve'");
                me.watchdog = without_reservation((o, lun), &found.settings, why, has_watchdog)?.map(Arc::new);
            }
            return Ok(me);
        }
        if found.without_key.get().is_none() {
            let _ = found.without_key.set(check_live_hosts(disk, found, &o.name, at)?);
        }
        let mut keys = Keys { without: found.without_key.get().cloned().unwrap_or_default(), ..found.keys.clone() };
        let policy = Policy { preempt_abort: o.preempt_abort, has_other_method: has_other_method(o, &found.settings), ..Policy::default() };
        loop {
            match Reservation::take_with(path, Arc::clone(&claim), at.nonce, &keys, policy) {
                Ok(reservation) => me.reservation = Some(reservation),
                Err(NoReservation::Refused(why)) => return Err(NodeError::Reserved(why)),
                Err(NoReservation::Shared(why, key)) => {
                    let last = beats(disk, &at.layout)?;
                    let has_key = |b: &Beat| b.nonce == key;
                    if changed_beats(disk, &at.layout, &last)?.iter().any(|(_, b)| has_key(b)) {
                        return Err(NodeError::Reserved(why));
                    }
                    let was_here = |b: &Beat| host_id(&untext(&b.name)) == b.host_id;
                    if !last.iter().any(|(_, b)| has_key(b) && was_here(b)) {
                        // another machine: its silence does not prove that it has failed, and it could not be fenced
                        let advice = format!("If that was this host before it was reinstalled, run: luna fsck -y {lun}");
                        return Err(NodeError::Reserved(format!("{why}. {advice}")));
                    }
                    // an earlier mount of this machine under another host name: its key is an old key of this machine
                    keys.others.retain(|other| other.0 != key);
                    keys.past.push(key);
                    continue;
                }
                Err(NoReservation::Unable(why)) => {
                    // With a second method, the volume may have moved to this LUN after these hosts had announced their keys.
                    let has_second_method = o.fence_cmd.is_some() || found.settings.fence != FENCE_EXACT;
                    let fenced = if has_second_method { Vec::new() } else { live_hosts_with_key(disk, found, at)? };
                    if !fenced.is_empty() {
                        let what = format!("But the LUN fences {}, and would reject the writes of a host without a key", fenced.join(", "));
                        return Err(NodeError::Reserved(format!("{why}. {what}; connect this host to the LUN in the same way")));
                    }
                    me.watchdog = without_reservation((o, lun), &found.settings, why, has_watchdog)?.map(Arc::new)
                }
            }
            return Ok(me);
        }
    }

    /// Adds the claim to the descriptors for a successor.
    pub(crate) fn pass_on(&self, lun: &LunSpec, descriptors: &mut Descriptors) -> std::io::Result<()> {
        let Some((device, lock)) = self.claim.as_deref().map(Claim::files).transpose()? else { return Ok(()) };
        descriptors.put(&format!("claim {lun}"), device);
        if let Some(lock) = lock {
            descriptors.put(&format!("lock {lun}"), lock);
        }
        Ok(())
    }

    /// Takes over the claim and the fencing method of a predecessor.
    pub(crate) fn inherit(
        lun: &LunSpec,
        reservation: Option<SavedReservation>,
        preempt_abort: Option<bool>,
        descriptors: &mut Descriptors,
    ) -> Result<Self, NodeError> {
        let watchdog = descriptors.take(WATCHDOG).map(Watchdog::inherit).map(Arc::new);
        let mut me =
            Self { reservation: None, watchdog, host: OnceLock::new(), claim: None, is_unfenced_export: false, may_roll_back: true.into() };
        let LunSpec::Path(path) = lun else { return Ok(me) };
        let lock = descriptors.take(&format!("lock {lun}"));
        let claim = descriptors.require(&format!("claim {lun}")).and_then(|device| Claim::with(&path.canonicalize()?, device, lock));
        let claim = Arc::new(claim.map_err(NodeError::system("cannot take over the LUN"))?);
        me.claim = Some(Arc::clone(&claim));
        me.reservation = reservation.map(|saved| saved.restore(path, claim, preempt_abort));
        Ok(me)
    }

    /// Starts the threads that check the registration and feed the watchdog until the host stops. `disk` reads the membership log.
    pub(crate) fn start_watchers(&self, host: &Arc<Host>, disk: &Arc<ClusterDisk>, at: ClusterContext) -> std::io::Result<()> {
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| luna_sys::threads::spawn(name, work).map(drop);
        if let Some(reservation) = &self.reservation {
            let h = Arc::clone(host);
            let disk = Arc::clone(disk);
            reservation.listed_by(Box::new(move || read_listing(&h, &*disk.span(), at)));
            // the volume may leave the LUN before the host stops
            let r = Arc::downgrade(reservation);
            let h = Arc::clone(host);
            spawn("luna-registered", Box::new(move || repeat(CHECK, &h, || r.upgrade().into_iter().for_each(|r| r.check()))))?;
        }
        let _ = self.host.set(Arc::clone(host));
        if let Some(watchdog) = &self.watchdog {
            host.post(RouterInput::Cluster(cluster::Input::WatchdogRuns));
            let w = Arc::clone(watchdog);
            let h = Arc::clone(host);
            let feed = move || {
                repeat(FEED, &h, || {
                    // also before this host may write anything: joining may take longer than the watchdog's time limit
                    let may_run = h.register().is_open() || h.inspect(|c, _, _| c.is_harmless());
                    if may_run && let Err(e) = w.feed() {
                        tracing::error!(error = %e, "cannot feed the watchdog; it will reset this host");
                    }
                });
            };
            spawn("luna-watchdog", Box::new(feed))?;
        }
        Ok(())
    }

    /// If the volume has never used this LUN, it must not stay reserved for it.
    pub(crate) fn end_if_unused(&self) {
        if self.host.get().is_none()
            && let Some(reservation) = &self.reservation
        {
            reservation.may_end_if_new();
        }
    }

    /// Stops the watchdog. Call it only when no request of this host is in flight and none will be sent.
    pub(crate) fn stop_watchdog(&self) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.disarm();
        }
    }

    /// Ends the registration, unless a successor or a copy of this host needs it. It may be called more than once.
    pub(crate) fn release(&self) {
        if self.may_roll_back.load(Ordering::Acquire) {
            return self.reservation.iter().for_each(|reservation| reservation.abandon());
        }
        let host = self.host.get();
        if host.is_none() {
            self.stop_watchdog();
        }
        if let Some(reservation) = self.reservation.as_ref().filter(|reservation| reservation.end_reason().is_none()) {
            match host.and_then(|h| h.inspect(|c, _, _| c.leaves_fenced_behind())) {
                Some(false) => reservation.may_end(),
                Some(true) => {
                    tracing::warn!("the LUN stays reserved: a fenced host has not mounted again, and its kernel may still hold writes")
                }
                None => {}
            }
            if host.is_some_and(|h| h.inspect(|c, _, _| c.is_copied())) {
                reservation.abandon();
            }
            reservation.leave();
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.release();
    }
}

/// Whether the administrator has chosen a fencing method for LUNs without reservations.
fn has_other_method(o: &MountOptions, settings: &Settings) -> bool {
    o.fence_cmd.is_some() || o.fence_lease || o.fence_watchdog || settings.fence != FENCE_EXACT
}

/// Chooses the fencing method on a shared disk without reservations; fails if none was configured. The lease alone is not enough there: it
/// assumes that a write reaches the disk within seconds or never, but the kernel of a failed host may send a write after the recovery.
fn without_reservation(
    (o, lun): (&MountOptions, &LunSpec),
    settings: &Settings,
    why: String,
    has_watchdog: bool,
) -> Result<Option<Watchdog>, NodeError> {
    if !has_other_method(o, settings) {
        return Err(NodeError::LeaseOnly(why));
    }
    tracing::info!(why, "cannot reserve this LUN; using another fencing method");
    if has_watchdog {
        return Ok(None);
    }
    if o.fence_watchdog || settings.fence == FENCE_WATCHDOG {
        let seconds = (cluster::WATCHDOG_MS / 1000) as u32;
        let start = Watchdog::start(Path::new(WATCHDOG), seconds);
        return start.map(Some).map_err(NodeError::system("cannot start /dev/watchdog, which this volume needs for fencing"));
    }
    if o.fence_cmd.is_none() {
        tracing::warn!(%lun, "fence=lease: a late write of a failed host may replace newer data");
    }
    Ok(None)
}

/// Looks this host up in the membership log on the LUN.
fn read_listing(host: &Host, disk: &dyn Disk, at: ClusterContext) -> luna_lun::Result<Listing> {
    // check this before reading the log: if the host joins after the read, the log cannot list it yet
    let (me, epoch) = host.inspect(|c, _, _| (c.me(), c.epoch()));
    let log = bad_blocks::read_blocks(disk, at.layout.log_start, at.layout.log_blocks)?;
    let newest = cluster::newest_record(&at.layout, &log);
    let known = newest.map_or(0, |record| record.index);
    let inherited_slot = || (0..).zip(newest?.slots).find_map(|(slot, owner)| (owner.nonce == at.nonce).then_some(slot));
    if log[((known + 1) % at.layout.log_blocks) as usize].is_unreadable()
        && let Some(slot) = me.map(|(slot, _)| slot).or_else(inherited_slot)
    {
        // That block may hold the eviction of this host.
        let registers = bad_blocks::read_blocks(disk, at.layout.px_start, at.layout.slots.into())?;
        if known < epoch || !cluster::registers_confirm_owner(&at.layout, &registers, known, slot) {
            return Err(bad_blocks::error_at(at.layout.log(known + 1)));
        }
    }
    Ok(match newest.and_then(|r| cluster::owns_slot(&r, at.nonce)) {
        Some(true) => Listing::Member,
        None if me.is_none() => Listing::NotJoined,
        Some(false) | None => Listing::Removed,
    })
}

/// Runs `work` at this interval until the host stops.
fn repeat(interval: Duration, host: &Host, work: impl Fn()) {
    let mut next = now_ms();
    while !host.is_stopping() {
        if now_ms() >= next {
            work();
            next = now_ms() + interval.as_millis() as u64;
        }
        host.changes.pause_at_most(TICK, Duration::from_millis(next.saturating_sub(now_ms())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::Durability;
    use luna_lun::memory::MemoryDisk;
    use std::sync::atomic::{AtomicBool, Ordering};

    const VOLUME: VolumeId = [1; 16];
    const ME: &str = "a";

    /// What this host, "a", finds while the host in slot 1 writes this heartbeat, or wrote it last.
    fn found(beat: Beat, is_live: bool) -> Result<Vec<String>, NodeError> {
        let layout = cluster::ClusterLayout { volume: VOLUME, slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 64 };
        let disk = MemoryDisk::new(1 << 20);
        let write = |counter: u64| {
            let mut beat = beat;
            (beat.counter, beat.beat_ms) = (counter, 20);
            let block = seal_beat(&beat, VOLUME, layout.beat(1), 1);
            disk.write_at(&block.0, layout.beat(1) * luna_format::BLOCK_U64, Durability::Plain).expect("memory");
        };
        write(1);
        let free = <SlotState as zerocopy::FromZeros>::new_zeroed();
        let scan = MembershipScan {
            former_ports: Vec::new(),
            settings: Settings::default(),
            is_new: false,
            keys: Keys::default(),
            slots: vec![free, SlotState { state: SLOT_MEMBER, nonce: 7, ..free }],
            without_key: OnceLock::new(),
        };
        let is_over = AtomicBool::new(!is_live);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for counter in 2.. {
                    if is_over.load(Ordering::Acquire) {
                        break;
                    }
                    write(counter);
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
            let found = check_live_hosts(&disk, &scan, ME, ClusterContext { layout, nonce: 8 });
            is_over.store(true, Ordering::Release);
            found
        })
    }

    /// Regression test: the mount of a copied machine was refused only when it had removed the reservation key of the running host.
    #[test]
    fn a_copy_of_a_running_host_is_refused_before_it_registers() {
        let own = Beat { host_id: host_id(ME), name: text(ME), nonce: 7, state: BEAT_MEMBER, ..zerocopy::FromZeros::new_zeroed() };
        std::assert_matches!(found(own, true), Err(NodeError::Copied { slot: 1, .. }));
        assert_eq!(found(own, false).expect("an earlier process of this host has failed"), Vec::<String>::new());
        assert_eq!(found(Beat { nonce: 8, ..own }, true).expect("this process"), Vec::<String>::new());
        let other = Beat { host_id: [2; 16], name: text("b"), ..own };
        assert_eq!(found(other, true).expect("another host"), ["b"], "it writes without a key");
        assert_eq!(found(Beat { target_fence: FENCED_AT_TARGET, ..other }, true).expect("another host"), Vec::<String>::new());
        assert_eq!(found(other, false).expect("a failed host"), Vec::<String>::new());
    }
}

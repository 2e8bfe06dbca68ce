//! Exclusive access to a volume without being a member: `luna fsck -p` and `-y` need it before they write, and `luna mkfs --force --force`.
//!
//! 1. Be the only repair (`luna_fsck::repair::hold`): a thread writes the repair's heartbeat until the end. All writes of the repair pass a
//!    gate that is open only while this heartbeat is valid.
//! 2. Read the heartbeats of the hosts. If one changes, a host has the volume mounted: stop with an error.
//! 3. If the newest record lists a host that did not unmount and was not fenced, wait until all heartbeats were unchanged for the time W
//!    (`docs/internals/recovery.md`). After W, a host writes nothing before it has written a heartbeat and read the log again.
//! 4. Set the repair mark in all superblock copies. A host that mounts now finds it after its first heartbeat, and stops.
//! 5. Write a record that lists every member as fenced. A member that was suspended then finds out that it is no member before it may
//!    write. If the repair fails, the next mount recovers these hosts; if it succeeds, their journals are replayed and their slots free.
//! 6. Read the heartbeats again. If one differs from step 2, a host came in between: wait again until all were unchanged for W.
//!
//! Invariant: a repair and a mounting host both write first and then read, so at least one of them sees the other.
#![forbid(unsafe_code)]

use anyhow::{Context, Result, bail, ensure};
use luna_client::luns::open::{KEY, open_with};
use luna_client::luns::{find, slots};
use luna_format::VolumeId;
use luna_format::cluster::{Beat, FEATURE_LEVEL, SLOT_EVICTED, SLOT_FREE, SLOT_JOINED, SLOT_MEMBER, Settings, SlotState, untext};
use luna_format::superblock::Superblock;
use luna_fsck::format0;
use luna_fsck::repair::repair_lock::{self, Clock, RepairLock, RepairLockError, Times};
use luna_fsck::repair::{Did, log, mark};
use luna_lun::host::client_name;
use luna_lun::{Disk, FenceOutcome, LeaseGate, Lun, LunSpec, Reservation, boottime_ms, client_fence};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Interval for reading the heartbeats while waiting.
const POLL: Duration = Duration::from_millis(200);
/// How often the wait for W starts again before the repair gives up, because hosts keep mounting the volume.
const MAX_WAITS: u32 = 20;

/// Time limit for evicted hosts to stop their heartbeats.
const EVICTION: Duration = Duration::from_mins(1);

/// Interval for checking that this program is registered at the LUN over each path.
const CHECK: Duration = Duration::from_secs(5);

/// If no heartbeat of the repair reaches the LUN for this time, the repair fails.
const LUN_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a volume for writing; fails if a host has it mounted. The check must come first: on a SAN disk, opening for writing makes the LUN
/// reject the writes of all other hosts.
pub fn open_volume(text: &str, more: &[LunSpec]) -> Result<Lun> {
    let text = &find::lun(text)?;
    if let LunSpec::Path(path) = text.parse()?
        && luna_lun::device::is_shared_disk(&path)
    {
        luna_lun::device::check_not_single_path(&path)?;
        let lun = open_with(text, more, true)?;
        let (id, sb) = luna_label::superblock::read_superblock(&*lun.disk)?;
        require_unmounted(&*lun.disk, text, (id, &sb))?;
    }
    open_with(text, more, false)
}

/// The clock of this host (CLOCK_BOOTTIME).
struct Time;

impl Clock for Time {
    fn now_ms(&self) -> u64 {
        boottime_ms()
    }

    fn sleep_ms(&self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }
}

/// The host that repairs the volume now, if any.
pub fn repairer(disk: &dyn Disk, volume: VolumeId) -> Result<Option<String>> {
    Ok(repair_lock::busy(disk, &Time, Times::USUAL, volume)?)
}

/// The hosts that have the volume mounted, as text that continues "LUN is ...".
pub fn mounted(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Option<String>> {
    let live = slots::live(disk, volume, sb)?;
    Ok((!live.is_empty()).then(|| format!("mounted right now by {}", slots::names(live))))
}

/// Who uses the volume now, as text that continues "LUN is ...": hosts that have it mounted, or a repair.
pub fn in_use(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Option<String>> {
    if let Some(usage) = mounted(disk, volume, sb)? {
        return Ok(Some(usage));
    }
    Ok(repairer(disk, volume)?.map(|who| format!("being repaired right now by {who}")))
}

/// [`mounted`] for a volume of format 0. Its hosts have an earlier version of Luna.
pub fn mounted_format0(volume: &format0::Volume<'_>) -> Result<Option<String>> {
    let first = volume.heartbeats()?;
    let Some(period) = first.iter().map(|h| u64::from(h.period_ms)).max() else { return Ok(None) };
    std::thread::sleep(Duration::from_millis((period * 5 / 2).clamp(500, 20_000)));
    let live: Vec<String> = volume.heartbeats()?.into_iter().filter(|h| !first.contains(h)).map(|h| h.name).collect();
    Ok((!live.is_empty()).then(|| format!("mounted right now by {}, with an earlier version of luna", live.join(", "))))
}

/// Whether the error means that another host repairs the volume.
pub fn is_busy(e: &anyhow::Error) -> bool {
    matches!(e.downcast_ref::<RepairLockError>(), Some(RepairLockError::Busy(_)))
}

/// Runs `work` as the only repair of the volume. The disk that `work` gets delays requests while the repair's heartbeat is late, and
/// rejects them for good if another repair has started.
///
/// # Errors
/// Those of `work`; [`RepairLockError::Busy`], before any write, if another host repairs the volume.
pub fn run_exclusively<T>(lun: &Lun, name: &str, work: impl FnOnce(&dyn Disk) -> Result<T>) -> Result<T> {
    let (id, _) = luna_label::superblock::read_superblock(&*lun.disk)?;
    run_exclusively_on(lun, id, name, work)
}

/// Like [`run_exclusively`], for the LUN with the front of a volume whose superblock may be lost.
pub fn run_exclusively_on<T>(lun: &Lun, id: VolumeId, name: &str, work: impl FnOnce(&dyn Disk) -> Result<T>) -> Result<T> {
    with_repair_lock(lun, id, name, |gate| work(&*gate.guard(Arc::clone(&lun.disk))))
}

/// Like [`run_exclusively`], for work that has its own disks. It must put each of them behind the gate that it gets.
pub fn with_repair_lock<T>(lun: &Lun, id: VolumeId, name: &str, work: impl FnOnce(&Arc<LeaseGate>) -> Result<T>) -> Result<T> {
    let nonce = u128::from(fastrand::u64(..)) << 64 | u128::from(*KEY);
    let (hold, until) = RepairLock::acquire(&*lun.disk, &Time, Times::USUAL, id, (&luna_lun::host::host_name(), nonce.to_le_bytes()))
        .with_context(|| format!("cannot repair {name}"))?;
    let gate = LeaseGate::new();
    gate.open_until(until);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|s| {
        let heartbeat = s.spawn(|| write_heartbeats(hold, &gate, &is_done));
        let watcher = lun.reservation.as_ref().map(|r| s.spawn(|| check_registration(r, &is_done)).thread().clone());
        let stop = StopThreads(&is_done, watcher.into_iter().chain([heartbeat.thread().clone()]).collect());
        let result = work(&gate);
        drop(stop);
        if let Ok(Some(hold)) = heartbeat.join()
            && let Err(e) = hold.release()
        {
            tracing::debug!(%e, "cannot release the volume; the next repair waits until this one has timed out");
        }
        result
    })
}

/// Stops the threads when dropped, even if `work` panics.
struct StopThreads<'a>(&'a AtomicBool, Vec<std::thread::Thread>);

impl Drop for StopThreads<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
        self.1.iter().for_each(std::thread::Thread::unpark);
    }
}

/// Registers over paths that appear later. They are needed when all paths that existed at the start have failed.
fn check_registration(reservation: &Reservation, is_done: &AtomicBool) {
    loop {
        std::thread::park_timeout(CHECK);
        if is_done.load(Ordering::Acquire) {
            return;
        }
        reservation.check();
    }
}

/// Writes the repair's heartbeat until the repair is done. Each heartbeat opens the gate for a limited time. `None`: the repair lost the
/// volume, and the gate is closed for good.
fn write_heartbeats<'a>(mut hold: RepairLock<'a>, gate: &LeaseGate, is_done: &AtomicBool) -> Option<RepairLock<'a>> {
    let mut last_success = Instant::now();
    loop {
        std::thread::park_timeout(Duration::from_millis(Times::USUAL.beat));
        if is_done.load(Ordering::Acquire) {
            return Some(hold);
        }
        match hold.beat() {
            Ok(until) => {
                gate.open_until(until);
                last_success = Instant::now();
            }
            Err(RepairLockError::Busy(who)) => {
                gate.close_forever(&format!("this repair was stopped for too long, and {who} has started another one"));
                return None;
            }
            Err(RepairLockError::Lun(e)) if last_success.elapsed() > LUN_TIMEOUT => {
                gate.close_forever(&e.to_string());
                return None;
            }
            Err(RepairLockError::Lun(_)) => {}
        }
    }
}

type Beats = Vec<(u16, Beat)>;

fn beats(disk: &dyn Disk) -> Result<Beats> {
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    slots::beats(disk, id, &sb)
}

/// Names of the hosts that did not unmount and were not fenced. Such a host may be suspended and continue later.
pub fn not_unmounted(disk: &dyn Disk) -> Result<Vec<String>> {
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    let beats = beats(disk)?;
    let record = slots::newest_record(disk, id, &sb)?;
    let slots = record.iter().flat_map(|r| r.slots.iter().enumerate());
    let taken = slots.filter(|(_, s)| matches!(s.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED));
    let name = |slot| beats.iter().find(|b| usize::from(b.0) == slot).map_or_else(|| format!("slot {slot}"), |b| untext(&b.1.name));
    Ok(taken.map(|(slot, _)| name(slot)).collect())
}

/// Fails if a host has the volume mounted.
pub fn require_unmounted(disk: &dyn Disk, lun: &str, (id, sb): (VolumeId, &Superblock)) -> Result<()> {
    if let Some(usage) = mounted(disk, id, sb)? {
        bail!("{lun} is {usage}; unmount it there first, or check it with -n");
    }
    Ok(())
}

/// The LUNs that a command takes over.
pub struct Target<'a> {
    /// Their name in messages.
    pub name: &'a str,
    /// Their addresses. Hosts are fenced only there: on a copy, another search could find a LUN of the original.
    pub specs: &'a [LunSpec],
    /// All are copies, so the members that they list have never written to them.
    pub is_copy: bool,
}

/// Steps 2 to 6 of the file header. When this returns, no host uses the volume. True if the repair mark was set before, by a repair that
/// did not finish.
pub fn mark_under_repair(disk: &dyn Disk, target: &Target<'_>, warn: &dyn Fn(&str), did: &mut dyn FnMut(Did)) -> Result<bool> {
    let lun = target.name;
    let fence_others = || fence_others_at(disk, lun, &|| Ok(target.specs.to_vec()));
    let (id, sb) = luna_label::superblock::read_superblock_to_write(disk)?;
    let level = slots::newest_record(disk, id, &sb)?.map_or(0, |r| r.settings.level);
    ensure!(
        level <= FEATURE_LEVEL,
        "{lun} uses feature level {level}, but this version of luna supports only up to {FEATURE_LEVEL}; repair it with a newer version"
    );
    let was_marked = luna_label::superblock::is_marked(disk)?;
    let first = beats(disk)?;
    require_unmounted(disk, lun, (id, &sb))?;
    let mut suspects = not_unmounted(disk)?;
    if slots::newest_record(disk, id, &sb)?.is_none() && !log::are_journals_clean(disk, id, &sb)? {
        suspects.push("the hosts of the lost membership log".into());
    }
    if !suspects.is_empty() && !target.is_copy {
        let hosts = suspects.join(", ");
        let ms = silence_ms(disk)?;
        warn(&format!("not unmounted by {hosts}; waiting {}.{} s until they can no longer write", ms / 1000, ms % 1000 / 100));
        if !stays_silent(disk, &first)? {
            bail!("{lun} is in use by one of these hosts: {hosts}; unmount it there first, or check it with -n");
        }
    }
    // an interrupted repair has no slot, so no record lists it: fence it here, or a write that its kernel still holds may replace the mark
    fence_others()?;
    mark::mark(disk, true, did)?;
    mark::fence_members(disk)?;
    fence_others()?;
    let mut seen = first;
    let mut waits = 0;
    loop {
        let now = beats(disk)?;
        if now == seen {
            break;
        }
        waits += 1;
        if waits > MAX_WAITS {
            if !was_marked {
                clear_mark(disk, did)?;
            }
            bail!("{lun}: hosts keep trying to mount it; stop them and try again");
        }
        warn("a host tried to mount the volume; waiting until it has stopped");
        seen = now;
        if stays_silent(disk, &seen)? {
            mark::fence_members(disk)?;
            fence_others()?;
        }
    }
    Ok(was_marked)
}

/// Evicts every host and returns when none of them can write any more. Call it before a volume in use is overwritten: a host that
/// continued would write its journal and its files into the new volume.
pub fn evict_all(disk: &dyn Disk, lun: &str) -> Result<()> {
    mark::mark(disk, true, &mut |_| {})?;
    let began = Instant::now();
    loop {
        // in each round: a member may write a record at the same moment and replace this one
        mark::evict(disk)?;
        if stays_silent(disk, &beats(disk)?)? {
            return fence_others(disk, lun);
        }
        if began.elapsed() > EVICTION {
            clear_mark(disk, &mut |_| {})?;
            let (id, sb) = luna_label::superblock::read_superblock(disk)?;
            bail!("{lun} is still in use by {}; stop luna there, and try again", slots::names(slots::live(disk, id, &sb)?));
        }
    }
}

/// Makes the LUN reject writes of other hosts, if it can: with reservations, those of all hosts that ever wrote to it; with `luna serve`,
/// those of the hosts that did not unmount the volume. Waiting for W is not enough: a host may be stopped just before it writes its
/// heartbeat, or its kernel may hold a write for longer.
pub fn fence_others(disk: &dyn Disk, lun: &str) -> Result<()> {
    fence_others_at(disk, lun, &|| Ok(luna_label::luns::find(&lun.parse()?, &[])?.specs.into_iter().flatten().collect()))
}

/// The same at this LUN only, even if others of its volume are missing.
pub fn fence_others_here(disk: &dyn Disk, lun: &str) -> Result<()> {
    fence_others_at(disk, lun, &|| Ok(vec![lun.parse()?]))
}

fn fence_others_at(disk: &dyn Disk, lun: &str, luns: &dyn Fn() -> Result<Vec<LunSpec>>) -> Result<()> {
    let fenced = |outcome| match outcome {
        FenceOutcome::MayStillRun(why) => bail!("{lun}: hosts that may still hold writes cannot be fenced: {why}; try again"),
        FenceOutcome::Fenced | FenceOutcome::CannotFence(_) => Ok(()),
    };
    fenced(disk.fence_others())?;
    // without a readable volume there are no names of hosts to reject
    let Ok((volume, sb)) = luna_label::superblock::read_superblock(disk) else { return Ok(()) };
    let record = slots::newest_record(disk, volume, &sb)?;
    let is_left = |s: &SlotState| s.state != SLOT_FREE && s.incarnation > 0;
    let left = (0..).zip(record.iter().flat_map(|r| &r.slots)).filter(|(_, s)| is_left(s)).map(|(slot, s)| (slot, s.incarnation));
    let mut hosts: Vec<_> = left.collect();
    if record.is_none() {
        // a LUN of several: the log may be on another one, but the heartbeats are on each
        hosts.extend(slots::beats(disk, volume, &sb)?.into_iter().map(|(slot, beat)| (slot, beat.incarnation)));
    }
    let luns = luns()?;
    let fence =
        |spec| hosts.iter().try_for_each(|(slot, incarnation)| fenced(client_fence(spec, &client_name(&volume, *slot), *incarnation)));
    luns.iter().try_for_each(fence)
}

/// The time W of this volume, in milliseconds. Uses the longer one of the lease in the settings and the longest lease in a heartbeat,
/// because a host may not have read the newest settings.
pub fn silence_ms(disk: &dyn Disk) -> Result<u64> {
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    let mut settings = slots::newest_record(disk, id, &sb)?.map_or_else(Settings::default, |r| r.settings);
    let longest = slots::beats(disk, id, &sb)?.iter().map(|(_, b)| b.lease_ms).max().unwrap_or(0);
    let own = luna_cluster::Timing::default().with(&settings).wait_ms();
    let announced = settings.set("lease", u64::from(longest));
    Ok(if announced { own.max(luna_cluster::Timing::default().with(&settings).wait_ms()) } else { own })
}

/// Whether the heartbeats stay equal to `expected` for the time W.
fn stays_silent(disk: &dyn Disk, expected: &Beats) -> Result<bool> {
    let began = Instant::now();
    let wait = Duration::from_millis(silence_ms(disk)?);
    while began.elapsed() < wait {
        std::thread::sleep(POLL);
        if beats(disk)? != *expected {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes the repair mark: hosts can mount the volume again.
pub fn clear_mark(disk: &dyn Disk, did: &mut dyn FnMut(Did)) -> Result<()> {
    Ok(mark::mark(disk, false, did)?)
}

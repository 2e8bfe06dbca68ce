//! Performs the steps of a freeze on this host.
//!
//! Every step that may wait has its own thread. One more thread supervises the freeze from [`Step::Reserve`] on, and only that one thaws.
//!
//! Invariant: the supervisor waits for no step, so this host thaws in time even if a step hangs on the LUN or on another host.

use super::error::FreezeError;
use super::membership::Membership;
use super::message::{self, Message, Terms};
use crate::state::MountState;
use crate::state::freeze::{Participation, Progress, Step};
use luna_format::Slot;
use luna_fs::FsError;
use luna_fs::mount::{Fs, HeldWrites};
use parking_lot::{Condvar, Mutex};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The time limit for [`Step::Flush`]. Writers do not wait yet, so it can be generous.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_mins(1);
/// A reservation ends after this time if the initiator has neither frozen nor thawed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(FLUSH_TIMEOUT.as_secs() + 20);
/// Writes in progress may use one part in this many of the time limit.
const DRAIN_SHARE_DIVISOR: u32 = 4;
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(20);
const SETTLE_INTERVAL: Duration = Duration::from_millis(1);
/// How long an unmount waits for the verdict of a freeze that this host has initiated.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a step has not succeeded.
enum StepError {
    /// The host has thawed meanwhile. The supervisor reports why.
    Thawed,
    Failed(FreezeError),
}

impl From<FreezeError> for StepError {
    fn from(reason: FreezeError) -> Self {
        Self::Failed(reason)
    }
}

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    match postcard::from_bytes(message) {
        Ok(Message::Request { terms, step }) => start_step(mount, from, terms, step),
        Ok(Message::Reply { id, step, result }) => message::record_reply(mount, from, id, step, result),
        // A later release may have more messages.
        Err(_) => {}
    }
}

/// Starts a step without blocking. The initiator gets the reply when it is done.
pub(super) fn start_step(mount: &Arc<MountState>, initiator: Slot, terms: Terms, step: Step) {
    let reply = move |mount: &MountState, result| message::reply(mount, initiator, terms.id, step, result);
    let in_background = |work: fn(&MountState, u64) -> Result<(), StepError>| {
        let thread_mount = Arc::clone(mount);
        spawn(mount, move || match work(&thread_mount, terms.id) {
            Ok(()) => reply(&thread_mount, Ok(())),
            Err(StepError::Failed(reason)) => reply(&thread_mount, Err(reason)),
            Err(StepError::Thawed) => {}
        })
    };
    let started = match step {
        Step::Probe => return reply(mount, usable_fs(mount).map(drop)),
        Step::Reserve => return reply(mount, reserve(mount, initiator, terms)),
        Step::Flush => in_background(|mount, _| flush(mount)),
        Step::Drain => in_background(drain),
        Step::Seal => in_background(seal),
        Step::Thaw => participation(mount, terms.id).map_err(|_| has_thawed(mount)).map(|part| {
            part.progress.lock().is_ending = true;
            part.thaw_requested.notify_all();
        }),
    };
    if started.is_err() {
        reply(mount, started);
    }
}

/// Delays an unmount until the thaw. Its writes would wait anyway, and a host that has left could not confirm that the freeze has held.
pub(crate) fn wait_before_unmount(mount: &MountState) {
    mount.freezes.is_unmounting.store(true, Ordering::SeqCst);
    mount.freezes.wait_until_inactive();
    let thawed_at = Instant::now();
    while !mount.freezes.replies.lock().is_empty() && thawed_at.elapsed() < VERDICT_TIMEOUT {
        std::thread::sleep(SUPERVISION_INTERVAL);
    }
}

fn spawn(mount: &MountState, work: impl FnOnce() + Send + 'static) -> Result<(), FreezeError> {
    let thread = luna_sys::threads::spawn("luna-freeze", work);
    thread.map(drop).map_err(|source| FreezeError::Thread { host: mount.options.name.clone(), source })
}

pub(super) fn usable_fs(mount: &MountState) -> Result<&Arc<Fs>, FreezeError> {
    let host = &mount.options.name;
    let fs = mount.fs().ok_or_else(|| FreezeError::Mounting { host: host.clone() })?;
    if mount.freezes.is_unmounting.load(Ordering::SeqCst) {
        return Err(FreezeError::Unmounting { host: host.clone() });
    }
    check_active(mount).map(|()| fs)
}

fn check_active(mount: &MountState) -> Result<(), FreezeError> {
    let is_active = mount.volume().is_some_and(|volume| volume.check_active().is_ok());
    if is_active { Ok(()) } else { Err(FreezeError::Withdrawn { host: mount.options.name.clone() }) }
}

fn has_thawed(mount: &MountState) -> FreezeError {
    FreezeError::ThawedEarly { host: mount.options.name.clone() }
}

fn flush_error(mount: &MountState, source: FsError) -> StepError {
    StepError::Failed(FreezeError::Flush { host: mount.options.name.clone(), source })
}

fn participation(mount: &MountState, id: u64) -> Result<Arc<Participation>, StepError> {
    mount.freezes.current.lock().clone().filter(|part| part.id == id).ok_or(StepError::Thawed)
}

/// Runs `change` unless the host is already thawing. It must not wait.
fn advance(part: &Participation, change: impl FnOnce(&mut Progress)) -> Result<(), StepError> {
    let mut progress = part.progress.lock();
    if progress.is_ending {
        return Err(StepError::Thawed);
    }
    change(&mut progress);
    Ok(())
}

fn reserve(mount: &Arc<MountState>, initiator: Slot, terms: Terms) -> Result<(), FreezeError> {
    let membership = Membership::since(mount, terms.view_epoch);
    let initiator_name = membership.members.iter().find(|host| host.slot == initiator).map_or_default(|host| host.name.clone());
    let had_link = mount.peers.is_up(initiator);
    let mut current = mount.freezes.current.lock();
    usable_fs(mount)?;
    if mount.restarts.is_running() {
        return Err(FreezeError::Restarting { host: mount.options.name.clone() });
    }
    if let Some(other) = &*current {
        return Err(FreezeError::AlreadyFrozen { initiator: other.initiator_name.clone() });
    }
    let part = Arc::new(Participation {
        id: terms.id,
        initiator_name,
        limit: Duration::from_millis(terms.limit_ms),
        progress: Mutex::default(),
        thaw_requested: Condvar::new(),
    });
    let supervisor =
        Supervisor { mount: Arc::clone(mount), part: Arc::clone(&part), initiator, had_link, membership, reserved_at: Instant::now() };
    spawn(mount, move || supervisor.run())?;
    *current = Some(part);
    Ok(())
}

fn flush(mount: &MountState) -> Result<(), StepError> {
    let fs = usable_fs(mount)?;
    // The block device of an attached image has a page cache of its own, which the kernel writes back at the last close.
    for (_, disk) in mount.disks.all().iter().filter(|(_, disk)| disk.device.may_be_open()) {
        if let Err(source) = File::open(disk.device.path()).and_then(|device| device.sync_data())
            && !disk.device.is_gone()
        {
            return Err(FreezeError::FlushDevice { host: mount.options.name.clone(), device: disk.device.path(), source }.into());
        }
    }
    // With less dirty metadata, writers wait for a shorter time later.
    fs.flush_caches().and_then(|()| fs.write_back_metadata()).map_err(|e| flush_error(mount, e))
}

fn drain(mount: &MountState, id: u64) -> Result<(), StepError> {
    let fs = usable_fs(mount)?;
    let part = participation(mount, id)?;
    advance(&part, |progress| {
        progress.frozen_at.get_or_insert_with(Instant::now);
        progress.writes.get_or_insert_with(|| fs.hold_writes());
    })?;
    fs.finish_writes(part.limit / DRAIN_SHARE_DIVISOR).map_err(|e| flush_error(mount, e))
}

fn seal(mount: &MountState, id: u64) -> Result<(), StepError> {
    let part = participation(mount, id)?;
    let (fs, data) = mount.fs().zip(mount.data.get()).ok_or(StepError::Thawed)?;
    advance(&part, |progress| progress.writes.iter().for_each(HeldWrites::stop_metadata))?;
    fs.write_back_metadata().map_err(|e| flush_error(mount, e))?;
    advance(&part, |progress| {
        progress.barrier.get_or_insert_with(|| data.block_writes());
    })?;
    // The barrier has outdated the direct mappings that are left, and the watcher revokes them.
    mount.disks.wake_watcher();
    while !(data.is_settled() && mount.migration.is_drained()) {
        advance(&part, |_| ())?;
        std::thread::sleep(SETTLE_INTERVAL);
    }
    fs.flush_lun().map_err(|e| flush_error(mount, e))
}

/// Thaws this host on request, or as soon as the freeze cannot succeed any more.
struct Supervisor {
    mount: Arc<MountState>,
    part: Arc<Participation>,
    initiator: Slot,
    /// Without a TCP connection, only its eviction or the time limit shows that the initiator has failed.
    had_link: bool,
    membership: Membership,
    reserved_at: Instant,
}

impl Supervisor {
    fn run(self) {
        let result = self.wait_for_end();
        let mut progress = self.part.progress.lock();
        progress.is_ending = true;
        let barrier = progress.barrier.take();
        let writes = progress.writes.take();
        let frozen_at = progress.frozen_at.take();
        drop(progress);
        drop(barrier);
        drop(writes);
        let failure = result.as_ref().err().map(FreezeError::to_string);
        self.end_participation(result);
        self.mount.disks.wake_watcher();
        if let Some(ms) = frozen_at.map(|at| at.elapsed().as_millis() as u64) {
            let by = &self.part.initiator_name;
            match failure {
                None => tracing::info!(ms, by, "thawed the volume"),
                Some(reason) => tracing::warn!(ms, by, reason, "thawed the volume before the freeze was over"),
            }
        }
    }

    /// Replies and forgets the freeze under one lock. If it were forgotten first, a request to thaw could get its "has thawed early" ahead of
    /// the real reason. If the reply came first, the initiator's next freeze could be refused. Sending does not block.
    fn end_participation(&self, result: Result<(), FreezeError>) {
        let mut current = self.mount.freezes.current.lock();
        message::reply(&self.mount, self.initiator, self.part.id, Step::Thaw, result);
        *current = None;
    }

    fn wait_for_end(&self) -> Result<(), FreezeError> {
        loop {
            let mut progress = self.part.progress.lock();
            self.part.thaw_requested.wait_while_for(&mut progress, |progress| !progress.is_ending, SUPERVISION_INTERVAL);
            let is_requested = progress.is_ending;
            let frozen_at = progress.frozen_at;
            drop(progress);
            check_active(&self.mount)?;
            self.check_time(frozen_at)?;
            // After the request, a host that has thawed sooner is free to unmount. The initiator has checked the log before it.
            if is_requested {
                return Ok(());
            }
            self.membership.check(&self.mount)?;
            if self.had_link && !self.mount.peers.is_up(self.initiator) {
                return Err(FreezeError::Disconnected {
                    host: self.mount.options.name.clone(),
                    initiator: self.part.initiator_name.clone(),
                });
            }
        }
    }

    fn check_time(&self, frozen_at: Option<Instant>) -> Result<(), FreezeError> {
        match frozen_at {
            Some(at) if at.elapsed() >= self.part.limit => Err(FreezeError::Expired { limit: self.part.limit }),
            Some(_) => Ok(()),
            None if self.reserved_at.elapsed() >= RESERVATION_TIMEOUT => Err(has_thawed(&self.mount)),
            None => usable_fs(&self.mount).map(drop),
        }
    }
}

//! Brings a mount to rest and saves its state. Each step returns a guard, so an error undoes all of them in reverse order.
//!
//! Invariant: while requests are paused, this thread waits for nothing without a time limit. What it waits for may need a queued request.

use super::error::RestartError;
use super::saved::{self, Rehearsal, Requirements, SavedMount};
use crate::cluster::host::{Host, RouterInput, now_ms};
use crate::cluster::router::Inheritance;
use crate::commands::control::Socket;
use crate::devices::descriptors::Descriptors;
use crate::disks::attached_disk::{AttachedDisk, saved::SavedDisk};
use crate::disks::placement::is_moving;
use crate::error::NodeError;
use crate::fencing::fencer::FenceCapability;
use crate::mount::MountedHost;
use crate::mount::threads::poll_within;
use crate::state::MountState;
use crate::state::health::{full_luns, silent_luns};
use crate::state::restarts::RestartRequest;
use luna_cluster::Input;
use luna_format::Block;
use luna_fs::fuse::FuseMount;
use luna_fs::metadata::lock_names::{self, Class};
use luna_fs::mount::Fs;
use luna_lun::span::{Span, WriteBarrier};
use luna_lun::{DataQueue, Disk, LunSpec, bad_blocks};
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The time limit for each step before the pause.
const MAX_PREPARATION: Duration = Duration::from_secs(10);
/// A successor sends a few dozen requests one after the other. On a slower LUN, the pause could exceed the 30 s timeout of a guest's disks.
const MAX_LATENCY: Duration = Duration::from_millis(400);
/// A busy mount is tried again for this long. Applications run for the delay in between.
const RETRY_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Ends this process, or returns why it cannot. It must not use the mount.
type Exit<'a> = &'a dyn Fn(&SavedMount, Descriptors) -> io::Result<!>;

/// Hands a mount over while another thread waits for its end.
pub struct Restarter {
    mount: Arc<MountState>,
    fuse: Weak<FuseMount>,
    control: Weak<Socket>,
}

/// The part of the state that is saved before the pause.
struct Prepared {
    disks: Vec<SavedDisk>,
    descriptors: Descriptors,
    limits: Limits,
}

/// The time limits of the steps that depend on the latency of the LUN.
#[derive(Clone, Copy)]
struct Limits {
    /// For a step before the pause.
    preparation: Duration,
    /// For a step that may depend on a queued request, and would then never end.
    drain: Duration,
    /// For a step that writes to the LUN during the pause.
    write_back: Duration,
}

impl Limits {
    fn new(latency: Duration) -> Self {
        Self {
            preparation: MAX_PREPARATION + 100 * latency,
            drain: Duration::from_millis(500) + 8 * latency,
            write_back: Duration::from_secs(2) + 12 * latency,
        }
    }
}

/// The heartbeats announce a restart while this exists.
struct Announcement<'a>(&'a Host);

impl<'a> Announcement<'a> {
    fn new(host: &'a Host) -> Self {
        host.post(RouterInput::Cluster(Input::AnnounceRestart(true)));
        Self(host)
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.0.post(RouterInput::Cluster(Input::AnnounceRestart(false)));
    }
}

impl MountedHost {
    /// Calls `listener` for each `luna restart`. It must not block.
    pub fn on_restart(&self, listener: impl Fn(RestartRequest) + Send + Sync + 'static) -> Restarter {
        let _ = self.mount.restarts.listener.set(Box::new(listener));
        Restarter { mount: Arc::clone(&self.mount), fuse: Arc::downgrade(&self.fuse), control: Arc::downgrade(&self.control.socket) }
    }
}

impl Restarter {
    /// Returns what the new executable must confirm, unless the mount is in no state for a restart.
    pub fn requirements(&self) -> Result<Requirements, RestartError> {
        let fs = self.mount.fs().ok_or(RestartError::Unmounted)?;
        let fuse = self.fuse.upgrade().ok_or(RestartError::Unmounted)?;
        retry_while_busy(|| self.check_health(fs, &fuse))?;
        let mount = Arc::clone(&self.mount);
        let volume = Arc::clone(&fs.volume);
        let repair = move || crate::luns::scrub::repair_journal_header(&mount, &volume);
        run_within("reading the journal header", self.limits()?.preparation, repair)?.map_err(NodeError::from)?;
        Ok(Requirements::new(self.mount.host.inspect(|core, _, _| core.settings().level), self.rehearsal()?))
    }

    /// Calls `exit` once the mount is at rest. Returns only if the restart is refused; the mount then continues.
    pub fn hand_over(&self, exit: Exit<'_>) -> Result<!, RestartError> {
        let limits = self.limits()?;
        let log = self.rehearse_rollback(limits)?;
        retry_while_busy(|| self.attempt(limits, &log, exit))
    }

    /// Measures the latency as the median of three reads, and refuses a LUN that is too slow.
    fn limits(&self) -> Result<Limits, RestartError> {
        let disk = self.mount.cluster_disk.span();
        let (slot, _) = *self.mount.member_id.get().ok_or(RestartError::Unmounted)?;
        let heartbeat = self.mount.context.layout.beat(slot);
        let measure = move |_| {
            let begun = Instant::now();
            bad_blocks::read_block(&*disk, heartbeat).ok().map(|_| begun.elapsed())
        };
        let times: Option<Vec<_>> = run_within("a request to the LUN", MAX_PREPARATION, move || (0..3).map(measure).collect())?;
        let mut times = times.ok_or(RestartError::Lun)?;
        times.sort();
        let latency = times[1];
        if latency > MAX_LATENCY { Err(RestartError::SlowLun(latency.as_millis())) } else { Ok(Limits::new(latency)) }
    }

    fn check_health(&self, fs: &Fs, fuse: &FuseMount) -> Result<(), RestartError> {
        let mount = &self.mount;
        fs.volume.check_active()?;
        if mount.is_leaving() || mount.departure.is_awaited() || !fuse.is_on_mount_point() {
            return Err(RestartError::Unmounted);
        }
        if !mount.host.gate().is_open() || !silent_luns(mount).is_empty() || !full_luns(mount).is_empty() {
            return Err(RestartError::Lun);
        }
        if let Some(host) = mount.host.inspect(|core, _, _| core.failed_hosts().pop().or_else(|| core.late_member())) {
            return Err(RestartError::OtherHost(host));
        }
        if mount.freezes.is_active() {
            return Err(RestartError::Frozen);
        }
        if mount.data.get().and_then(|data| data.map()).is_some_and(|map| is_moving(&map)) || !mount.migration.is_drained() {
            return Err(RestartError::Moving);
        }
        fuse.lock_waiter().map_or(Ok(()), |tid| Err(RestartError::LockWaiter(tid)))
    }

    /// Does as much as possible while applications still run.
    fn attempt(&self, limits: Limits, log: &[Block], exit: Exit<'_>) -> Result<!, RestartError> {
        let mount = &self.mount;
        let fs = mount.fs().ok_or(RestartError::Unmounted)?;
        let fuse = self.fuse.upgrade().ok_or(RestartError::Unmounted)?;
        let control = self.control.upgrade().ok_or(RestartError::Unmounted)?;
        self.check_health(fs, &fuse)?;
        let _layout = mount.layout_change.try_lock_for(MAX_PREPARATION).ok_or(RestartError::Busy("a change of the volume's LUNs"))?;
        let attached = mount.disks.all();
        let held = attached.iter().map(|(ino, disk)| disk.hold(*ino)).collect::<Result<Vec<_>, _>>()?;
        let are_claimed = || mount.luns.all().iter().filter_map(|lun| lun.lender.as_ref()).all(|lender| lender.reclaim());
        wait_for("the end of FUSE bypass", MAX_PREPARATION, || are_claimed().then_some(()))?;
        let mut descriptors = self.descriptors(&fuse, &control)?;
        saved::put_log(&mut descriptors, log)?;
        crate::reports::history::flush_rollbacks(mount);
        crate::reports::deletions::flush(mount);
        let volume = Arc::clone(&fs.volume);
        run_within("writing back metadata and discards", limits.preparation, move || volume.checkpoint())??;
        let _commands = wait_for("another luna command on this host", MAX_PREPARATION, || control.pause_if_idle())?;
        let is_saved = |(ino, disk): &(_, Arc<AttachedDisk>)| {
            held.iter().any(|held| held.saved.ino == *ino && held.saved.lock_owner == disk.write_lock.owner())
        };
        if !mount.disks.all().iter().all(is_saved) {
            return Err(RestartError::Busy("attaching an image"));
        }
        let _announcement = Announcement::new(&mount.host);
        wait_for("a heartbeat or a change of members", limits.write_back, || mount.host.hand_over(drop))?;
        self.check_health(fs, &fuse)?;
        let disks = held.iter().map(|disk| disk.saved.clone()).collect();
        self.pause_and_exit(fs, &fuse, Prepared { disks, descriptors, limits }, exit)
    }

    fn rehearsal(&self) -> Result<Rehearsal, RestartError> {
        let (slot, _) = *self.mount.member_id.get().ok_or(RestartError::Unmounted)?;
        Ok(Rehearsal { addresses: self.mount.luns.save().into_iter().map(|lun| lun.address).collect(), volume: self.mount.volume_id, slot })
    }

    /// Returns the blocks of the membership log.
    fn rehearse_rollback(&self, limits: Limits) -> Result<Vec<Block>, RestartError> {
        let member_id = *self.mount.member_id.get().ok_or(RestartError::Unmounted)?;
        let held = Arc::clone(&self.mount.luns);
        let rehearsal = self.rehearsal()?;
        Ok(run_within("opening the LUNs again", limits.preparation, move || held.check_targets(member_id).and_then(|()| rehearsal.run()))??)
    }

    fn descriptors(&self, fuse: &FuseMount, control: &Socket) -> io::Result<Descriptors> {
        let mut descriptors = Descriptors::default();
        descriptors.put(saved::FUSE, fuse.connection()?);
        descriptors.put(saved::CONTROL, control.listener.try_clone()?);
        descriptors.put(saved::PEERS, self.mount.peers.listener.lock().as_ref().ok_or(io::ErrorKind::NotConnected)?.try_clone()?);
        if self.mount.luns.all().iter().any(|lun| !matches!(lun.spec, LunSpec::Path(_))) {
            descriptors.put(saved::WRITE_MARK, memfd_create("luna-write-mark", MemfdFlags::CLOEXEC)?);
        }
        Ok(descriptors)
    }

    fn pause_and_exit(&self, fs: &Arc<Fs>, fuse: &FuseMount, prepared: Prepared, exit: Exit<'_>) -> Result<!, RestartError> {
        let mount = &self.mount;
        let Prepared { disks, mut descriptors, limits } = prepared;
        let paused_at_ms = now_ms();
        let mut paused = fuse.pause(fs)?;
        wait_for("a request of an application", limits.drain, || paused.is_drained().then_some(()))?;
        if fs.snapshots().has_incomplete_group() {
            return Err(RestartError::Busy("a group snapshot"));
        }
        let writes = fs.hold_writes();
        let thread_fs = Arc::clone(fs);
        run_within("writing buffered data", limits.write_back, move || thread_fs.write_buffers())??;
        writes.stop_metadata();
        let thread_fs = Arc::clone(fs);
        run_within("writing back metadata", limits.write_back, move || thread_fs.empty_journal())??;
        let _data_barrier = stop_writes(mount.data.get().ok_or(RestartError::Unmounted)?, limits.drain)?;
        let mut saved = SavedMount {
            paused_at_ms,
            volume: mount.volume_id,
            nonce: mount.context.nonce,
            is_fenced_by_storage: matches!(mount.fencer.capability.get(), Some(FenceCapability::Reservation | FenceCapability::Target)),
            luns: mount.luns.pass_on(&mut descriptors)?,
            named_lun: mount.options.lun.to_string(),
            more_luns: mount.options.more_luns.iter().map(LunSpec::to_string).collect(),
            device_owner: mount.disks.owner(),
            disks,
            session: paused.save(limits.drain).ok_or(RestartError::Busy("dropping cached pages for another host"))?,
            fs: fs.save().ok_or(RestartError::Busy("a change of metadata"))?,
            router: Inheritance::default(),
        };
        wait_for("a heartbeat or a change of members", limits.write_back, || {
            mount.host.hand_over(|inheritance| {
                let _mail_barrier = stop_writes(&mount.cluster_disk.span(), limits.drain)?;
                saved.router = inheritance;
                drop_needless_locks(&mut saved);
                saved::feed_watchdog(&descriptors)?;
                exit(&saved, std::mem::take(&mut descriptors)).map_err(Into::into)
            })
        })?
    }
}

/// Keeps the locks that protect open files and the kernel's caches, and the ranges that a successor will release one day.
fn drop_needless_locks(saved: &mut SavedMount) {
    let of_disks = saved.disks.iter().filter_map(|disk| Some((disk.ino, disk.lock_owner?)));
    let owners: BTreeSet<_> = saved.session.lock_owners().chain(of_disks).map(|(ino, owner)| (lock_names::posix(ino), owner)).collect();
    let carried = &mut saved.router.locks;
    carried.locks.retain(|lock| matches!(lock_names::split(&lock.name), Some((Class::Inode | Class::Open, _))));
    carried.ranges.retain(|(name, range)| owners.contains(&(*name, range.owner.id)));
}

/// Afterwards, no write through this span is in flight or can take effect later.
fn stop_writes(span: &Arc<Span>, limit: Duration) -> Result<WriteBarrier, RestartError> {
    let barrier = span.block_writes();
    let is_idle = || span.is_settled() && Disk::is_drained(&**span) && DataQueue::is_drained(&**span);
    wait_for("a request to the LUN", limit, || is_idle().then_some(()))?;
    Ok(barrier)
}

fn retry_while_busy<T>(attempt: impl Fn() -> Result<T, RestartError>) -> Result<T, RestartError> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(error @ (RestartError::Busy(_) | RestartError::OtherHost(_))) if begun.elapsed() < RETRY_TIME => {
                tracing::info!(%error, "the restart is delayed");
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

fn wait_for<T>(what: &'static str, limit: Duration, result: impl FnMut() -> Option<T>) -> Result<T, RestartError> {
    poll_within(limit, result).ok_or(RestartError::Busy(what))
}

fn run_within<T: Send + 'static>(
    what: &'static str,
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RestartError> {
    luna_sys::threads::finish_within("luna-pause", limit, work)?.ok_or(RestartError::Busy(what))
}

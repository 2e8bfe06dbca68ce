//! The life of a mount on a simulated host: it mounts, writes back in the background, withdraws or unmounts.

use super::report::{Feature, JobReport};
use super::runtime::SimRuntime;
use super::sim_disk::Queue;
use super::work::Maintenance;
use super::{VOLUME, mutant};
use crate::world::World;
use crate::world::event::{Fallible, HostEvent};
use luna_cluster::Input;
use luna_dlm::{LockCache, PosixClient};
use luna_format::Ino;
use luna_fs::volume::ImageEvent;
use luna_fs::{Cluster, Fs, FsError, Volume, VolumeConfig};
use luna_journal::Journal;
use luna_lun::{DataQueue, Disk, InlineQueue};
use luna_node::cluster::router::RouterInput;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval of the background write-back, in ms.
const ROUND: u64 = 200;
/// One of this many background rounds also frees orphans, if guests make versions.
const SWEEP_EACH: u64 = 10;
/// Short enough for some retained images to expire during a run.
const RETENTION: Duration = Duration::from_secs(4);

impl World {
    /// The host has joined. Mounts the volume, on a stack.
    pub(crate) fn fs_serve(&mut self, i: usize) -> Fallible {
        let Some((slot, incarnation)) = self.hosts[i].identity() else { return Ok(()) };
        let epoch = self.hosts[i].process.as_ref().map_or(0, |p| p.router.cluster().epoch());
        let Some(sb) = self.fs.as_ref().map(|f| f.sb) else { return Ok(()) };
        let broken = self.setup.broken;
        let retains = self.setup.maintenance;
        self.fs.iter().for_each(|files| files.medium.lock().loses_copies = self.setup.maintenance);
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let runtime = Arc::clone(&s.runtime);
        let locks = LockCache::with_threads(Arc::clone(&runtime) as _, Arc::clone(&runtime) as _);
        s.locks = Some(Arc::clone(&locks));
        // From now on, messages for the lock cache reach it.
        self.input(i, RouterInput::Serving)?;
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let mut disk: Arc<dyn Disk> = Arc::clone(&s.disk) as _;
        let mut overlapping =
            s.disk.overlaps().then(|| Arc::new(Queue { disk: Arc::clone(&s.disk), runtime: Arc::clone(&runtime) }) as Arc<dyn DataQueue>);
        if let Some(span) = self.fs_span(i) {
            (disk, overlapping) = (Arc::clone(&span) as _, Some(span as _));
        }
        let mount = move || {
            let opened = Journal::open(Arc::clone(&disk), VOLUME, sb.journal_region(slot), slot, incarnation);
            let journal = match opened {
                Ok(j) => j,
                Err(e) => return runtime.report(JobReport::Failed(format!("mount: {e}"))),
            };
            let queue: Arc<dyn DataQueue> = match overlapping {
                Some(queue) => queue,
                None => Arc::new(InlineQueue::new(Arc::clone(&disk))),
            };
            let parts = VolumeConfig {
                sb,
                id: VOLUME,
                slot,
                epoch,
                disk,
                queue,
                journal,
                locks: Arc::clone(&locks),
                cluster: Arc::clone(&runtime) as _,
                discard: true,
            };
            let volume = Volume::with_runtime(parts, Arc::clone(&runtime) as _);
            if retains {
                runtime.has_timeouts.store(true, Ordering::Relaxed);
                volume.retention().configure(RETENTION, "host");
                volume.set_min_image_bytes(luna_format::BLOCK_U64);
            }
            let (reaper, vol) = (Arc::downgrade(&runtime), Arc::downgrade(&volume));
            let wake = move |ino| {
                let (Some(m), Some(vol)) = (reaper.upgrade(), vol.upgrade()) else { return };
                if !m.leaving.load(Ordering::Relaxed) {
                    m.jobs.lock().push(Box::new(move || reap(&vol, ino)));
                }
            };
            let posix = PosixClient::with_threads(slot, Arc::clone(&runtime) as _, Arc::clone(&runtime) as _);
            let fs = Fs::new(Arc::clone(&volume), posix, Arc::new(wake));
            if epoch.is_multiple_of(3) {
                fs.use_tiny_caches();
            }
            // The searches for the other disabled rules keep their seeds.
            if broken.map_or(epoch.is_multiple_of(2), |broken| broken == crate::Broken::TrustsTheEarlyWriteBack) {
                volume.use_tiny_write_backs();
            }
            locks.set_hooks(mutant::hooks(fs.hooks(), &fs, &runtime, broken));
            if let Some(rule) = broken.and_then(mutant::version_rule) {
                fs.disable_rule(rule);
            }
            luna_fs::volume::refresh_hints(&volume);
            *runtime.mounted.lock() = Arc::downgrade(&fs);
            runtime.report(JobReport::Mounted(fs));
            let _ = luna_fs::volume::reaper::sweep(&volume, slot);
        };
        self.fs_begin(i, Box::new(mount))
    }

    pub(crate) fn fs_mounted(&mut self, i: usize, fs: Arc<Fs>) -> Fallible {
        if let Some(s) = self.host_fs(i) {
            s.fs = Some(fs);
        }
        self.later(ROUND, i, HostEvent::FsRound);
        self.later(1, i, HostEvent::FsGuest);
        let Some(f) = &mut self.fs else { return Ok(()) };
        let root = f.sb.root_ino;
        if f.full == (true, false) {
            f.full.1 = true;
            let Some(guest) = self.fs_guest_context(i) else { return Ok(()) };
            let refills = self.setup.maintenance;
            if let Some(s) = self.host_fs(i) {
                s.begin_guest(Box::new(move || {
                    guest.fill(root);
                    if refills {
                        guest.maintain(&Maintenance::Refill { root });
                    }
                }));
            }
        }
        Ok(())
    }

    /// Runs the background write-back of host `i`, and starts the timer for the next run.
    pub(crate) fn fs_round(&mut self, i: usize) -> Fallible {
        self.later(ROUND, i, HostEvent::FsRound);
        let ms = self.now;
        // A deleted snapshot can be freed when its last but one successor is gone.
        let sweeps = (self.setup.versions || self.setup.attach) && (ms / ROUND).is_multiple_of(SWEEP_EACH);
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let (Some(fs), rounds, runtime) = (s.fs.clone(), Arc::clone(&s.rounds), Arc::clone(&s.runtime)) else { return Ok(()) };
        if runtime.leaving.load(Ordering::Relaxed) || runtime.skips_rounds.load(Ordering::Relaxed) {
            return Ok(());
        }
        let job = move || {
            // Only one run at a time.
            let Some(mut r) = rounds.try_lock() else { return };
            // Intervals are five times shorter than on a real mount.
            if let Err(e) = fs.round(&mut r, Duration::from_millis(ms * 5)) {
                runtime.report(JobReport::Failed(format!("background round: {e}")));
            }
            drop(r);
            for event in fs.volume.take_image_events(false) {
                if matches!(event, ImageEvent::FreedEarly { .. }) {
                    runtime.report(JobReport::Used(Feature::EarlyPurge));
                }
            }
            if sweeps {
                let _ = luna_fs::volume::reaper::sweep(&fs.volume, fs.volume.slot);
            }
        };
        self.fs_begin(i, Box::new(job))
    }

    /// The volume has withdrawn host `i`. As on a real host, the membership core then ends, so that the others recover it.
    pub(crate) fn fs_withdrawn(&mut self, i: usize, who: crate::check::HostId, why: String) -> Fallible {
        let has_reason = self.host_fs(i).is_some_and(|s| s.disk.has_lost_writes.load(Ordering::Relaxed));
        if !has_reason {
            return self.fs_failed(i, who, &why);
        }
        if let Some(f) = &mut self.fs {
            f.stats.withdrawals += 1;
        }
        self.input(i, RouterInput::Cluster(Input::Withdraw { reason: why }))
    }

    /// A guest or the lock cache got an error. Without a reason for it, this is a violation.
    pub(crate) fn fs_failed(&mut self, i: usize, who: crate::check::HostId, why: &str) -> Fallible {
        let member = self.check.members.is_member(who);
        let withdrawn = self.hosts[i].process.as_ref().is_none_or(|p| p.withdrawn);
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let shut = s.disk.closed.load(Ordering::Relaxed) || s.disk.has_lost_writes.load(Ordering::Relaxed);
        let refused = self.fs.as_ref().is_some_and(|f| f.medium.lock().rejects(Some(who)));
        if shut || refused || !member || withdrawn {
            return Ok(());
        }
        Err(format!("files: host {i} {who:?} failed without a reason: {why}"))
    }

    /// The host has withdrawn: no more requests to the LUN, and all waits end.
    pub(crate) fn fs_withdraw(&mut self, i: usize, why: &str) {
        let Some(s) = self.host_fs(i) else { return };
        s.disk.closed.store(true, Ordering::Relaxed);
        s.poked = true;
        match (&s.fs, &s.locks) {
            (Some(fs), _) => fs.volume.withdraw(why),
            (None, Some(locks)) => locks.withdraw(),
            _ => {}
        }
    }

    /// Unmounts: writes back everything, closes the journal, then asks for the LEAVE record.
    pub(crate) fn fs_leave(&mut self, i: usize) -> Fallible {
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let runtime = Arc::clone(&s.runtime);
        runtime.leaving.store(true, Ordering::Relaxed);
        let job = move || {
            // As on a real host, all programs and background tasks end before the unmount.
            luna_dlm::Threads::wait(&*runtime, &|| runtime.stacks.load(Ordering::Relaxed) <= 1);
            let fs = runtime.mounted.lock().upgrade();
            let clean = fs.is_none_or(|fs| {
                let ended = fs.shutdown().and_then(|()| fs.volume.checkpoint());
                let closed = ended.and_then(|()| fs.volume.journal.close().map_err(|e| FsError::Withdrawn(e.to_string())));
                closed.map_err(|e| runtime.report(JobReport::Failed(format!("unmount: {e}")))).is_ok()
            });
            if clean {
                runtime.report(JobReport::Input(Box::new(RouterInput::Cluster(Input::JournalClean))));
            }
        };
        self.fs_begin(i, Box::new(job))
    }
}

/// Frees an orphan, if it is not open on any host.
fn reap(vol: &Volume, ino: u64) {
    // After an error, the next sweep tries again.
    let _ = luna_fs::volume::reaper::reap(vol, ino);
}

impl Cluster for SimRuntime {
    fn report_at_writer(&self, _image: Ino, _file: Ino, _name: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn is_degraded(&self) -> bool {
        false
    }

    fn awaits_lease(&self) -> bool {
        false
    }

    fn newest_failure(&self) -> u64 {
        0
    }

    fn writer_epochs(&self) -> luna_fs::volume::WriterEpochs {
        self.published.lock().writer_epochs
    }

    fn has_remote_writer(&self, _ino: Ino) -> bool {
        false
    }

    fn may_have_idle_attachments(&self) -> bool {
        false
    }

    fn detach_idle(&self, _ino: Ino) {}

    fn on_withdraw(&self, reason: &str) {
        self.report(JobReport::Withdrawn(reason.to_owned()));
    }
}

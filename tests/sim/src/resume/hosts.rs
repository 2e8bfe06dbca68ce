//! Does for each host what its supervisor does: keeps the mirror, and starts a new daemon that reclaims the open files.
//!
//! Invariant: only the mirror and the footprint pass from one daemon to the next.

use super::finding::{Kind, Verdict};
use super::options::Options;
use crate::files::host_fs::HostFs;
use crate::files::revert::LunSnapshot;
use crate::files::runtime::SimRuntime;
use crate::files::state::Files;
use crate::world::World;
use crate::world::event::WorldEvent;
use luna_cluster::{Footprint, Input};
use luna_format::Block;
use luna_format::cluster::{FEATURE_LEVEL, RESUME_KEY};
use luna_fs::file::{Mirror, MirrorCapacity};
use luna_fs::mount::{ReclaimError, Reclaimed, Rounds};
use luna_fs::{Fs, FsError};
use luna_node::cluster::router::RouterInput;
use parking_lot::Mutex;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A few writes fill this ring.
const CAPACITY: MirrorCapacity = MirrorCapacity { ring_entries: 16, table_entries: 64, note_bytes: 0 };
const MAX_WAIT_MS: u64 = 120_000;
const MAX_STARTS: u32 = 3;
const FOREVER_MS: u64 = u64::MAX / 2;

/// Why a daemon that is still running gets evicted.
#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// It gets no processor time.
    Hang,
    /// All its paths to the LUN are down.
    NoPaths,
}

/// What has become of a new daemon.
#[derive(Debug)]
pub enum Return {
    /// It serves requests.
    Resumed(Reclaimed),
    /// It has found the LUN reverted, and has ended the mount.
    Refused,
    /// It has crashed before its commit.
    Crashed {
        /// It was still reclaiming the files.
        was_reclaiming: bool,
    },
}

struct Supervisor {
    memory: File,
    /// Belongs to the last daemon that has used the mirror, and has its footprint.
    runtime: Arc<SimRuntime>,
    is_serving: bool,
}

/// The hosts of a run. Nothing happens to them unless a method of this type causes it.
pub struct Hosts<'a> {
    pub(super) world: &'a mut World,
    options: Options,
    has_small_sectors: bool,
    supervisors: Vec<Supervisor>,
}

fn host_fs(world: &World, host: usize) -> Option<&HostFs> {
    world.hosts[host].process.as_ref()?.host_fs.as_ref()
}

fn is_member(world: &World, host: usize) -> bool {
    world.hosts[host].identity().is_some_and(|identity| world.check.members.is_member(identity))
}

impl<'a> Hosts<'a> {
    pub(super) fn mount(world: &'a mut World, options: Options) -> Verdict<Self> {
        // This keeps the world from starting daemons by itself.
        world.ending = true;
        let mut hosts = Self { has_small_sectors: world.rng.bool(), world, options, supervisors: Vec::new() };
        hosts.files().guests = false;
        hosts.files().full = (false, false);
        for host in 0..hosts.world.hosts.len() {
            let runtime = hosts.start_daemon(host)?;
            hosts.supervisors.push(Supervisor { memory: Mirror::create_with(CAPACITY).expect("memory"), runtime, is_serving: true });
            hosts.fs(host).use_mirror(hosts.open_mirror(host));
        }
        hosts.world.input(0, RouterInput::Cluster(Input::Set { key: "level", value: FEATURE_LEVEL }))?;
        hosts.await_cores("the feature level is not raised", |core| core.settings().level == FEATURE_LEVEL)?;
        hosts.world.input(0, RouterInput::Cluster(Input::Set { key: RESUME_KEY, value: 1 }))?;
        hosts.await_cores("the volume gets no writer epochs", |core| core.writer_epoch().is_some())?;
        Ok(hosts)
    }

    fn files(&mut self) -> &mut Files {
        self.world.fs.as_mut().expect("a simulation of files")
    }

    fn open_mirror(&self, host: usize) -> Arc<Mirror> {
        Arc::new(Mirror::open_with(&self.supervisors[host].memory, CAPACITY).expect("a mirror"))
    }

    /// The file system of a host that has a daemon. Calls that may wait need [`Self::run`].
    pub fn fs(&self, host: usize) -> Arc<Fs> {
        host_fs(self.world, host).and_then(|daemon| daemon.fs.clone()).expect("the host has mounted the volume")
    }

    pub(super) fn is_down(&self, host: usize) -> bool {
        !self.supervisors[host].is_serving
    }

    pub(super) fn serving(&self) -> Vec<usize> {
        (0..self.supervisors.len()).filter(|host| !self.is_down(*host)).collect()
    }

    /// Lets time pass.
    pub fn wait(&mut self, ms: u64) -> Verdict {
        Ok(self.world.run_until(self.world.now + ms)?)
    }

    fn wait_until(&mut self, complaint: &str, is_done: impl Fn(&World) -> bool) -> Verdict {
        let deadline = self.world.now + MAX_WAIT_MS;
        while !is_done(self.world) && self.world.now < deadline {
            self.wait(1)?;
        }
        Ok(self.world.require(0, complaint, is_done)?)
    }

    fn await_cores(&mut self, complaint: &str, is_ready: impl Fn(&luna_cluster::Core) -> bool) -> Verdict {
        self.wait_until(complaint, |world| {
            world.hosts.iter().flat_map(|host| &host.process).all(|daemon| is_ready(daemon.router.cluster()))
        })
    }

    /// Runs `work` in the daemon of a host. `None` if that crashes or is evicted first.
    pub(super) fn attempt<T: Send + 'static>(
        &mut self,
        host: usize,
        work: impl FnOnce(&Arc<Fs>) -> T + Send + 'static,
    ) -> Verdict<Option<T>> {
        let fs = self.fs(host);
        let result = Arc::new(Mutex::new(None));
        let theirs = Arc::clone(&result);
        self.world.fs_begin(host, Box::new(move || *theirs.lock() = Some(work(&fs))))?;
        self.wait_until("a request gets no reply", |world| result.lock().is_some() || !is_member(world, host))?;
        Ok(result.lock().take())
    }

    /// Runs `work` in the daemon of a host, where it must succeed.
    pub fn run<T: Send + 'static>(
        &mut self,
        host: usize,
        work: impl FnOnce(&Arc<Fs>) -> Result<T, FsError> + Send + 'static,
    ) -> Verdict<T> {
        match self.attempt(host, work)? {
            Some(result) => Ok(result?),
            None => Kind::Cluster.found(format!("host {host} has failed without a fault")),
        }
    }

    /// A late heartbeat of the previous daemon can make a join fail, so this tries again as the supervisor does.
    fn start_daemon(&mut self, host: usize) -> Verdict<Arc<SimRuntime>> {
        for _ in 0..MAX_STARTS {
            self.world.start(host)?;
            let daemon = host_fs(self.world, host).expect("it has just started");
            daemon.disk.has_small_sectors.store(self.has_small_sectors, Relaxed);
            daemon.runtime.skips_rounds.store(!self.options.has_background_writeback, Relaxed);
            self.wait_until("a new daemon does not mount", |world| host_fs(world, host).is_none_or(|daemon| daemon.fs.is_some()))?;
            if let Some(daemon) = host_fs(self.world, host) {
                self.options.mutant.into_iter().for_each(|rule| self.fs(host).disable_rule(rule));
                return Ok(Arc::clone(&daemon.runtime));
            }
        }
        Kind::Cluster.found(format!("host {host} cannot join"))
    }

    /// The daemon will crash in the middle of a request to the LUN, after this many others.
    pub(super) fn doom(&self, host: usize, lun_requests: u64) {
        host_fs(self.world, host).expect("a running daemon").disk.die_in.store(lun_requests, Relaxed);
    }

    /// The LUN answers the next `count` writes of this host with a medium error.
    pub fn fail_next_writes(&self, host: usize, count: u64) {
        host_fs(self.world, host).expect("a running daemon").disk.writes_to_fail.store(count, Relaxed);
    }

    /// Kills the daemon of a host.
    pub fn kill(&mut self, host: usize) {
        self.supervisors[host].is_serving = false;
        self.world.kill(host);
    }

    /// The outage lasts until [`Self::replace_daemon`]. Another host must be there to evict this one.
    pub(super) fn begin_outage(&mut self, host: usize, outage: Outage) {
        self.world.log_event(format!("host {host}: {outage:?}"));
        self.supervisors[host].is_serving = false;
        match outage {
            Outage::Hang => self.world.hosts[host].stopped_until = FOREVER_MS,
            Outage::NoPaths => {
                self.world.hosts[host].away_until = FOREVER_MS;
                self.world.fs_cut_off(host, FOREVER_MS);
            }
        }
    }

    /// An evicted daemon goes on until it learns of its eviction, and exits.
    fn end_outage(&mut self, host: usize) -> Verdict {
        self.world.hosts[host].stopped_until = 0;
        self.world.hosts[host].away_until = 0;
        self.world.fs_end_faults(host);
        self.world.at(0, WorldEvent::Wake { host });
        self.wait_until("an evicted daemon does not exit", |world| world.hosts[host].process.is_none())
    }

    /// Holds back or allows the fencing of failed hosts, and with it their recovery.
    pub fn delay_fencing(&mut self, is_delayed: bool) {
        self.files().exact = true;
        self.files().refuses_until = if is_delayed { FOREVER_MS } else { 0 };
    }

    /// From now on, the file system of this host gets the locks of failed hosts without hearing of their recovery.
    pub fn hide_recoveries_from(&self, host: usize) {
        self.supervisors[host].runtime.published.lock().misses_recoveries = true;
    }

    /// Waits until all hosts that serve know that the others were evicted.
    pub fn await_eviction(&mut self) -> Verdict {
        self.await_views(&self.serving(), |_| true)
    }

    /// Waits until they know that the others were recovered.
    pub fn await_recovery(&mut self) -> Verdict {
        self.await_views(&self.serving(), |view| view.dead.is_empty())
    }

    fn await_views(&mut self, members: &[usize], is_ready: fn(&luna_cluster::View) -> bool) -> Verdict {
        self.wait_until("a failed host is not dealt with", |world| {
            let view = |host: usize| world.hosts[host].process.as_ref()?.router.view();
            members.iter().all(|host| view(*host).is_some_and(|view| view.members.len() == members.len() && is_ready(view)))
        })
    }

    fn read_log(&self) -> Vec<Block> {
        let layout = &self.world.layout;
        let medium = self.world.lun.medium.lock();
        (layout.log_start..layout.log_start + layout.log_blocks).map(|block| medium.block(block)).collect()
    }

    fn footprint(&self, host: usize) -> Footprint {
        self.supervisors[host].runtime.published.lock().footprint.expect("the daemon was a member")
    }

    fn has_footprint_on_lun(&self, host: usize) -> bool {
        let footprint = self.footprint(host);
        let layout = &self.world.layout;
        let heartbeat = self.world.lun.medium.lock().block(layout.beat(footprint.slot));
        let lacks_record = self.options.checks_log && footprint.check_log(layout, &self.read_log()).is_err();
        let lacks_heartbeat = self.options.checks_heartbeat && footprint.check_heartbeat(layout, &heartbeat, 0).is_err();
        !lacks_record && !lacks_heartbeat
    }

    /// Where the journal of the last daemon ends according to the record of its recovery.
    pub fn recorded_journal_end(&self, host: usize) -> Option<u64> {
        self.footprint(host).replayed_journal_end(&self.world.layout, &self.read_log())
    }

    /// Where the journal in the slot of the last daemon ends now.
    pub fn present_journal_end(&mut self, host: usize) -> u64 {
        let slot = self.footprint(host).slot;
        let volume = self.world.layout.volume;
        let files = self.files();
        luna_journal::end_sequence(&*files.whole_disk(), volume, files.sb.journal_region(slot), files.sb.homes(), slot).expect("a journal")
    }

    /// Starts a new daemon. With `lun_requests`, it crashes after so many of them, or else just before its commit.
    pub fn replace_daemon(&mut self, host: usize, lun_requests: Option<u64>) -> Verdict<Return> {
        self.end_outage(host)?;
        if !self.has_footprint_on_lun(host) {
            return Ok(Return::Refused);
        }
        let runtime = self.start_daemon(host)?;
        self.await_views(&[self.serving(), vec![host]].concat(), |view| view.dead.is_empty())?;
        // On real hosts, a mount takes longer than the background round in which the mirrors of the others follow the writer epoch.
        for other in self.serving() {
            self.run(other, |fs| fs.round(&mut Rounds::default(), Duration::ZERO))?;
        }
        let journal_end = self.recorded_journal_end(host).unwrap_or_else(|| self.present_journal_end(host));
        let mirror = self.open_mirror(host);
        let theirs = Arc::clone(&mirror);
        lun_requests.into_iter().for_each(|count| self.doom(host, count));
        let result = self.attempt(host, move |fs| fs.reclaim(&theirs, journal_end))?;
        self.world.log_event(format!("host {host} reclaims its files: {result:?}"));
        let outcome = match result {
            Some(Err(ReclaimError::JournalTooShort)) => Return::Refused,
            _ if lun_requests.is_some() => Return::Crashed { was_reclaiming: result.is_none() },
            Some(Ok(reclaimed)) => {
                reclaimed.commit(&mirror);
                self.fs(host).use_mirror(mirror);
                self.supervisors[host].runtime = runtime;
                self.supervisors[host].is_serving = true;
                return Ok(Return::Resumed(reclaimed));
            }
            _ => return Kind::Cluster.found(format!("the new daemon of host {host} has failed without a fault")),
        };
        self.kill(host);
        self.await_recovery().map(|()| outcome)
    }

    /// Takes a snapshot of the LUN on the array.
    pub fn snapshot_lun(&self) -> LunSnapshot {
        self.world.snapshot_lun()
    }

    /// Kills all daemons, and reverts the LUN once their last writes have landed.
    pub(super) fn revert_lun(&mut self, snapshot: LunSnapshot) -> Verdict {
        (0..self.supervisors.len()).for_each(|host| self.kill(host));
        self.wait(self.world.timing.request_ms)?;
        self.world.revert_lun(snapshot);
        Ok(())
    }

    /// Unmounts the volume everywhere, and runs fsck.
    pub(super) fn unmount_and_check(&mut self) -> Verdict {
        for host in self.serving() {
            self.world.leave_cluster(host)?;
            self.wait_until("a host does not unmount", |world| world.hosts[host].process.is_none())?;
        }
        Ok(self.world.fs_check()?)
    }
}

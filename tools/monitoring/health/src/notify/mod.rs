//! `luna notify --serve`: tells the administrator when the verdict of `luna status` changes.
//!
//! Each mount point has a thread that looks at it four times in each delay. `ledger` decides when a message is due, and `roster` which host
//! sends those about the cluster. A message stays in a local outbox until its program has accepted it.
//!
//! Invariant: no look waits for the volume for more than a few seconds, so a host that has lost it still reports that.

mod delivery;
mod ledger;
mod roster;
mod wording;

use crate::assessment::Assessment;
use crate::replication::query::Readings;
use crate::replication::reader_lock::{self, TIME_LIMIT};
use crate::settings::{LOCAL_DIRECTORY, Monitoring, Recipient, read_local, write_local};
use crate::verdict::{Kind, Problem};
use anyhow::{Context, Result, ensure};
use delivery::Message;
use ledger::{Ledger, Look, News, Occasion, Scope, Timers, View, scope};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::fstab::FstabEntry;
use luna_client::local_time::now_ms;
use luna_client::looking::why_blocked;
use luna_client::mounts::{self, Mount};
use luna_client::snapshots::names::dir_of;
use luna_client::{daemon, paste, progress};
use luna_control::Status;
use luna_control::state::HostState;
use luna_inventory::jobs::{JobStore, short_hash};
use roster::{Outbox, Roster};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use wording::Names;

const LOOKS_PER_DELAY: u32 = 4;
/// The oldest ones are dropped beyond this. The journal has them.
const MAX_WAITING_MESSAGES: usize = 20;

/// What outlasts the service.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The volume that was last mounted there, whose settings name the recipient.
    volume_id: String,
    /// What its daemon has last called the volume and this host, so that a message about a dead daemon has the same names.
    names: Option<Names>,
    host: Ledger,
    cluster: Ledger,
    outbox: VecDeque<Message>,
    /// Why the first message of the outbox has not left.
    error: Option<String>,
}

fn state_file(dir: &Path) -> PathBuf {
    Path::new(LOCAL_DIRECTORY).join(format!("{}.notify", short_hash(&[&dir.to_string_lossy()])))
}

/// The service holds a lock on this file while it watches the mount point.
fn lock_file(dir: &Path) -> PathBuf {
    Path::new("/run/luna/mounts").join(state_file(dir).file_name().unwrap_or_default())
}

fn has_volume(status: &Status) -> bool {
    status.state == HostState::Member && status.reason.is_empty() && !status.is_lun_unreachable()
}

/// A volume that this host has or should have.
enum Watched {
    Mounted(Mount),
    Absent(FstabEntry),
}

impl Watched {
    /// By mount point. Any user can give a FUSE mount the type of Luna.
    fn all() -> Result<BTreeMap<PathBuf, Self>> {
        let absent = mounts::absent()?.into_iter().map(|entry| (entry.dir.clone(), Self::Absent(entry)));
        let mounted = mounts::all_members()?.into_iter().filter(|mount| !mount.is_unprivileged);
        Ok(absent.chain(mounted.map(|mount| (mount.dir.clone(), Self::Mounted(mount)))).collect())
    }
}

#[derive(Default)]
struct Watcher {
    dir: PathBuf,
    delay: Duration,
    state: State,
    roster: Roster,
    host_timers: Timers,
    cluster_timers: Timers,
}

impl Watcher {
    fn exchange(&mut self, mount: &Mount, status: &Status) {
        if self.state.volume_id != status.volume.id {
            self.state.volume_id.clone_from(&status.volume.id);
            self.state.cluster = Ledger::default();
            self.roster = Roster::default();
        }
        if why_blocked(status).is_some() {
            return;
        }
        // An unmount waits for this lock, and no further thread starts while one is stuck with it.
        let Ok(Some(lock)) = reader_lock::lock(&mount.device, Instant::now() + TIME_LIMIT) else { return };
        let store = JobStore { root: mount.dir.clone() };
        let status = status.clone();
        let ledger = self.state.cluster.clone();
        let outbox = if self.state.outbox.is_empty() { Outbox::Empty } else { Outbox::Stuck };
        let exchange = move || (Roster::exchange(&store, &status, ledger, outbox), lock).0;
        if let Ok(Some(result)) = luna_sys::threads::finish_within("luna-notify", TIME_LIMIT, exchange) {
            (self.roster, self.state.cluster) = result;
        }
    }

    /// Only the reporter reads the policies, the replicas and the state of HA.
    fn assess(&mut self, mount: &Mount) -> Assessment {
        let status = match daemon::prompt_status(&mount.dir) {
            Ok(status) => status,
            Err(error) => return Assessment::without_reply(mount, &error),
        };
        self.exchange(mount, &status);
        if self.roster.is_reporter(&status) {
            Assessment::of_mount(&mount.dir, status)
        } else {
            Assessment::with_readings(&mount.dir, status, Readings::default())
        }
    }

    /// Who reports this problem. `None` if it is not this host.
    fn scope_of(&self, status: &Status, problem: &Problem) -> Option<Scope> {
        match problem.kind {
            Kind::LunAway | Kind::LunSlow | Kind::WriteProtected if self.roster.is_outage_reported(status) => None,
            // A full array may refuse the heartbeats of all hosts, so that none is the reporter.
            Kind::StorageFull if !has_volume(status) => (!self.roster.is_outage_reported(status)).then_some(Scope::Host),
            Kind::Restarting if status.slot.is_none() => Some(Scope::Host),
            Kind::Silent if self.roster.speaks_for_itself(status, &problem.subject) => None,
            kind => scope(kind),
        }
    }

    fn news(&mut self, assessment: &Assessment, scope: Scope) -> Option<News> {
        let Assessment { status, protection, ha, replication, .. } = assessment;
        if scope == Scope::Cluster && !(has_volume(status) && self.roster.is_reporter(status)) {
            self.cluster_timers = Timers::default();
            return None;
        }
        let problems = Vec::from_iter(assessment.problems.iter().filter(|problem| self.scope_of(status, problem) == Some(scope)).cloned());
        let has_read_all = why_blocked(status).is_none() && [&protection.unknown, &ha.unknown, &replication.unknown] == [&None; 3];
        let (ledger, timers, is_complete) = match scope {
            Scope::Host => (&mut self.state.host, &mut self.host_timers, has_volume(status) && status.full_luns.is_empty()),
            Scope::Cluster => (&mut self.state.cluster, &mut self.cluster_timers, has_read_all),
        };
        let view = if is_complete { View::Complete } else { View::Partial };
        ledger.advance(timers, &Look { problems: &problems, view, time: Instant::now(), unix_ms: now_ms() }, self.delay)
    }

    fn post(&mut self, message: Message) {
        for line in [&*message.subject].into_iter().chain(message.body.lines()).filter(|line| !line.is_empty()) {
            progress::notice(line);
        }
        if self.state.outbox.len() == MAX_WAITING_MESSAGES {
            self.state.outbox.pop_front();
        }
        self.state.outbox.push_back(message);
    }

    fn look_at(&mut self, assessment: &Assessment) {
        if assessment.status.slot.is_some() {
            self.state.names = None;
        }
        let names = self.state.names.get_or_insert_with(|| Names::of(assessment)).clone();
        for scope in [Scope::Host, Scope::Cluster] {
            let Some(news) = self.news(assessment, scope) else { continue };
            // The first line of the message must not say OK while a backup is failing.
            let lacks_readings = has_volume(&assessment.status) && !self.roster.is_reporter(&assessment.status);
            let full = lacks_readings.then(|| Assessment::of_mount(&self.dir, assessment.status.clone()));
            self.post(names.compose(&self.dir, Some(full.as_ref().unwrap_or(assessment)), scope, &news));
        }
    }

    /// The host has given the volume up, which ends its own problems.
    fn take_leave(&mut self) {
        self.cluster_timers = Timers::default();
        let look = Look { problems: &[], view: View::Complete, time: Instant::now(), unix_ms: now_ms() };
        if let (Some(news), Some(names)) = (self.state.host.advance(&mut self.host_timers, &look, self.delay), &self.state.names) {
            self.post(names.compose(&self.dir, None, Scope::Host, &news));
        }
    }

    fn look(&mut self) -> Result<ControlFlow<()>> {
        match Watched::all()?.remove(&self.dir) {
            Some(Watched::Mounted(mount)) => {
                let assessment = self.assess(&mount);
                self.look_at(&assessment);
            }
            Some(Watched::Absent(entry)) => self.look_at(&Assessment::of_absent(&entry)),
            None if self.state.host.is_empty() && self.state.outbox.is_empty() => return Ok(ControlFlow::Break(())),
            None => self.take_leave(),
        }
        Ok(ControlFlow::Continue(()))
    }

    fn send_waiting(&mut self) {
        while let Some(message) = self.state.outbox.front() {
            let error = message.deliver(&Monitoring::remembered(&self.state.volume_id).notify).err().map(|error| one_line(&error));
            let was_known = std::mem::replace(&mut self.state.error, error.clone()) == error;
            match error {
                None => drop(self.state.outbox.pop_front()),
                Some(_) if was_known => return,
                Some(error) => return progress::warn(format!("cannot send a message, and will keep trying: {error}")),
            }
        }
    }

    /// Ends when the mount point is no longer watched. A second service waits here until the first one has exited.
    fn run(dir: PathBuf, delay: Duration) -> Result<()> {
        let lock_file = lock_file(&dir);
        DirBuilder::new().recursive(true).mode(0o700).create(dir_of(&lock_file))?;
        let lock = File::options().append(true).create(true).mode(0o600).open(&lock_file);
        let lock = lock.with_context(|| format!("cannot create {}", escaped(&lock_file)))?;
        lock.lock()?;
        let file = state_file(&dir);
        let mut saved: State = read_local(&file);
        let mut watcher = Self { state: saved.clone(), dir, delay, ..Self::default() };
        let mut save = |state: &State| {
            if saved != *state {
                saved = state.clone();
                write_local(&file, state).unwrap_or_else(|error| progress::warn(one_line(&error)));
            }
        };
        while watcher.look()?.is_continue() {
            save(&watcher.state);
            watcher.send_waiting();
            save(&watcher.state);
            std::thread::sleep(delay / LOOKS_PER_DELAY);
        }
        let _ = fs::remove_file(file);
        Ok(())
    }
}

/// The mount points that this host has or should have: all of them, or the one that holds `only`.
pub fn mount_points(only: Option<&Path>) -> Result<Vec<PathBuf>> {
    let holder = only.map(mounts::holding).transpose()?.flatten().map(|mount| mount.dir);
    Ok(Watched::all()?.into_keys().filter(|dir| holder.as_deref().or(only).is_none_or(|only| only == dir)).collect())
}

/// Watches these mount points, also those that appear later. Runs until the process is killed.
pub fn serve(only: Option<&Path>, delay: Duration) -> Result<()> {
    std::env::set_current_dir("/")?;
    let mut watchers = BTreeMap::new();
    loop {
        for dir in mount_points(only)? {
            watchers.entry(dir.clone()).or_insert_with(|| std::thread::spawn(move || Watcher::run(dir, delay)));
        }
        std::thread::sleep(delay / LOOKS_PER_DELAY);
        for (dir, watcher) in watchers.extract_if(.., |_, watcher| watcher.is_finished()) {
            watcher.join().ok().context("a thread has panicked")?.with_context(|| format!("cannot watch {}", escaped(dir)))?;
        }
    }
}

/// Sends the present verdict about one of the [`mount_points`] as the service would. Returns to whom.
pub fn send_test(dir: &Path) -> Result<Recipient> {
    let assessment = match Watched::all()?.remove(dir).with_context(|| format!("{} has been unmounted", escaped(dir)))? {
        Watched::Mounted(mount) => Assessment::of_any_mount(&mount),
        Watched::Absent(entry) => Assessment::of_absent(&entry),
    };
    let last: State = read_local(&state_file(dir));
    let has_daemon = !assessment.status.volume.id.is_empty();
    let recipient = Monitoring::remembered(if has_daemon { &assessment.status.volume.id } else { &last.volume_id }).notify;
    ensure!(recipient != Recipient::Off, "messages go only to the journal; to change that, {}", choose_recipient(dir));
    let names = last.names.filter(|_| !has_daemon).unwrap_or_else(|| Names::of(&assessment));
    let news = News { occasion: Occasion::Test, title: "This is a test".into(), ..News::default() };
    let message = names.compose(dir, Some(&assessment), Scope::Host, &news);
    message.deliver(&recipient).map_err(|error| anyhow::anyhow!("{}; {}", one_line(&error), repair(dir, &recipient)))?;
    if !is_watched(dir) {
        progress::warn(format!("{NOT_RUNNING}; {START_SERVICE}"));
    }
    Ok(recipient)
}

const NOT_RUNNING: &str = "luna-notify is not running on this host";
const START_SERVICE: &str = "run: systemctl enable --now luna-notify";

fn choose_recipient(dir: &Path) -> String {
    format!("name an address or a program: luna tune {} notify=RECIPIENT", paste::path(dir))
}

fn repair(dir: &Path, recipient: &Recipient) -> String {
    let what = if matches!(recipient, Recipient::Mail(_)) { "a mail transfer agent such as Postfix" } else { "that program" };
    format!("install or repair {what}, or {}", choose_recipient(dir))
}

fn is_watched(dir: &Path) -> bool {
    File::open(lock_file(dir)).is_ok_and(|file| file.try_lock_shared().is_err())
}

/// Something that keeps the messages about a mount from leaving this host.
pub(crate) struct Obstacle {
    pub cause: String,
    pub advice: String,
}

pub(crate) fn obstacles(dir: &Path, volume_id: &str) -> Vec<Obstacle> {
    let recipient = Monitoring::remembered(volume_id).notify;
    if recipient == Recipient::Off {
        return Vec::new();
    }
    let stopped = (!is_watched(dir)).then(|| Obstacle { cause: NOT_RUNNING.into(), advice: START_SERVICE.into() });
    let error = recipient.program().err().map(|error| one_line(&error)).or(read_local::<State>(&state_file(dir)).error);
    stopped.into_iter().chain(error.map(|cause| Obstacle { cause, advice: repair(dir, &recipient) })).collect()
}

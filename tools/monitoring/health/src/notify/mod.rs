//! `luna notify --serve`: tells the administrator when the verdict of `luna status` changes.
//!
//! Each mount point has a thread that looks at it four times in each delay. `ledger` decides when a message is due, and `roster` which host
//! sends those about the cluster. A message stays in a local outbox until its program has accepted it.
//!
//! Invariant: no look waits for the volume for more than a few seconds, so a host that has lost it still reports that.

mod delivery;
mod ledger;
mod roster;

use crate::assessment::Assessment;
use crate::replication::query::Readings;
use crate::replication::reader_lock::{self, TIME_LIMIT};
use crate::settings::{LOCAL_DIRECTORY, Monitoring, Recipient, read_local, write_local};
use crate::verdict::{Kind, Problem};
use anyhow::{Context, Result, ensure};
use delivery::Message;
use ledger::{Ledger, Look, News, Scope, Timers, View, scope};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::jobs::{JobStore, short_hash};
use luna_client::local_time::{from_unix_ms, now_ms};
use luna_client::looking::why_blocked;
use luna_client::mounts::{self, Mount};
use luna_client::snapshots::names::dir_of;
use luna_client::{daemon, paste, progress};
use luna_control::Status;
use luna_control::state::HostState;
use roster::Roster;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const LOOKS_PER_DELAY: u32 = 4;
/// The oldest ones are dropped beyond this. The journal has them.
const MAX_WAITING_MESSAGES: usize = 20;

/// What outlasts the service.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The volume that was last mounted there, whose settings name the recipient.
    volume_id: String,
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

fn compose(dir: &Path, assessment: &Assessment, scope: Scope, news: &News) -> Message {
    let status = &assessment.status;
    let host = escaped(status.slot.and_then(|slot| status.member(slot)).map_or_else(luna_lun::host::host_name, |own| own.name.clone()));
    let place = if scope == Scope::Host { format!(" on {host}") } else { String::new() };
    let ended = String::from_iter(news.ended.iter().map(|ended| format!("This has ended: {}\n\n", escaped(&ended.why))));
    let time = from_unix_ms(now_ms()).unwrap_or_default();
    Message {
        subject: format!("Luna {}{place}: {}", assessment.volume_name(), news.headline),
        body: format!("{ended}{}\nThis is what 'luna status {}' said on {host} at {time}.\n", assessment.heading(), paste::path(dir)),
        health: assessment.health.to_string(),
    }
}

fn has_volume(status: &Status) -> bool {
    status.state == HostState::Member && status.reason.is_empty() && !status.is_lun_unreachable()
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
        let exchange = move || (Roster::exchange(&store, &status, ledger), lock).0;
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
            Scope::Host => (&mut self.state.host, &mut self.host_timers, has_volume(status)),
            Scope::Cluster => (&mut self.state.cluster, &mut self.cluster_timers, has_read_all),
        };
        let view = if is_complete { View::Complete } else { View::Partial };
        ledger.advance(timers, &Look { problems: &problems, view, time: Instant::now(), unix_ms: now_ms() }, self.delay)
    }

    fn look(&mut self) -> Result<()> {
        let mount = mounts::all_members()?.into_iter().find(|mount| mount.dir == self.dir);
        let assessment = match (&mount, mounts::absent_at(&self.dir)?.first()) {
            (Some(mount), _) => self.assess(mount),
            (None, Some(entry)) => Assessment::of_absent(entry),
            (None, None) => {
                (self.host_timers, self.cluster_timers) = Default::default();
                return Ok(());
            }
        };
        for scope in [Scope::Host, Scope::Cluster] {
            let Some(news) = self.news(&assessment, scope) else { continue };
            // The first line of the message must not say OK while a backup is failing.
            let lacks_readings = has_volume(&assessment.status) && !self.roster.is_reporter(&assessment.status);
            let full = lacks_readings.then(|| Assessment::of_mount(&self.dir, assessment.status.clone()));
            let message = compose(&self.dir, full.as_ref().unwrap_or(&assessment), scope, &news);
            for line in [&*message.subject].into_iter().chain(message.body.lines()).filter(|line| !line.is_empty()) {
                progress::notice(line);
            }
            if self.state.outbox.len() == MAX_WAITING_MESSAGES {
                self.state.outbox.pop_front();
            }
            self.state.outbox.push_back(message);
        }
        Ok(())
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

    /// A second service waits here until the first one has exited.
    fn run(dir: PathBuf, delay: Duration) -> Result<()> {
        let lock_file = lock_file(&dir);
        fs::create_dir_all(dir_of(&lock_file))?;
        let lock = File::create(&lock_file).with_context(|| format!("cannot create {}", escaped(&lock_file)))?;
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
        loop {
            watcher.look()?;
            save(&watcher.state);
            watcher.send_waiting();
            save(&watcher.state);
            std::thread::sleep(delay / LOOKS_PER_DELAY);
        }
    }
}

/// Watches one mount point, or all that this host has or should have. Runs until the process is killed.
pub fn serve(only: Option<&Path>, delay: Duration) -> Result<()> {
    std::env::set_current_dir("/")?;
    if let Some(dir) = only {
        return Watcher::run(mounts::at(dir)?.filter(Mount::is_luna).map_or_else(|| dir.to_owned(), |mount| mount.dir), delay);
    }
    let mut watchers = BTreeMap::new();
    loop {
        let mounted = mounts::all_members()?.into_iter().map(|mount| mount.dir);
        for dir in mounted.chain(mounts::absent()?.into_iter().map(|entry| entry.dir)) {
            watchers.entry(dir.clone()).or_insert_with(|| std::thread::spawn(move || Watcher::run(dir, delay)));
        }
        if let Some((dir, watcher)) = watchers.extract_if(.., |_, watcher| watcher.is_finished()).next() {
            return watcher.join().ok().context("a thread has panicked")?.with_context(|| format!("cannot watch {}", escaped(dir)));
        }
        std::thread::sleep(delay / LOOKS_PER_DELAY);
    }
}

/// Sends the present verdict as the service would. Returns to whom.
pub fn send_test(mount: &Mount) -> Result<Recipient> {
    let assessment = Assessment::of_any_mount(mount);
    let last_volume = read_local::<State>(&state_file(&mount.dir)).volume_id;
    let volume_id = &assessment.status.volume.id;
    let recipient = Monitoring::remembered(if volume_id.is_empty() { &last_volume } else { volume_id }).notify;
    ensure!(recipient != Recipient::Off, "messages go only to the journal; to change that, {}", choose_recipient(&mount.dir));
    let message = compose(&mount.dir, &assessment, Scope::Host, &News { headline: "This is a test".into(), ended: Vec::new() });
    message.deliver(&recipient).map_err(|error| anyhow::anyhow!("{}; {}", one_line(&error), repair(&mount.dir, &recipient)))?;
    if !is_watched(&mount.dir) {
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

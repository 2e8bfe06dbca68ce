//! The sending site: when to send, to which host, and when to retry. The module `round` transfers each recovery point.

use super::catalog::{Catalog, read_state, require_no_sets_below};
use super::connection::Connection;
pub use super::connection::Target;
use super::decision::NeedsDecision;
use super::departures::note_if_all_are_gone;
use super::images::{Selection, Subject, former_members};
use super::link::DEFAULT_TIMEOUT;
use super::list::RecoveryPoint;
use super::placement::Placement;
use super::register::{is_registered, register};
use super::report::Report;
use super::round::{Delivery, Options, Round};
use super::source_space::SourceSpace;
use super::status::Status;
use super::store::{Lock, SEND_LOCK, SERVICE_LOCK, Store};
pub use super::upload::Counts;
use crate::rules::message::{Reason, Refusal};
use anyhow::{Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const FULL_RETRY_DELAY: Duration = Duration::from_secs(60);
/// With longer intervals, each round has a connection of its own.
const MAX_IDLE_CONNECTION: Duration = Duration::from_secs(60);
/// Time for another host to get the service lock.
const HANDOVER_DELAY: Duration = Duration::from_millis(500);
/// Services that start together must not connect together, because sshd drops connections beyond its `MaxStartups`.
const MAX_JITTER: Duration = Duration::from_secs(10);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What to replicate, where to, and how often.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// The images of one VM, directories with them, or its [source](luna_client::vms).
    pub images: Vec<PathBuf>,
    /// The hosts of the other site, which are tried in turn.
    pub targets: Vec<Target>,
    /// The replica directory on this volume. By default, it has the same path as on the first target.
    pub directory: Option<PathBuf>,
    /// `None` sends a single recovery point.
    pub interval: Option<Duration>,
    /// The retention on the other site. `None` leaves it unchanged.
    pub keep_days: Option<u32>,
    /// A shell command that leads to `luna receive`, instead of ssh.
    pub via: Option<String>,
    /// Compare all data with the other site once.
    pub checks: bool,
    /// Become the primary site, even if the other one has newer data.
    pub claims: bool,
    /// The disks that have left the set are gone on purpose.
    pub acknowledges: bool,
    /// The last round of a planned failover: it refuses images that are in use, and gives up the primary role.
    pub is_final: bool,
    /// The link counts as broken after this much silence.
    pub timeout: Duration,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self {
            images: Vec::new(),
            targets: Vec::new(),
            directory: None,
            interval: None,
            keep_days: None,
            via: None,
            checks: false,
            claims: false,
            acknowledges: false,
            is_final: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// The end of an attempt to send.
pub enum Event<'a> {
    /// The other site has stored a recovery point.
    Delivered(Delivered),
    /// The attempt has failed, and another one follows. A final error is returned instead.
    Failed(&'a anyhow::Error, NextStep),
}

/// How the sender continues after a failure.
#[derive(Clone, Copy, Debug)]
pub enum NextStep {
    /// It tries another host of the other site immediately.
    NextTarget,
    /// It waits this long.
    RetryAfter(Duration),
}

/// A finished transfer.
pub struct Delivered {
    /// What the other site can now restore.
    pub point: RecoveryPoint,
    /// What had changed, and what had to be repaired.
    pub counts: Counts,
    /// The traffic on the link, including the protocol's own.
    pub sent_bytes: u64,
    /// An earlier attempt had taken the recovery point.
    pub is_resumed: bool,
    /// All data was compared with the other site.
    pub is_checked: bool,
}

struct Sender<'a> {
    settings: &'a SendOptions,
    on_event: &'a dyn Fn(Event<'_>),
    directory: &'a Path,
    options: Options,
    catalog: Catalog,
    connection: Option<Connection>,
    /// The index of the target to use.
    target: usize,
    /// See [`Selection::follows_directories`].
    follows_directories: bool,
    subject: Subject,
    /// The warnings that have been printed.
    warnings: BTreeSet<String>,
}

/// Sends a recovery point of the images. With an interval, it keeps sending, and returns only for wrong options or a [`NeedsDecision`].
pub fn send(settings: &SendOptions, on_event: &dyn Fn(Event<'_>)) -> Result<()> {
    let mut sender = Sender::new(settings, on_event)?;
    require_lun_of(&settings.images[0], None)?;
    settings.images.iter().try_for_each(|path| luna_client::vms::selection::require_unambiguous_path(path))?;
    sender.subject = Subject::of_arguments(&settings.images);
    match settings.interval {
        Some(interval) => {
            luna_client::lock_urgency::declare_unattended();
            sender.serve(interval)
        }
        None => sender.send_once(),
    }
}

/// One round for the VM of a policy. Each target is tried once, and the snapshots are taken on the calling thread. With an interval, which
/// the caller keeps, both sites record that, and a nearly full source pauses with an error.
pub fn send_for_policy(settings: &SendOptions, on_event: &dyn Fn(Event<'_>)) -> Result<()> {
    let sender = Sender::new(settings, on_event)?;
    // A policy derives the replica directory from that of the VM, so it cannot be the wrong one.
    Sender { follows_directories: true, subject: Subject::vm(&settings.images[0])?, ..sender }.send_once()
}

fn jitter(limit: Duration) -> Duration {
    limit.min(MAX_JITTER).mul_f64(fastrand::f64())
}

impl<'a> Sender<'a> {
    fn new(settings: &'a SendOptions, on_event: &'a dyn Fn(Event<'_>)) -> Result<Self> {
        ensure!(!settings.images.is_empty() && !settings.targets.is_empty(), "replication needs at least one image and one target");
        let directory = settings.directory.as_deref().unwrap_or(Path::new(&settings.targets[0].directory));
        let options = Options {
            keep_days: settings.keep_days,
            interval: settings.interval,
            timeout: settings.timeout,
            checks: settings.checks,
            claims: settings.claims,
            acknowledges: settings.acknowledges,
            is_final: settings.is_final,
            rival_epoch: 0,
        };
        Ok(Self {
            settings,
            on_event,
            directory,
            options,
            catalog: Catalog::default(),
            connection: None,
            target: 0,
            follows_directories: false,
            subject: Subject::Files,
            warnings: BTreeSet::new(),
        })
    }

    fn select(&self) -> Result<Selection> {
        let mut selection = Selection::find(&self.settings.images, &self.subject, self.directory).inspect_err(|_| {
            // Monitoring is not worth hiding the first error for.
            let _ = note_if_all_are_gone(self.directory);
        })?;
        selection.follows_directories = self.follows_directories;
        Ok(selection)
    }

    fn check_arguments(&mut self) -> Result<Store> {
        let selection = self.select()?;
        let store = Store::create(self.directory)?;
        require_no_sets_below(&store)?;
        // The service of another VM would stand by forever, and never reach the check against the target.
        let points = self.catalog.points(&store)?;
        if let Some(newest) = points.last().filter(|_| !self.settings.claims) {
            let former = former_members(read_state(&store, &points)?.as_ref(), &points, &store.volume);
            selection.require_overlap(newest.paths(), &former, &escaped(&store.path))?;
        }
        let SourceSpace { space, name } = SourceSpace::measure(&store, &self.settings.images)?;
        if !space.allows_replication() && self.settings.interval.is_none() {
            self.warn_once(format!("{name} is nearly full, so no snapshot is kept, and the next run has to compare all data"));
        }
        Ok(store)
    }

    /// Sends the present content, and tries each target once.
    fn send_once(&mut self) -> Result<()> {
        let _lun = require_lun_of(&self.settings.images[0], None)?;
        let store = self.check_arguments()?;
        let mut attempts_left = self.settings.targets.len();
        loop {
            match self.attempt(&store) {
                // A planned failover relies on a recovery point that is younger than this command.
                Ok(delivery) if delivery.is_resumed => {}
                Ok(_) => return Ok(()),
                Err(error) if attempts_left == 1 || error.is::<NeedsDecision>() => return Err(error),
                Err(error) => (self.on_event)(Event::Failed(&error, NextStep::NextTarget)),
            }
            attempts_left -= usize::from(self.connection.is_none());
        }
    }

    fn serve(&mut self, interval: Duration) -> Result<()> {
        // Wrong arguments end the command. Whatever fails later may be temporary.
        require_lun_of(&self.settings.images[0], None)?;
        self.check_arguments()?;
        let placement = Placement::watch(&self.settings.images, self.directory.to_owned(), interval)?;
        let mut delay = FIRST_RETRY_DELAY;
        let mut failures = 0;
        if self.settings.via.is_none() {
            std::thread::sleep(jitter(interval / 10));
        }
        loop {
            // It is held through the delay, or all hosts would retry at once. Then it is released, because another host may have more luck.
            let mut service_lock = None;
            let turn = self.take_turn(interval, &placement, &mut service_lock, || {
                delay = FIRST_RETRY_DELAY;
                failures = 0;
            });
            let Err(error) = turn else {
                self.connection = None;
                drop(service_lock);
                std::thread::sleep(HANDOVER_DELAY);
                continue;
            };
            if error.is::<NeedsDecision>() {
                return Err(error);
            }
            failures += 1;
            let is_full = error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.code == Reason::Full);
            let has_tried_all = failures % self.settings.targets.len() == 0;
            let pause = if is_full {
                FULL_RETRY_DELAY
            } else if has_tried_all {
                delay
            } else {
                FIRST_RETRY_DELAY
            };
            if has_tried_all {
                delay = (delay * 2).min(MAX_RETRY_DELAY);
            }
            (self.on_event)(Event::Failed(&error, NextStep::RetryAfter(pause)));
            service_lock.take_if(|_| held_locks::require_all().is_err());
            self.wait_for_retry(pause + jitter(pause / 4), service_lock.is_some());
        }
    }

    /// The snapshots of the set keep growing while the target fails, so the host that is responsible for them keeps watching the space.
    fn wait_for_retry(&mut self, pause: Duration, mut watches_space: bool) {
        let due = Instant::now() + pause;
        while watches_space && due.saturating_duration_since(Instant::now()) > SPACE_CHECK_INTERVAL {
            std::thread::sleep(SPACE_CHECK_INTERVAL);
            // An error means that replication is paused, or that the volume is unusable. The next attempt reports either.
            watches_space = self.pause_if_short_of_space().is_ok();
        }
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }

    fn pause_if_short_of_space(&mut self) -> Result<()> {
        let images = &self.settings.images;
        require_lun_of(&images[0], None)?;
        let store = Store::open(self.directory)?;
        if !SourceSpace::measure(&store, images)?.space.allows_replication()
            && let Some(_turn) = store.try_lock(SEND_LOCK)?
        {
            let selection = Selection::find(images, &self.subject, self.directory)?;
            Round { store: &store, catalog: &mut self.catalog, selection: &selection, options: self.options }.prepare()?;
        }
        Ok(())
    }

    /// Waits for the service lock, and sends until something fails or another host is better placed.
    fn take_turn(
        &mut self,
        interval: Duration,
        placement: &Placement,
        service_lock: &mut Option<Lock>,
        mut on_success: impl FnMut(),
    ) -> Result<()> {
        require_lun_of(&self.settings.images[0], None)?;
        let store = Store::create(self.directory)?;
        let standby = || {
            let peer = Report::read(&store.path).ok().and_then(|report| report.peer).map_or(String::new(), |peer| format!(" to {peer}"));
            self.warn_once(escaped(format!("another luna send is replicating {}{peer}; standing by", escaped(&store.path))));
        };
        *service_lock = Some(store.lock(SERVICE_LOCK, standby)?);
        let is_overdue =
            || Report::read(&store.path).ok().and_then(|report| report.lag_seconds).is_none_or(|lag| lag > interval.as_secs() * 3 / 2);
        if placement.should_yield(&store)? && !is_overdue() {
            return Ok(());
        }
        loop {
            let due = Instant::now() + interval;
            let delivery = self.attempt(&store)?;
            on_success();
            if interval > MAX_IDLE_CONNECTION {
                self.connection = None;
            }
            while !delivery.is_resumed && Instant::now() < due {
                let rest = due.saturating_duration_since(Instant::now());
                held_locks::sleep(rest.min(SPACE_CHECK_INTERVAL))?;
                if rest > SPACE_CHECK_INTERVAL && !SourceSpace::measure(&store, &self.settings.images)?.space.allows_replication() {
                    break;
                }
            }
            require_lun_of(&self.settings.images[0], None)?;
            if placement.should_yield(&store)? {
                return Ok(());
            }
        }
    }

    /// One round with the current target. After a failure, the connection is closed, and the next target is current.
    fn attempt(&mut self, store: &Store) -> Result<Delivery> {
        let _turn = store.lock(SEND_LOCK, || self.warn_once("waiting for another luna send to finish its transfer".to_owned()))?;
        let result = self.deliver(store);
        // A single run with a mistyped directory must not leave a set that `luna status` complains about.
        if result.is_ok() || self.settings.interval.is_some() || is_registered(store) {
            self.record(store, |status| status.error = result.as_ref().err().map(one_line));
        }
        match &result {
            Ok(delivery) => {
                (self.on_event)(Event::Delivered(Delivered {
                    point: RecoveryPoint::of(&delivery.point),
                    counts: delivery.counts,
                    sent_bytes: delivery.sent_bytes,
                    is_resumed: delivery.is_resumed,
                    is_checked: self.options.checks && !delivery.is_resumed,
                }));
                self.options.checks &= delivery.is_resumed;
                self.warn_of_concerns(store);
            }
            Err(_) => {
                self.connection = None;
                self.target = (self.target + 1) % self.settings.targets.len();
            }
        }
        result
    }

    fn deliver(&mut self, store: &Store) -> Result<Delivery> {
        let selection = self.select()?;
        selection.warnings().into_iter().for_each(|warning| self.warn_once(warning));
        let prepared = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options }.prepare();
        if self.settings.interval.is_some() {
            // A first copy can take days, and must be known to be late if the service stops in the middle of it.
            self.record(store, |status| status.has_ended = false);
        }
        prepared?;
        let mut round = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options };
        let target = &self.settings.targets[self.target];
        let mut may_repeat = self.settings.claims;
        loop {
            let open = self.connection.take().filter(|connection| !connection.link.is_broken());
            let connection = open.map_or_else(|| Connection::open(target, self.settings.via.as_deref(), self.settings.timeout), Ok)?;
            let error = match round.run(&connection) {
                Ok(delivery) => {
                    self.connection = Some(connection);
                    return Ok(delivery);
                }
                Err(error) => connection.explain(error),
            };
            let Some(refusal) = error.downcast_ref::<Refusal>() else { return Err(error) };
            round.settle(refusal, target.site())?;
            if matches!(refusal.code, Reason::Full | Reason::Failed) {
                return Err(error);
            }
            if !std::mem::take(&mut may_repeat) {
                return Err(anyhow!(NeedsDecision(one_line(&error))));
            }
        }
    }

    /// Says what `luna status` would, because a transfer that succeeds does not prove that the VM is protected.
    fn warn_of_concerns(&mut self, store: &Store) {
        let Ok(Report { concerns, .. }) = Report::read(&store.path) else { return };
        let mut warnings = concerns.defects;
        warnings.extend(
            concerns.departed.iter().map(|path| format!("{path} has left the set; if that is intended, send once with --acknowledge")),
        );
        let conditions = [
            (concerns.has_writer_at_replica, "an image is open for writing at the other site; stop the VM there"),
            (concerns.clock_error_seconds.is_some(), "the clocks of the two sites differ; check their time synchronization"),
            (concerns.low_free_percent.is_some(), "the replica site is nearly full; see 'luna status'"),
        ];
        // After the final round, these would describe this site.
        if !self.settings.is_final {
            warnings.extend(conditions.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()));
        }
        warnings.into_iter().for_each(|warning| self.warn_once(escaped(warning)));
    }

    /// Updates what `luna status` shows. That is not worth failing for.
    fn record(&mut self, store: &Store, change: impl FnOnce(&mut Status)) {
        let updated = store.lock_state().and_then(|lock| {
            lock.update_status(|status| {
                status.peer = Some(self.settings.targets[self.target].to_string());
                status.interval_seconds = self.settings.interval.map(|interval| interval.as_secs()).or(status.interval_seconds);
                change(status);
            })
        });
        if let Err(error) = updated.and_then(|()| register(store)) {
            self.warn_once(format!("{}; 'luna status' may not show the lag of this set", one_line(&error)));
        }
    }

    fn warn_once(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            progress::notice(&warning);
            self.warnings.insert(warning);
        }
    }
}

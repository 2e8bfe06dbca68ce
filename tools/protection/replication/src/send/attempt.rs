//! One attempt to deliver a recovery point, and what all attempts of a run share. The parent module introduces the terms.
//!
//! Invariant: an attempt that has got the send lock and then fails closes the connection, and makes the next target the current one.

use super::events::{Delivered, Event};
use super::options::SendOptions;
use crate::catalog::{Catalog, read_state, require_no_sets_below};
use crate::connection::Connection;
use crate::decision::NeedsDecision;
use crate::departures::note_if_all_are_gone;
use crate::images::{Selection, Subject, former_members};
use crate::list::RecoveryPoint;
use crate::register::{is_registered, register};
use crate::report::Report;
use crate::round::{Delivery, Options, Round};
use crate::rules::message::{Reason, Refusal};
use crate::source_space::SourceSpace;
use crate::status::Status;
use crate::store::{SEND_LOCK, Store};
use anyhow::{Error, Result, anyhow, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress;
use std::collections::BTreeSet;
use std::path::Path;

/// Whether an attempt may repeat a round that the other site has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// This site claims the primary role. A first refusal tells it the epoch that it must exceed.
    MayRepeat,
    /// This site does not claim the role, or has repeated the round already.
    MayNotRepeat,
}

/// What follows a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterRefusal {
    /// The attempt fails, and a later one may succeed.
    Fail,
    /// The attempt runs the round again.
    Repeat,
    /// No attempt can succeed until an administrator has decided.
    AskForDecision,
}

fn after_refusal(reason: Reason, claim: Claim) -> AfterRefusal {
    match (reason, claim) {
        (Reason::Full | Reason::Failed, _) => AfterRefusal::Fail,
        (_, Claim::MayRepeat) => AfterRefusal::Repeat,
        (_, Claim::MayNotRepeat) => AfterRefusal::AskForDecision,
    }
}

/// Makes the attempts of a run.
pub(super) struct Sender<'a> {
    pub(super) settings: &'a SendOptions,
    on_event: &'a dyn Fn(Event<'_>),
    /// The replica directory on this volume.
    directory: &'a Path,
    options: Options,
    catalog: Catalog,
    connection: Option<Connection>,
    /// The index of the target to use.
    target: usize,
    /// See [`Selection::follows_directories`].
    pub(super) follows_directories: bool,
    pub(super) subject: Subject,
    /// The warnings that have been printed.
    warnings: BTreeSet<String>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(settings: &'a SendOptions, on_event: &'a dyn Fn(Event<'_>)) -> Result<Self> {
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
        if matches!(self.subject, Subject::Files) && !self.settings.ignores_overlays {
            selection.require_newest_layers()?;
        }
        selection.follows_directories = self.follows_directories;
        Ok(selection)
    }

    /// Fails for arguments with which no attempt could succeed. Returns the replica directory, which it creates if necessary.
    pub(super) fn check_arguments(&mut self) -> Result<Store> {
        let selection = self.select()?;
        let store = Store::create(self.directory)?;
        require_no_sets_below(&store)?;
        // The set of another VM must be refused before a round changes its state or its status.
        let points = self.catalog.points(&store)?;
        if !self.settings.claims
            && let Some(newest) = points.last()
        {
            let former = former_members(read_state(&store, &points)?.as_ref(), &points, &store.volume);
            selection.require_overlap(newest.paths(), &former, &escaped(&store.path))?;
        }
        let SourceSpace { space, name } = SourceSpace::measure(&store, &self.settings.images)?;
        if !space.allows_replication() && self.settings.interval.is_none() {
            self.warn_once(format!("{name} is nearly full, so no snapshot is kept, and the next run has to compare all data"));
        }
        Ok(store)
    }

    /// Tells the caller of a failure after which the next target is tried.
    pub(super) fn report_failure(&self, error: &Error) {
        (self.on_event)(Event::Failed(error));
    }

    /// Waits for the send lock, runs a round with the current target, and records the result for `luna status`.
    pub(super) fn attempt(&mut self, store: &Store) -> Result<Delivery> {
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
                // All data is compared only once, and only for a new recovery point.
                if !delivery.is_resumed {
                    self.options.checks = false;
                }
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
        for warning in selection.warnings() {
            self.warn_once(warning);
        }
        let prepared = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options }.prepare();
        if self.settings.interval.is_some() {
            // A first copy can take days, and must be known to be late if the policy's service stops in the middle of it.
            self.record(store, |status| status.has_ended = false);
        }
        prepared?;
        let mut round = Round { store, catalog: &mut self.catalog, selection: &selection, options: self.options };
        let target = &self.settings.targets[self.target];
        let mut claim = if self.settings.claims { Claim::MayRepeat } else { Claim::MayNotRepeat };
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
            match after_refusal(refusal.code, claim) {
                AfterRefusal::Fail => return Err(error),
                AfterRefusal::Repeat => claim = Claim::MayNotRepeat,
                AfterRefusal::AskForDecision => return Err(anyhow!(NeedsDecision(one_line(&error)))),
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
        for warning in warnings {
            self.warn_once(escaped(warning));
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_claim_repeats_a_refused_round() {
        let table = [
            (Reason::Full, Claim::MayRepeat, AfterRefusal::Fail),
            (Reason::Full, Claim::MayNotRepeat, AfterRefusal::Fail),
            (Reason::Failed, Claim::MayRepeat, AfterRefusal::Fail),
            (Reason::Failed, Claim::MayNotRepeat, AfterRefusal::Fail),
            (Reason::Stale, Claim::MayRepeat, AfterRefusal::Repeat),
            (Reason::Stale, Claim::MayNotRepeat, AfterRefusal::AskForDecision),
        ];
        for (reason, claim, expected) in table {
            assert_eq!(after_refusal(reason, claim), expected, "{reason:?} with {claim:?}");
        }
    }
}

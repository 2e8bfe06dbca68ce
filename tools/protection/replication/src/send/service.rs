//! The service of `luna send --every`. This file performs the states of `service_state.rs`, and the parent module introduces the terms.
//!
//! Invariant: this host sends only while it has the service lock.

use super::attempt::Sender;
use super::events::NextStep;
use super::service_state::{Backoff, Event, State};
use crate::placement::Placement;
use crate::report::Report;
use crate::source_space::SourceSpace;
use crate::store::{Lock, SERVICE_LOCK, Store};
use anyhow::{Error, Result};
use luna_client::escape::escaped;
use luna_client::held_locks;
use luna_client::lun_check::require_lun_of;
use std::time::{Duration, Instant};

/// With longer intervals, each round has a connection of its own.
const MAX_IDLE_CONNECTION: Duration = Duration::from_secs(60);
/// Time for another host to get the service lock.
const HANDOVER_DELAY: Duration = Duration::from_millis(500);
/// Services that start together must not connect together, because sshd drops connections beyond its `MaxStartups`.
const MAX_JITTER: Duration = Duration::from_secs(10);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

struct Service<'a, 'b> {
    sender: &'a mut Sender<'b>,
    interval: Duration,
    placement: Placement,
    /// The service lock, from the time that this host gets it until the service stands by again.
    lock: Option<Lock>,
}

/// Returns only for wrong arguments, or for a failure that needs a decision.
pub(super) fn run(sender: &mut Sender<'_>, interval: Duration) -> Result<()> {
    let settings = sender.settings;
    // Wrong arguments end the command. Whatever fails later may be temporary.
    require_lun_of(&settings.images[0], None)?;
    sender.check_arguments()?;
    let placement = Placement::watch(&settings.images, sender.directory.to_owned(), interval)?;
    if settings.via.is_none() {
        std::thread::sleep(jitter(interval / 10));
    }
    let mut service = Service { sender, interval, placement, lock: None };
    let mut backoff = Backoff::new(settings.targets.len());
    let mut state = State::StandingBy;
    loop {
        let event = match state {
            State::StandingBy => service.acquire(),
            State::Sending(ref store) => service.send(store),
            State::Idle { ref store, due } => service.idle(store, due),
            State::CheckingPlacement(ref store) => service.check_placement(store),
            State::Yielding => Ok(service.hand_over()),
            State::BackingOff { ref error, pause } => Ok(service.back_off(error, pause)),
            State::Stopped(error) => return Err(error),
        };
        state = state.step(event.unwrap_or_else(Event::Failed), &mut backoff);
    }
}

impl Service<'_, '_> {
    fn acquire(&mut self) -> Result<Event<Store>> {
        require_lun_of(&self.sender.settings.images[0], None)?;
        let store = Store::create(self.sender.directory)?;
        self.lock = Some(store.lock(SERVICE_LOCK, || self.warn_of_standby(&store))?);
        if self.placement.should_yield(&store)? && !self.is_overdue(&store) {
            return Ok(Event::ShouldYield);
        }
        Ok(Event::Acquired(store))
    }

    fn warn_of_standby(&mut self, store: &Store) {
        let peer = Report::read(&store.path).ok().and_then(|report| report.peer).map_or(String::new(), |peer| format!(" to {peer}"));
        self.sender.warn_once(escaped(format!("another luna send is replicating {}{peer}; standing by", escaped(&store.path))));
    }

    /// Whether the other site lags so much that any host should send, however badly it is placed.
    fn is_overdue(&self, store: &Store) -> bool {
        let lag_seconds = Report::read(&store.path).ok().and_then(|report| report.lag_seconds);
        lag_seconds.is_none_or(|lag| lag > self.interval.as_secs() * 3 / 2)
    }

    fn send(&mut self, store: &Store) -> Result<Event<Store>> {
        debug_assert!(self.lock.is_some(), "sending without the service lock");
        let next_due = Instant::now() + self.interval;
        let delivery = self.sender.attempt(store)?;
        if self.interval > MAX_IDLE_CONNECTION {
            self.sender.disconnect();
        }
        Ok(if delivery.is_resumed { Event::DeliveredResumed } else { Event::DeliveredNew { next_due } })
    }

    /// The wait ends early if the source is nearly full, so that the next round can pause replication.
    fn idle(&self, store: &Store, due: Instant) -> Result<Event<Store>> {
        while Instant::now() < due {
            let rest = due.saturating_duration_since(Instant::now());
            held_locks::sleep(rest.min(SPACE_CHECK_INTERVAL))?;
            if rest > SPACE_CHECK_INTERVAL && !SourceSpace::measure(store, &self.sender.settings.images)?.space.allows_replication() {
                break;
            }
        }
        Ok(Event::WaitOver)
    }

    fn check_placement(&self, store: &Store) -> Result<Event<Store>> {
        require_lun_of(&self.sender.settings.images[0], None)?;
        Ok(if self.placement.should_yield(store)? { Event::ShouldYield } else { Event::ShouldStay })
    }

    fn hand_over(&mut self) -> Event<Store> {
        self.sender.disconnect();
        self.lock = None;
        std::thread::sleep(HANDOVER_DELAY);
        Event::WaitOver
    }

    /// The service lock is held through the pause, or all hosts would retry together. Then it is released, because another host may have
    /// more luck.
    fn back_off(&mut self, error: &Error, pause: Duration) -> Event<Store> {
        self.sender.report_failure(error, NextStep::RetryAfter(pause));
        if self.lock.is_some() && held_locks::require_all().is_err() {
            self.lock = None;
        }
        let due = Instant::now() + pause + jitter(pause / 4);
        if self.lock.is_some() {
            self.watch_space(due);
        }
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        self.lock = None;
        Event::WaitOver
    }

    /// The snapshots of the set keep growing while the target fails, so the host that is responsible for them keeps watching the space.
    fn watch_space(&mut self, until: Instant) {
        while until.saturating_duration_since(Instant::now()) > SPACE_CHECK_INTERVAL {
            std::thread::sleep(SPACE_CHECK_INTERVAL);
            // An error means that replication is paused, or that the volume is unusable. The next attempt reports either.
            if self.sender.pause_if_short_of_space().is_err() {
                return;
            }
        }
    }
}

fn jitter(limit: Duration) -> Duration {
    limit.min(MAX_JITTER).mul_f64(fastrand::f64())
}

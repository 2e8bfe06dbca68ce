//! The hosts of a run: the heartbeat of this one, and the exchange of values through the board.
//!
//! All hosts call [`Team::exchange`] in the same order. A host can be one exchange ahead of another, never two, so its seat holds two values.
//!
//! Invariant: each wait ends when the other host has left, or has been silent for the patience of the step.

use crate::board::{self, BEAT, Seat};
use crate::control::Control;
use crate::error::{CertifyError, Result};
use crate::link::{self, Link};
use crate::mark;
use crate::meeting::Met;
use crate::registration::Registration;
use luna_lun::Durability;
use parking_lot::{Condvar, Mutex};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A mount forces some of its heartbeats, too.
const FORCE_EVERY: Duration = Duration::from_secs(10);
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(100);
/// A host that leaves tries so long to tell the others.
const LEAVE_TIME: Duration = Duration::from_secs(3);

pub(crate) struct Team {
    pub(crate) link: Link,
    control: Arc<Control>,
    registration: Arc<Registration>,
    /// Their places, and their seats at the start.
    pub(crate) members: Vec<(u32, Seat)>,
    pub(crate) me: usize,
    own: Mutex<Seat>,
    changed: Condvar,
    longest_beat: Mutex<Duration>,
}

impl Team {
    pub(crate) fn new(link: Link, control: Arc<Control>, registration: Arc<Registration>, Met { members, me }: Met) -> Self {
        let own = Mutex::new(members[me].1.clone());
        Self { link, control, registration, members, me, own, changed: Condvar::new(), longest_beat: Mutex::default() }
    }

    pub(crate) fn name(&self, host: usize) -> &str {
        &self.members[host].1.name
    }

    /// Writes the heartbeats until this host has left. As in a mount, each one is a read and then a write.
    pub(crate) fn beat(&self) {
        let mut begun = Instant::now();
        let mut forced = Instant::now();
        let mut leaving = None;
        loop {
            let seat = {
                let mut own = self.own.lock();
                own.counter += 1;
                // the checks may wait for the administrator, or in the kernel
                own.left = own.left.take().or_else(|| self.control.stop_reason().map(str::to_owned));
                own.clone()
            };
            let durability = if forced.elapsed() > FORCE_EVERY { Durability::Forced } else { Durability::Plain };
            let is_written = self.write(&seat, durability);
            if seat.left.is_some() && (is_written || leaving.get_or_insert_with(Instant::now).elapsed() > LEAVE_TIME) {
                return;
            }
            if !is_written {
                std::thread::sleep(POLL_MAX);
                continue;
            }
            let mut longest = self.longest_beat.lock();
            *longest = begun.elapsed().max(*longest);
            drop(longest);
            if durability == Durability::Forced {
                forced = Instant::now();
            }
            self.changed.wait_while_for(&mut self.own.lock(), |own| own.step == seat.step && own.left.is_none(), BEAT);
            begun = Instant::now();
        }
    }

    fn write(&self, seat: &Seat, durability: Durability) -> bool {
        let disk = self.link.disk();
        let place = self.members[self.me].0;
        let written = match self.control.renew(|| mark::is_set(&*disk)) {
            Ok(true) => board::write(&*disk, place, seat, durability),
            Ok(false) => return false,
            Err(error) => Err(error),
        };
        if let Err(error) = &written {
            if link::is_conflict(error) {
                self.registration.repair(&*disk);
            }
            self.link.reopen();
        }
        written.is_ok()
    }

    /// The longest heartbeat since the last call, with its repetitions.
    pub(crate) fn take_longest_beat(&self) -> Duration {
        std::mem::take(&mut self.longest_beat.lock())
    }

    /// Tells the others that this host writes no more, and ends [`Self::beat`].
    pub(crate) fn leave(&self, why: &str) {
        self.own.lock().left = Some(why.into());
        self.changed.notify_all();
    }

    /// Waits until all hosts have come here, and returns their values.
    pub(crate) fn exchange<T: Serialize + DeserializeOwned>(&self, value: &T) -> Result<Vec<T>> {
        let mut own = self.own.lock();
        own.step += 1;
        let step = own.step;
        own.notes[step as usize % 2] = serde_json::to_value(value).unwrap_or_default();
        drop(own);
        self.changed.notify_all();
        (0..self.members.len()).map(|host| self.value(host, step)).collect()
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.exchange(&()).map(drop)
    }

    /// Waits for the value that `host` gives to the next exchange, before this host begins it.
    pub(crate) fn peek<T: DeserializeOwned>(&self, host: usize) -> Result<T> {
        let step = self.own.lock().step + 1;
        self.value(host, step)
    }

    fn value<T: DeserializeOwned>(&self, host: usize, step: u64) -> Result<T> {
        let seat = self.wait(host, |seat| seat.step >= step || seat.left.is_some())?;
        if let Some(why) = seat.left.as_ref().filter(|_| seat.step < step) {
            return Err(CertifyError::HostStopped { host: host + 1, reason: why.replace(char::is_control, "?") });
        }
        T::deserialize(&seat.notes[step as usize % 2]).map_err(|source| CertifyError::OutOfStep { host: host + 1, source })
    }

    /// Waits until the other hosts write no more.
    pub(crate) fn wait_until_alone(&self) -> Result<()> {
        (0..self.members.len()).filter(|host| *host != self.me).try_for_each(|host| self.wait(host, |seat| seat.left.is_some()).map(drop))
    }

    fn wait(&self, host: usize, is_there: impl Fn(&Seat) -> bool) -> Result<Seat> {
        let (place, first) = &self.members[host];
        let mut pause = POLL_MIN;
        // counted in polls: while the LUN does not answer this host, nothing is known of the other one
        let mut counter = 0;
        let mut silence = Duration::ZERO;
        loop {
            match board::read(&*self.link.disk(), *place).map(|seat| seat.filter(|seat| seat.id == first.id)) {
                Ok(Some(seat)) if is_there(&seat) => return Ok(seat),
                Ok(Some(seat)) if seat.counter != counter => (counter, silence) = (seat.counter, Duration::ZERO),
                Ok(_) => silence += pause,
                Err(_) => {}
            }
            if silence > self.control.state().patience {
                let cause = if host == self.me { "the LUN is not accepting its writes" } else { "it was killed or cannot reach the LUN" };
                return Err(CertifyError::NoHeartbeat { host: host + 1, seconds: silence.as_secs(), cause });
            }
            self.control.sleep(pause)?;
            pause = (pause * 2).min(POLL_MAX);
        }
    }
}

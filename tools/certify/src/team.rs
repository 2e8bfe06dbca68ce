//! Coordination during a run: this host's heartbeat, and the exchange of values through the rendezvous area.
//!
//! All hosts call [`Team::exchange`] in the same order. A host can be one exchange ahead of another but never two, so a slot holds
//! two values.
//!
//! Invariant: every wait ends when the other host has left, or has been unresponsive for the current step's silence limit.

use crate::control::Control;
use crate::error::{CertifyError, Result};
use crate::link::{self, Link};
use crate::mark;
use crate::registration::Registration;
use crate::rendezvous::{Member, Participants};
use crate::rendezvous_area::{self, HEARTBEAT_INTERVAL, Slot};
use luna_lun::{Disk, Durability};
use parking_lot::{Condvar, Mutex};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a heartbeat is a FUA write, as some of a mount's heartbeats are.
const FUA_INTERVAL: Duration = Duration::from_secs(10);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a host that is leaving keeps trying to tell the others.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Team {
    pub(crate) link: Link,
    control: Arc<Control>,
    registration: Arc<Registration>,
    pub(crate) members: Vec<Member>,
    pub(crate) me: usize,
    own: Mutex<Slot>,
    changed: Condvar,
    longest_beat: Mutex<Duration>,
}

impl Team {
    pub(crate) fn new(
        link: Link,
        control: Arc<Control>,
        registration: Arc<Registration>,
        Participants { members, me }: Participants,
    ) -> Self {
        let own = Mutex::new(members[me].slot.clone());
        Self { link, control, registration, members, me, own, changed: Condvar::new(), longest_beat: Mutex::default() }
    }

    pub(crate) fn name(&self, host: usize) -> &str {
        &self.members[host].slot.name
    }

    /// Writes the heartbeats until this host has left. As in a mount, each one is a read and then a write.
    pub(crate) fn beat(&self) {
        let mut begun = Instant::now();
        let mut forced = Instant::now();
        let mut leaving = None;
        loop {
            let slot = {
                let mut own = self.own.lock();
                own.counter += 1;
                // Publish a stop from here, because the checks may be blocked on the administrator or in the kernel.
                own.exit_reason = own.exit_reason.take().or_else(|| self.control.stop_reason().map(str::to_owned));
                own.clone()
            };
            let durability = if forced.elapsed() > FUA_INTERVAL { Durability::Fua } else { Durability::Plain };
            let is_written = self.write(&slot, durability);
            if slot.exit_reason.is_some() && (is_written || leaving.get_or_insert_with(Instant::now).elapsed() > LEAVE_TIMEOUT) {
                return;
            }
            if !is_written {
                std::thread::sleep(MAX_POLL_INTERVAL);
                continue;
            }
            let mut longest = self.longest_beat.lock();
            *longest = begun.elapsed().max(*longest);
            drop(longest);
            if durability == Durability::Fua {
                forced = Instant::now();
            }
            self.changed.wait_while_for(&mut self.own.lock(), |own| own.step == slot.step && own.exit_reason.is_none(), HEARTBEAT_INTERVAL);
            begun = Instant::now();
        }
    }

    fn write(&self, slot: &Slot, durability: Durability) -> bool {
        let disk = self.link.disk();
        let index = self.members[self.me].index;
        if self.stop_if_superseded(&*disk).is_err() {
            self.link.reopen();
            return false;
        }
        let written = match self.control.renew(|| mark::is_set(&*disk)) {
            Ok(true) => rendezvous_area::write(&*disk, index, slot, durability),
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

    /// While this host was away, the others may have given up and started again. The mark looks the same then, and the new run would blame the
    /// LUN for the writes of this one.
    fn stop_if_superseded(&self, disk: &dyn Disk) -> luna_lun::Result<()> {
        if self.control.gate.is_open() || self.control.stop_reason().is_some() {
            return Ok(());
        }
        let is_member = |slot: &Slot| self.members.iter().any(|member| member.slot.id == slot.id);
        if let Some(slot) = rendezvous_area::watch(disk, Duration::ZERO)?.into_iter().find(|slot| slot.has_started && !is_member(slot)) {
            self.control.stop(&CertifyError::AlreadyStarted { host: slot.name }.to_string());
        }
        Ok(())
    }

    /// The slowest heartbeat since the last call, including retries.
    pub(crate) fn take_longest_beat(&self) -> Duration {
        std::mem::take(&mut self.longest_beat.lock())
    }

    /// Tells the other hosts that this one has stopped writing, and ends [`Self::beat`].
    pub(crate) fn leave(&self, why: &str) {
        self.own.lock().exit_reason = Some(why.into());
        self.changed.notify_all();
    }

    /// Publishes `value`, waits until all hosts have reached this exchange, and returns their values.
    pub(crate) fn exchange<T: Serialize + DeserializeOwned>(&self, value: &T) -> Result<Vec<T>> {
        let mut own = self.own.lock();
        own.step += 1;
        let step = own.step;
        own.values[step as usize % 2] = serde_json::to_value(value).unwrap_or_default();
        drop(own);
        self.changed.notify_all();
        (0..self.members.len()).map(|host| self.value(host, step)).collect()
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.exchange(&()).map(drop)
    }

    /// Waits for the value that `host` contributes to the next exchange, without entering that exchange.
    pub(crate) fn peek<T: DeserializeOwned>(&self, host: usize) -> Result<T> {
        let step = self.own.lock().step + 1;
        self.value(host, step)
    }

    fn value<T: DeserializeOwned>(&self, host: usize, step: u64) -> Result<T> {
        let slot = self.wait(host, |slot| slot.step >= step || slot.exit_reason.is_some())?;
        if let Some(why) = slot.exit_reason.as_ref().filter(|_| slot.step < step) {
            return Err(CertifyError::HostStopped { host: host + 1, reason: why.replace(char::is_control, "?") });
        }
        T::deserialize(&slot.values[step as usize % 2]).map_err(|source| CertifyError::OutOfStep { host: host + 1, source })
    }

    /// Waits until the other hosts have stopped writing.
    pub(crate) fn wait_until_alone(&self) -> Result<()> {
        (0..self.members.len())
            .filter(|host| *host != self.me)
            .try_for_each(|host| self.wait(host, |slot| slot.exit_reason.is_some()).map(drop))
    }

    fn wait(&self, host: usize, is_there: impl Fn(&Slot) -> bool) -> Result<Slot> {
        let Member { index, slot: first } = &self.members[host];
        let mut pause = MIN_POLL_INTERVAL;
        // Silence is counted in successful polls: while this host cannot read the LUN, it knows nothing about the other host.
        let mut counter = 0;
        let mut silence = Duration::ZERO;
        loop {
            match rendezvous_area::read(&*self.link.disk(), *index).map(|slot| slot.filter(|slot| slot.id == first.id)) {
                Ok(Some(slot)) if is_there(&slot) => return Ok(slot),
                Ok(Some(slot)) if slot.counter != counter => {
                    counter = slot.counter;
                    silence = Duration::ZERO;
                }
                Ok(_) => silence += pause,
                Err(_) => {}
            }
            if silence > self.control.state().silence_limit {
                let cause = if host == self.me { "the LUN is not accepting its writes" } else { "it was killed or cannot reach the LUN" };
                return Err(CertifyError::NoHeartbeat { host: host + 1, seconds: silence.as_secs(), cause });
            }
            self.control.sleep(pause)?;
            pause = (pause * 2).min(MAX_POLL_INTERVAL);
        }
    }
}

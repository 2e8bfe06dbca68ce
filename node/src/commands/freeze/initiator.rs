//! Leads a freeze or a cluster-wide sync for a client of the control socket, and gives the verdict.
//!
//! Invariant: silence is never success. A host that does not reply to a step fails the command.

use super::error::FreezeError;
use super::membership::{Membership, newest_record};
use super::message::{self, Message, Terms};
use super::participant::{self, FLUSH_TIMEOUT};
use crate::reports::history::tell;
use crate::state::MountState;
use crate::state::freeze::{Replies, Step};
use luna_cluster::Member;
use luna_control::reply::{self, Flushed, VolumeThawed};
use luna_format::cluster::{EVENT_FREEZE, EVENT_FREEZE_BROKEN, Record};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time limit for a step that a host answers without waiting for anything.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client's reply waits for the event to be recorded.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Heartbeats continue during a freeze, and a mount rejects LUNs whose heartbeats are too far apart. So the freeze of a volume on several LUNs
/// must end within this many of them. The margin is for those that are sent early.
const MAX_HEARTBEATS: u64 = luna_label::luns::IN_FLIGHT - 5;

/// Executes `sync`.
pub(crate) fn sync(mount: &Arc<MountState>, client: &UnixStream) -> Result<Flushed, FreezeError> {
    let run = || {
        let initiator = Initiator::new(mount, client, Duration::ZERO)?;
        initiator.run_step(Step::Probe, initiator.hosts(), REPLY_TIMEOUT)?;
        initiator.run_step(Step::Flush, initiator.hosts(), FLUSH_TIMEOUT)?;
        Ok(initiator.flushed())
    };
    run().map_err(|reason| FreezeError::NotFlushed(Box::new(reason)))
}

/// Executes `freeze-volume`. An error means that the client was never told that the volume is frozen.
pub(crate) fn freeze(mount: &Arc<MountState>, limit: Duration, client: &UnixStream) -> Result<VolumeThawed, FreezeError> {
    let refusal = |reason| FreezeError::NotFrozen(Box::new(reason));
    let max_limit = has_several_luns(mount).then(|| mount.host.inspect(|core, _, _| core.timing().beat_ms) * MAX_HEARTBEATS);
    let limit = max_limit.map_or(limit, |ms| limit.min(Duration::from_millis(ms)));
    let initiator = Initiator::new(mount, client, limit).map_err(refusal)?;
    initiator.run_step(Step::Probe, initiator.hosts(), REPLY_TIMEOUT).map_err(refusal)?;
    if let Err(reason) = initiator.prepare() {
        let _ = initiator.thaw();
        return Err(refusal(reason));
    }
    let begun = Instant::now();
    let sealed = initiator.seal(limit);
    let held = sealed.as_ref().map_or(Ok(()), |record| initiator.hold(record));
    let frozen_ms = begun.elapsed().as_millis() as u64;
    let thawed = initiator.thaw();
    let reason = sealed.as_ref().and(verdict(held, thawed).as_ref()).err().map(FreezeError::to_string);
    record_event(mount, frozen_ms, reason.as_deref());
    sealed.map_err(refusal)?;
    Ok(VolumeThawed { held: reason.is_none(), frozen_ms, reason })
}

/// Combines what the initiator has seen with the replies to the thaw. A change of the log is only a symptom if a host has thawed too soon or
/// has failed, and the initiator may notice it before it hears of the cause.
fn verdict(held: Result<(), FreezeError>, thawed: Result<(), FreezeError>) -> Result<(), FreezeError> {
    match held {
        Err(FreezeError::EventRecorded | FreezeError::MembershipChanged) => thawed.and(held),
        _ => held.and(thawed),
    }
}

fn has_several_luns(mount: &MountState) -> bool {
    mount.data.get().and_then(|data| data.map()).is_some_and(|map| map.used_luns().count() > 1)
}

/// One record stands for the freeze and its thaw. It is written afterwards, so that the log does not change while the LUNs are copied.
fn record_event(mount: &MountState, frozen_ms: u64, failure: Option<&str>) {
    let kind = if failure.is_some() { EVENT_FREEZE_BROKEN } else { EVENT_FREEZE };
    let Some(omitted) = mount.freezes.event_budgets.lock().entry(kind).or_default().admit(Instant::now()) else { return };
    let value = u64::from(omitted) << 32 | frozen_ms.min(u32::MAX.into());
    let epoch = || mount.host.inspect(|core, _, _| core.epoch());
    let epoch_before = epoch();
    match failure {
        None => tell(mount, kind, value, "", "the volume was frozen and thawed"),
        // The advice after the semicolon is for the command line.
        Some(reason) => tell(mount, kind, value, reason.split(';').next().unwrap_or(reason), "a freeze of the volume did not hold"),
    }
    // Otherwise the record could fall into the script's next freeze.
    let begun = Instant::now();
    while epoch() == epoch_before && begun.elapsed() < EVENT_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// One freeze or sync in progress.
struct Initiator<'a> {
    mount: &'a Arc<MountState>,
    client: &'a UnixStream,
    terms: Terms,
    membership: Membership,
    /// The end of the membership log before the first step.
    first_record: Record,
}

impl Drop for Initiator<'_> {
    fn drop(&mut self) {
        self.mount.freezes.replies.lock().remove(&self.terms.id);
    }
}

impl<'a> Initiator<'a> {
    fn new(mount: &'a Arc<MountState>, client: &'a UnixStream, limit: Duration) -> Result<Self, FreezeError> {
        participant::usable_fs(mount)?;
        client.set_read_timeout(Some(POLL_INTERVAL)).map_err(FreezeError::Client)?;
        let (membership, first_record) = Membership::settled(mount)?;
        let terms = Terms { id: fastrand::u64(..), limit_ms: limit.as_millis() as u64, view_epoch: membership.view_epoch };
        mount.freezes.replies.lock().insert(terms.id, Replies::default());
        Ok(Self { mount, client, terms, membership, first_record })
    }

    fn hosts(&self) -> &[Member] {
        &self.membership.members
    }

    fn flushed(&self) -> Flushed {
        Flushed { hosts: self.hosts().iter().map(|host| host.name.clone()).collect() }
    }

    /// The steps during which writers keep running.
    fn prepare(&self) -> Result<(), FreezeError> {
        // Every initiator asks the lowest slot first, so that exactly one of two simultaneous freezes proceeds.
        let (first, others) = self.hosts().split_at(self.hosts().len().min(1));
        self.run_step(Step::Reserve, first, REPLY_TIMEOUT)?;
        self.run_step(Step::Reserve, others, REPLY_TIMEOUT)?;
        self.run_step(Step::Flush, self.hosts(), FLUSH_TIMEOUT)
    }

    /// Stops all hosts. Returns the end of the membership log.
    fn seal(&self, limit: Duration) -> Result<Record, FreezeError> {
        for step in [Step::Drain, Step::Seal] {
            self.run_step(step, self.hosts(), limit + REPLY_TIMEOUT).map_err(|reason| match self.unanswered(step, self.hosts())[..] {
                [] => reason,
                ref late => FreezeError::Waiting { reason: Box::new(reason), hosts: late.iter().map(|host| host.name.clone()).collect() },
            })?;
        }
        self.unchanged_log()
    }

    /// Tells the client that the volume is frozen, and waits until its command has ended.
    fn hold(&self, sealed: &Record) -> Result<(), FreezeError> {
        let mut client = self.client;
        client.write_all(reply::success(self.flushed()).as_bytes()).map_err(|_| FreezeError::Interrupted)?;
        while !self.has_client_finished()? {
            self.check_replies()?;
        }
        // A heartbeat on one LUN must not know a record that the copy of another one lacks.
        if self.unchanged_log()?.index != sealed.index && has_several_luns(self.mount) {
            return Err(FreezeError::EventRecorded);
        }
        Ok(())
    }

    /// The end of the membership log, if all slots are as they were before the first step.
    fn unchanged_log(&self) -> Result<Record, FreezeError> {
        let record = newest_record(self.mount)?;
        self.membership.check(self.mount)?;
        let mut slots = record.slots.iter().zip(&self.first_record.slots);
        let is_unchanged = slots.all(|(now, then)| (now.state, now.incarnation) == (then.state, then.incarnation));
        if is_unchanged { Ok(record) } else { Err(FreezeError::MembershipChanged) }
    }

    /// Thaws all hosts. Succeeds if each one confirms that it had not thawed earlier.
    fn thaw(&self) -> Result<(), FreezeError> {
        self.request(Step::Thaw, self.hosts());
        let begun = Instant::now();
        while let Some(host) = self.wait_briefly(Step::Thaw, self.hosts()) {
            if begun.elapsed() > REPLY_TIMEOUT {
                return self.check_replies().and(Err(FreezeError::Unconfirmed { host: host.name.clone() }));
            }
        }
        self.check_replies()
    }

    /// Asks `hosts` to perform a step, and waits until all have.
    fn run_step(&self, step: Step, hosts: &[Member], timeout: Duration) -> Result<(), FreezeError> {
        self.request(step, hosts);
        let begun = Instant::now();
        while let Some(host) = self.wait_briefly(step, hosts) {
            self.check_replies()?;
            self.membership.check(self.mount)?;
            if self.has_client_finished()? {
                return Err(FreezeError::Interrupted);
            }
            if begun.elapsed() > timeout {
                return Err(self.explain_silence(step, host, timeout));
            }
        }
        self.check_replies()
    }

    fn request(&self, step: Step, hosts: &[Member]) {
        for host in hosts {
            if message::is_this_host(self.mount, host.slot) {
                participant::start_step(self.mount, host.slot, self.terms, step);
            } else {
                message::send(self.mount, host.slot, &Message::Request { terms: self.terms, step });
            }
        }
    }

    /// Waits up to [`POLL_INTERVAL`] for the replies of `hosts`. Returns one that is missing.
    fn wait_briefly<'h>(&self, step: Step, hosts: &'h [Member]) -> Option<&'h Member> {
        let freezes = &self.mount.freezes;
        let is_incomplete = |replies: &Replies| hosts.iter().any(|host| !replies.answered.contains(&(host.slot, step)));
        freezes.reply_arrived.wait_while_for(
            &mut freezes.replies.lock(),
            |all| all.get(&self.terms.id).is_some_and(is_incomplete),
            POLL_INTERVAL,
        );
        self.unanswered(step, hosts).first().copied()
    }

    fn unanswered<'h>(&self, step: Step, hosts: &'h [Member]) -> Vec<&'h Member> {
        let all = self.mount.freezes.replies.lock();
        let has_answered = |host: &Member| all.get(&self.terms.id).is_some_and(|replies| replies.answered.contains(&(host.slot, step)));
        hosts.iter().filter(|host| !has_answered(host)).collect()
    }

    fn check_replies(&self) -> Result<(), FreezeError> {
        let failure = self.mount.freezes.replies.lock().get(&self.terms.id).and_then(|replies| replies.failure.clone());
        failure.map(FreezeError::Reported).map_or(Ok(()), Err)
    }

    /// Waits up to [`POLL_INTERVAL`] for the byte that ends the freeze. Fails if the client has disconnected.
    fn has_client_finished(&self) -> Result<bool, FreezeError> {
        let mut client = self.client;
        match client.read(&mut [0]) {
            Ok(1) => Ok(true),
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted) => Ok(false),
            _ => Err(FreezeError::Interrupted),
        }
    }

    fn explain_silence(&self, step: Step, host: &Member, timeout: Duration) -> FreezeError {
        let name = host.name.clone();
        if step != Step::Probe {
            return FreezeError::StepTimeout { name, timeout };
        }
        let commit = self.mount.activity.commit(host.slot, host.incarnation);
        if commit.as_deref() == Some(self.mount.options.commit) {
            return FreezeError::NoReply { name };
        }
        FreezeError::NoReplyFromOtherRelease { name }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_names_the_cause_rather_than_a_change_of_the_log() {
        let unconfirmed = || Err(FreezeError::Unconfirmed { host: "hostc".into() });
        for symptom in [FreezeError::EventRecorded, FreezeError::MembershipChanged] {
            std::assert_matches!(verdict(Err(symptom), unconfirmed()), Err(FreezeError::Unconfirmed { .. }));
        }
        std::assert_matches!(verdict(Err(FreezeError::Interrupted), unconfirmed()), Err(FreezeError::Interrupted));
    }

    #[test]
    fn any_failure_breaks_the_freeze() {
        for failure in [FreezeError::EventRecorded, FreezeError::MembershipChanged, FreezeError::Interrupted] {
            assert!(verdict(Err(failure), Ok(())).is_err());
        }
        assert!(verdict(Ok(()), Err(FreezeError::Unconfirmed { host: "hostc".into() })).is_err());
        assert!(verdict(Ok(()), Ok(())).is_ok());
    }
}

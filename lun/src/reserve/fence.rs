//! Fences a host at a SAN: removes its key, and finds out when its last write has ended.
//!
//! The array removes the key at once. What is left are writes that it has received before:
//!
//! | command | answered when | then the host is fenced |
//! |---|---|---|
//! | PREEMPT AND ABORT with NVMe, or with `preempt_abort=yes` | the last write is aborted | at once |
//! | PREEMPT AND ABORT with SCSI | at least this controller has aborted its writes | after [`Paths::write_time`] |
//! | PREEMPT, for LUNs that refuse the first one or hang at it ([`super::abort`]) | the key is gone | after [`Paths::write_time`] |
//!
//! A command that does not find the key proves nothing. An earlier command may still be aborting writes: its path has stopped answering, or it
//! came from a host that has failed since.
//!
//! Invariant: [`FenceOutcome::Fenced`] needs a PREEMPT AND ABORT that completed, and the wait of the table. Or the key is gone,
//! [`Paths::write_time`] has passed since then, and no command of this host is in flight. Without this, a late write of the fenced host
//! could overwrite new data.

use super::order::{PrCommand, PrOutcome};
use super::paths::{Paths, SURVEY_TIME};
use crate::FenceOutcome;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Time for a command over one path before the next path is tried. The array needs it to abort the writes of the fenced host.
const COMMAND_TIME: Duration = Duration::from_secs(10);
/// Time for the command over the first path, before the other paths are tested and used.
const FIRST_PATH_TIME: Duration = Duration::from_millis(300);

/// The registration of the process that removes a key.
#[derive(Clone, Copy)]
pub(super) struct Registration<'a> {
    pub(super) device: &'a Path,
    pub(super) paths: &'a Arc<dyn Paths>,
    pub(super) key: u64,
    /// The keys of earlier processes of this machine.
    pub(super) past: &'a [u64],
    /// The LUN gets PREEMPT AND ABORT.
    pub(super) aborts: bool,
    /// See [`super::abort::is_reply_trusted`].
    pub(super) trusts_abort: bool,
}

impl Registration<'_> {
    /// What follows from a PREEMPT AND ABORT that has just completed.
    fn confirmed_abort(self) -> Removal {
        if self.trusts_abort { Removal::Aborted } else { Removal::Since(Instant::now()) }
    }
}

/// How a key was removed.
pub(super) enum Removal {
    /// The LUN has aborted the writes that came with it.
    Aborted,
    /// They may go on for [`Paths::write_time`] from this time.
    Since(Instant),
}

/// Why a write of the host that is being fenced may still take effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum RemovalError {
    #[error("no path to the LUN answers")]
    NoPath,
    #[error("this host itself is not registered at the LUN any more")]
    NotRegistered,
    /// What the last path has answered.
    #[error("{0}")]
    Command(String),
    #[error(
        "the LUN rejects new writes of the host, but has not answered PREEMPT AND ABORT for {seconds} s: \
         an earlier write may still be in flight there; if this persists, restart the target (docs/fencing.md)"
    )]
    AbortPending { seconds: u64 },
}

/// The commands that remove one key.
pub(super) struct Fence {
    sender: Sender<PrOutcome>,
    outcomes: Receiver<PrOutcome>,
    in_flight: usize,
    begun: Instant,
    /// When a command first found that no path has the key.
    key_gone_at: Option<Instant>,
}

impl Default for Fence {
    fn default() -> Self {
        let (sender, outcomes) = channel();
        Self { sender, outcomes, in_flight: 0, begun: Instant::now(), key_gone_at: None }
    }
}

impl Fence {
    /// Removes the key `victim` over one path, in a thread of its own: a failed path completes only when the kernel gives it up.
    fn start(&mut self, by: Registration<'_>, path: PathBuf, victim: u64) {
        let sender = self.sender.clone();
        let paths = Arc::clone(by.paths);
        let mine = by.key;
        let aborts = by.aborts;
        let work = move || {
            let outcome = match remove_key(&*paths, &path, (mine, victim), aborts) {
                // the writes go on, as if another command had removed the key
                PrOutcome::Done if !aborts => PrOutcome::KeyNotFound,
                outcome => outcome,
            };
            sender.send(outcome).unwrap_or_default();
        };
        if std::thread::Builder::new().name("luna-fence-san".into()).spawn(work).is_ok() {
            self.in_flight += 1;
        }
    }

    /// Waits for the next outcome. `None`: nothing is in flight, or the time is over.
    fn next_outcome(&mut self, time: Duration) -> Option<PrOutcome> {
        let outcome = if self.in_flight == 0 { None } else { self.outcomes.recv_timeout(time).ok() };
        self.in_flight -= usize::from(outcome.is_some());
        if outcome == Some(PrOutcome::KeyNotFound) {
            self.key_gone_at.get_or_insert_with(Instant::now);
        }
        outcome
    }

    /// Removes the key, and waits until the earlier writes of the host are over. After [`FenceOutcome::MayStillRun`], call it again.
    pub(super) fn run(&mut self, by: Registration<'_>, victim: u64) -> FenceOutcome {
        match self.remove(by, victim) {
            // `past`: `Claim::take` has already waited for the writes of earlier processes of this machine
            Ok(Removal::Since(_)) if by.past.contains(&victim) => FenceOutcome::Fenced,
            Ok(removal) => removal.wait(by),
            Err(why) => FenceOutcome::MayStillRun(why.to_string()),
        }
    }

    /// Tries all paths until the key is removed, or each path had its time. After an error, call it again.
    pub(super) fn remove(&mut self, by: Registration<'_>, victim: u64) -> Result<Removal, RemovalError> {
        if self.in_flight == 0
            && let Some(first) = by.paths.all().unwrap_or_default().into_iter().next()
        {
            // Usually any path works. Do not test the paths first, because recovery waits for this.
            self.start(by, first, victim);
        }
        let mut why = RemovalError::NoPath;
        let mut time = FIRST_PATH_TIME;
        let mut others = None;
        while self.key_gone_at.is_none() {
            match self.next_outcome(time) {
                Some(PrOutcome::Done) => return Ok(by.confirmed_abort()),
                Some(PrOutcome::PathFailed(e) | PrOutcome::Refused(e) | PrOutcome::Unsupported(e)) => why = RemovalError::Command(e),
                Some(PrOutcome::Conflict) => why = RemovalError::NotRegistered,
                Some(PrOutcome::KeyNotFound) => break,
                None => {}
            }
            let Some(path) = others.get_or_insert_with(|| by.paths.survey(SURVEY_TIME).paths().into_iter()).next() else { break };
            self.start(by, path, victim);
            time = COMMAND_TIME;
        }
        while self.in_flight > 0 {
            match self.next_outcome(COMMAND_TIME) {
                Some(PrOutcome::Done) => return Ok(by.confirmed_abort()),
                Some(_) => {}
                None => break,
            }
        }
        let gone = self.key_gone_at.ok_or(why)?;
        if self.in_flight > 0 {
            return Err(RemovalError::AbortPending { seconds: self.begun.elapsed().as_secs() });
        }
        Ok(Removal::Since(gone))
    }
}

impl Removal {
    /// Waits until no write that came with the key can take effect any more.
    pub(super) fn wait(self, by: Registration<'_>) -> FenceOutcome {
        let lun = by.device.display();
        match self {
            Self::Aborted => tracing::info!(%lun, "the LUN has removed the key of the host, and reports that it has aborted its writes"),
            Self::Since(gone) => {
                std::thread::sleep(by.paths.write_time().saturating_sub(gone.elapsed()));
                let ms = gone.elapsed().as_millis();
                let command = if by.aborts { "PREEMPT AND ABORT" } else { "PREEMPT" };
                tracing::info!(%lun, command, ms, "the key of the host is gone, and its earlier writes have had time to complete");
            }
        }
        FenceOutcome::Fenced
    }
}

/// Removes the key `victim` with the key `mine`, over one path.
pub(super) fn remove_key(paths: &dyn Paths, path: &Path, (mine, victim): (u64, u64), aborts: bool) -> PrOutcome {
    // without a reservation, hosts without a key could write
    match paths.run(path, PrCommand::Reserve(mine)) {
        PrOutcome::Done => {}
        other => return other,
    }
    let remove = if aborts { PrCommand::PreemptAndAbort(mine, victim) } else { PrCommand::Preempt(mine, victim) };
    match paths.run(path, remove) {
        // a conflict means that no path has the key `victim`, if this host is still registered itself
        PrOutcome::Conflict => match paths.run(path, PrCommand::Reserve(mine)) {
            PrOutcome::Done => PrOutcome::KeyNotFound,
            other => other,
        },
        other => other,
    }
}

//! The operators that perform the manual steps: the administrator at the terminal, or a program.

use crate::cmd::is_yes;
use indicatif::ProgressBar;
use luna_certify::{Action, Operator, StepError};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// A step is skipped if its prompt is not answered within this time.
const PROMPT_TIMEOUT: Duration = Duration::from_mins(5);
/// The exit status with which the program skips a step.
const SKIP_EXIT_STATUS: i32 = 3;

/// Prompts the administrator on the terminal.
pub(super) struct Terminal {
    pub(super) bar: ProgressBar,
    /// A question is open, so nothing else may be printed.
    pub(super) is_asking: AtomicBool,
    /// The open prompt offers a step, so Ctrl-C means no.
    pub(super) is_offering: AtomicBool,
    /// A question was not answered, so further ones are not asked.
    pub(super) is_unattended: AtomicBool,
    /// The run has stopped, so no answer is needed.
    pub(super) is_over: AtomicBool,
}

/// Prints to stderr and ignores errors. A closed terminal must not kill the process, because the other hosts would wait for it.
pub(super) fn tell(text: &str) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), text.as_bytes());
}

/// The number of columns, if this is a terminal.
pub(super) fn width(stream: impl std::os::fd::AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream).ok().map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Prints a question and reads the answer. Returns `None` if the terminal is closed, or once `gives_up` is true for the time waited.
pub(super) fn answer(question: &str, gives_up: &dyn Fn(Duration) -> bool) -> Option<String> {
    let stdin = std::io::stdin();
    let mut line = String::new();
    let begun = Instant::now();
    let moment = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    let lines = question.lines().flat_map(|line| super::table::wrap(line, width(std::io::stderr()).unwrap_or(80) - 1));
    tell(&(lines.collect::<Vec<_>>().join("\n") + " "));
    while !gives_up(begun.elapsed()) {
        if poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&moment)).is_ok_and(|ready| ready > 0) {
            match stdin.read_line(&mut line) {
                Ok(1..) => return Some(line.trim().into()),
                _ => break,
            }
        }
    }
    tell("\n");
    None
}

impl Terminal {
    fn talk(&self, action: &Action) -> Result<bool, StepError> {
        let (offer, order) = match action {
            Action::CutPath => (
                Some("Optional step: pull a cable, to measure how long VMs pause when a path fails.".into()),
                "Pull one cable or disable one port. Every host must keep at least one path.".into(),
            ),
            Action::CutHost(host) => (
                Some(format!(
                    "Optional step: disconnect all paths of {host}, to test fencing of a host that has lost power. A faulty array hangs."
                )),
                format!("Pull all cables between {host} and the array, or disable their ports. Leave {host} running."),
            ),
            Action::Restart => (
                Some("Optional step: restart the array, to test whether flushed data and reservations survive.".into()),
                "Restart the controller that serves the LUN, preferably by cutting its power. Wait until it is back up.".into(),
            ),
            Action::HealPath => (None, "Reconnect the path.".into()),
            Action::HealHost(host) => (None::<String>, format!("Reconnect {host}.")),
        };
        if offer.as_ref().is_some_and(|offer| !self.accepts(offer)) {
            return Ok(false);
        }
        let end = if offer.is_some() { "Then press Enter, or type 'skip':" } else { "Then press Enter:" };
        let given = answer(&format!("{order}\n{end}"), &|_| self.is_over.load(SeqCst)).ok_or(StepError::Unanswered)?;
        Ok(offer.is_none() || given != "skip")
    }

    fn accepts(&self, offer: &str) -> bool {
        if self.is_unattended.load(SeqCst) {
            return false;
        }
        // Discard keys that were pressed before the prompt.
        let _ = rustix::termios::tcflush(std::io::stdin(), rustix::termios::QueueSelector::IFlush);
        let gives_up = |waited| waited > PROMPT_TIMEOUT || self.is_over.load(SeqCst) || self.is_unattended.load(SeqCst);
        self.is_offering.store(true, SeqCst);
        let given = answer(
            &format!("{offer} This also affects other LUNs.\nDo this step now? It is skipped after 5 minutes without an answer. [y/N]"),
            &gives_up,
        );
        self.is_offering.store(false, SeqCst);
        self.is_unattended.store(given.is_none(), SeqCst);
        given.is_some_and(|given| is_yes(&given))
    }
}

impl Operator for Terminal {
    fn perform(&self, action: &Action) -> Result<bool, StepError> {
        self.is_asking.store(true, SeqCst);
        // Let the progress bar finish a redraw that has already begun.
        std::thread::sleep(Duration::from_millis(50));
        if !self.bar.is_hidden() {
            tell("\n");
        }
        let result = self.talk(action);
        self.is_asking.store(false, SeqCst);
        result
    }

    fn is_program(&self) -> bool {
        false
    }
}

/// The program of `--step-cmd`.
pub(super) struct Program {
    pub(super) path: PathBuf,
}

impl Operator for Program {
    fn perform(&self, action: &Action) -> Result<bool, StepError> {
        let arguments = match action {
            Action::CutPath => vec!["cut-path"],
            Action::HealPath => vec!["heal-path"],
            Action::CutHost(host) => vec!["cut-host", host],
            Action::HealHost(host) => vec!["heal-host", host],
            Action::Restart => vec!["restart"],
        };
        // Redirect the program's output, which must not mix with the JSON on stdout.
        let status = Command::new(&self.path).args(&arguments).stdin(Stdio::null()).stdout(std::io::stderr()).status();
        let command = format!("{} {}", self.path.display(), arguments.join(" "));
        match status {
            Ok(status) if status.success() => Ok(true),
            Ok(status) if status.code() == Some(SKIP_EXIT_STATUS) => Ok(false),
            Ok(status) => Err(StepError::Failed { command, status }),
            Err(source) => Err(StepError::Spawn { command, source }),
        }
    }

    fn is_program(&self) -> bool {
        true
    }
}

/// Wraps an operator, and remembers which paths it may have cut and not yet restored.
pub(super) struct Tracked {
    inner: Arc<dyn Operator>,
    pending_heal: Mutex<Option<Action>>,
}

impl Tracked {
    pub(super) fn new(inner: Arc<dyn Operator>) -> Arc<Self> {
        Arc::new(Self { inner, pending_heal: Mutex::default() })
    }

    /// Must be called after the run, so that a run that stops in the middle of a step does not leave paths disabled.
    pub(super) fn undo(&self) {
        let Some(heal) = self.pending_heal.lock().take() else { return };
        if !self.is_program() || !matches!(self.inner.perform(&heal), Ok(true)) {
            tell("luna: the run stopped in the middle of a step; reconnect all cables and enable all ports\n");
        }
    }
}

impl Operator for Tracked {
    fn perform(&self, action: &Action) -> Result<bool, StepError> {
        let heal = match action {
            Action::CutPath => Some(Action::HealPath),
            Action::CutHost(host) => Some(Action::HealHost(host.clone())),
            _ => None,
        };
        let is_cut = heal.is_some();
        if is_cut {
            *self.pending_heal.lock() = heal;
        }
        let result = self.inner.perform(action);
        // Nothing is left to undo if the cut was skipped or has been healed.
        if result.as_ref().is_ok_and(|is_done| *is_done != is_cut) {
            *self.pending_heal.lock() = None;
        }
        result
    }

    fn is_program(&self) -> bool {
        self.inner.is_program()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records its actions, and gives the same answer to each.
    struct Fake {
        actions: Mutex<Vec<Action>>,
        /// `None` makes every action fail.
        answer: Option<bool>,
    }

    impl Operator for Fake {
        fn perform(&self, action: &Action) -> Result<bool, StepError> {
            self.actions.lock().push(action.clone());
            self.answer.ok_or(StepError::Unanswered)
        }

        fn is_program(&self) -> bool {
            true
        }
    }

    #[test]
    fn only_a_cut_that_is_still_open_is_undone() {
        let cut = Action::CutHost("a".into());
        let heal = Action::HealHost("a".into());
        for (answer, asked, done) in [(Some(true), 1, 2), (Some(true), 2, 2), (Some(false), 1, 1), (None, 1, 2)] {
            let fake = Arc::new(Fake { actions: Mutex::default(), answer });
            let both = [cut.clone(), heal.clone()];
            let tracked = Tracked::new(Arc::clone(&fake) as _);
            both[..asked].iter().for_each(|action| drop(tracked.perform(action)));
            tracked.undo();
            assert_eq!(*fake.actions.lock(), both[..done]);
        }
    }
}

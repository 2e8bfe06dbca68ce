//! Who causes the faults of the last steps: the administrator at the terminal, or a program.

use indicatif::ProgressBar;
use luna_certify::{Action, Operator};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A step is skipped if the administrator is away for so long.
const ANSWER_S: i64 = 300;
/// Exit status of the program for a step that it leaves out.
const SKIP: i32 = 3;

/// Asks on the terminal.
pub(super) struct Person {
    pub(super) bar: ProgressBar,
    /// A question is open, so nothing else may be printed.
    pub(super) is_asking: AtomicBool,
    /// A question was not answered, so further ones are not asked.
    pub(super) is_away: AtomicBool,
}

/// Prints a question and reads the answer. `None`: there is none within `seconds`.
pub(super) fn answer(question: &str, seconds: Option<i64>) -> Option<String> {
    let (stdin, mut line) = (std::io::stdin(), String::new());
    let is_readable = |tv_sec| poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&Timespec { tv_sec, tv_nsec: 0 })).is_ok_and(|n| n > 0);
    eprint!("{question} ");
    if seconds.is_none_or(is_readable) && stdin.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
        return Some(line.trim().into());
    }
    eprintln!();
    None
}

pub(super) fn is_yes(answer: &str) -> bool {
    matches!(answer, "y" | "Y" | "yes")
}

impl Person {
    fn talk(&self, action: &Action) -> Result<bool, String> {
        let others = "Other LUNs on the same paths or array are hit, too.";
        let (offer, order) = match action {
            Action::CutPath => {
                (Some("Test a failed path?".into()), "Pull one cable or switch one port off, so that each host keeps a path.".into())
            }
            Action::CutHost(host) => {
                let offer = format!("Test a host without power? You take all paths from {host}; a faulty array hangs then.");
                (Some(offer), format!("Pull all cables between {host} and the array, or switch their ports off. Leave {host} running."))
            }
            Action::Restart => {
                let order = "Restart the controller that serves the LUN; better, cut its power. Wait until it is back.";
                (Some("Test a restart of the array?".into()), order.into())
            }
            Action::HealPath => (None, "Connect the path again.".into()),
            Action::HealHost(host) => (None::<String>, format!("Connect {host} again.")),
        };
        if let Some(offer) = offer {
            // keys that were pressed during the last minutes are no answer
            let _ = rustix::termios::tcflush(std::io::stdin(), rustix::termios::QueueSelector::IFlush);
            let given = if self.is_away.load(SeqCst) { None } else { answer(&format!("{offer} {others} [y/N]"), Some(ANSWER_S)) };
            self.is_away.store(given.is_none(), SeqCst);
            if !given.is_some_and(|given| is_yes(&given)) {
                return Ok(false);
            }
        }
        answer(&format!("{order} Then press Enter."), None).map(|_| true).ok_or_else(|| "the terminal was closed".into())
    }
}

impl Operator for Person {
    fn perform(&self, action: &Action) -> Result<bool, String> {
        self.is_asking.store(true, SeqCst);
        // a moment for a drawing that has begun
        std::thread::sleep(std::time::Duration::from_millis(50));
        self.bar.suspend(|| ());
        if !self.bar.is_hidden() {
            eprintln!();
        }
        let result = self.talk(action);
        self.is_asking.store(false, SeqCst);
        result
    }
}

/// The program of `--step-cmd`.
pub(super) struct Program(pub(super) PathBuf);

impl Operator for Program {
    fn perform(&self, action: &Action) -> Result<bool, String> {
        let arguments = match action {
            Action::CutPath => vec!["cut-path"],
            Action::HealPath => vec!["heal-path"],
            Action::CutHost(host) => vec!["cut-host", host],
            Action::HealHost(host) => vec!["heal-host", host],
            Action::Restart => vec!["restart"],
        };
        // its output must not mix with the JSON
        let status = Command::new(&self.0).args(&arguments).stdin(Stdio::null()).stdout(std::io::stderr()).status();
        let call = format!("{} {}", self.0.display(), arguments.join(" "));
        match status.map_err(|error| format!("cannot run {call}: {error}"))? {
            status if status.success() => Ok(true),
            status if status.code() == Some(SKIP) => Ok(false),
            status => Err(format!("{call} failed ({status}); see that all paths and the array are up")),
        }
    }
}

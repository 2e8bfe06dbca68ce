//! `luna check-upgrade`: the hidden command with which the packages tell what this release would refuse at the next boot.

use anyhow::{Result, ensure};
use luna_health::next_start;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// An unreachable LUN must not hold up the package manager.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Prints each problem, and fails if there is one.
pub fn run() -> Result<()> {
    let (sender, problems) = mpsc::channel();
    std::thread::spawn(move || next_start::of_host(&|problem| drop(sender.send(problem))));
    let deadline = Instant::now() + TIMEOUT;
    let mut is_ready = true;
    let end = loop {
        match problems.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(problem) => eprintln!("luna: {}\n  do: {}", problem.why, problem.action),
            Err(end) => break end,
        }
        is_ready = false;
    };
    ensure!(is_ready, "correct this before the next boot; see 'luna help start-refused'");
    ensure!(end == RecvTimeoutError::Disconnected, "a daemon or a LUN does not respond; run 'luna doctor' before the next boot");
    Ok(())
}

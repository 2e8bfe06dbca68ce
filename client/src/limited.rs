//! Runs a program with a time limit.
//!
//! A thread cannot do this job for a path on a mount: a request that the daemon has taken cannot be interrupted, and a process does not exit
//! while one of its threads waits for it. A child process can be left behind, and shares no output with this command.
//!
//! [`wait`] waits until a child exits. [`output`] and [`output_until`] start one, and wait until it closes its output.
//!
//! Invariant: no caller waits for a killed child, because a process in uninterruptible sleep does not exit until its I/O completes.

use std::{
    io::{self, BufRead, BufReader},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc::channel,
    time::{Duration, Instant},
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Between these limits, the interval is the time so far divided by this number. So polling delays the caller by at most 1%.
const POLL_INTERVAL_DIVISOR: u32 = 100;

/// How the wait for a child has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The child has exited within the limit.
    Exited(ExitStatus),
    /// The child was sent SIGKILL at the limit. It may still exist, and may still complete the system call that it is in.
    TimedOut,
}

/// What a program has written to its standard output, whatever its exit status.
pub struct Output {
    /// Only whole lines, if the program has not finished.
    pub bytes: Vec<u8>,
    /// The program has closed its output before the deadline.
    pub is_finished: bool,
}

/// A command that runs this executable, even if an upgrade has replaced its file.
pub fn own_command(name: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(name);
    command
}

/// Waits until the child exits, or kills it after `limit`. Nothing reads its pipes meanwhile, so its output must fit into them.
pub fn wait(child: Child, limit: Duration) -> io::Result<Outcome> {
    wait_with_heartbeat(child, limit, || ())
}

/// Like [`wait`], but calls `heartbeat` many times a second while the child runs.
pub fn wait_with_heartbeat(mut child: Child, limit: Duration, mut heartbeat: impl FnMut()) -> io::Result<Outcome> {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Outcome::Exited(status));
        }
        let elapsed = start.elapsed();
        if elapsed >= limit {
            kill(child)?;
            return Ok(Outcome::TimedOut);
        }
        heartbeat();
        std::thread::sleep((elapsed / POLL_INTERVAL_DIVISOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Sends SIGKILL, and leaves it to a thread to reap the child.
fn kill(mut child: Child) -> io::Result<()> {
    let killed = child.kill();
    // Without the thread, the child merely stays a zombie until this process exits.
    let _ = std::thread::Builder::new().name("luna-reap".into()).spawn(move || child.wait());
    killed
}

/// The standard output of the program, whatever its exit status. `None` if it cannot be started or does not finish in time.
pub fn output(command: &mut Command, limit: Duration) -> Option<Vec<u8>> {
    let output = output_until(command, Stdio::null(), Instant::now() + limit).ok()?;
    output.is_finished.then_some(output.bytes)
}

/// Collects the output of the program until it finishes, or kills it at the deadline.
pub fn output_until(command: &mut Command, stdin: Stdio, deadline: Instant) -> io::Result<Output> {
    let mut child = command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut pipe = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        loop {
            let mut line = Vec::new();
            let Ok(length) = pipe.read_until(b'\n', &mut line) else { return };
            if sender.send(line).is_err() || length == 0 {
                return;
            }
        }
    });
    let mut output = Output { bytes: Vec::new(), is_finished: false };
    while let Ok(line) = lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        output.is_finished = line.is_empty();
        output.bytes.extend(line);
        if output.is_finished || Instant::now() > deadline {
            break;
        }
    }
    let _ = kill(child);
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_exits_in_time_yields_its_status() -> io::Result<()> {
        let mut child = Command::new("sh").args(["-c", "read -r _; exit 3"]).stdin(Stdio::piped()).spawn()?;
        // Only the heartbeat lets the child exit.
        let mut input = child.stdin.take();
        let outcome = wait_with_heartbeat(child, Duration::MAX, || drop(input.take()))?;
        assert!(matches!(outcome, Outcome::Exited(status) if status.code() == Some(3)), "{outcome:?}");
        Ok(())
    }

    #[test]
    fn a_child_that_exceeds_the_limit_is_killed() -> io::Result<()> {
        let mut child = Command::new("sh").args(["-c", "read -r _; echo survived"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let input = child.stdin.take();
        let output = child.stdout.take().expect("a pipe");
        assert_eq!(wait(child, Duration::ZERO)?, Outcome::TimedOut);
        drop(input);
        assert_eq!(io::read_to_string(output)?, "");
        Ok(())
    }

    #[test]
    fn a_program_that_hangs_yields_the_lines_that_it_has_finished() {
        let script = |text: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", text]);
            command
        };
        assert_eq!(output(&mut script("printf 'a\\n\\nb'; exit 1"), Duration::from_mins(1)), Some(b"a\n\nb".to_vec()));
        let deadline = Instant::now() + Duration::from_secs(2);
        let partial = output_until(&mut script("printf 'a\\nb'; exec sleep 600"), Stdio::null(), deadline).expect("sh starts");
        assert_eq!((partial.bytes.as_slice(), partial.is_finished), (&b"a\n"[..], false));
    }
}

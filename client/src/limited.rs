//! Runs a program with a time limit.
//!
//! A thread cannot do this job for a path on a mount: a request that the daemon has taken cannot be interrupted, and a process does not exit
//! while one of its threads waits for it. A child process can be left behind, and shares no output with this command.

use std::{
    io::{self, BufRead, BufReader},
    process::{Command, Stdio},
    sync::mpsc::channel,
    time::{Duration, Instant},
};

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
    let _ = child.kill();
    std::thread::spawn(move || child.wait());
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_hangs_yields_the_lines_that_it_has_finished() {
        let script = |text: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", text]);
            command
        };
        assert_eq!(output(&mut script("printf 'a\\n\\nb'; exit 1"), Duration::from_secs(60)), Some(b"a\n\nb".to_vec()));
        let deadline = Instant::now() + Duration::from_secs(2);
        let partial = output_until(&mut script("printf 'a\\nb'; exec sleep 600"), Stdio::null(), deadline).expect("sh starts");
        assert_eq!((partial.bytes.as_slice(), partial.is_finished), (&b"a\n"[..], false));
    }
}

//! Runs a program with a time limit.
//!
//! A thread cannot do this job for a path on a mount: a request that the daemon has taken cannot be interrupted, and a process does not exit
//! while one of its threads waits for it. A child process can be left behind, and shares no output with this command.

use std::{
    io::Read,
    process::{Command, Stdio},
    sync::mpsc::channel,
    time::Duration,
};

/// The standard output of the program, whatever its exit status. `None` if it cannot be started or does not finish in time.
pub(super) fn output(command: &mut Command, limit: Duration) -> Option<Vec<u8>> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let mut pipe = child.stdout.take()?;
    let (sender, result) = channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = sender.send(pipe.read_to_end(&mut bytes).map(|_| bytes));
    });
    let output = result.recv_timeout(limit).ok().and_then(Result::ok);
    let _ = child.kill();
    std::thread::spawn(move || child.wait());
    output
}

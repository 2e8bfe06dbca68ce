//! Runs a command of the administrator with a time limit.
//!
//! Invariant: its process group ends with it, and with this process, so two runs never overlap.

use anyhow::{Context, Result, bail, ensure};
use luna_client::duration::in_whole_units;
use luna_client::limited::{self, Outcome};
use luna_client::progress;
use std::io::{BufRead, BufReader, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

/// A daemon that the command has started may keep the pipe open.
const MAX_OUTPUT_WAIT: Duration = Duration::from_secs(2);
const MAX_LINE_BYTES: u64 = 500;

/// Copies the errors of the command to the log, and returns their last line.
fn forward(errors: PipeReader) -> String {
    let mut errors = BufReader::new(errors);
    let mut line = Vec::new();
    let mut last = String::new();
    while errors.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
        // A closed log must not stop the command.
        let _ = std::io::stderr().write_all(&line);
        if !line.trim_ascii().is_empty() {
            last = String::from_utf8_lossy(line.trim_ascii()).into_owned();
        }
        line.clear();
    }
    last
}

/// Fails unless the command exits with 0 in time.
pub(crate) fn run(mut command: Command, timeout: Duration) -> Result<()> {
    // The leader of the group kills it when its input is closed, which even SIGKILL of this process does.
    let leader = Command::new("/bin/sh").args(["-c", "read -r _; kill -KILL 0"]).stdin(Stdio::piped()).process_group(0).spawn();
    let mut leader = leader.context("cannot start a shell")?;
    let (errors, error_writer) = std::io::pipe()?;
    command.process_group(leader.id().cast_signed()).stdin(Stdio::null()).stdout(std::io::stderr()).stderr(error_writer);
    let child = command.spawn().context("cannot start it")?;
    // It has a writing end of the pipe.
    drop(command);
    let (sender, last_line) = channel();
    std::thread::Builder::new().spawn(move || sender.send(forward(errors)))?;
    let outcome = limited::wait_with_heartbeat(child, timeout, progress::note_step)?;
    leader.wait()?;
    let last_line = last_line.recv_timeout(MAX_OUTPUT_WAIT).unwrap_or_default();
    let Outcome::Exited(status) = outcome else {
        bail!("it was killed after {}; if it needs longer, raise --after-backup-timeout", in_whole_units(timeout.as_secs()));
    };
    ensure!(status.success(), "{}", if last_line.is_empty() { status.to_string() } else { format!("{last_line} ({status})") });
    Ok(())
}

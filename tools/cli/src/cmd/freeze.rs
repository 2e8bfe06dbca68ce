//! `luna freeze`: runs a command while the volume is flushed and frozen on all hosts. The daemons do the work (`node/src/commands/freeze`).
//!
//! Invariants:
//! - The exit status is 0 only if the daemon has confirmed, after the command had ended, that the freeze has held.
//! - Nothing is printed while the volume is frozen, because the output may be redirected to a file on it.

use crate::output::print_json;
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun;
use luna_client::refusal::{advise_remount, reported_error};
use luna_client::{daemon, duration, mounts};
use luna_control::command::MAX_VOLUME_FREEZE_MS;
use luna_control::reply::{Flushed, VolumeThawed};
use luna_control::{AskError, Command, Reply, client::send};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use signal_hook::iterator::Signals;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, ExitStatus};
use std::time::Duration;

/// The exit statuses are those of timeout(1).
const NOT_HELD: u8 = 124;
const CANNOT_EXECUTE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNAL_BASE: u8 = 128;

/// Longer than all time limits of the daemon together, whose errors name the host that is late.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(3);
const THAW_TIMEOUT: Duration = Duration::from_secs(20);
/// Writers wait this much longer than the command runs.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };

/// Arguments of `luna freeze`.
#[derive(Debug, Args)]
#[command(after_help = "Makes everything durable that applications on any host have written, and keeps all LUNs of the volume unchanged \
while COMMAND runs. Writes wait until the thaw; reads continue. Without COMMAND, this is sync(1) for the whole cluster. \
Use it instead of fsfreeze(8), which FUSE does not support.

Exit status: that of COMMAND if the freeze has held; 124 if it has not, so that the snapshot must be discarded; 1 if the volume could not \
be frozen, in which case COMMAND was not run.

Examples:
  luna freeze /srv/vms -- ssh array snapshot create vms
  luna freeze /srv/vms --timeout 20s -- ./snapshot-all-luns
  luna freeze /srv/vms                 # only flush all hosts")]
pub struct FreezeArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// Thaw after this time even if COMMAND is still running; at most 1min, or 45 heartbeats on several LUNs. Linux guests time out after 30s
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_timeout, requires = "command")]
    pub timeout: Duration,
    /// Print the result as JSON, after the output of COMMAND
    #[arg(long)]
    pub json: bool,
    /// The command that takes the snapshot, and its arguments
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

fn parse_timeout(text: &str) -> Result<Duration> {
    let timeout = duration::parse(text)?;
    let is_valid = (1..=MAX_VOLUME_FREEZE_MS.into()).contains(&timeout.as_millis());
    if is_valid { Ok(timeout) } else { Err(anyhow!("the time limit must be between 1ms and {}s", MAX_VOLUME_FREEZE_MS / 1000)) }
}

/// The output of `--json` without a command.
#[derive(Serialize)]
struct FlushJson<'a> {
    hosts: &'a [String],
}

/// The output of `--json` after the command has run.
#[derive(Serialize)]
struct FreezeJson<'a> {
    hosts: &'a [String],
    held: bool,
    frozen_ms: u64,
    reason: Option<&'a str>,
    command_status: Option<u8>,
}

/// Runs the command. Returns the exit status.
pub fn run(args: &FreezeArgs) -> Result<u8> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    drop(require_lun(&mount, None)?);
    let dir = &mount.dir;
    let Some((program, arguments)) = args.command.split_first() else {
        let flushed = with_spinner(|| daemon::ask_recent::<Flushed>(dir, &Command::Sync, FLUSH_TIMEOUT))?;
        if args.json {
            print_json(&FlushJson { hosts: &flushed.hosts });
        }
        return Ok(0);
    };
    let mut freeze = with_spinner(|| Freeze::begin(dir, args.timeout))?;
    let mut signals = Signals::new(luna_client::signals::ending_signals().chain([libc::SIGINT]))?;
    let mut child = match process::Command::new(program).args(arguments).spawn() {
        Ok(child) => child,
        Err(error) => {
            freeze.abandon();
            eprintln!("luna: cannot run {}: {error}", escaped(program));
            return Ok(if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_EXECUTE });
        }
    };
    let outcome = supervise(dir, &mut freeze, &mut child, &mut signals)?;
    if args.json {
        let VolumeThawed { held, frozen_ms, reason } = &outcome.verdict;
        let status = outcome.command_status;
        print_json(&FreezeJson {
            hosts: &freeze.hosts,
            held: *held,
            frozen_ms: *frozen_ms,
            reason: reason.as_deref(),
            command_status: status,
        });
    }
    Ok(outcome.exit_status)
}

fn with_spinner<T>(work: impl FnOnce() -> T) -> T {
    let spinner = indicatif::ProgressBar::new_spinner().with_message("flushing all hosts");
    spinner.enable_steady_tick(Duration::from_millis(200));
    let result = work();
    spinner.finish_and_clear();
    result
}

struct Outcome {
    verdict: VolumeThawed,
    /// `None` if this process was interrupted first.
    command_status: Option<u8>,
    exit_status: u8,
}

/// Waits for the command, and thaws. A command that outlasts the freeze is not killed, because it may be in the middle of a change on the array.
fn supervise(dir: &Path, freeze: &mut Freeze, child: &mut Child, signals: &mut Signals) -> Result<Outcome> {
    let reported = |verdict: VolumeThawed| {
        if !verdict.held {
            let reason = verdict.reason.as_deref().unwrap_or("the daemon gave no reason");
            eprintln!("luna: the freeze of {} did not hold: {reason}; discard the snapshot", escaped(dir));
        }
        verdict
    };
    let mut early_verdict = None;
    loop {
        let status = child.try_wait().context("cannot wait for the command")?;
        // Ctrl-C also reaches the command, so look for the signal after the command's end.
        if let Some(signal) = signals.pending().next() {
            if status.is_none() && ![libc::SIGINT, libc::SIGQUIT].contains(&signal) {
                let _ = kill_process(Pid::from_child(child), Signal::TERM);
            }
            let verdict = early_verdict.unwrap_or_else(|| reported(freeze.abandon()));
            return Ok(Outcome { verdict, command_status: status.map(shell_status), exit_status: SIGNAL_BASE + signal as u8 });
        }
        if let Some(status) = status.map(shell_status) {
            let verdict = early_verdict.unwrap_or_else(|| reported(freeze.thaw()));
            return Ok(Outcome { exit_status: if verdict.held { status } else { NOT_HELD }, verdict, command_status: Some(status) });
        }
        if early_verdict.is_some() {
            std::thread::sleep(Duration::from_millis(20));
        } else if freeze.has_ended() {
            early_verdict = Some(reported(freeze.abandon()));
        }
    }
}

/// The exit status as a shell reports it.
fn shell_status(status: ExitStatus) -> u8 {
    status.code().map_or_else(|| SIGNAL_BASE + status.signal().unwrap_or(0) as u8, |code| code as u8)
}

/// The connection that keeps a volume frozen. The hosts thaw as soon as it closes, so also if this process is killed.
struct Freeze {
    stream: BufReader<UnixStream>,
    hosts: Vec<String>,
}

impl Freeze {
    /// Returns when all hosts are frozen.
    fn begin(dir: &Path, timeout: Duration) -> Result<Self> {
        let no_reply = || format!("cannot freeze the volume on {}: its daemon does not reply", escaped(dir));
        let stream = daemon::connect(dir)?;
        stream.set_read_timeout(Some(FLUSH_TIMEOUT))?;
        send(&stream, &Command::FreezeVolume { ms: timeout.as_millis().try_into()? }).with_context(no_reply)?;
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        stream.read_line(&mut line).with_context(no_reply)?;
        stream.get_ref().set_read_timeout(Some(THAW_TIMEOUT))?;
        match Reply::<Flushed>::parse(&line) {
            Ok(reply) => Ok(Self { stream, hosts: reply.fields.hosts }),
            Err(AskError::Failed(error)) => Err(advise_remount(dir, reported_error(dir, &error))),
            Err(_) => bail!(no_reply()),
        }
    }

    /// Waits up to [`POLL_INTERVAL`] for the daemon to end the freeze.
    fn has_ended(&self) -> bool {
        let mut socket = [PollFd::new(self.stream.get_ref(), PollFlags::IN)];
        !self.stream.buffer().is_empty() || matches!(poll(&mut socket, Some(&POLL_INTERVAL)), Ok(1))
    }

    /// Ends the freeze after the command has ended.
    fn thaw(&mut self) -> VolumeThawed {
        // If this fails, the daemon has already sent its verdict or has exited.
        let _ = self.stream.get_mut().write_all(b"\n");
        self.read_verdict()
    }

    /// Ends the freeze without asking whether it has held.
    fn abandon(&mut self) -> VolumeThawed {
        let _ = self.stream.get_ref().shutdown(std::net::Shutdown::Write);
        VolumeThawed { held: false, ..self.read_verdict() }
    }

    fn read_verdict(&mut self) -> VolumeThawed {
        let mut line = String::new();
        let _ = self.stream.read_line(&mut line);
        let silence =
            |_| VolumeThawed { reason: Some("the daemon of this host has exited or does not reply".into()), ..VolumeThawed::default() };
        Reply::<VolumeThawed>::parse(&line).map_or_else(silence, |reply| reply.fields)
    }
}

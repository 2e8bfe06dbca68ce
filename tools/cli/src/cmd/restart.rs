//! `luna restart`: replaces the daemon of a mount by this executable. The daemon does the work ([`luna_supervisor::restart`]).

use anyhow::{Context, Result, bail};
use luna_client::earlier_daemons::UnknownCommand;
use luna_client::escape::escaped;
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Restarted};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

/// Longer than a rollback waits for an unreachable LUN.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Arguments of `luna restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Install the new package first, then run this on one host after the other. The I/O of this host's VMs pauses briefly. \
Open files, their locks and attached images stay, and so do the mount options. If the new daemon cannot take over, the previous version \
resumes, and the exit status is 1. The volume needs feature level 7.

Examples:
  luna restart /srv/vms
  luna restart /srv/vms --program /opt/luna-previous/bin/luna"
)]
pub struct RestartArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// The executable of the new daemon [default: this one]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &RestartArgs) -> Result<()> {
    let dir = mounts::chosen(args.dir.as_deref())?.dir;
    let program = match &args.program {
        Some(path) => path.canonicalize().with_context(|| format!("cannot find {}", escaped(path)))?,
        None => std::env::current_exe().context("cannot find the luna executable")?,
    };
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting for the restart; it continues even if you interrupt this command"));
    let reply = daemon::ask_with_timeout::<Restarted>(&dir, &Command::Restart(program.into_os_string().into_vec()), TIMEOUT);
    if reply.as_ref().is_err_and(|error| error.is::<UnknownCommand>()) {
        bail!(
            "the daemon of {} is too old for a restart; migrate this host's VMs, then unmount the volume and mount it again",
            escaped(&dir)
        );
    }
    let reply = reply?;
    if args.json {
        println!("{}", reply.json);
    } else {
        println!("{} now runs Luna {}; I/O paused for {} ms", escaped(&dir), reply.version, reply.pause_ms);
    }
    Ok(())
}

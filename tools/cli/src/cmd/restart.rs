//! `luna restart`: replaces the daemon of a mount by this executable. The daemon does the work ([`luna_supervisor::restart`]).

use anyhow::{Context, Result, anyhow, bail};
use luna_client::earlier_daemons::UnknownCommand;
use luna_client::escape::escaped;
use luna_client::{daemon, mounts};
use luna_control::{
    Command, Reply,
    reply::Restarted,
    resume::{ResumeMode, has_resend_fixes},
};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longer than a rollback waits for an unreachable LUN.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Arguments of `luna restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Install the new package first, then run this on one host after the other. The I/O of this host's VMs pauses briefly. \
Open files, their locks and attached images stay, and so do the mount options, except that -o can turn on resume. \
If the new daemon cannot take over, the previous version \
resumes, and the exit status is 1. The volume needs feature level 7.

Examples:
  luna restart /srv/vms
  luna restart /srv/vms -o resume=auto
  luna restart /srv/vms --program /opt/luna-previous/bin/luna"
)]
pub struct RestartArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// The executable of the new daemon [default: this one]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Add the mount option resume or resume=auto, until the volume is unmounted
    #[arg(short = 'o', value_name = "OPTION", value_parser = resume_option)]
    pub resume: Option<ResumeMode>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn resume_option(option: &str) -> Result<ResumeMode, &'static str> {
    let mode = ResumeMode::of_option(option).filter(|mode| *mode != ResumeMode::Off);
    mode.ok_or("a restart can only add resume or resume=auto; for any other change, unmount the volume and mount it again")
}

/// A daemon of an earlier release cannot change its options, so it is upgraded first.
fn restart(dir: &Path, program: Vec<u8>, resume: Option<ResumeMode>) -> Result<Reply<Restarted>> {
    let ask = |command: &Command| daemon::ask_with_timeout::<Restarted>(dir, command, TIMEOUT);
    let Some(mode) = resume else { return ask(&Command::Restart(program)) };
    let command = Command::RestartResuming(program.clone(), mode);
    match ask(&command) {
        Err(error) if error.is::<UnknownCommand>() => {
            let first = ask(&Command::Restart(program))?;
            eprintln!(
                "luna: upgraded the daemon from {}; I/O paused for {} ms, and pauses once more",
                first.previous_version, first.pause_ms
            );
            ask(&command)
                .map_err(|error| anyhow!("{} now runs Luna {}, but the option was not added: {error:#}", escaped(dir), first.version))
        }
        reply => reply,
    }
}

fn report_resume(dir: &Path) -> Result<()> {
    match daemon::status(dir)?.fields.resume.map(|resume| resume.obstacle) {
        Some(None) => {
            eprintln!(
                "luna: open files other than attached images now survive a daemon crash or an eviction; add the option to /etc/fstab too"
            );
            if !has_resend_fixes(&luna_node::resend::kernel_release()) {
                eprintln!(
                    "luna: warning: this kernel may lack fixes that resuming needs, and only an unmount turns it off; see 'luna doctor'"
                );
            }
        }
        Some(Some(obstacle)) => eprintln!("luna: the option has no effect yet: {obstacle}"),
        None => eprintln!("luna: the option has no effect on a read-only mount, or when an earlier release takes over"),
    }
    Ok(())
}

/// Runs the command.
pub fn run(args: &RestartArgs) -> Result<()> {
    let dir = mounts::chosen(args.dir.as_deref())?.dir;
    let program = match &args.program {
        Some(path) => path.canonicalize().with_context(|| format!("cannot find {}", escaped(path)))?,
        None => std::env::current_exe().context("cannot find the luna executable")?,
    };
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting for the restart; it continues even if you interrupt this command"));
    let reply = restart(&dir, program.into_os_string().into_vec(), args.resume);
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
    args.resume.map_or(Ok(()), |_| report_resume(&dir))
}

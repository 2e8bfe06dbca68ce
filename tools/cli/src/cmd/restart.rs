//! `luna restart`: replaces the daemon of a mount by this executable. The daemon does the work ([`luna_supervisor::restart`]).

use super::mount_args::MountArgs;
use crate::mount_options::{self, Settings};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::earlier_daemons::UnknownCommand;
use luna_client::escape::escaped;
use luna_client::fstab::{self, FstabEntry};
use luna_client::{daemon, mounts};
use luna_control::{
    Command, Reply,
    reply::Restarted,
    resume::{ResumeMode, has_resend_fixes},
    status::UNSAFE_DISCARDS,
};
use luna_node::options::{DiscardMode, is_listening_as_wanted};
use luna_supervisor::on_evict;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Longer than a rollback waits for an unreachable LUN.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The status shows a new address once a heartbeat has it.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `luna restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Install the new package first, then run this on one host after the other. The I/O of this host's VMs pauses briefly. \
Open files, their locks and attached images stay, and so do the mount options, except for those that -o adds. \
If the new daemon cannot take over, the previous version \
resumes, and the exit status is 1. The volume needs feature level 7.

Examples:
  luna restart /srv/vms
  luna restart /srv/vms -o on_evict,resume=auto
  luna restart /srv/vms --program /opt/luna-previous/bin/luna"
)]
pub struct RestartArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// The executable of the new daemon [default: this one]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Add mount options, until the volume is unmounted: on_evict, discard, nodiscard, listen=, resume or resume=auto
    #[arg(short = 'o', value_name = "OPTION", value_parser = added_options)]
    pub options: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn added_options(list: &str) -> Result<String> {
    let options = mount_options::split(&[list.to_owned()])?;
    ensure!(
        !options.is_empty() && options.iter().all(|option| luna_setup::restart_can_add(option)),
        "a restart can only add resume, resume=auto, on_evict, discard, nodiscard or listen=; for any other change, unmount the volume and \
         mount it again"
    );
    mount_options::settings(&options).map(|_| options.join(","))
}

/// The new daemon must not fail because of an option, since the rollback would get the same ones.
fn check_options(dir: &Path, added: &Settings) -> Result<()> {
    let running = MountArgs::of_mount(dir).map(|running| running.settings()).transpose()?.unwrap_or_default();
    if let Some(program) = &added.on_evict {
        on_evict::check(program, dir)?;
        if let Some(other) = running.on_evict.as_ref().filter(|other| *other != program) {
            bail!("the mount already has on_evict={}; to change that, unmount the volume and mount it again", escaped(other));
        }
    }
    let present = wanted_address(&running)?;
    if let Some(address) = wanted_address(added)?.filter(|address| Some(*address) != present) {
        TcpListener::bind(address).with_context(|| format!("this host cannot listen on {address}; choose a port that is not in use"))?;
    }
    Ok(())
}

fn wanted_address(added: &Settings) -> Result<Option<SocketAddr>> {
    added.listen.as_ref().map(|text| crate::values::cluster_address(text).with_context(|| format!("listen={text}"))).transpose()
}

/// A daemon announces the single addresses behind a wildcard, so for a wildcard only the port is compared.
fn is_listening(dir: &Path, wanted: SocketAddr) -> bool {
    let Ok(status) = daemon::status(dir) else { return false };
    let own = status.members.iter().filter(|member| Some(member.slot) == status.slot);
    let announced = Vec::from_iter(own.flat_map(|member| member.addr.split(' ')).filter_map(|text| text.parse::<SocketAddr>().ok()));
    let as_bound =
        |address: &SocketAddr| if wanted.ip().is_unspecified() { SocketAddr::new(wanted.ip(), address.port()) } else { *address };
    !announced.is_empty() && announced.iter().all(|address| is_listening_as_wanted(as_bound(address), wanted))
}

/// The new daemon goes on without an option that it cannot apply.
fn confirm_options(dir: &Path, added: &Settings) -> Result<()> {
    let advice = "VMs keep running; see the log of the mount: journalctl -t luna";
    let status = daemon::status(dir)?;
    ensure!(added.on_evict.is_none() || status.on_evict == Some(true), "the option on_evict has no effect; {advice}");
    if status.discard_is_unsafe && added.discard == DiscardMode::On {
        eprintln!("luna: the option 'discard' has no effect: {UNSAFE_DISCARDS}");
    }
    if let Some(address) = wanted_address(added)? {
        let deadline = Instant::now() + ANNOUNCEMENT_TIMEOUT;
        while !is_listening(dir, address) {
            ensure!(Instant::now() < deadline, "the daemon does not listen on {address}; {advice}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    if added.resume == ResumeMode::Off { Ok(()) } else { report_resume(dir) }
}

/// A daemon of an earlier release cannot change its options, so it is upgraded first.
fn restart(dir: &Path, program: Vec<u8>, options: &[String]) -> Result<Reply<Restarted>> {
    let ask = |command: &Command| daemon::ask_with_timeout::<Restarted>(dir, command, TIMEOUT);
    let for_daemon = |option: &String| {
        ResumeMode::of_option(option).and_then(ResumeMode::daemon_option).map_or_else(|| mount_options::for_daemon(option), String::from)
    };
    let list = options.iter().map(for_daemon).collect::<Vec<_>>().join(",");
    let command = match ResumeMode::of_option(&list) {
        _ if options.is_empty() => return ask(&Command::Restart(program)),
        Some(mode) => Command::RestartResuming(program.clone(), mode),
        None => Command::RestartAdding(program.clone(), list),
    };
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
            let is_saved = |entry: &FstabEntry| entry.dir == dir && entry.has_option("resume");
            let advice = if fstab::read().unwrap_or_default().iter().any(is_saved) { "" } else { "; add the option to /etc/fstab too" };
            eprintln!("luna: open files other than attached images now survive a daemon crash or an eviction{advice}");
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
    let options = mount_options::split(&args.options)?;
    let added = mount_options::settings(&options)?;
    check_options(&dir, &added)?;
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting for the restart; it continues even if you interrupt this command"));
    let reply = restart(&dir, program.into_os_string().into_vec(), &options);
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
    if options.is_empty() { Ok(()) } else { confirm_options(&dir, &added) }
}

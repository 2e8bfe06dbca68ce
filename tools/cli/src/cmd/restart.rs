//! `luna restart`: replaces the daemon of a mount by this executable. The daemon does the work ([`luna_supervisor::restart`]).

use super::mount_args::MountArgs;
use crate::mount_options::{self, Settings};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::fstab::{self, FstabEntry};
use luna_client::{daemon, mounts, paste};
use luna_control::{
    Command, Status, release,
    reply::Restarted,
    resume::{ResumeMode, has_resend_fixes},
    state::HostState,
    status::{self, UNSAFE_DISCARDS},
};
use luna_format::cluster::MIN_MOUNTED_LEVEL;
use luna_health::next_start::unfenced_export;
use luna_node::options::{DiscardMode, is_listening_as_wanted};
use luna_supervisor::on_evict;
use luna_supervisor::restart::check::TooOldForRestart;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Longer than a rollback waits for an unreachable LUN.
const TIMEOUT: Duration = Duration::from_mins(30);
/// The status shows a new address once a heartbeat has it.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `luna restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Install the new package first, then run this on one host after the other. The I/O of this host's VMs pauses briefly. \
Open files, their locks and attached images stay, and so do the mount options, except for those that -o adds. \
If the new daemon cannot take over, the previous version \
resumes, and the exit status is 1.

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

/// The new daemon would not recover a failed host by its lease alone, as the present one may.
fn check_fencing(dir: &Path, status: &Status) -> Result<()> {
    let Some(lun) = unfenced_export(status) else { return Ok(()) };
    let accepts_lease = MountArgs::of_mount(dir).map(|running| running.settings()).transpose()?.is_some_and(|running| running.fence_lease);
    ensure!(
        accepts_lease,
        "the server of {} cannot fence a failed host, so the daemon was not restarted; export the LUN with 'luna serve', or accept that a \
         late write may replace newer data: luna tune {} fence=lease",
        escaped(lun),
        paste::path(dir)
    );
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
    ensure!(!status.discard_is_unsafe || added.discard != DiscardMode::On, "the option 'discard' has no effect: {UNSAFE_DISCARDS}");
    if let Some(address) = wanted_address(added)? {
        let deadline = Instant::now() + ANNOUNCEMENT_TIMEOUT;
        while !is_listening(dir, address) {
            ensure!(Instant::now() < deadline, "the daemon does not listen on {address}; {advice}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    if added.resume == ResumeMode::Off { Ok(()) } else { report_resume(dir, added.resume) }
}

/// A mount raises the feature level of its volume, but a restart must do that before the old daemon exits.
fn raise_level(dir: &Path, status: &Status) -> Result<()> {
    if status.state == HostState::Member && status.setting("level") < MIN_MOUNTED_LEVEL.into() {
        daemon::ask::<status::Settings>(dir, &Command::Set { key: "level".into(), value: MIN_MOUNTED_LEVEL })
            .context("the daemon was not restarted, because the feature level of the volume could not be raised")?;
    }
    Ok(())
}

/// `resume=auto` asks for resuming only where it is possible.
fn report_resume(dir: &Path, mode: ResumeMode) -> Result<()> {
    match daemon::status(dir)?.fields.resume.map(|resume| resume.obstacle) {
        Some(None) => {
            let is_saved = |entry: &FstabEntry| entry.dir == dir && entry.has_option("resume");
            let advice = if fstab::read().unwrap_or_default().iter().any(is_saved) { "" } else { "; add the option to /etc/fstab too" };
            eprintln!("luna: open files other than attached images now survive a daemon crash or an eviction{advice}");
            if !has_resend_fixes(&luna_sys::kernel::release()) {
                eprintln!(
                    "luna: warning: this kernel may lack fixes that resuming needs, and only an unmount turns it off; see 'luna doctor'"
                );
            }
        }
        Some(Some(obstacle)) if mode == ResumeMode::On => bail!("the option has no effect yet: {obstacle}"),
        None if mode == ResumeMode::On => bail!("the option has no effect on a read-only mount"),
        Some(Some(obstacle)) => eprintln!("luna: the option has no effect yet: {obstacle}"),
        None => eprintln!("luna: the option has no effect on a read-only mount"),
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
    // Without a status, the daemon and the new executable still refuse what they must.
    if args.program.is_none()
        && let Ok(status) = daemon::prompt_status(&dir)
    {
        ensure!(!release::is_unsupported(&status.version), TooOldForRestart);
        check_fencing(&dir, &status)?;
        raise_level(&dir, &status)?;
    }
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting for the restart; it continues even if you interrupt this command"));
    let command =
        Command::Restart { program: program.into_os_string().into_vec(), options: (!options.is_empty()).then(|| options.join(",")) };
    let reply = daemon::ask_with_timeout::<Restarted>(&dir, &command, TIMEOUT)?;
    if args.json {
        println!("{}", reply.json);
    } else {
        println!("{} now runs Luna {}; I/O paused for {} ms", escaped(&dir), reply.version, reply.pause_ms);
    }
    if options.is_empty() { Ok(()) } else { confirm_options(&dir, &added) }
}

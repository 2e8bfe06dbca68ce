//! `luna mount`: starts the daemon of the mount and returns when the mount is usable.
//!
//! The daemon is the same binary with `--daemon`, in its own session. It reports to its parent on stdout: lines that begin with [`WAITS`]
//! while mounting takes long, then `ready` or one line with the error. The parent prints them. The parent starts a new process instead of
//! forking, so this needs no unsafe code.
//!
//! Invariant: exit status 0 means that the directory is a usable mount. Otherwise nothing is mounted and no daemon is left.
//! The work of the daemon is in the crate `node`.

use super::{mount_args::MountArgs, mount_checks, predecessor, remount};
use crate::mount_options::{Settings, supported_security_options};
use crate::version::VERSION;
use anyhow::{Context, Result, bail, ensure};
use luna_client::paste::path;
use luna_client::{hidden_files, mount_copies, mounts, runtime_dir, signals};
use luna_control::resume::{ResumeMode, has_resend_fixes};
use luna_lun::LunSpec;
use luna_lun::multipathd::lasting_name;
use luna_node::mount::{standalone, writable::require_writable};
use luna_node::{FuseMount, MountOptions, MountedHost, NodeError};
use luna_supervisor::guard::Guard;
use luna_supervisor::log::LogFile;
use luna_supervisor::restart::first_daemon::FirstDaemon;
use luna_supervisor::restart::predecessor::{Process, Restartable};
use luna_supervisor::restart::successor;
use luna_supervisor::signals::act_as_daemon;
use luna_supervisor::{journald, log, on_evict, systemd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    io::{BufRead, BufReader, ErrorKind, Write},
    os::unix::fs::FileTypeExt,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

/// Prefix of a line in which the daemon reports why mounting takes long.
const WAITS: &str = "waits: ";

/// Runs the command.
pub fn run(mut args: MountArgs) -> Result<()> {
    let settings = args.settings()?;
    if args.successor {
        return run_successor(&args, settings);
    }
    if settings.remount {
        return remount::run(&args);
    }
    mount_checks::check(&args.lun, &settings)?;
    require_order(&args)?;
    args.lun = luna_client::luns::find::lun(&args.lun)?;
    // absolute, because the daemon changes its working directory
    if !args.lun.contains("://") {
        args.lun = lasting_name(&mounts::absolute(Path::new(&args.lun))?).display().to_string();
    } else if let Ok(LunSpec::NbdUnix { socket, export }) = args.lun.parse()
        && socket.is_relative()
        && !args.foreground
    {
        args.lun = LunSpec::NbdUnix { socket: mounts::absolute(&socket)?, export }.to_string();
    }
    // before any other access to the directory: without a daemon they all fail with a less helpful error
    let is_mounted = mounts::at(&args.dir)?.is_some_and(|m| m.is_luna());
    let has_no_daemon = is_mounted && args.dir.metadata().is_err_and(|e| e.raw_os_error() == Some(libc::ENOTCONN));
    let shown = args.dir.display();
    ensure!(
        !has_no_daemon,
        "the daemon of the old mount on {shown} has exited; stop the processes that use the mount, run 'luna umount {}', then mount again",
        luna_client::paste::path(&args.dir)
    );
    args.dir = args.dir.canonicalize().map_err(|e| {
        let advice = if e.kind() == ErrorKind::NotFound { "; create the mount point with 'mkdir -p'" } else { "" };
        anyhow::anyhow!("cannot mount on {}: {e}{advice}", args.dir.display())
    })?;
    ensure!(args.dir.is_dir(), "cannot mount on {}: not a directory", args.dir.display());
    if predecessor::stays_mounted(&args.dir)? {
        bail!("{} is already a Luna mount; unmount it first with 'luna umount'", args.dir.display());
    }
    if let Some(program) = &settings.on_evict {
        on_evict::check(program, &args.dir)?;
    }
    if args.daemon {
        return run_daemon(&args, &settings);
    }
    luna_client::luns::content::keep_private(Path::new(&args.lun));
    let hidden_file = hidden_files::before_mount(&args.dir);
    let warn_of_hidden_files = || {
        if let Some(file) = &hidden_file {
            let advice = hidden_files::advice(&args.dir);
            let _ = writeln!(std::io::stderr(), "luna: warning: the mount hides files, such as {}; {advice}", path(file));
        }
    };
    if args.foreground {
        return run_in_foreground(&args, &settings, warn_of_hidden_files);
    }
    let started = start_daemon(&args, &settings).inspect(|()| warn_of_hidden_files());
    if !settings.standalone {
        crate::cmd::doctor::print_hints(&args.lun);
    }
    started
}

/// Fails if the mount point comes before the LUN.
fn require_order(args: &MountArgs) -> Result<()> {
    let is_dir = !args.lun.contains("://") && !args.lun.contains('=') && Path::new(&args.lun).is_dir();
    let is_lun = || {
        let name = args.dir.to_string_lossy();
        let kind = args.dir.metadata().map(|meta| meta.file_type());
        let is_name = name.contains("://") || name.starts_with("LABEL=") || name.starts_with("UUID=");
        is_name || kind.is_ok_and(|kind| kind.is_block_device() || kind.is_file())
    };
    ensure!(!is_dir || !is_lun(), "{} is a directory, not a LUN; the LUN comes first: luna mount LUN DIR", args.lun);
    Ok(())
}

/// Starts the daemon and waits until it is ready or has failed.
fn start_daemon(args: &MountArgs, settings: &Settings) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the luna executable")?;
    let mut command = systemd::daemon_command(&program, &args.dir);
    let log = log_to(&mut command, args, settings)?;
    command.args(args.for_daemon(settings)?);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot start the daemon")?;
    let mut line = String::new();
    let mut out = child.stdout.take().map(BufReader::new);
    while let Some(out) = &mut out {
        line.clear();
        out.read_line(&mut line).context("cannot read the daemon's reply")?;
        let Some(why) = line.strip_prefix(WAITS) else { break };
        eprintln!("luna: {}: {}", args.lun, why.trim_end());
    }
    match line.trim() {
        "ready" => Ok(()),
        "" => {
            let status = child.wait()?;
            bail!("cannot mount {} on {}: the daemon exited ({status}); see {log}", args.lun, args.dir.display())
        }
        error => {
            let _ = child.wait();
            bail!("{error}")
        }
    }
}

/// Connects the log of the daemon: to the file that the user has named, else to the journal, else to a file beside the control socket.
/// Returns where to find the log.
fn log_to(daemon: &mut Command, args: &MountArgs, settings: &Settings) -> Result<String> {
    if settings.log.is_none()
        && let Some((stderr, variable)) = journald::stderr()
    {
        daemon.stderr(stderr).envs(variable);
        return Ok("'journalctl -t luna'".into());
    }
    let path = settings.log.clone().unwrap_or_else(|| runtime_dir::log_file(&args.dir));
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    }
    daemon.stderr(log::open(&path)?);
    Ok(path.display().to_string())
}

/// Runs as the daemon.
fn run_daemon(args: &MountArgs, settings: &Settings) -> Result<()> {
    // fails only if this process already leads a process group; then it does not need a new one
    let _ = rustix::process::setsid();
    std::env::set_current_dir("/").context("cannot change to /")?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    act_as_daemon(LogFile::of_stderr())?;
    // Ctrl-C during the mount ends only the parent; without this signal the daemon would still mount the volume
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    // it may have exited before that
    let out = std::io::stdout();
    let is_heard = poll(&mut [PollFd::new(&out, PollFlags::empty())], Some(&Timespec::default()))? == 0;
    ensure!(is_heard, "the command that started this daemon has exited");
    let started = mount(args, settings, |why| println!("{WAITS}{why}"));
    let _ = rustix::process::set_parent_process_death_signal(None);
    let host = match started.and_then(|mounted| unmount_on_signal(mounted, &args.dir)) {
        Ok(host) => host,
        Err(e) => {
            println!("{}", luna_client::failure::one_line(&e));
            return Err(e);
        }
    };
    // with println, a command that was killed now would end this process, and leave a dead mount
    let _ = writeln!(std::io::stdout(), "ready");
    wait_for_unmount(args, host)
}

/// Runs as the daemon that a supervisor has started. Nothing here may access the mount before it is served.
///
/// It keeps the working directory, because a daemon in the foreground may have relative paths.
fn run_successor(args: &MountArgs, mut settings: Settings) -> Result<()> {
    // systemd and Ctrl-C signal this process too. The supervisor forwards its own copy once the mount can be unmounted in order.
    signals::disarm(signals::STOP)?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    act_as_daemon(LogFile::of_stderr())?;
    raise_limits();
    luna_supervisor::oom::protect();
    let more_luns = std::mem::take(&mut settings.more_luns);
    let options = mount_options(args, &settings, |why| tracing::info!(why, "the restart takes longer"))?;
    let mut process = Process { version: VERSION, arguments: args.for_daemon(&settings)?, dir: args.dir.clone(), ..Process::default() };
    let host = successor::take_over(options, &more_luns, &mut process)?;
    if let Some(pipe) = &process.on_evict {
        on_evict::report_ending(&host, pipe.try_clone()?, None);
    }
    wait_for_unmount(args, unmount_on_signal(serve_member(host, process, None)?, &args.dir)?)
}

fn raise_limits() {
    // Each attached image needs a descriptor.
    luna_client::open_files::raise_limit();
    if let Err(error) = luna_sys::priority::raise() {
        tracing::info!(%error, "cannot raise the CPU priority of this daemon; I/O will be slower while all cores are busy");
    }
}

fn run_in_foreground(args: &MountArgs, settings: &Settings, on_mounted: impl FnOnce()) -> Result<()> {
    let file = settings.log.as_deref().map(LogFile::open).transpose()?;
    let _log = log::start(file.clone(), ("LUNA_MOUNT", &args.dir));
    act_as_daemon(file.or_else(LogFile::of_stderr))?;
    let report = |why: &str| {
        eprintln!("luna: {why}");
        systemd::report_wait(why);
    };
    let host = unmount_on_signal(mount(args, settings, report)?, &args.dir)?;
    on_mounted();
    // eprintln would end the daemon if its messages are not read
    let _ = writeln!(std::io::stderr(), "luna: {} is mounted on {}; press Ctrl-C to unmount", args.lun, path(&args.dir));
    systemd::report(&args.dir);
    let ended = wait_for_unmount(args, host);
    // the thread that reports may have had no time for it
    systemd::report_unmounted();
    ended
}

/// A mounted volume and its guard process.
struct Mounted {
    kind: MountKind,
    /// `None` if a child serves it.
    file_system: Option<Arc<FuseMount>>,
    guard: Option<Guard>,
}

enum MountKind {
    Member(Box<Restartable>),
    Standalone(standalone::StandaloneMount),
    /// With the option `resume`.
    Supervised(Box<FirstDaemon>, Box<Process>),
}

/// Why `-o ro` falls back to a standalone mount after this error. `None`: it does not.
fn fallback_cause(error: &NodeError) -> Option<&'static str> {
    match error {
        NodeError::ReadOnly { .. } => Some("the LUN is read-only"),
        NodeError::Copy { .. } => Some("the LUN appears to be a copy"),
        _ => None,
    }
}

/// Mounts the volume in this process. `report` gets the reason while mounting takes long.
fn mount(args: &MountArgs, settings: &Settings, report: fn(&str)) -> Result<Mounted> {
    raise_limits();
    let options = mount_options(args, settings, report)?;
    if settings.resume == ResumeMode::On && (settings.read_only || settings.standalone) {
        report("warning: the option 'resume' has no effect on a read-only mount");
    }
    if settings.resume == ResumeMode::Off && settings.resume_within.is_some() {
        report("warning: the option 'resume_within' has no effect without 'resume' or 'resume=auto'");
    }
    if !settings.standalone {
        let predecessors = predecessor::wait(&args.lun, report);
        let joined = mount_as_member(args, settings, options.clone());
        let error = joined.as_ref().err().filter(|_| settings.read_only);
        let Some(cause) = error.and_then(|error| fallback_cause(error.downcast_ref()?)) else {
            return joined.map_err(|error| predecessor::explain(error, &predecessors));
        };
        report(&format!("{cause}, so this is a standalone mount: it joins no cluster and never writes"));
    }
    luna_supervisor::oom::lock_program();
    let mounted = standalone::mount(&options).with_context(|| cannot_mount(args))?;
    let guard = luna_supervisor::guard::start(&args.dir, &options.lun);
    systemd::mark_as_network(&args.dir);
    Ok(Mounted { file_system: Some(mounted.file_system()), kind: MountKind::Standalone(mounted), guard })
}

fn cannot_mount(args: &MountArgs) -> String {
    format!("cannot mount {} on {}", args.lun, args.dir.display())
}

fn mount_options(args: &MountArgs, settings: &Settings, report: fn(&str)) -> Result<MountOptions> {
    let lun = args.lun.parse()?;
    let mut options = MountOptions::new(lun, args.dir.clone());
    options.commit = env!("LUNA_COMMIT");
    if let Some(name) = &settings.name {
        options.name.clone_from(name);
    }
    if let Some(text) = &settings.listen {
        options.listen = Some(crate::values::cluster_address(text).with_context(|| format!("'{text}' is not ADDR:PORT"))?);
    }
    options.read_only = settings.read_only;
    options.report = report;
    options.resume = if settings.read_only && settings.resume == ResumeMode::On { ResumeMode::Off } else { settings.resume };
    options.resume_within = settings.resume_within;
    options.discard = settings.discard;
    options.sync = settings.sync;
    options.dirsync = settings.dirsync;
    options.auto_defrag = !settings.noautodefrag;
    options.cache = settings.cache;
    options.lanes = settings.lanes;
    options.nosuid = !settings.suid;
    options.nodev = !settings.dev;
    options.noexec = settings.noexec;
    options.nosymfollow = settings.nosymfollow;
    options.security_options = supported_security_options(settings, report);
    options.fence_cmd.clone_from(&settings.fence_cmd);
    options.fence_lease = settings.fence_lease;
    options.fence_watchdog = settings.fence_watchdog;
    options.trust_lun = settings.trust_lun;
    options.quick_evict = settings.quick_evict;
    options.preempt_abort = settings.preempt_abort;
    options.fence_qmp.clone_from(&settings.fence_qmp);
    options.more_luns = settings.more_luns.iter().map(|lun| luna_client::luns::find::further_lun(lun)).collect::<Result<_>>()?;
    Ok(options)
}

fn mount_as_member(args: &MountArgs, settings: &Settings, options: MountOptions) -> Result<Mounted> {
    // This comes first, because the original of a read-only snapshot may be mounted here with the same ports.
    require_writable(&options.lun, options.report).with_context(|| cannot_mount(args))?;
    luna_supervisor::oom::protect();
    let metrics = settings.metrics.map(super::serve_metrics::listen).transpose()?;
    // The stderr of a background daemon is already its log.
    let log = settings.log.as_deref().filter(|_| !args.daemon);
    let runner = settings.on_evict.as_deref().map(|program| on_evict::Runner::start(program, &args.dir, log)).transpose()?;
    let process = Process {
        version: VERSION,
        dir: args.dir.clone(),
        arguments: args.for_daemon(settings)?,
        is_in_foreground: !args.daemon,
        log: log.map(Path::to_owned),
        metrics,
        on_evict: runner.as_ref().map(on_evict::Runner::pipe).transpose()?,
        ..Process::default()
    };
    if needs_supervisor(settings) {
        return match FirstDaemon::mount(&process, options.report) {
            Ok(daemon) => serve_supervised(daemon, process, runner.as_ref()),
            Err(error) => give_up(args, error, process, runner),
        };
    }
    let host = match luna_node::mount(options) {
        Ok(host) => host,
        Err(error) => return give_up(args, error.into(), process, runner),
    };
    let guard = luna_supervisor::guard::start(&args.dir, host.lun());
    if let Some(runner) = runner {
        runner.arm(&host);
    }
    systemd::mark_as_network(&args.dir);
    serve_member(host, process, guard)
}

/// The other obstacles to `resume` can go away while the volume is mounted, or are only known to the daemon.
fn needs_supervisor(settings: &Settings) -> bool {
    match settings.resume {
        ResumeMode::Off => false,
        ResumeMode::Auto => !settings.read_only && settings.fence_cmd.is_none() && has_resend_fixes(&luna_sys::kernel::release()),
        ResumeMode::On => !settings.read_only,
    }
}

fn give_up(args: &MountArgs, error: anyhow::Error, process: Process, runner: Option<on_evict::Runner>) -> Result<Mounted> {
    // The runner waits until all copies of its pipe are closed.
    drop(process);
    runner.into_iter().for_each(on_evict::Runner::dismiss);
    Err(error.context(cannot_mount(args)))
}

fn serve_supervised(daemon: FirstDaemon, mut process: Process, runner: Option<&on_evict::Runner>) -> Result<Mounted> {
    let guard = luna_supervisor::guard::start(&process.dir, &daemon.lun);
    process.guard_pid = guard.as_ref().map(Guard::pid);
    if let Some(runner) = runner {
        runner.report_mount(&daemon.device, luna_sys::mapper::stale::owner_of_process(std::process::id()));
    }
    systemd::mark_as_network(&process.dir);
    daemon.commit()?;
    Ok(Mounted { kind: MountKind::Supervised(Box::new(daemon), Box::new(process)), file_system: None, guard })
}

fn serve_member(host: MountedHost, mut process: Process, guard: Option<Guard>) -> Result<Mounted> {
    let started = process.metrics.as_ref().map(|listener| super::serve_metrics::start(listener, &process.dir));
    process.metrics_pid = started.and_then(|started| started.inspect_err(|error| tracing::warn!(%error, "cannot serve metrics")).ok());
    process.guard_pid = guard.as_ref().map(Guard::pid);
    let file_system = Some(host.file_system());
    Ok(Mounted { kind: MountKind::Member(Box::new(Restartable::new(host, process)?)), file_system, guard })
}

/// From now on, a signal that stops the daemon unmounts `dir`. The daemon exits when the volume has no other mount and no user.
fn unmount_on_signal(mounted: Mounted, dir: &Path) -> Result<Mounted> {
    let Some(file_system) = mounted.file_system.clone() else { return Ok(mounted) };
    let mount = mounts::at(dir)?;
    signals::on_signal(signals::STOP, move |signal| {
        tracing::info!(signal, "unmounting after a signal");
        file_system.end();
        if let Some(holders) =
            mount.as_ref().and_then(|mount| mount_copies::describe_holders(mount, Some(std::process::id().cast_signed())))
        {
            tracing::warn!("the daemon keeps running, because the volume {holders}");
        }
    })?;
    Ok(mounted)
}

/// Serves the mount until it is unmounted: by umount(8), `luna umount` or a signal.
fn wait_for_unmount(args: &MountArgs, Mounted { kind, guard, .. }: Mounted) -> Result<()> {
    luna_supervisor::oom::start_trimming();
    luna_supervisor::oom::keep_program_locked();
    let ended = match kind {
        MountKind::Member(host) => host.wait(),
        MountKind::Supervised(daemon, process) => return daemon.supervise(&process),
        MountKind::Standalone(mounted) => mounted.wait().map_err(Into::into),
    };
    ended.with_context(|| format!("unmounting {}", args.dir.display()))?;
    guard.into_iter().for_each(Guard::dismiss);
    Ok(())
}

//! `luna mount`: starts the daemon of the mount and returns when the mount is usable.
//!
//! The daemon is the same binary with `--daemon`, in its own session. It reports to its parent on stdout: lines that begin with [`WAITS`]
//! while mounting takes long, then `ready` or one line with the error. The parent prints them. The parent starts a new process instead of
//! forking, so this needs no unsafe code.
//!
//! Invariant: exit status 0 means that the directory is a usable mount. Otherwise nothing is mounted and no daemon is left.
//! The work of the daemon is in the crate `node`.

use crate::runtime_dir;
use crate::{earlier_sockets, guard::Guard, journald, log, mounts, on_evict, systemd};
use anyhow::{Context, Result, bail, ensure};
use luna_node::mount::{standalone, writable::require_writable};
use luna_node::options::CacheBudget;
use luna_node::{MountOptions, NodeError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    fs::OpenOptions,
    io::{BufRead, BufReader, ErrorKind, Write},
    net::SocketAddr,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Prefix of a line in which the daemon reports why mounting takes long.
const WAITS: &str = "waits: ";

/// Options that fstab, systemd and mount(8) use themselves, or that change nothing here.
const IGNORED: [&str; 33] = [
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "_netdev",
    "nofail",
    "rw",
    "allow_other",
    // access times: reading never changes them
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "mand",
    "nomand",
    "silent",
    "loud",
    "sub",
    "nosub",
];

const MOUNT_HELP: &str = "Mount options:
  ro                 Mount read-only, as a member of the cluster. If the LUN is read-only or a
                     copy, this falls back to standalone
  standalone         Mount read-only without ever writing to the LUN or joining the cluster, for
                     example to restore an image from an array snapshot. No host may be using the
                     LUN. Specify all other LUNs of the snapshot with lun=
  discard, nodiscard Whether to discard freed blocks on the LUN (default: only if 'luna certify'
                     recommended it before 'luna mkfs')
  sync               Do not buffer appended data (default: it may stay in memory for a second,
                     unless the application syncs or closes the file)
  dirsync            Make create, rename, link and unlink durable before they return
  noautodefrag       Do not defragment images in the background. Snapshots then take less space,
                     but sequential reads become slower over time (default: autodefrag)
  cache=SIZE         Memory for extent maps, metadata and write buffers (default: 128M; at least 64M)
  suid, dev          Honor set-user-ID bits and device nodes (default: ignore them)
  noexec             Do not allow execution of binaries on the volume
  nosymfollow        Do not follow symbolic links
  name=HOST, listen=ADDR:PORT, log=FILE
                     Same as --name, --listen and --log
  metrics=ADDR:PORT  Serve Prometheus metrics at http://ADDR:PORT/metrics
  lun=LUN            Another LUN of the volume, if it is not found automatically; may be repeated
  on_evict=PROGRAM   Program to run when this host has lost the volume for good. It receives the
                     mount point and the reason. /usr/libexec/luna/stop-vms kills the VMs that use
                     the volume, so that HA restarts them, and mounts it again from /etc/fstab
  fence_cmd=PROGRAM  Program that powers off a failed host. It receives the slot, host name and
                     incarnation, and must exit with 0 only if the host is off. It also runs if
                     only the host's luna daemon has crashed, 1 s after the last heartbeat
  fence_qmp=SOCKET   QMP socket of the qemu-storage-daemon that serves the LUN. Each host then gets
                     its own export, and is fenced by deleting that export
  fence=watchdog, fence=lease
                     How to fence on a LUN without persistent reservations; see below
  trust_lun          Let fence_cmd power off the hosts that did not unmount, even if the LUN has no
                     WWID to show that it is no copy. Needed to restart unattended on such a LUN
  preempt_abort=auto|yes|no
                     Whether to fence with PREEMPT AND ABORT, or with PREEMPT and a wait of 5 s.
                     The default, auto, avoids ABORT on targets that hang at it or ignore it
Generic mount(8) and fstab options, such as noatime and _netdev, are accepted and ignored.

Fencing on block devices:
The kernel of a failed host can hold a write for minutes, for example while all paths are down, and send it after the host has been \
recovered. Such a late write would overwrite newer data, and fsck could not detect it. Luna therefore uses persistent reservations, with \
which the array rejects writes from a failed host. If a LUN does not support them and may be shared with other hosts, you must choose one \
of these options:
  fence_cmd=PROGRAM  Power off the failed host; set this on every host
  fence=watchdog     Let /dev/watchdog reset a host whose lease has expired
  fence=lease        Accept the risk that a late write overwrites newer data
The last two are stored as volume settings (see 'luna tune --help'). Loop devices and NBD exports need none of these options.

Examples:
  luna mount LABEL=vms /srv/vms
  mount -t luna -o discard /dev/mapper/mpatha /srv/vms
  luna mount /dev/mapper/snapshot /mnt/restore -o standalone

To mount the volume at boot, add a line like this to /etc/fstab:
  LABEL=vms  /srv/vms  luna  discard,_netdev,x-systemd.mount-timeout=10min  0  0";

/// Arguments of `luna mount`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = MOUNT_HELP)]
pub struct MountArgs {
    #[arg(value_name = "LUN", help = super::LUN_HELP)]
    pub lun: String,
    /// The mount point
    pub dir: PathBuf,
    /// Name of this host in the cluster [default: the system's host name]
    #[arg(long, value_name = "HOST")]
    pub name: Option<String>,
    /// Address to listen on for connections from other hosts [default: all addresses, any free port]
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Comma-separated mount options; see below
    #[arg(short = 'o', value_name = "OPTS", value_delimiter = ',')]
    pub options: Vec<String>,
    /// Stay in the foreground
    #[arg(long)]
    pub foreground: bool,
    /// Log file [default: the systemd journal; without systemd, a file in /run/luna]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Run as the daemon that `luna mount` starts: report readiness on stdout
    #[arg(long, hide = true)]
    pub daemon: bool,
}

/// The options of the daemon, from the command-line flags and `-o`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// `ro`.
    pub read_only: bool,
    /// `standalone`: never write to the LUN, and join no cluster.
    pub standalone: bool,
    /// `discard`, `nodiscard`: whether to discard freed blocks on the LUN.
    pub discard: Option<bool>,
    /// `sync`: appended data is not buffered.
    pub sync: bool,
    /// `dirsync`: changes of directories are durable when the call returns.
    pub dirsync: bool,
    /// `noautodefrag`: images are not defragmented in the background.
    pub noautodefrag: bool,
    /// `cache=SIZE`: the memory for caches.
    pub cache: CacheBudget,
    /// `suid`: honor set-user-id bits (off by default).
    pub suid: bool,
    /// `dev`: honor device nodes (off by default).
    pub dev: bool,
    /// `noexec`: processes on the volume cannot be started.
    pub noexec: bool,
    /// `nosymfollow`: symbolic links are not followed.
    pub nosymfollow: bool,
    /// `lun=`: further LUNs of the volume.
    pub more_luns: Vec<String>,
    /// `name=`.
    pub name: Option<String>,
    /// `listen=`.
    pub listen: Option<String>,
    /// `log=`.
    pub log: Option<PathBuf>,
    /// `metrics=`: where to serve metrics.
    pub metrics: Option<SocketAddr>,
    /// `on_evict=`: a program that runs when this host has lost the volume.
    pub on_evict: Option<PathBuf>,
    /// `fence_cmd=`: a program that powers off a failed host.
    pub fence_cmd: Option<PathBuf>,
    /// `fence=lease`: accept fencing by time alone, on any device.
    pub fence_lease: bool,
    /// `fence=watchdog`: the watchdog resets this host when its lease has expired.
    pub fence_watchdog: bool,
    /// `trust_lun`: the LUN is no copy, although its device does not show that.
    pub trust_lun: bool,
    /// `preempt_abort=`: whether to fence with PREEMPT AND ABORT; `None` is `auto`.
    pub preempt_abort: Option<bool>,
    /// `fence_qmp=`: the control socket of the `qemu-storage-daemon` that serves the LUN.
    pub fence_qmp: Option<PathBuf>,
}

/// Parses the options of `-o`.
pub fn settings(options: &[String]) -> Result<Settings> {
    let mut s = Settings::default();
    for word in options.iter().map(|o| o.trim()).filter(|o| !o.is_empty()) {
        match word.split_once('=') {
            Some(("lun", v)) => s.more_luns.push(v.into()),
            Some(("name", v)) => s.name = Some(v.into()),
            Some(("listen", v)) => s.listen = Some(v.into()),
            Some(("log", v)) => s.log = Some(v.into()),
            Some(("metrics", v)) => {
                s.metrics = Some(v.parse().with_context(|| format!("metrics={v}: expected ADDR:PORT, for example 127.0.0.1:9810"))?)
            }
            Some(("cache", v)) => s.cache = cache_budget(v)?,
            Some(("on_evict", v)) => s.on_evict = Some(v.into()),
            Some(("fence_qmp", v)) => s.fence_qmp = Some(v.into()),
            Some(("fence_cmd", v)) => s.fence_cmd = Some(v.into()),
            Some(("fence", "lease")) => s.fence_lease = true,
            Some(("fence", "watchdog")) => s.fence_watchdog = true,
            Some(("preempt_abort", "auto")) => s.preempt_abort = None,
            Some(("preempt_abort", "yes")) => s.preempt_abort = Some(true),
            Some(("preempt_abort", "no")) => s.preempt_abort = Some(false),
            Some((key, _)) if key.starts_with("x-") || ["comment", "user", "helper", "uhelper"].contains(&key) => {}
            None => match word {
                "ro" => s.read_only = true,
                "standalone" => s.standalone = true,
                "trust_lun" => s.trust_lun = true,
                "discard" => s.discard = Some(true),
                "nodiscard" => s.discard = Some(false),
                "sync" => s.sync = true,
                "async" => s.sync = false,
                "suid" => s.suid = true,
                "nosuid" => s.suid = false,
                "dev" => s.dev = true,
                "nodev" => s.dev = false,
                "noexec" => s.noexec = true,
                "exec" => s.noexec = false,
                "nosymfollow" => s.nosymfollow = true,
                "symfollow" => s.nosymfollow = false,
                "dirsync" => s.dirsync = true,
                "autodefrag" => s.noautodefrag = false,
                "noautodefrag" => s.noautodefrag = true,
                "remount" => bail!("remount is not supported; to change options, unmount the volume with 'luna umount' and mount it again"),
                _ if IGNORED.contains(&word) || word.starts_with("x-") => {}
                _ => bail!("unknown mount option '{word}'; see 'luna mount --help'"),
            },
            Some(_) => bail!("unknown mount option '{word}'; see 'luna mount --help'"),
        }
    }
    Ok(s)
}

fn cache_budget(text: &str) -> Result<CacheBudget> {
    let bytes = crate::size::parse(text).map_err(|error| anyhow::anyhow!("cache={text}: {error}"))?;
    CacheBudget::new(bytes)
        .with_context(|| format!("cache={text} is too small; the minimum is {}", crate::size::human(CacheBudget::MIN_BYTES)))
}

/// Runs the command.
pub fn run(mut args: MountArgs) -> Result<()> {
    let mut settings = settings(&args.options)?;
    settings.name = args.name.take().or(settings.name);
    settings.listen = args.listen.take().or(settings.listen);
    settings.log = args.log.take().or(settings.log);
    let name = settings.name.get_or_insert_with(luna_node::options::host_name);
    ensure!(!name.is_empty() && name.len() <= 63, "invalid host name '{name}': it must be 1 to 63 bytes long; choose one with --name");
    ensure!(
        !name.chars().any(|c| c.is_control() || c.is_whitespace() || c == '#'),
        "invalid host name '{name}': it contains a space, a control character or '#'; choose one with --name"
    );
    if let Some(program) = &settings.fence_cmd {
        ensure!(program.is_absolute(), "fence_cmd={}: specify the absolute path of a program", program.display());
        ensure!(program.is_file(), "fence_cmd={}: there is no such program", program.display());
    }
    if let Some(socket) = &settings.fence_qmp {
        let shown = socket.display();
        ensure!(
            socket.is_absolute() && socket.exists(),
            "fence_qmp={shown}: specify the absolute path of a qemu-storage-daemon's QMP socket"
        );
        ensure!(args.lun.starts_with("nbd"), "fence_qmp={shown}: the LUN must be an NBD export of that qemu-storage-daemon");
    }
    if let Some(listen) = &settings.listen {
        ensure!(listen.parse::<std::net::SocketAddr>().is_ok(), "--listen {listen}: expected ADDR:PORT, for example 10.0.0.1:7000");
    }
    require_order(&args)?;
    args.lun = crate::find::lun(&args.lun)?;
    // absolute, because the daemon changes its working directory
    if !args.lun.contains("://") {
        args.lun = mounts::absolute(Path::new(&args.lun))?.display().to_string();
    }
    // before any other access to the directory: without a daemon they all fail with a less helpful error
    let is_mounted = mounts::at(&args.dir)?.is_some_and(|m| m.is_luna());
    let has_no_daemon = is_mounted && args.dir.metadata().is_err_and(|e| e.raw_os_error() == Some(libc::ENOTCONN));
    let shown = args.dir.display();
    ensure!(
        !has_no_daemon,
        "the daemon of the old mount on {shown} has exited; stop the processes that use the mount, run 'luna umount {}', then mount again",
        luna_node::paste::path(&args.dir)
    );
    args.dir = args.dir.canonicalize().map_err(|e| {
        let advice = if e.kind() == ErrorKind::NotFound { "; create the mount point with 'mkdir -p'" } else { "" };
        anyhow::anyhow!("cannot mount on {}: {e}{advice}", args.dir.display())
    })?;
    ensure!(args.dir.is_dir(), "cannot mount on {}: not a directory", args.dir.display());
    if mounts::at(&args.dir)?.is_some_and(|m| m.is_luna()) {
        bail!("{} is already a Luna mount; unmount it first with 'luna umount'", args.dir.display());
    }
    if let Some(program) = &settings.on_evict {
        on_evict::check(program, &args.dir)?;
    }
    match (args.daemon, args.foreground) {
        (true, _) => run_daemon(&args, &settings),
        (false, true) => run_in_foreground(&args, &settings),
        (false, false) => {
            let started = start_daemon(&args, &settings);
            if !settings.standalone {
                super::doctor::print_hints(&args.lun);
            }
            started
        }
    }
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
    command.args(["mount", "--daemon"]).arg(&args.lun).arg(&args.dir);
    if let Some(name) = &settings.name {
        command.args(["--name", name]);
    }
    if let Some(listen) = &settings.listen {
        command.args(["--listen", listen]);
    }
    if !args.options.is_empty() {
        command.args(["-o", &args.options.join(",")]);
    }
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
    let path = settings.log.clone().unwrap_or_else(|| runtime_dir::earlier_socket(&args.dir).with_extension("log"));
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    }
    let file = OpenOptions::new().create(true).append(true).open(&path).with_context(|| format!("cannot write {}", path.display()))?;
    daemon.stderr(file);
    Ok(path.display().to_string())
}

/// Runs as the daemon.
fn run_daemon(args: &MountArgs, settings: &Settings) -> Result<()> {
    // fails only if this process already leads a process group; then it does not need a new one
    let _ = rustix::process::setsid();
    std::env::set_current_dir("/").context("cannot change to /")?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    // Ctrl-C during the mount ends only the parent; without this signal the daemon would still mount the volume
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    // it may have exited before that
    let out = std::io::stdout();
    let is_heard = poll(&mut [PollFd::new(&out, PollFlags::empty())], Some(&Timespec::default()))? == 0;
    ensure!(is_heard, "the command that started this daemon has exited");
    let started = mount(args, settings, |why| println!("{WAITS}{why}"));
    let _ = rustix::process::set_parent_process_death_signal(None);
    let host = match started {
        Ok(host) => host,
        Err(e) => {
            println!("{}", crate::failure::one_line(&e));
            return Err(e);
        }
    };
    // with println, a command that was killed now would end this process, and leave a dead mount
    let _ = writeln!(std::io::stdout(), "ready");
    wait_for_unmount(args, host)
}

fn run_in_foreground(args: &MountArgs, settings: &Settings) -> Result<()> {
    let open = |path: &PathBuf| {
        OpenOptions::new().create(true).append(true).open(path).with_context(|| format!("cannot write {}", path.display()))
    };
    let _log = log::start(settings.log.as_ref().map(open).transpose()?, ("LUNA_MOUNT", &args.dir));
    let report = |why: &str| {
        eprintln!("luna: {why}");
        systemd::report_wait(why);
    };
    let host = mount(args, settings, report)?;
    // eprintln would end the daemon if its messages are not read
    let _ = writeln!(std::io::stderr(), "luna: {} is mounted on {}; press Ctrl-C to unmount", args.lun, args.dir.display());
    systemd::report(&args.dir);
    let ended = wait_for_unmount(args, host);
    // the thread that reports may have had no time for it
    systemd::report_unmounted();
    ended
}

/// A mounted volume and its guard process.
struct Mounted {
    kind: MountKind,
    guard: Option<Guard>,
}

enum MountKind {
    /// With the link by which commands of an earlier version find the control socket.
    Member(luna_node::MountedHost, Option<earlier_sockets::Link>),
    Standalone(standalone::StandaloneMount),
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
    let options = mount_options(args, settings, report)?;
    if !settings.standalone {
        let joined = mount_as_member(args, settings, options.clone());
        let error = joined.as_ref().err().filter(|_| settings.read_only);
        let Some(cause) = error.and_then(|error| fallback_cause(error.downcast_ref()?)) else { return joined };
        report(&format!("{cause}, so this is a standalone mount: it joins no cluster and never writes"));
    }
    let mounted = standalone::mount(&options).with_context(|| cannot_mount(args))?;
    let guard = crate::guard::start(&args.dir, &options.lun);
    systemd::mark_as_network(&args.dir);
    Ok(Mounted { kind: MountKind::Standalone(mounted), guard })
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
        options.listen = Some(text.parse().with_context(|| format!("'{text}' is not ADDR:PORT"))?);
    }
    options.read_only = settings.read_only;
    options.report = report;
    options.discard = settings.discard;
    options.write_through = settings.sync;
    options.dirsync = settings.dirsync;
    options.auto_defrag = !settings.noautodefrag;
    options.cache = settings.cache;
    options.nosuid = !settings.suid;
    options.nodev = !settings.dev;
    options.noexec = settings.noexec;
    options.nosymfollow = settings.nosymfollow;
    options.fence_cmd.clone_from(&settings.fence_cmd);
    options.fence_lease = settings.fence_lease;
    options.fence_watchdog = settings.fence_watchdog;
    options.trust_lun = settings.trust_lun;
    options.preempt_abort = settings.preempt_abort;
    options.fence_qmp.clone_from(&settings.fence_qmp);
    options.more_luns = settings.more_luns.iter().map(|lun| Ok(crate::find::lun(lun)?.parse()?)).collect::<Result<_>>()?;
    Ok(options)
}

fn mount_as_member(args: &MountArgs, settings: &Settings, options: MountOptions) -> Result<Mounted> {
    // This comes first, because the original of a read-only snapshot may be mounted here with the same ports.
    require_writable(&options.lun, options.report).with_context(|| cannot_mount(args))?;
    crate::oom::protect();
    let metrics = settings.metrics.map(super::serve_metrics::listen).transpose()?;
    // The stderr of a background daemon is already its log.
    let log = settings.log.as_deref().filter(|_| !args.daemon);
    let runner = settings.on_evict.as_deref().map(|program| on_evict::Runner::start(program, &args.dir, log)).transpose()?;
    let host = match luna_node::mount(options) {
        Ok(host) => host,
        Err(error) => {
            runner.into_iter().for_each(on_evict::Runner::dismiss);
            return Err(error).context(cannot_mount(args));
        }
    };
    let guard = crate::guard::start(&args.dir, host.lun());
    if let Some(runner) = runner {
        runner.arm(&host);
    }
    if let Some(Err(error)) = metrics.map(|listener| super::serve_metrics::start(listener, &args.dir)) {
        tracing::warn!(%error, "cannot serve metrics");
    }
    systemd::mark_as_network(&args.dir);
    Ok(Mounted { kind: MountKind::Member(host, earlier_sockets::Link::new(&args.dir)), guard })
}

/// Serves the mount until it is unmounted: by umount(8), `luna umount` or a signal.
fn wait_for_unmount(args: &MountArgs, Mounted { kind, guard }: Mounted) -> Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([libc::SIGTERM, libc::SIGINT, libc::SIGHUP])?;
    let file_system = match &kind {
        MountKind::Member(host, _) => host.file_system(),
        MountKind::Standalone(mounted) => mounted.file_system(),
    };
    std::thread::Builder::new().name("signals".into()).spawn(move || signals.forever().for_each(|_| file_system.end()))?;
    crate::oom::start_trimming();
    let ended = match kind {
        MountKind::Member(host, _link) => host.wait(),
        MountKind::Standalone(mounted) => mounted.wait(),
    };
    ended.with_context(|| format!("unmounting {}", args.dir.display()))?;
    guard.into_iter().for_each(Guard::dismiss);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    #[test]
    fn fstab_options_are_parsed() {
        let s = settings(&words("rw,discard,_netdev,nofail,x-systemd.automount,name=kvm1,listen=10.0.0.1:7000")).expect("all known");
        assert!(s.discard == Some(true) && !s.read_only && !s.suid);
        assert_eq!((s.name.as_deref(), s.listen.as_deref()), (Some("kvm1"), Some("10.0.0.1:7000")));
        assert!(settings(&words("ro,suid,dev")).expect("all known").read_only);
        assert_eq!(settings(&words("dirsync")).expect("all known"), Settings { dirsync: true, ..Settings::default() });
        let tuned = settings(&words("noautodefrag,cache=1G")).expect("all known");
        assert_eq!((tuned.noautodefrag, tuned.cache.bytes()), (true, 1 << 30));
        assert!(settings(&words("cache=1M")).is_err_and(|error| error.to_string().contains("the minimum is 64")));
        // what mount(8) passes on, whatever the file system
        let general = "defaults,atime,noatime,diratime,nodiratime,relatime,norelatime,strictatime,nostrictatime,lazytime,nolazytime,iversion,noiversion,\
            mand,nomand,silent,loud,sub,nosub,sync,async,user=root,nouser,users,nousers,owner,noowner,group,nogroup,uhelper=x,helper=y,comment=a b";
        assert_eq!(settings(&words(general)).expect("all known"), Settings::default());
        let hardened = settings(&words("dev,suid,exec,symfollow,nodev,nosuid,noexec,nosymfollow")).expect("all known");
        assert_eq!(hardened, Settings { noexec: true, nosymfollow: true, ..Settings::default() }, "the last one counts");
        assert!(settings(&words("fence=lease")).expect("all known").fence_lease);
        for bad in ["disc", "name", "size=3", "fence=none", "preempt_abort=1", "remount"] {
            assert!(settings(&words(bad)).is_err(), "{bad}");
        }
    }
}

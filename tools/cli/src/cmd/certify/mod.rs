//! `luna certify`: tests an empty LUN from several hosts. The crate `luna-certify` has the checks; this is the command around them.
//!
//! Invariant: a LUN with content stays unchanged without `--force`. Bad arguments are refused before the first write.

pub mod content;
mod operator;
pub mod preset;
mod table;
mod users;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use luna_certify::{Options, Run, Verdict};
use luna_client::snapshots::names::dir_of;
use luna_lun::{Disk, LunSpec, device};
use operator::{Program, Terminal, Tracked};
use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// Exit status for the verdict `unsafe`.
const UNSAFE: u8 = 3;

const LUN_HELP: &str = "The LUN: a path to a block device or file, nbd://HOST[:PORT]/EXPORT, or nbd+unix:///EXPORT?socket=PATH";

/// The description in the man page and in `--help`.
pub const ABOUT: &str = "Test whether an array is suitable for Luna, using an empty LUN

Map an empty LUN of about 4 GiB to two or more hosts, and run this command as root on each of them. The hosts coordinate through the LUN \
and need no network connection. With a single host, the checks that need two are skipped.

For ten minutes, the hosts fence each other as they would a failed host, and put the array under full load, which slows down its other \
LUNs. Each host then prints the same table of results. Afterwards the LUN counts as empty again. It keeps only the verdict, from which \
'luna mkfs' takes the recommended settings.";

const HELP: &str = "Results:
  ok       the LUN behaves as Luna requires
  warn     no data was lost, but VMs may pause or run slowly, or there is
           something that you must verify ('hurts' in JSON)
  unsafe   VMs can lose data
  skipped  not tested; the table gives the reason

At the end, one host offers manual steps: an array restart and, with SCSI or NVMe multipath, a path failure and the loss of all paths of \
one host. These steps also affect other LUNs. Each is optional, and is skipped after 5 minutes without an answer. Only the restart shows \
whether flushed data is durable.

A program can perform the steps instead (--step-cmd). It is called with the arguments below, and exits with 0 when the step is done, or \
with 3 to skip it.
  cut-path        fail one path; every host must keep another one
  cut-host NAME   fail all paths of this host
  heal-path, heal-host NAME
                  restore these paths
  restart         restart the controller that serves the LUN

The report contains the vendor, model, firmware, kernel and multipath settings, but no host names, addresses or serial numbers. \
/usr/share/doc/luna/docs/fencing.md describes the checks and the report.

Exit status: 0 verdict ok or warn, 3 verdict unsafe, 1 no verdict, 2 usage error.

Examples:
  luna certify /dev/mapper/WWID --hosts 2 --report array.json
                  on both hosts; 'multipath -ll' shows the device name
  luna certify /dev/nvme0n1 --hosts 1 --time 1m
                  a quick test from one host
  luna certify nbd://storage/vms --yes --json";

/// Arguments of `luna certify`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct CertifyArgs {
    #[arg(value_name = "LUN", help = LUN_HELP)]
    pub lun: String,
    /// Start once N hosts have joined, 1 to 64; the largest value on any host applies [default: after a minute without a new host]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub hosts: Option<u32>,
    /// Duration of the checks, 1s to 600m; the largest value on any host applies
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time)]
    pub time: Duration,
    /// Write the results and the array's details to FILE, as JSON that is safe to share. Only an earlier report is overwritten
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Print the JSON report instead of the table
    #[arg(long)]
    pub json: bool,
    /// Destroy existing data on the LUN, after confirmation. A LUN that is in use is still refused
    #[arg(long, short = 'f')]
    pub force: bool,
    /// Do not prompt: confirm --force and skip the manual steps
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Program that performs the manual steps; see below
    #[arg(long, value_name = "PROGRAM")]
    pub step_cmd: Option<PathBuf>,
    /// Fence as a mount with this value of the option preempt_abort does; give it on every host
    #[arg(long, value_name = "WHEN", default_value = "auto", value_parser = ["auto", "yes", "no"])]
    pub preempt_abort: String,
    /// Name of this host in messages [default: the hostname]
    #[arg(long, value_name = "HOST")]
    pub name: Option<String>,
}

fn time(text: &str) -> Result<Duration> {
    let time = luna_client::duration::parse(text).ok().with_context(|| format!("invalid time '{text}'; examples: 30s, 10m"))?;
    ensure!((1..=36_000).contains(&time.as_secs()), "the time must be between 1s and 600m");
    Ok(time)
}

/// Runs the command. Returns the exit status.
pub fn run(args: &CertifyArgs) -> Result<u8> {
    let lun = luna_client::luns::find::lun(&args.lun)?;
    let spec = lun.parse::<LunSpec>()?;
    let name = args.name.clone().unwrap_or_else(luna_lun::host::host_name);
    check_arguments(args, &spec, &name)?;
    let has_content = confirm(args, &lun)?;
    let style = ProgressStyle::with_template("{bar:16} {percent:>3} %  {wide_msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(1000).with_style(style);
    let signals = Signals::watch()?;
    let terminal =
        Arc::new(Terminal { bar, is_asking: false.into(), is_offering: false.into(), is_unattended: false.into(), is_over: false.into() });
    let operator = match &args.step_cmd {
        Some(program) => Some(Tracked::new(Arc::new(Program { path: program.clone() }))),
        None => (!args.yes && std::io::stdin().is_terminal()).then(|| Tracked::new(Arc::clone(&terminal) as _)),
    };
    let hosts = args.hosts;
    let preempt_abort = luna_client::switch::parse(&args.preempt_abort);
    let examine = crate::cmd::doctor::remarks;
    let options =
        Options { lun: spec, name, hosts, time: args.time, operator: operator.clone().map(|one| one as _), preempt_abort, examine };
    let erase = |disk: &dyn Disk| luna_label::superblock::erase_old_superblocks(disk, &[]);
    eprintln!("luna: this test slows down the array's other LUNs; press Ctrl-C to stop it");
    let mut run = Run::start(options, has_content.then(|| Box::new(erase) as _));
    let result = follow(&mut run, &terminal, &signals);
    operator.iter().for_each(|operator| operator.undo());
    let Some(report) = run.report(result.is_ok()) else { return result.map(|()| 0).with_context(|| format!("cannot certify {lun}")) };
    let json = serde_json::to_string_pretty(&report)? + "\n";
    let hosts = run.progress().hosts;
    // Write the report before printing, because a closed pipe kills this process.
    let written = args
        .report
        .iter()
        .filter(|file| report.verdict != Verdict::Incomplete || !file.exists())
        .try_for_each(|file| std::fs::write(file, &json).with_context(|| format!("cannot write {}", file.display())));
    print!("{}", if args.json { json } else { table::text(&report, &lun, &hosts, operator::width(std::io::stdout())) });
    let result = result.with_context(|| format!("the test of {lun} did not finish")).and(written);
    if report.verdict != Verdict::Unsafe {
        return result.map(|()| 0);
    }
    crate::output::finish(result);
    Ok(UNSAFE)
}

fn check_arguments(args: &CertifyArgs, spec: &LunSpec, name: &str) -> Result<()> {
    ensure!(
        (1..=64).contains(&name.len()) && !name.contains(char::is_control),
        "the host name must be 1 to 64 bytes of printable text; set it with --name"
    );
    if let LunSpec::Path(path) = spec {
        ensure!(path.exists(), "{spec}: no such device or file; lsblk lists the block devices");
        ensure!(
            !device::is_shared_disk(path) || rustix::process::geteuid().is_root(),
            "luna certify must run as root, because it reserves the LUN"
        );
        device::check_not_single_path(path)?;
    }
    if let Some(program) = &args.step_cmd {
        let can_run = program.is_file() && rustix::fs::access(program, rustix::fs::Access::EXEC_OK).is_ok();
        ensure!(
            can_run && program.components().count() > 1,
            "--step-cmd {}: give the path of a program, such as ./steps.sh",
            program.display()
        );
    }
    if let Some(file) = &args.report {
        let dir = dir_of(file);
        let is_lun = matches!(spec, LunSpec::Path(path) if path.canonicalize().ok() == file.canonicalize().ok());
        let is_device = file.metadata().is_ok_and(|meta| std::os::unix::fs::FileTypeExt::is_block_device(&meta.file_type()));
        ensure!(!is_lun && !is_device && !file.is_dir(), "--report {}: give a file for the report, such as array.json", file.display());
        let is_report = || {
            let mut start = Vec::new();
            let is_read = std::fs::File::open(file).and_then(|file| file.take(64).read_to_end(&mut start)).is_ok();
            is_read && (start.is_empty() || start.starts_with(b"{\n  \"luna\":"))
        };
        ensure!(
            !file.is_file() || is_report(),
            "--report {}: the file exists and is not an earlier report; choose another name",
            file.display()
        );
        let target = if file.exists() { file } else { dir };
        let access = rustix::fs::Access::WRITE_OK;
        rustix::fs::access(target, access).map_err(std::io::Error::from).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

/// Fails unless the LUN may be overwritten. Returns whether it has content that must be erased.
fn confirm(args: &CertifyArgs, lun: &str) -> Result<bool> {
    let Some(content) = content::examine(lun)? else { return Ok(false) };
    ensure!(args.force, "LUN {lun} holds {content}; nothing was written. Use an empty LUN, or --force to destroy its data");
    ensure!(
        args.yes || std::io::stdin().is_terminal(),
        "LUN {lun} holds {content}; nothing was written. Without a terminal, confirm --force with --yes"
    );
    users::require_no_writer(lun)?;
    if args.yes {
        return Ok(true);
    }
    if !operator::answer(&format!("{lun} holds {content}. Destroy it? [y/N]"), &|_| false).is_some_and(|answer| super::is_yes(&answer)) {
        bail!("nothing was written");
    }
    let now = content::examine(lun)?;
    ensure!(
        now.as_ref().is_none_or(|now| *now == content),
        "the content of {lun} changed while waiting for confirmation; nothing was written"
    );
    Ok(now.is_some())
}

/// The signals that have been received.
#[derive(Default)]
struct Signals {
    /// Set by Ctrl-C. A second Ctrl-C exits immediately.
    is_interrupted: Arc<AtomicBool>,
    is_terminated: Arc<AtomicBool>,
}

impl Signals {
    fn watch() -> Result<Self> {
        let me = Self::default();
        for signal in luna_client::signals::ending_signals() {
            let flag = if signal == libc::SIGINT { &me.is_interrupted } else { &me.is_terminated };
            // a terminal that closes sends SIGHUP twice
            if signal != libc::SIGHUP {
                signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(flag))?;
            }
            signal_hook::flag::register(signal, Arc::clone(flag))?;
        }
        Ok(me)
    }
}

/// Shows the progress until the run ends. Without a terminal, it prints each step.
fn follow(run: &mut Run, terminal: &Terminal, Signals { is_interrupted, is_terminated }: &Signals) -> luna_certify::Result<()> {
    let bar = &terminal.bar;
    let mut last_status = String::new();
    loop {
        if terminal.is_offering.load(SeqCst) && is_interrupted.swap(false, SeqCst) {
            // Ctrl-C at an offer only declines it, so that the results so far are not lost.
            terminal.is_unattended.store(true, SeqCst);
        } else if is_interrupted.load(SeqCst) || is_terminated.load(SeqCst) {
            run.stop("it was interrupted");
        }
        terminal.is_over.store(run.is_stopped(), SeqCst);
        if let Some(result) = run.wait(Duration::from_millis(100)) {
            bar.finish_and_clear();
            return result;
        }
        let progress = run.progress();
        if terminal.is_asking.load(SeqCst) {
            continue;
        }
        if !bar.is_hidden() {
            bar.set_position((progress.done * 1000.0) as u64);
            let remaining = if progress.remaining.as_secs() == 0 {
                String::new()
            } else {
                format!("; {} min left", progress.remaining.as_secs().div_ceil(60))
            };
            bar.set_message(progress.status + &remaining);
        } else if progress.status != last_status {
            operator::tell(&format!("{:>3.0} %  {}\n", progress.done * 100.0, progress.status));
            last_status = progress.status;
        }
    }
}

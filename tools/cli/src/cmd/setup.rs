//! `luna setup`: shows the gaps that [`luna_setup`] finds, asks, closes them, and checks again.

use super::mount_args::MountArgs;
use super::{doctor, mount_checks};
use crate::mount_options::{self, Settings};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::luns::find;
use luna_client::manual::page;
use luna_client::{daemon, mounts, paste};
use luna_control::resume::{ResumeMode, has_resend_fixes, kernel_advice};
use luna_control::state::{HostState, Link, MemberState};
use luna_health::doctor::{Finding, State, examine_san_lun, line};
use luna_setup::{Action, Gap, Goal, Host, Mounted, Plan, Remedy};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Only the multipath map and the mount let new gaps appear.
const MAX_ROUNDS: usize = 4;
/// After a change, connections and services get this long to come up before their absence is reported.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Proxmox VE applies a change of its multipath settings within 10 s, and multipathd then needs its own time.
const MAX_REMEDY_DELAY: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const HELP: &str = "Run this on every host. It shows each change, asks, makes the changes, and checks the host as 'luna doctor' does. It \
covers multipath and the iSCSI login for the volume's LUNs, firewalld or ufw, /etc/fstab, the mount, Luna's services, and \
libvirt or Proxmox VE. With libvirt and SELinux, it turns on the boolean virt_use_fusefs.

It is safe while VMs run, and can be repeated. It never formats or unmounts, and reports a conflict instead of replacing a value that \
somebody has set. The former content of each edited FILE stays in FILE.before-luna.N, and 'journalctl -t luna-setup' lists the changes. \
docs/first-cluster.md says how to undo a setup.

The line in /etc/fstab gets resume=auto, with which VMs survive a crash of Luna's daemon on a recent kernel. To decline that, give \
-o noresume, which stays in the line.

The exit status is 1 if a change has failed or was declined, if there is a conflict, or if the check finds the host's configuration 'bad'.

Examples:
  luna setup LABEL=vms /srv/vms
  luna setup LABEL=vms /srv/vms --dry-run
  luna setup nbd://storage/vms /srv/vms -o noresume --yes --json";

/// Arguments of `luna setup`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct SetupArgs {
    #[arg(value_name = "LUN", help = super::LUN_HELP)]
    pub lun: String,
    /// The mount point, which must be the same on every host; created if missing
    pub dir: PathBuf,
    /// Further mount options for /etc/fstab; see 'luna mount --help'
    #[arg(short = 'o', value_name = "OPTS")]
    pub options: Vec<String>,
    /// On Proxmox VE, add a storage of the type 'dir', which needs no plugin; see docs/proxmox.md
    #[arg(long)]
    pub no_plugin: bool,
    /// Only show the changes
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask; needed without a terminal
    #[arg(long, short)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// The names of the fields are JSON keys.
#[derive(Default, Serialize)]
struct Outcome {
    changed: bool,
    /// In a dry run, those that would be made.
    changes: Vec<Gap>,
    conflicts: Vec<Gap>,
    findings: Vec<Finding>,
    todo: Vec<String>,
    kernel_can_resume: bool,
    #[serde(skip)]
    options: Vec<String>,
}

/// A name of the volume that holds after a reboot, and that mount(8) and systemd read alike.
fn lasting_source(given: &str, lun: &str, (id, label): ([u8; 16], String)) -> String {
    let is_plain = label.chars().all(|letter| letter.is_alphanumeric() || " -_.".contains(letter));
    if given.starts_with("LABEL=") && is_plain {
        format!("LABEL={label}")
    } else if luna_lun::device::all().is_ok_and(|all| all.iter().any(|device| is_same_file(device, Path::new(lun)))) {
        format!("UUID={}", find::uuid(&id))
    } else {
        lun.to_owned()
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|real| other.canonicalize().is_ok_and(|other| other == real))
}

/// The mount of the volume with this ID on `dir`, and the settings of its daemon.
fn running_mount(dir: &Path, id: &[u8; 16]) -> Result<Option<(Mounted, Settings)>> {
    let shown = escaped(dir);
    let is_volume = |status: &luna_control::Status| status.volume.id.replace('-', "") == find::uuid(id).replace('-', "");
    let Some(mount) = mounts::at(dir)?.filter(mounts::Mount::is_luna) else {
        let name = luna_lun::host::host_name();
        let is_own = |status: &luna_control::Status| status.members.iter().any(|host| Some(host.slot) == status.slot && host.name == name);
        let has_volume = |mount: &mounts::Mount| daemon::status(&mount.dir).is_ok_and(|status| is_volume(&status) && is_own(&status));
        if let Some(other) = mounts::all_members()?.into_iter().find(has_volume) {
            bail!(
                "the volume is already mounted on {}; specify that directory or, if it is the wrong one, undo that setup as {} says",
                escaped(other.dir),
                page("first-cluster.md")
            );
        }
        return Ok(None);
    };
    let status = daemon::status(dir)?;
    ensure!(is_volume(&status), "another volume is mounted on {shown}; choose another directory");
    ensure!(!mount.is_read_only && !mount.is_standalone(), "{shown} is mounted read-only; unmount it first");
    ensure!(status.state == HostState::Member, "the mount on {shown} is not working; see 'luna status'");
    let args = MountArgs::of_mount(dir).with_context(|| format!("the daemon of {shown} is not visible; run the command on the host"))?;
    let members = status.members.iter().filter(|member| member.state == MemberState::Member).map(|member| member.name.clone()).collect();
    let flags = [("suid", !mount.has_option("nosuid")), ("dev", !mount.has_option("nodev")), ("noexec", mount.has_option("noexec"))];
    let settings = args.settings()?;
    let mut options = args.options_for_fstab()?;
    options.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()));
    options.extend(settings.security_options.clone());
    Ok(Some((Mounted { options, members, peers: peer_addresses(&status)?, luns: status.volume.luns.clone() }, settings)))
}

/// A member announces only the addresses of its mount, but libvirt uses the network of the host names. The address of a bridge for guests is
/// the same on many hosts, and a guest could take it.
fn peer_addresses(status: &luna_control::Status) -> Result<Vec<IpAddr>> {
    if !Host::this().has_libvirt() {
        return Ok(Vec::new());
    }
    let own = luna_sys::interfaces::addresses().context("cannot list the addresses of this host")?;
    let host_name = luna_lun::host::host_name();
    // Names that were chosen with `name=` say nothing about the network.
    let has_host_names = status.members.iter().any(|member| Some(member.slot) == status.slot && member.name == host_name);
    let mut addresses = BTreeSet::new();
    for member in status.members.iter().filter(|member| Some(member.slot) != status.slot && member.state == MemberState::Member) {
        addresses.extend(member.addr.split(' ').filter_map(|text| text.parse::<SocketAddr>().ok()).map(|address| address.ip()));
        if has_host_names {
            addresses.extend((member.name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()));
        }
    }
    let is_link_local = |address: &IpAddr| matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    addresses.retain(|address| !address.is_loopback() && !address.is_unspecified() && !is_link_local(address) && !own.contains(address));
    Ok(addresses.into_iter().collect())
}

fn plan(args: &SetupArgs, dir: &Path) -> Result<Plan> {
    let host = Host::this();
    // multipath cannot take the paths of a LUN that is in use.
    let devices = if mounts::at(dir)?.is_some() { Vec::new() } else { find::candidates(&args.lun)? };
    let gaps = Vec::from_iter(luna_setup::unmapped(&host, &devices).iter().map(|path| luna_setup::missing_map(&host, path)));
    if !gaps.is_empty() {
        return Ok(Plan {
            gaps,
            todo: vec!["The rest of the host can be examined only when each LUN has its map.".to_owned()],
            ..Plan::default()
        });
    }
    let lun = find::lun(&args.lun)?;
    let lun = if lun.contains("://") { lun } else { mounts::absolute(Path::new(&lun))?.display().to_string() };
    let (id, label) = find::volume_of(&lun)?;
    let (mounted, running) = running_mount(dir, &id)?.unzip();
    if mounted.is_none()
        && let Some(fault) = examine_san_lun(&lun).into_iter().find(|finding| finding.state == State::Bad)
    {
        bail!("{lun}: {}; {}. Action: {}", fault.found, fault.why, fault.advice);
    }
    let source = lasting_source(&args.lun, &lun, (id, label));
    let goal =
        Goal { source, lun, dir: dir.to_owned(), options: mount_options::split(&args.options)?, avoids_plugin: args.no_plugin, mounted };
    Plan::new(&host, &goal, &|options| {
        let mut settings = mount_options::settings(options)?;
        settings.name.get_or_insert_with(luna_lun::host::host_name);
        mount_checks::check(&goal.lun, &settings)?;
        settings.on_evict.iter().try_for_each(|program| luna_supervisor::on_evict::check(program, dir))?;
        running.as_ref().map_or(Ok(Vec::new()), |running| running.lacking(options))
    })
}

fn describe(gap: &Gap) -> String {
    let lines = match &gap.remedy {
        Remedy::Actions(actions) => actions.iter().flat_map(Action::lines).collect(),
        Remedy::Conflict(advice) => vec![format!("conflict; do this yourself: {advice}")],
    };
    let indented: String = lines.iter().flat_map(|line| ["    ", line, "\n"]).collect();
    format!("{}: {}; {}\n{indented}", gap.check, escaped(&gap.found), gap.why)
}

fn confirm(args: &SetupArgs) -> Result<()> {
    if args.yes {
        return Ok(());
    }
    ensure!(std::io::stdin().is_terminal(), "these changes were not made; without a terminal, confirm them with --yes");
    ensure!(super::user_agrees("Make these changes?")?, "these changes were not made");
    Ok(())
}

/// Some remedies take effect only after their command has returned, such as `multipathd reconfigure`.
fn plan_after(applied: &[Gap], args: &SetupArgs, dir: &Path) -> Result<Plan> {
    let deadline = Instant::now() + MAX_REMEDY_DELAY;
    loop {
        let plan = plan(args, dir)?;
        let is_applied = |action: &Action| applied.iter().any(|gap| gap.actions().contains(action));
        let Some(gap) = plan.gaps.iter().find(|gap| !gap.actions().is_empty() && gap.actions().iter().all(is_applied)) else {
            return Ok(plan);
        };
        let commands = Vec::from_iter(gap.actions().iter().flat_map(Action::lines));
        ensure!(Instant::now() < deadline, "{}, even after this: {}", gap.found, commands.join("; "));
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn close_gaps(args: &SetupArgs, dir: &Path) -> Result<Outcome> {
    let mut outcome = Outcome { kernel_can_resume: has_resend_fixes(&luna_sys::kernel::release()), ..Outcome::default() };
    for _ in 0..MAX_ROUNDS {
        let Plan { gaps, todo, options } = plan_after(&outcome.changes, args, dir)?;
        let (conflicts, changes): (Vec<Gap>, Vec<Gap>) = gaps.into_iter().partition(|gap| gap.actions().is_empty());
        outcome = Outcome { conflicts, todo, options, ..outcome };
        let text: String = changes.iter().map(describe).collect();
        if args.json {
            eprint!("{text}")
        } else {
            print!("{text}")
        }
        outcome.changes.extend(changes.clone());
        if changes.is_empty() || args.dry_run {
            return Ok(outcome);
        }
        confirm(args)?;
        let applied = changes.iter().flat_map(Gap::actions).try_for_each(Action::apply_and_log);
        applied.map_err(|error| anyhow::anyhow!("{error:#}; correct that, and run luna setup again to continue"))?;
        outcome.changed = true;
    }
    bail!("something keeps undoing the changes; see 'luna setup --dry-run'")
}

fn remaining_findings(dir: &Path, patience: Duration) -> Result<Vec<Finding>> {
    let deadline = Instant::now() + patience;
    loop {
        let mut findings = doctor::examine(Some(dir))?;
        findings.retain(|finding| finding.state != State::Ok);
        if Instant::now() >= deadline || !findings.iter().any(|finding| ["network", "state"].contains(&finding.check)) {
            return Ok(findings);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The other hosts and their mount points. Each tells its own within seconds of connecting.
fn other_mount_points(dir: &Path) -> Result<Vec<(String, String)>> {
    let deadline = Instant::now() + SETTLING_TIME;
    loop {
        let status = daemon::status(dir)?.fields;
        let others = Vec::from_iter(status.members.into_iter().filter(|host| host.link == Link::Tcp));
        if Instant::now() >= deadline || others.iter().all(|host| host.version.is_some()) {
            return Ok(others.into_iter().filter_map(|host| Some((host.name, host.dir?))).collect());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The policies that the volume still lacks.
fn next_steps(dir: &Path) -> Result<Vec<String>> {
    let readings = luna_health::replication::query::of(dir, &daemon::status(dir)?.fields);
    let dir = paste::path(dir);
    let mut steps = Vec::new();
    if Host::this().has_libvirt() && readings.ha.is_unused() {
        steps.push(format!("Once all hosts are set up, enable high availability on one of them: luna ha {dir} --enable"));
    }
    if readings.protection.is_unused() {
        steps.push(format!("Mount a backup share on every host, and back up all VMs: luna protect {dir} --backup DIR"));
    }
    Ok(steps)
}

/// One line on whether the VMs of this host would survive a crash of the daemon.
fn resume_line(outcome: &Outcome, dir: &Path) -> String {
    let kernel = luna_sys::kernel::release();
    let mode = outcome.options.iter().rev().find_map(|option| ResumeMode::of_option(option));
    let running = daemon::status(dir).ok().and_then(|status| status.fields.resume);
    let is_wanted = mode.map_or(running.is_some(), |mode| mode != ResumeMode::Off);
    let stops = "a crash of Luna's daemon stops the VMs";
    match running.map(|resume| resume.obstacle) {
        Some(None) => format!("Linux {kernel} can resume, so VMs survive a crash of Luna's daemon."),
        _ if !outcome.kernel_can_resume => {
            format!("Linux {kernel} cannot resume safely, so {stops}; to change that, {}.", kernel_advice(&kernel))
        }
        Some(Some(obstacle)) => format!("Linux {kernel} can resume, but {stops} for now: {obstacle}."),
        None if is_wanted => format!("Linux {kernel} can resume, so VMs will survive a crash of Luna's daemon."),
        None if outcome.options.is_empty() => format!("Linux {kernel} can resume, which takes the mount option resume=auto."),
        None => format!("Linux {kernel} can resume, but without the mount option resume=auto, {stops}."),
    }
}

fn print(outcome: &Outcome, args: &SetupArgs, dir: &Path) {
    outcome.conflicts.iter().for_each(|conflict| print!("{}", describe(conflict)));
    match outcome.changes.len() {
        0 => println!("Nothing to change."),
        _ if args.dry_run => println!("This was a dry run; nothing was changed."),
        count => println!("Made {count} change{}.", if count == 1 { "" } else { "s" }),
    }
    println!("{}", resume_line(outcome, dir));
    if !outcome.findings.is_empty() || !outcome.todo.is_empty() {
        println!("\nLeft to do:");
        outcome.findings.iter().map(line).chain(outcome.todo.iter().cloned()).for_each(|text| println!("  {text}"));
    }
}

/// Runs the command.
pub fn run(args: &SetupArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "luna setup needs root to configure this host");
    ensure!(args.lun.contains("://") || !Path::new(&args.lun).is_dir(), "the LUN comes first: luna setup LUN DIR");
    let dir = luna_setup::fstab::resolved(&args.dir)?;
    let is_plain = dir.to_str().is_some_and(|text| !text.contains(paste::changes_layout));
    ensure!(is_plain, "the mount point {} must be UTF-8, without control characters", escaped(&dir));
    let mut outcome = close_gaps(args, &dir)?;
    let is_pending = args.dry_run && !outcome.changes.is_empty();
    if !is_pending && mounts::at(&dir)?.is_some() {
        // Only now, because the daemon of the mount must not inherit this.
        luna_client::looking::begin();
        outcome.findings = remaining_findings(&dir, if outcome.changed { SETTLING_TIME } else { Duration::ZERO })?;
        outcome.todo.extend(luna_setup::different_mount_point(&Host::this(), &dir, &other_mount_points(&dir)?));
        outcome.todo.extend(next_steps(&dir)?);
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&outcome)?);
    } else {
        print(&outcome, args, &dir);
    }
    // A late backup, for example, is no fault of this host's configuration.
    let has_fault = outcome.findings.iter().any(|finding| finding.state == State::Bad && finding.check != "state");
    ensure!(outcome.conflicts.is_empty() && !has_fault, "this host is not ready yet; see the conflicts and the 'bad' findings above");
    Ok(())
}

//! `luna ha`: enables [`luna_ha`], changes its settings, and reports on hosts and VMs.

use crate::output::print_json;
use crate::output::table::{self, fitted};
use anyhow::{Result, ensure};
use clap::{ArgGroup, Args, ValueEnum};
use luna_client::escape::escaped;
use luna_client::{duration, mounts, paste};
use luna_ha::admin::Objections;
use luna_ha::drain::FormerVms;
use luna_ha::report::Report;
use luna_ha::{Priority, Settings, Volume, admin, drain, hook, service, shutdown};
use serde::Serialize;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAX_NAME_BYTES: usize = 64;
const MIN_RATIO: f64 = 0.1;
const MAX_RATIO: f64 = 20.0;
const MAX_DELAY: Duration = Duration::from_hours(1);
/// The text of a VM continues on further lines after this many characters.
const MAX_STATE_CHARS: usize = 100;
const MAX_XML_BYTES: u64 = 16 << 20;
const AFTER_HELP: &str = "\
Without options, it shows the hosts and the VMs, and exits with 1 if a VM is down or might not come back after a failure.
Keep using virsh to define, start, stop and migrate VMs.

Examples:
  luna ha /srv/vms --enable
  luna ha /srv/vms db1 --priority high --apart db
  luna ha --drain hosta
  luna ha --undrain hosta --return";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum PriorityArg {
    High,
    Normal,
    Low,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// Returns percent.
fn parse_ratio(text: &str) -> Result<u32, String> {
    let ratio = text.trim().parse::<f64>().ok().filter(|ratio| (MIN_RATIO..=MAX_RATIO).contains(ratio));
    ratio.map(|ratio| (ratio * 100.0).round() as u32).ok_or(format!("a ratio is a number from {MIN_RATIO} to {MAX_RATIO}, such as 1.5"))
}

fn parse_delay(text: &str) -> Result<Duration, String> {
    let delay = if text == "off" { Ok(Duration::ZERO) } else { duration::parse(text) };
    delay.ok().filter(|delay| *delay <= MAX_DELAY).ok_or("a delay is 'off', or a time of up to one hour, such as 90s".into())
}

fn parse_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    if is_valid { Ok(name.to_owned()) } else { Err(format!("a name has 1 to {MAX_NAME_BYTES} bytes, and no control characters")) }
}

/// The arguments of `luna ha`.
#[derive(Clone, Debug, Args)]
#[command(after_help = AFTER_HELP)]
#[command(group(ArgGroup::new("of_volume").conflicts_with_all(["vm", "of_vm"])))]
#[command(group(ArgGroup::new("of_vm").multiple(true).requires("dir")))]
pub struct HaArgs {
    /// The mount point, which can be left out if there is only one Luna mount; without it, --drain and --undrain apply to all volumes
    dir: Option<PathBuf>,
    /// The name or UUID of a libvirt domain
    vm: Option<String>,
    /// Cover all present and future VMs on this volume
    #[arg(long, group = "of_volume")]
    enable: bool,
    /// Restart no more VMs, and forget their settings; running VMs are not affected
    #[arg(long, group = "of_volume")]
    disable: bool,
    /// Migrate the VMs of this host to the others, and give it no new ones, even after a reboot
    #[arg(long, value_name = "HOST", group = "of_volume")]
    drain: Option<String>,
    /// Let a drained host receive VMs again
    #[arg(long, value_name = "HOST", group = "of_volume")]
    undrain: Option<String>,
    /// With --undrain, migrate back the VMs that the drain has moved, and separate the VMs of each anti-affinity group
    #[arg(long = "return", requires = "undrain", conflicts_with_all = ["enable", "disable", "drain", "start_waiting", "vm", "of_vm"])]
    returns_vms: bool,
    /// Start all VMs that wait after an outage of the whole site; first make sure that they run nowhere else
    #[arg(long, group = "of_volume", conflicts_with = "force")]
    start_waiting: bool,
    /// Restart the VMs of a host that is silent on both the LUN and the network after 20 s, instead of after the failover time [default: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true, conflicts_with_all = ["vm", "disable"])]
    quick_restart: Option<Switch>,
    /// Let the configured memory of the VMs on a host reach this multiple of its RAM, such as 1.5 [default: 1]
    #[arg(long, value_name = "RATIO", conflicts_with_all = ["vm", "disable"], value_parser = parse_ratio)]
    overcommit: Option<u32>,
    /// After a failure, start VMs only once those with a higher priority have run for this long, such as 90s [default: off]
    #[arg(long, value_name = "TIME|off", conflicts_with_all = ["vm", "disable"], value_parser = parse_delay)]
    priority_delay: Option<Duration>,
    /// VMs with a higher priority get memory first, and start first [default: normal]
    #[arg(long, group = "of_vm")]
    priority: Option<PriorityArg>,
    /// Prefer a host that runs no other VM of this anti-affinity group; 'none' removes the VM from its group
    #[arg(long, value_name = "GROUP", group = "of_vm", value_parser = parse_name)]
    apart: Option<String>,
    /// Restart the VM only on these hosts, separated by commas; 'all' removes the limit
    #[arg(long, value_delimiter = ',', group = "of_vm", value_parser = parse_name)]
    hosts: Vec<String>,
    /// Leave the VM alone
    #[arg(long, group = "of_vm", conflicts_with_all = ["include", "start"])]
    exclude: bool,
    /// Cover an excluded VM again
    #[arg(long, group = "of_vm")]
    include: bool,
    /// Start the VM on the best host, and wait until it runs
    #[arg(long, group = "of_vm", conflicts_with = "stop")]
    start: bool,
    /// With --start, ignore the memory of the hosts, and accept an image that the VM has left; its later writes are then lost
    #[arg(long, requires = "start")]
    force: bool,
    /// End the attempts to restart a VM that is down
    #[arg(long, group = "of_vm")]
    stop: bool,
    /// Remove the record and the settings of a VM that is gone; its disks and definitions stay
    #[arg(long, group = "of_vm", conflicts_with_all = ["start", "stop", "priority", "apart", "hosts", "exclude", "include"])]
    forget: bool,
    /// Keep restarting VMs, for all mounts; this is luna-ha.service
    #[arg(long, exclusive = true)]
    serve: bool,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

impl HaArgs {
    /// See [`crate::looking`].
    pub fn only_looks(&self) -> bool {
        let changes_volume = self.enable || self.disable || self.drain.is_some() || self.undrain.is_some() || self.start_waiting;
        !(changes_volume || self.changes_policy() || self.changes_vm() || self.serve)
    }

    fn changes_policy(&self) -> bool {
        self.quick_restart.is_some() || self.overcommit.is_some() || self.priority_delay.is_some()
    }

    fn changes_vm(&self) -> bool {
        self.changes_settings() || self.start || self.stop || self.forget
    }

    /// A single word that leads to no Luna volume is a VM.
    fn with_vm_alone(&self) -> Result<Self> {
        let word = self.dir.as_ref().and_then(|dir| dir.to_str()).filter(|dir| !dir.contains('/') && ![".", ".."].contains(dir));
        let is_about_volume = self.changes_policy() || !(self.only_looks() || self.changes_vm());
        let is_vm = match word {
            Some(word) if self.vm.is_none() && !is_about_volume => self.changes_vm() || mounts::holding(Path::new(word))?.is_none(),
            _ => false,
        };
        Ok(if is_vm { Self { dir: None, vm: word.map(String::from), ..self.clone() } } else { self.clone() })
    }

    fn changes_settings(&self) -> bool {
        self.priority.is_some() || self.apart.is_some() || !self.hosts.is_empty() || self.exclude || self.include
    }

    fn edit(&self, settings: &mut Settings) {
        settings.priority = match self.priority {
            Some(PriorityArg::High) => Priority::High,
            Some(PriorityArg::Normal) => Priority::Normal,
            Some(PriorityArg::Low) => Priority::Low,
            None => settings.priority,
        };
        if let Some(group) = &self.apart {
            settings.apart = Some(group.clone()).filter(|group| group != "none");
        }
        if !self.hosts.is_empty() {
            settings.hosts = self.hosts.iter().filter(|_| self.hosts != ["all"]).cloned().collect();
        }
        if self.exclude || self.include {
            settings.is_excluded = self.exclude;
        }
    }

    fn drain_or_undrain(&self, volumes: &[Volume]) -> Result<()> {
        match (&self.drain, &self.undrain) {
            (Some(host), _) => drain::drain(volumes, host),
            (_, Some(host)) => drain::undrain(volumes, host, if self.returns_vms { FormerVms::Return } else { FormerVms::Stay }),
            (None, None) => Ok(()),
        }
    }

    fn apply(&self, volume: &Volume) -> Result<()> {
        self.drain_or_undrain(std::slice::from_ref(volume))?;
        if let Some(vm) = self.vm.as_ref().filter(|_| self.changes_settings()) {
            admin::configure(volume, vm, |settings| self.edit(settings))?;
        }
        match self {
            Self { enable: true, .. } => admin::enable(volume)?,
            Self { disable: true, .. } => admin::disable(volume)?,
            Self { start_waiting: true, .. } => admin::start_waiting(volume)?,
            Self { vm: Some(vm), start: true, .. } => {
                admin::start(volume, vm, if self.force { Objections::Override } else { Objections::Heed })?
            }
            Self { vm: Some(vm), forget: true, .. } => admin::forget(volume, vm)?,
            Self { vm: Some(vm), stop: true, .. } => admin::stop(volume, vm)?,
            _ => {}
        }
        if self.changes_policy() {
            admin::set_policy(volume, self.quick_restart.map(|switch| switch == Switch::On), self.overcommit, self.priority_delay)?;
        }
        Ok(())
    }
}

fn print(dir: &Path, report: &Report) {
    if !report.is_enabled {
        return println!("High availability is not enabled. To enable it, run: luna ha {} --enable", paste::path(dir));
    }
    for host in &report.hosts {
        println!("host     {}: {}", escaped(&host.name), host.text);
        host.problems.iter().for_each(|problem| println!("         {}", escaped(problem)));
    }
    println!("timing   {}", escaped(&report.timing));
    if report.priority_delay_ms > 0 {
        println!("         each priority starts {} after the one above", duration::in_whole_units(report.priority_delay_ms.div_ceil(1000)));
    }
    if report.overcommit_percent != 100 {
        println!("memory   a host gives its VMs up to {}% of its RAM", report.overcommit_percent);
    }
    println!("reserve  {}", escaped(report.reserve()));
    report.shortfalls.iter().skip(1).for_each(|shortfall| println!("         {}", escaped(shortfall)));
    report.departures.iter().for_each(|departure| println!("moved    {}", escaped(departure)));
    if report.vms.is_empty() {
        return println!("\nNo VM is known yet. Each one is covered once it runs on a host that is ready.");
    }
    println!();
    let mut rows = Vec::new();
    for vm in &report.vms {
        let mut lines =
            if vm.text.chars().count() > MAX_STATE_CHARS { vm.text.split("; ").collect() } else { vec![vm.text.as_str()] }.into_iter();
        rows.push([&vm.name, vm.host.as_deref().unwrap_or("-"), &vm.settings_text(), lines.next().unwrap_or_default()].map(escaped));
        rows.extend(lines.map(|line| ["", "", "", line].map(escaped)));
    }
    table::print(["VM", "HOST", "SETTINGS", "STATE"].map(fitted), rows);
}

/// The report of one volume among several.
#[derive(Serialize)]
struct VolumeJson {
    dir: String,
    #[serde(flatten)]
    report: Report,
}

fn drain_or_undrain_all(args: &HaArgs) -> Result<()> {
    let volumes = Volume::all_with_policy()?;
    args.drain_or_undrain(&volumes)?;
    let mut reports = Vec::new();
    for volume in &volumes {
        let report = Report::read(volume)?;
        if !args.json {
            println!("{}{}", if reports.is_empty() { "" } else { "\n" }, escaped(volume.root()));
            print(volume.root(), &report);
        }
        reports.push(VolumeJson { dir: volume.root().display().to_string(), report });
    }
    if args.json {
        print_json(&reports);
    }
    Ok(())
}

/// Runs the command.
pub fn run(args: &HaArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can see and change the high availability of VMs");
    if args.serve {
        return service::serve();
    }
    let args = &args.with_vm_alone()?;
    if args.changes_vm() && args.vm.is_none() {
        let advice = "name the VM after the mount point, as in 'luna ha /srv/vms web --start'\n";
        clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, advice).exit();
    }
    let is_about_host = args.drain.is_some() || args.undrain.is_some();
    if is_about_host && args.dir.is_none() && !args.changes_policy() && mounts::all_members()?.len() > 1 {
        return drain_or_undrain_all(args);
    }
    let dir = args.dir.clone().map_or_else(|| mounts::chosen(None).map(|mount| mount.dir), Ok)?;
    mounts::holding(&dir)?.inspect(|mount| luna_client::looking::give_up_when_blocked(&mount.dir));
    let volume = Volume::holding(&dir)?;
    let is_change = !args.only_looks();
    if let Err(error) = if is_change { volume.require_changeable() } else { volume.require_settled() } {
        if let Some(report) = Report::before_silence(&volume)
            && !(is_change || args.json)
        {
            println!("This is the last state that this host has read.\n");
            print(&dir, &report);
        }
        return Err(error);
    }
    args.apply(&volume)?;
    let mut report = Report::read(&volume)?;
    if let Some(name) = &args.vm
        && report.is_enabled
        && !args.forget
    {
        report.vms.retain(|vm| vm.name == *name || vm.uuid == *name);
        ensure!(!report.vms.is_empty(), "no VM called {} has run since HA was enabled; 'luna ha' lists those that have", escaped(name));
    }
    if args.json {
        print_json(&report);
    } else {
        print(&dir, &report);
    }
    ensure!(is_change || !report.needs_attention(), "the high availability of {} needs attention", escaped(&dir));
    Ok(())
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Occasion {
    Migrate,
    Prepare,
    Started,
    Release,
    StopVms,
    Withdraw,
}

/// The arguments of the hidden command for libvirt's hook and for systemd.
#[derive(Debug, Args)]
pub struct HookArgs {
    /// The operation of libvirt, whose XML is the input, or the step of systemd
    occasion: Occasion,
    /// The domain is the destination of a live migration
    #[arg(long)]
    incoming: bool,
    /// Why the domain has stopped
    #[arg(long)]
    reason: Option<String>,
}

/// For `prepare`, any output is a refusal.
pub fn run_hook(args: &HookArgs) -> Result<()> {
    let xml = || {
        let mut bytes = Vec::new();
        std::io::stdin().take(MAX_XML_BYTES).read_to_end(&mut bytes).map(|_| bytes)
    };
    match args.occasion {
        Occasion::Migrate if hook::gates(&xml()?)? => println!("gated"),
        Occasion::Migrate => {}
        Occasion::Prepare => hook::prepare(&xml()?, args.incoming)?.into_iter().for_each(|refusal| println!("{refusal}")),
        Occasion::Started => hook::started(&xml()?)?,
        Occasion::Release => hook::release(&xml()?, args.reason.as_deref().filter(|reason| !["", "-"].contains(reason)))?,
        Occasion::StopVms => shutdown::stop_vms()?,
        Occasion::Withdraw => shutdown::withdraw()?,
    }
    Ok(())
}

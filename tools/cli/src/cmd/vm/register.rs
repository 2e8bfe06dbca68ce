//! `luna vm register`.

use super::volume::Volume;
use crate::cmd::backup::outcome::{self, report};
use crate::cmd::overrides::OVERRIDES;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::paste;
use luna_guests::Hosts;
use luna_guests::recovery::{Outcome, register};
use luna_recovery::{Kind, Overrides, Standing};
use serde::Serialize;
use std::path::PathBuf;

/// Arguments of `luna vm register`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Installs the definition, the UEFI variables and the TPM state that 'luna protect' has last saved on the volume. \
What this host had is kept. The disks stay as they are, and no VM is started.

Examples:
  luna vm register /srv/vms web db
  luna vm register /srv/vms --from hosta --dry-run")]
pub struct RegisterArgs {
    /// Mount point of the volume, or a directory on it
    dir: PathBuf,
    /// The names, IDs or paths of the VMs
    #[arg(value_name = "VM", required_unless_present = "from", conflicts_with = "from")]
    vms: Vec<PathBuf>,
    /// Register the libvirt domains that were running on this other host, or that only it has defined
    #[arg(long, value_name = "HOST")]
    from: Option<String>,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Go on even if a guest has saved memory, which you must then discard before it starts
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_saved_memory: bool,
    /// Go on even if other guests use one of the disks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    keep_shared: bool,
    /// Go on even if an overlay builds on one of the disks, which corrupts it when the VM starts
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_overlays: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Registered {
    dry_run: bool,
    #[serde(flatten)]
    outcome: Outcome,
}

impl outcome::Outcome for Registered {
    fn text(&self) -> String {
        let heading = if self.dry_run { "would be registered" } else { "registered" };
        self.outcome.lines(self.dry_run).iter().fold(heading.to_owned(), |text, line| format!("{text}\n  {line}"))
    }

    fn defect(&self) -> Option<&String> {
        self.outcome.defects.first()
    }
}

fn sources_from(volume: &Volume, host: &str) -> Result<Vec<PathBuf>> {
    let hosts = Hosts::read(&volume.store)?;
    let mut sources = Vec::new();
    for (source, guest) in volume.inventory.catalog.descriptions().iter().filter(|(source, _)| volume.sources.contains(*source)) {
        let mut others = hosts.defining(guest);
        match (others.remove(host), others.first()) {
            (false, _) => {}
            (true, _) if hosts.running(guest).contains(host) => sources.push(source.clone()),
            (true, None) => sources.push(source.clone()),
            (true, Some(other)) => luna_client::progress::fall_short(format!(
                "skipping {}, which {other} has defined too; if it ran last on {host}, register it by its name before you start it",
                guest.name()
            )),
        }
    }
    let list = format!("luna vm list {}", paste::path(&volume.store.root));
    ensure!(!sources.is_empty(), "no VM is left on {}; '{list}' shows their hosts", escaped(host));
    Ok(sources)
}

/// Runs the command.
pub fn run(args: &RegisterArgs) -> Result<()> {
    let volume = Volume::open(&args.dir)?;
    let sources = match &args.from {
        Some(host) => sources_from(&volume, host)?,
        None => args.vms.iter().map(|word| volume.select(word)).collect::<Result<_>>()?,
    };
    let overrides = Overrides {
        ignores_saved_memory: args.ignore_saved_memory,
        ignores_overlays: args.ignore_overlays,
        keeps_shared: args.keep_shared,
        overwrites_shared: false,
    };
    let site = volume.site(Kind::Registration, overrides)?;
    let catalog = &volume.inventory.catalog;
    let register_one = |source: &PathBuf| {
        let guest =
            catalog.descriptions().get(source).context("no definition has been saved for it; define a guest for its disks yourself")?;
        volume.inventory.require_restored(guest)?;
        let outcome = register(&site, catalog, guest, args.dry_run)?;
        ensure!(outcome.guests.iter().all(|guest| guest.state != Standing::Unknown), "it is running; stop it first, or migrate it");
        Ok(Registered { dry_run: args.dry_run, outcome })
    };
    let with_name = |source: &PathBuf| {
        let vm = volume.store.relative(source);
        (vm.clone(), register_one(source).with_context(|| format!("cannot register {}", escaped(vm))))
    };
    report(sources.iter().map(with_name), args.json)
}

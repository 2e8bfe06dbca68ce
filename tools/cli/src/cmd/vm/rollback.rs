//! `luna vm rollback`.

use super::volume::Volume;
use crate::cmd::overrides::VmOverrides;
use crate::output::print_json;
use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::local_time::warn_if_in_future;
use luna_guests::recovery::{RolledBack, roll_back};
use luna_recovery::Kind;
use serde::Serialize;
use std::path::PathBuf;

/// Arguments of `luna vm rollback`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Stop the VM first, and with libvirt, run the command on its host. The present state is kept as the snapshot \
before-rollback-TIME. If the command is interrupted, run it again before you start the VM.

Examples:
  luna vm rollback /srv/vms web --at '2 hours ago'
  luna vm rollback /srv/vms web --at before-upgrade --dry-run")]
pub struct RollbackArgs {
    /// Mount point of the volume, or a directory on it
    dir: PathBuf,
    /// The name, ID or path of the VM
    vm: PathBuf,
    /// The name of a snapshot, a time such as '2026-12-27 11:30', or a day [default: the newest]
    #[arg(long, value_name = "SNAPSHOT")]
    at: Option<String>,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    overrides: VmOverrides,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct RollbackJson<'a> {
    vm: &'a str,
    dry_run: bool,
    #[serde(flatten)]
    result: &'a RolledBack,
}

/// Runs the command.
pub fn run(args: &RollbackArgs) -> Result<()> {
    warn_if_in_future(args.at.as_deref());
    let volume = Volume::open(&args.dir)?;
    let source = volume.select(&args.vm).or_else(|error| args.at.as_ref().and_then(|at| volume.kept_as(&args.vm, at)).ok_or(error))?;
    let shown = escaped(&args.vm);
    let site = volume.site(Kind::Rollback, args.overrides.with_force(false))?;
    let result = roll_back(&site, &volume.inventory, &source, args.at.as_deref(), args.dry_run);
    let result = result.with_context(|| format!("cannot roll back {shown}"))?;
    if args.json {
        print_json(&RollbackJson { vm: &volume.store.relative(&source), dry_run: args.dry_run, result: &result });
    } else {
        let verb = if args.dry_run { "would roll" } else { "rolled" };
        println!("{shown}: {verb} back to the snapshot {}", escaped(&result.snapshot));
        result.files.iter().for_each(|file| println!("  {}", file.line(args.dry_run)));
        result.lines(args.dry_run).iter().for_each(|line| println!("  {line}"));
    }
    if let Some(defect) = result.outcome.defects.first() {
        bail!("{shown} cannot start: {defect}");
    }
    Ok(())
}

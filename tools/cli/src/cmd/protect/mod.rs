//! `luna protect`: sets the policies of [`luna_protect`], runs their jobs, and reports on each VM.

pub mod args;
#[cfg(test)]
mod golden;
mod text;

use crate::output::print_json;
use anyhow::{Result, ensure};
use args::{JobArgs, ProtectArgs, UpkeepArgs};
use luna_backup::repository::Repository;
use luna_client::escape::escaped;
use luna_client::local_time::now_ms;
use luna_client::lun_check::require_lun_of;
use luna_client::snapshots::names::dir_of;
use luna_client::{mounts, progress};
use luna_inventory::jobs::{JobKind, JobStore};
use luna_inventory::vms::Catalog;
use luna_inventory::vms::selection::require_unambiguous_path;
use luna_protect::change::{self, Settings};
use luna_protect::excerpt::Excerpt;
use luna_protect::report::Report;
use luna_protect::service;
use luna_protect::upkeep::{self, Chore, publish_after};
use luna_protect::worker::{self, Urgency};
use std::path::Path;

fn apply_change(args: &ProtectArgs, store: &JobStore, directory: &Path, settings: &Settings) -> Result<()> {
    match &args.disk {
        Some(label) if args.exclude => change::exclude_disk(store, directory, label),
        Some(label) => change::remove(store, &directory.join(label)),
        None if args.exclude => change::exclude(store, directory),
        None if args.remove => change::remove(store, directory),
        None if args.forget => {
            if change::forget(store, directory, now_ms())? == 0 {
                progress::notice(format!("there is nothing to forget in {}; for a disk, specify its VM", escaped(directory)));
            }
            Ok(())
        }
        None => change::set(store, directory, settings),
    }
}

/// Runs the command.
pub fn run(args: &ProtectArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can see and change the protection of VMs");
    if args.serve {
        luna_client::lock_urgency::declare_unattended();
        // Its scans and the upkeep of repositories get no silent host evicted.
        luna_sys::priority::set_batch();
        let mount = args.dir.as_deref().map(mounts::luna_at).transpose()?;
        return service::serve(mount.as_ref().map(|mount| mount.dir.as_path()));
    }
    let given = args.dir.clone().map_or_else(|| mounts::chosen(None).map(|mount| mount.dir), Ok)?;
    let _lun = require_lun_of(&given, None)?;
    let (store, directory) = JobStore::holding(&given)?;
    require_unambiguous_path(&given)?;
    let settings = args.policy.settings()?;
    let is_change = args.exclude || args.remove || args.forget || settings != Settings::default();
    if is_change {
        publish_after(&store, || apply_change(args, &store, &directory, &settings))?;
    }
    // An image stands for its VM from here on.
    let directory = if directory.is_file() && (args.exclude || args.remove) {
        Catalog::read(&store)?.owner_of(&directory).unwrap_or(dir_of(&directory)).to_owned()
    } else {
        directory
    };
    let failures = args.start.urgency().map(|urgency| service::run_once(&store, &directory, urgency)).transpose()?;
    let report = Report::of_tree(&store, &directory)?;
    let is_known = is_change || directory.exists() || !report.vms.is_empty() || !report.other_jobs.is_empty();
    ensure!(is_known, "{} does not exist; specify a VM as 'luna protect' lists it, or a directory above", escaped(&given));
    let judges = !is_change || failures.is_some();
    if args.json {
        print_json(&report);
    } else {
        text::print(&store, &report, judges);
    }
    ensure!(!judges || failures.unwrap_or(0) == 0 && !report.needs_attention(), "the protection of {} needs attention", escaped(&given));
    Ok(())
}

/// Runs the worker process. Its output is the log of the service.
pub fn run_job(args: &JobArgs) -> Result<()> {
    let urgency = args.start.urgency().unwrap_or(Urgency::Routine);
    if urgency == Urgency::Routine {
        luna_client::lock_urgency::declare_unattended();
        // A guest may wait for this job, while it is frozen or its image is locked for a snapshot.
        luna_sys::priority::leave_batch();
    }
    let excerpt = if args.excerpt { Excerpt::receive()? } else { Excerpt::default() };
    if worker::run(args.kind, &args.dir, urgency, &excerpt)? && urgency == Urgency::Routine && args.kind != JobKind::Snapshot {
        progress::notice(format!("{}: new {}", escaped(&args.dir), args.kind.product()));
    }
    Ok(())
}

/// Runs the process that looks after a repository.
pub fn run_upkeep(args: &UpkeepArgs) -> Result<()> {
    luna_client::lock_urgency::declare_unattended();
    let (store, directory) = JobStore::holding(&args.dir)?;
    let chore = match (args.verify, args.after_backup) {
        (true, _) => Chore::Verify,
        (false, true) => Chore::AfterBackup,
        (false, false) => Chore::Publish,
    };
    upkeep::run(&store, &directory, &Repository::at(&args.repository)?, chore)
}

//! `luna backup`: runs, lists, verifies, restores and prunes the backups of [`luna_backup`].
//!
//! Invariant: a failure affects only its own VM. The command continues with the others, and then exits with 1.

pub mod args;
mod list;

use crate::output::print_json;
use anyhow::{Context, Result, ensure};
use args::{Action, BackupArgs, HoldArgs, PruneArgs, RestoreArgs, RunArgs, Selection};
use luna_backup::holds;
use luna_backup::manifest::Manifest;
use luna_backup::prune::{PruneOptions, Pruned};
use luna_backup::repository::Repository;
use luna_backup::restore::{RestoredFile, choose, choose_or_resume};
use luna_backup::run::Backup;
use luna_backup::selector::{Purpose, Selector, prefer_volume_of, require_unambiguous};
use luna_backup::set::BackupSet;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::from_unix_ms;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_client::size::human;
use serde::Serialize;

/// Runs the command.
pub fn run(args: &BackupArgs) -> Result<()> {
    match &args.action {
        Action::Run(args) => back_up(args),
        Action::List(selection) => inspect(selection, list::Depth::Headers),
        Action::Verify(selection) => inspect(selection, list::Depth::Checksums),
        Action::Restore(args) => restore(args),
        Action::Prune(args) => prune(args),
        Action::Hold(args) => hold(args),
        Action::Release(args) => release(args),
        Action::Init { repository } => Repository::at(repository)?.init(),
    }
}

fn sets(selection: &Selection, purpose: Purpose) -> Result<Vec<BackupSet>> {
    let repository = Repository::at(&selection.repository)?;
    Selector { repository: &repository, vm: selection.vm.as_deref(), volume: selection.volume.as_deref() }.select(purpose)
}

fn inspect(selection: &Selection, depth: list::Depth) -> Result<()> {
    let purpose = if depth == list::Depth::Checksums { Purpose::Verify } else { Purpose::List };
    list::run(&Repository::at(&selection.repository)?, &sets(selection, purpose)?, depth, selection.json)
}

/// The outcome for one VM.
trait Outcome: Serialize {
    fn text(&self) -> String;

    /// What the VM lacks, which counts as a failure.
    fn missing(&self) -> &[String] {
        &[]
    }
}

#[derive(Serialize)]
struct VmJson<T> {
    vm: String,
    #[serde(flatten)]
    outcome: Option<T>,
    error: Option<String>,
}

/// Prints the outcomes as they arrive, or as one JSON array.
fn report<T: Outcome>(results: impl Iterator<Item = (String, Result<T>)>, is_json: bool) -> Result<()> {
    let mut all = Vec::new();
    for (vm, result) in results {
        let error = match &result {
            Ok(outcome) if outcome.missing().is_empty() => None,
            Ok(outcome) => Some(escaped(format!("the backup of {vm} is incomplete: {}", outcome.missing().join("; ")))),
            Err(error) => Some(one_line(error)),
        };
        result.iter().filter(|_| !is_json).for_each(|outcome| println!("{}: {}", escaped(&vm), outcome.text()));
        error.iter().for_each(|error| eprintln!("luna: {error}"));
        all.push(VmJson { vm, outcome: result.ok(), error });
    }
    if is_json {
        print_json(&all);
    }
    let failed = all.iter().filter(|vm| vm.error.is_some()).count();
    ensure!(failed == 0, "the command has failed for {failed} of {} VMs", all.len());
    Ok(())
}

#[derive(Serialize)]
struct BackedUp {
    backup: String,
    full: bool,
    written_bytes: u64,
    missing: Vec<String>,
    #[serde(flatten)]
    pruned: Pruned,
}

impl Outcome for BackedUp {
    fn text(&self) -> String {
        let kind = if self.full { "full" } else { "incremental" };
        format!("{kind} backup {}, wrote {}, {} expired", self.backup, human(self.written_bytes), self.pruned.deleted.len())
    }

    fn missing(&self) -> &[String] {
        &self.missing
    }
}

fn back_up(args: &RunArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can run backups; other users can use 'luna export'");
    let _lun = require_lun_of(&args.paths[0], None)?;
    luna_protect::definitions::save_for_backup(&args.paths)?;
    let (store, vms) = luna_backup::sources::vms(&args.paths)?;
    let repository = Repository::at(&args.to)?;
    repository.init_if_new(&store)?;
    let results = vms.into_iter().map(|paths| {
        let chain_files = if args.full { 1 } else { args.chain.into() };
        let backup = Backup { store: &store, paths, repository: &repository, keep_days: args.keep, chain_files, compresses: args.compress };
        let filling = |record: &_| luna_protect::filling::before_copy(&store, record, &backup.paths);
        let result = backup.run_recorded(args.expect_every.map(|interval| interval.as_secs()), filling).map(|finished| {
            finished.warnings.iter().for_each(progress::warn);
            let manifest = finished.manifest;
            BackedUp {
                full: manifest.is_full(),
                written_bytes: manifest.added_bytes(),
                backup: manifest.name,
                missing: manifest.missing,
                pruned: finished.pruned,
            }
        });
        (backup.job().source, result)
    });
    report(results, args.json).and(luna_protect::regrouping::forget_regrouped(&store))
}

#[derive(Serialize)]
struct Restored {
    backup: String,
    time_ms: i64,
    files: Vec<RestoredFile>,
    missing: Vec<String>,
}

impl Outcome for Restored {
    fn text(&self) -> String {
        let line = |file: &RestoredFile| format!("\n  {}: {}", escaped(&file.path), if file.created { "created" } else { "unchanged" });
        let files: String = self.files.iter().map(line).collect();
        format!("restored the backup {}, taken at {}{files}", escaped(&self.backup), from_unix_ms(self.time_ms).unwrap_or_default())
    }

    fn missing(&self) -> &[String] {
        &self.missing
    }
}

fn restore(args: &RestoreArgs) -> Result<()> {
    let mut sets = sets(&args.selection, Purpose::Restore)?;
    prefer_volume_of(&mut sets, &args.into);
    luna_backup::restore::sort_for_restore(&mut sets);
    ensure!(!sets.is_empty(), "{} has no backups yet", escaped(&args.selection.repository));
    let reserve = |set| {
        require_unambiguous(set, &sets)?;
        choose_or_resume(set, args.at.as_deref(), &args.into).inspect(|backup| holds::hold_for_restore(set, backup, &args.into))
    };
    // The last VM may get its turn only days later.
    let chosen: Vec<Result<&Manifest>> = sets.iter().map(reserve).collect();
    let restore_one = |set: &BackupSet, backup: &Manifest| -> Result<Restored> {
        let files = luna_backup::restore::restore(set, backup, &args.into, args.force)?;
        Ok(Restored { backup: backup.name.clone(), time_ms: backup.time_ms, files, missing: backup.missing.clone() })
    };
    let results = sets.iter().zip(chosen).map(|(set, backup)| {
        (set.source.clone(), backup.and_then(|backup| restore_one(set, backup)).with_context(|| format!("cannot restore {}", set.source)))
    });
    report(results, args.selection.json)
}

#[derive(Serialize)]
struct PruneOutcome {
    dry_run: bool,
    #[serde(flatten)]
    pruned: Pruned,
}

impl Outcome for PruneOutcome {
    fn text(&self) -> String {
        let names: String = self.pruned.deleted.iter().map(|name| format!("\n  {}", escaped(name))).collect();
        let note = if self.dry_run { " (dry run)" } else { "" };
        format!("{} deleted, {} freed{note}{names}", self.pruned.deleted.len(), human(self.pruned.freed_bytes))
    }
}

fn prune(args: &PruneArgs) -> Result<()> {
    let options = PruneOptions { keep_days: args.keep, drops_departed_disks: args.removed_disks, is_dry_run: args.dry_run };
    let sets = sets(&args.selection, Purpose::Prune)?;
    let prune_one = |set: &BackupSet| luna_backup::prune::prune(set, options).map(|pruned| PruneOutcome { dry_run: args.dry_run, pruned });
    report(sets.iter().map(|set| (set.source.clone(), prune_one(set))), args.selection.json)
}

#[derive(Serialize)]
struct HoldOutcome {
    held: bool,
    backups: Vec<String>,
}

impl Outcome for HoldOutcome {
    fn text(&self) -> String {
        match escaped(self.backups.join(", ")) {
            names if self.held => format!("{names} is held until you run 'luna backup release'"),
            names if names.is_empty() => "nothing to release".to_owned(),
            names => format!("released {names}"),
        }
    }
}

fn hold(args: &HoldArgs) -> Result<()> {
    let hold_one = |set: &BackupSet| {
        let backup = choose(set, args.at.as_deref())?;
        holds::hold(set, backup).map(|()| HoldOutcome { held: true, backups: vec![backup.name.clone()] })
    };
    let sets = sets(&args.selection, Purpose::Hold)?;
    ensure!(!sets.is_empty(), "{} has no backups yet", escaped(&args.selection.repository));
    let results =
        sets.iter().map(|set| (set.source.clone(), hold_one(set).with_context(|| format!("cannot hold a backup of {}", set.source))));
    report(results, args.selection.json)
}

fn release(args: &HoldArgs) -> Result<()> {
    let release_one = |set: &BackupSet| {
        let chosen = args.at.as_deref().map(|at| choose(set, Some(at))).transpose()?;
        let mut backups = Vec::new();
        for backup in set.backups.iter().filter(|backup| holds::is_held(set, backup)) {
            if chosen.map_or(!holds::is_held_by_restore(set, backup), |chosen| chosen.name == backup.name) {
                holds::release(set, backup)?;
                backups.push(backup.name.clone());
            } else {
                progress::notice(format!("{0} of {1} stays held; to release it, use --at {0}", backup.name, set.source));
            }
        }
        Ok(HoldOutcome { held: false, backups })
    };
    let sets = sets(&args.selection, Purpose::Hold)?;
    report(sets.iter().map(|set| (set.source.clone(), release_one(set))), args.selection.json)
}

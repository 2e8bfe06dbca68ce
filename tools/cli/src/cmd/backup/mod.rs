//! `luna backup`: runs, lists, verifies, restores and prunes the backups of [`luna_backup`].
//!
//! Invariant: a failure affects only its own VM. The command continues with the others, and then exits with 1.

pub mod args;
mod list;
mod mount;
pub(super) mod outcome;
pub(super) mod restore;

use anyhow::{Context, Result, ensure};
use args::{Action, BackupArgs, HoldArgs, PruneArgs, RunArgs, Selection};
use luna_backup::catalog::Catalog;
use luna_backup::chain_length::ChainLength;
use luna_backup::holds;
use luna_backup::long_term::Counts;
use luna_backup::manifest::BackupKind;
use luna_backup::prune::{PruneOptions, Pruned};
use luna_backup::repository::Repository;
use luna_backup::restore::choice::Choice;
use luna_backup::run::Backup;
use luna_backup::run::{DEFAULT_CYCLE_LENGTH, Renewal};
use luna_backup::selector::{Purpose, Selector};
use luna_backup::set::BackupSet;
use luna_client::escape::escaped;
use luna_client::local_time::warn_if_in_future;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_client::size::human;
use luna_inventory::vms::selection::{require_unambiguous_path, shown_source};
use outcome::{Outcome, report};
use serde::Serialize;

/// Runs the command.
pub fn run(args: &BackupArgs) -> Result<()> {
    match &args.action {
        Action::Run(args) => back_up(args),
        Action::List(selection) => inspect(selection, list::Depth::Headers),
        Action::Verify(selection) => inspect(selection, list::Depth::Checksums),
        Action::Restore(args) => restore::run(args),
        Action::Mount(args) => mount::run(args),
        Action::Prune(args) => prune(args),
        Action::Hold(args) => hold(args),
        Action::Release { args, restores } => release(args, *restores),
        Action::Init { repository } => Repository::at(repository)?.accept_as_replacement(),
    }
}

fn sets(selection: &Selection, catalog: &Catalog, purpose: Purpose) -> Result<Vec<BackupSet>> {
    Selector { guests: &selection.present_guests(catalog), ..selection.selector(catalog) }.select(purpose)
}

fn inspect(selection: &Selection, depth: list::Depth) -> Result<()> {
    let purpose = if depth == list::Depth::Checksums { Purpose::Verify } else { Purpose::List };
    let catalog = selection.catalog()?;
    list::run(&catalog, &selection.selector(&catalog).select(purpose)?, depth, selection.json)
}

#[derive(Serialize)]
struct BackedUp {
    backup: String,
    full: bool,
    #[serde(skip)]
    kind: BackupKind,
    written_bytes: u64,
    missing: Vec<String>,
    #[serde(flatten)]
    pruned: Pruned,
}

impl Outcome for BackedUp {
    fn text(&self) -> String {
        format!("{} backup {}, wrote {}, {} expired", self.kind.name(), self.backup, human(self.written_bytes), self.pruned.deleted.len())
    }

    fn missing(&self) -> &[String] {
        &self.missing
    }
}

fn back_up(args: &RunArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can run backups; other users can use 'luna export SNAPSHOT FILE'");
    let _lun = require_lun_of(&args.paths[0], None)?;
    luna_protect::definitions::save_for_backup(&args.paths)?;
    args.paths.iter().try_for_each(|path| require_unambiguous_path(path))?;
    let (store, vms) = luna_backup::sources::vms(&args.paths)?;
    let repository = Repository::at(&args.to)?;
    repository.init_if_new(&store)?;
    let results = vms.into_iter().map(|paths| {
        let chain = ChainLength::Exactly(if args.full { 1 } else { args.chain.map_or(DEFAULT_CYCLE_LENGTH, usize::from) });
        let backup = Backup {
            store: &store,
            paths,
            repository: &repository,
            keep_days: args.keep,
            keep_periods: Counts::new(),
            chain,
            renewal: if args.chain.is_some() { Renewal::Full } else { Renewal::Differential },
            compresses: !args.no_compress,
            ignores_overlays: args.ignore_overlays,
        };
        let filling = |record: &_| luna_protect::filling::before_copy(&store, record, &backup.paths);
        let result = backup.run_recorded(args.expect_every.map(|interval| interval.as_secs()), filling).map(|finished| {
            finished.warnings.iter().for_each(progress::warn);
            let manifest = finished.manifest;
            BackedUp {
                full: manifest.is_full(),
                kind: manifest.kind(),
                written_bytes: manifest.added_bytes(),
                backup: manifest.name,
                missing: manifest.missing,
                pruned: finished.pruned,
            }
        });
        (backup.job().source, result)
    });
    let reported = report(results, args.json).and(luna_protect::regrouping::forget_regrouped(&store));
    luna_protect::upkeep::publish(&store, &repository);
    reported
}

#[derive(Serialize)]
struct PruneOutcome {
    dry_run: bool,
    #[serde(flatten)]
    pruned: Pruned,
    /// One for each deleted backup.
    #[serde(skip)]
    lines: Vec<String>,
}

/// The name of a backup, and whose it is.
fn describe_backup(set: &BackupSet, name: &str) -> String {
    let Some(backup) = set.backups.iter().find(|backup| backup.name == name) else { return name.to_owned() };
    match (backup.guest_name(), set.is_of_former_guest(backup)) {
        (Some(guest), true) => format!("{name} (earlier guest {guest})"),
        (Some(guest), false) => format!("{name} (guest {guest})"),
        (None, true) => format!("{name} (earlier guest)"),
        (None, false) => name.to_owned(),
    }
}

impl Outcome for PruneOutcome {
    fn text(&self) -> String {
        let names: String = self.lines.iter().map(|line| format!("\n  {}", escaped(line))).collect();
        let note = if self.dry_run { " (dry run)" } else { "" };
        format!("{} deleted, {} freed{note}{names}", self.pruned.deleted.len(), human(self.pruned.freed_bytes))
    }
}

fn prune(args: &PruneArgs) -> Result<()> {
    let options = PruneOptions {
        keep_days: args.keep,
        keep_periods: args::period_counts([args.keep_weekly, args.keep_monthly, args.keep_yearly]),
        drops_departed_disks: args.removed_disks,
        drops_removed_vms: args.removed_vms,
        is_dry_run: args.dry_run,
    };
    let catalog = args.selection.catalog()?;
    let sets = sets(&args.selection, &catalog, Purpose::Prune)?;
    let prune_one = |set: &BackupSet| {
        let pruned = luna_backup::prune::prune(&catalog, set, &options)?;
        let lines = pruned.deleted.iter().map(|name| describe_backup(set, name)).collect();
        Ok(PruneOutcome { dry_run: args.dry_run, pruned, lines })
    };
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
            names if self.held => format!("{names} is held until you run 'luna backup release REPOSITORY VM'"),
            names if names.is_empty() => "nothing to release".to_owned(),
            names => format!("released {names}"),
        }
    }
}

fn hold(args: &HoldArgs) -> Result<()> {
    warn_if_in_future(args.at.as_deref());
    let catalog = args.selection.catalog()?;
    let hold_one = |vm: &BackupSet| {
        let Choice { set, backup } = Choice::find(&catalog, vm, args.at.as_deref())?;
        holds::hold(vm, &set, &backup).map(|()| HoldOutcome { held: true, backups: vec![backup.name] })
    };
    let sets = sets(&args.selection, &catalog, Purpose::Hold)?;
    ensure!(!sets.is_empty(), "{} has no backups yet", escaped(&args.selection.repository));
    let current = sets.iter().filter(|set| !catalog.is_superseded(set, &sets));
    let context = |set: &BackupSet| format!("cannot hold a backup of {}", shown_source(&set.source));
    report(current.map(|set| (set.source.clone(), hold_one(set).with_context(|| context(set)))), args.selection.json)
}

fn release(args: &HoldArgs, includes_restores: bool) -> Result<()> {
    let catalog = args.selection.catalog()?;
    let release_one = |set: &BackupSet| {
        let choice = args.at.as_deref().map(|at| Choice::find(&catalog, set, Some(at))).transpose()?;
        let chosen = choice.as_ref().map(|choice| &choice.backup);
        let mut backups = Vec::new();
        for earlier in catalog.earlier_history(set) {
            for backup in earlier.backups.iter().filter(|backup| chosen.is_none_or(|chosen| chosen.name == backup.name)) {
                if holds::release_earlier(set, &earlier, backup)? {
                    backups.push(backup.name.clone());
                } else if backup.source == set.source && holds::is_held(&earlier, backup) {
                    progress::notice(format!(
                        "{} of an earlier volume stays held; to release it, add --volume {}",
                        backup.name, backup.volume
                    ));
                }
            }
        }
        for backup in set.backups.iter().filter(|backup| holds::is_held(set, backup)) {
            if chosen.map_or(includes_restores || !holds::is_held_by_restore(set, backup), |chosen| chosen.name == backup.name) {
                holds::release(set, backup)?;
                backups.push(backup.name.clone());
            } else {
                progress::notice(format!(
                    "{0} of {1} stays held; to release it, use --at {0} or --restores",
                    backup.name,
                    shown_source(&set.source)
                ));
            }
        }
        Ok(HoldOutcome { held: false, backups })
    };
    let sets = sets(&args.selection, &catalog, Purpose::Hold)?;
    report(
        sets.iter().filter(|set| !catalog.is_superseded(set, &sets)).map(|set| (set.source.clone(), release_one(set))),
        args.selection.json,
    )
}

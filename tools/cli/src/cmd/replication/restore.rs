//! Lists or prunes recovery points, or turns one into disk images: the work of `luna replica`, and its earlier form `luna restore`.

use super::checks::Checks;
use crate::cmd::patience::Patience;
use crate::output::print_json;
use crate::output::table::{self, fitted, left, right};
use anyhow::{Result, bail, ensure};
use luna_backup::repository::Repository;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_client::{duration, local_time::from_unix_ms, size::human};
use luna_replication::decision::NeedsDecision;
use luna_replication::list::{self, At, History, RecoveryPoint};
use luna_replication::prune::{Before, Pruned, prune};
use luna_replication::report::{Report, Role};
use luna_replication::restore::{Action, RestoreOptions, Restored, RestoredImage, restore, restore_all};
use serde::Serialize;
use std::io::{IsTerminal, stderr, stdin};
use std::path::{Path, PathBuf};

/// For those who type `luna restore` because they want a backup back.
pub const BACKUP_ADVICE: &str =
    "to restore a VM from a backup, use 'luna vm restore REPOSITORY VM', which is the same as 'luna backup restore'";

/// Arguments of `luna restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "This is the earlier form of 'luna replica'. To restore a VM from a backup, use 'luna vm restore'.

Creates the images of the newest recovery point instantly, as clones. They get the paths that they had on the other site, \
relative to the mount point. This site becomes the primary one, and refuses further recovery points from the other site. For a test that leaves \
replication running, use --into.

If the command is interrupted, run it again.

Examples:
  luna restore /srv/vms/replica/100 --list
  luna restore /srv/vms/replica/100 --into /srv/vms/test
  luna restore /srv/vms/replica/100 --at '2026-12-22 10:15' --replace
  luna restore /srv/vms/replica --all")]
pub struct RestoreArgs {
    /// The replica directory
    pub dir: PathBuf,
    /// Work on all replica directories in and below DIR, and continue after a failure
    #[arg(long)]
    pub all: bool,
    /// Only free space: delete what a failover to this time or a later one does not need, except for last good copies. A day stands for its start
    #[arg(long, value_name = "TIME", value_parser = Before::parse, conflicts_with_all = ["list", "at", "into", "replace", "force"])]
    pub prune: Option<Before>,
    /// With --prune: do not ask on a terminal if the time is in the future
    #[arg(long, requires = "prune")]
    pub yes: bool,
    /// Show what would be restored or deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// List the recovery points, and change nothing
    #[arg(long, conflicts_with_all = ["at", "into", "replace", "force"])]
    pub list: bool,
    /// Use the recovery point with this name, or the newest one that is not later than this time
    #[arg(long, value_name = "TIME", value_parser = At::parse)]
    pub at: Option<At>,
    /// Create test copies in this empty directory, and do not fail over. With --all, it stands for the root of the volume
    #[arg(long, value_name = "DIR")]
    pub into: Option<PathBuf>,
    /// Replace existing images, and keep the content of each as a snapshot IMAGE@before-NAME
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub checks: Checks,
    /// Only `luna replica test` has this option.
    #[arg(skip)]
    pub new_name: Option<String>,
    /// Only `luna replica failover` has this option.
    #[arg(skip)]
    pub register: bool,
    /// `luna replica` has derived the directory from its argument VM.
    #[arg(skip)]
    pub is_selected_by_vm: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

#[derive(Serialize)]
struct RestoredJson<'a> {
    recovery_point: &'a str,
    time: Option<String>,
    images: &'a [RestoredImage],
    #[serde(flatten)]
    outcome: &'a luna_guests::recovery::Outcome,
    defects: &'a [String],
    departed: &'a [String],
}

#[derive(Serialize)]
struct HistoryJson<'a> {
    role: Role,
    lag_seconds: Option<u64>,
    recovery_points: Vec<PointJson<'a>>,
    defects: &'a [String],
    departed: &'a [String],
}

#[derive(Serialize)]
struct PrunedJson<'a> {
    deleted: Vec<&'a str>,
    first_deleted: Option<DeletedJson<'a>>,
    last_deleted: Option<DeletedJson<'a>>,
    spared: Vec<&'a str>,
    dry_run: bool,
}

#[derive(Serialize)]
struct DeletedJson<'a> {
    name: &'a str,
    time: Option<String>,
}

impl<'a> DeletedJson<'a> {
    fn new(point: &'a RecoveryPoint) -> Self {
        Self { name: &point.name, time: rfc3339(point) }
    }
}

#[derive(Serialize)]
struct PointJson<'a> {
    name: &'a str,
    time: Option<String>,
    age_seconds: u64,
    images: Vec<ImageJson<'a>>,
}

#[derive(Serialize)]
struct ImageJson<'a> {
    name: &'a str,
    path: &'a str,
    size: u64,
}

impl<'a> PointJson<'a> {
    fn new(point: &'a RecoveryPoint) -> Self {
        let images = point.images.iter().map(|image| ImageJson { name: &image.name, path: &image.path, size: image.size }).collect();
        Self { name: &point.name, time: rfc3339(point), age_seconds: point.age_seconds(), images }
    }
}

/// What the command has done with one set.
enum Outcome {
    Listed { history: History, lag_seconds: Option<u64> },
    Pruned { pruned: Pruned, dry_run: bool },
    Restored(Restored),
}

#[derive(Serialize)]
#[serde(untagged)]
enum OutcomeJson<'a> {
    Listed(HistoryJson<'a>),
    Pruned(PrunedJson<'a>),
    Restored(RestoredJson<'a>),
}

/// One element of the output of `--all`.
#[derive(Serialize)]
struct SetJson<'a> {
    directory: String,
    error: Option<String>,
    #[serde(flatten)]
    outcome: Option<OutcomeJson<'a>>,
}

impl Outcome {
    fn json(&self) -> OutcomeJson<'_> {
        match self {
            Self::Listed { history: History { role, points, defects, departed, .. }, lag_seconds } => {
                let recovery_points = points.iter().map(PointJson::new).collect();
                OutcomeJson::Listed(HistoryJson { role: *role, lag_seconds: *lag_seconds, recovery_points, defects, departed })
            }
            Self::Pruned { pruned: Pruned { deleted, spared }, dry_run } => OutcomeJson::Pruned(PrunedJson {
                deleted: names(deleted),
                first_deleted: deleted.first().map(DeletedJson::new),
                last_deleted: deleted.last().map(DeletedJson::new),
                spared: names(spared),
                dry_run: *dry_run,
            }),
            Self::Restored(Restored { point, images, outcome, defects, departed }) => OutcomeJson::Restored(RestoredJson {
                recovery_point: &point.name,
                time: rfc3339(point),
                images,
                outcome,
                defects,
                departed,
            }),
        }
    }

    fn print(&self, is_dry_run: bool) {
        match self {
            Self::Listed { history, .. } => print_history(history),
            Self::Pruned { pruned: Pruned { deleted, spared }, dry_run } => {
                println!("{}", describe_deleted(deleted, *dry_run));
                spared
                    .iter()
                    .for_each(|point| println!("Kept {}, because it is a last good copy, still needed, or immutable.", point.name));
            }
            Self::Restored(restored) => print_restored(restored, is_dry_run),
        }
    }

    fn require_startable(&self, args: &RestoreArgs) -> Result<()> {
        if let Self::Restored(Restored { defects, .. }) = self {
            let accepts_defects = args.checks.allowances().incomplete && !args.all;
            ensure!(
                accepts_defects || defects.is_empty(),
                "the files {} restored, but the VM cannot start: {}",
                if args.dry_run { "would be" } else { "are" },
                escaped(&defects[0])
            );
        }
        Ok(())
    }
}

fn names(points: &[RecoveryPoint]) -> Vec<&str> {
    points.iter().map(|point| point.name.as_str()).collect()
}

fn describe_deleted(points: &[RecoveryPoint], is_dry_run: bool) -> String {
    let line = |(label, point): (&str, Option<&RecoveryPoint>)| {
        let point = point?;
        let (time, age) = time_and_age(point);
        Some(format!("\n  {label} {}, taken at {time} ({age} ago)", point.name))
    };
    let range: String = [("first:", points.first()), ("last: ", points.last())].into_iter().filter_map(line).collect();
    format!("Recovery points {}: {}.{range}", if is_dry_run { "that would be deleted" } else { "deleted" }, points.len())
}

/// A time in the future is usually a typing error. Scripts may rely on it, so only a person is asked.
fn confirm_future_limit(args: &RestoreArgs, before: &Before) -> Result<()> {
    let Some(time_ms) = before.future_ms() else { return Ok(()) };
    let time = from_unix_ms(time_ms).unwrap_or_default();
    progress::warn(format!("{time} is in the future, so all recovery points are selected, except for last good copies"));
    // A script that was started on a terminal, and has redirected its messages, would wait for an answer to an invisible question.
    let is_interactive = stdin().is_terminal() && stderr().is_terminal();
    if args.yes || args.dry_run || !is_interactive {
        return Ok(());
    }
    for dir in if args.all { list::sets_below(&args.dir)? } else { vec![args.dir.clone()] } {
        let preview = prune(&dir, before, true).map_or_else(|error| one_line(&error), |pruned| describe_deleted(&pruned.deleted, true));
        eprintln!("{}:\n{preview}", escaped(&dir));
    }
    eprint!("Delete these recovery points? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    ensure!(crate::cmd::is_yes(answer.trim()), "nothing was deleted");
    Ok(())
}

impl RestoreArgs {
    fn restores(&self) -> bool {
        !self.list && self.prune.is_none()
    }

    fn options(&self, dir: &Path) -> RestoreOptions {
        RestoreOptions {
            dir: dir.to_owned(),
            // `latest` gets the same checks as no --at.
            at: self.at.clone().filter(|at| !matches!(at, At::Time(time) if *time == jiff::Timestamp::MAX)),
            into: self.into.clone(),
            replace: self.replace,
            allows: self.checks.allowances(),
            overrides: self.checks.overrides(),
            new_name: self.new_name.clone(),
            is_dry_run: self.dry_run,
            registers: self.register,
        }
    }
}

/// Runs the command.
pub fn run(args: &RestoreArgs) -> Result<()> {
    let _lun = require_lun_of(&args.dir, Some(args.patience.into()))?;
    let is_repository = Repository::at(&args.dir).is_ok_and(|repository| repository.require_mounted().is_ok());
    ensure!(!is_repository, "{} is a backup repository, not a replica directory; {BACKUP_ADVICE}", escaped(&args.dir));
    if !args.is_selected_by_vm {
        list::require_unambiguous_directory(&args.dir)?;
    }
    if let Some(before) = &args.prune {
        confirm_future_limit(args, before)?;
    }
    if args.all {
        return run_all(args);
    }
    let outcome = run_one(args, &args.dir)?;
    if args.json {
        print_json(&outcome.json());
    } else {
        outcome.print(args.dry_run);
        print_next_step(args, [&outcome]);
    }
    outcome.require_startable(args)
}

fn run_one(args: &RestoreArgs, dir: &Path) -> Result<Outcome> {
    if let Some(oldest_kept) = &args.prune {
        return prune(dir, oldest_kept, args.dry_run).map(|pruned| Outcome::Pruned { pruned, dry_run: args.dry_run });
    }
    if !args.list {
        return restore(&args.options(dir)).map(Outcome::Restored);
    }
    let history = list::history(dir)?;
    let lag_seconds = match history.role {
        Role::Replica => history.points.last().map(RecoveryPoint::age_seconds),
        _ => Report::read(dir)?.lag_seconds,
    };
    Ok(Outcome::Listed { history, lag_seconds })
}

fn run_all(args: &RestoreArgs) -> Result<()> {
    let results: Vec<(PathBuf, Result<Outcome>)> = if args.restores() {
        restore_all(&args.options(&args.dir))?.into_iter().map(|(dir, result)| (dir, result.map(Outcome::Restored))).collect()
    } else {
        list::sets_below(&args.dir)?.into_iter().map(|dir| (dir.clone(), run_one(args, &dir))).collect()
    };
    let mut sets = Vec::new();
    for (dir, result) in &results {
        let error = match result {
            Ok(outcome) => outcome.require_startable(args).err().as_ref().map(one_line),
            Err(error) => Some(one_line(error)),
        };
        sets.push(SetJson { directory: dir.display().to_string(), error, outcome: result.as_ref().ok().map(Outcome::json) });
        if !args.json {
            println!("{}:", escaped(dir));
            result.as_ref().map_or_else(|error| println!("Failed: {}", one_line(error)), |outcome| outcome.print(args.dry_run));
            println!();
        }
    }
    if args.json {
        print_json(&sets);
    } else {
        print_next_step(args, results.iter().filter_map(|(_, result)| result.as_ref().ok()));
    }
    let failed: Vec<String> = sets.iter().filter(|set| set.error.is_some()).map(|set| escaped(&set.directory)).collect();
    if failed.is_empty() {
        return Ok(());
    }
    let summary = format!("the command has failed for {} of {} sets: {}", failed.len(), sets.len(), failed.join(", "));
    let decisions = results.iter().filter(|(_, result)| result.as_ref().is_err_and(|error| error.is::<NeedsDecision>())).count();
    ensure!(decisions < failed.len(), NeedsDecision(summary));
    bail!(summary)
}

fn print_next_step<'a>(args: &RestoreArgs, outcomes: impl IntoIterator<Item = &'a Outcome>) {
    let restored: Vec<&Restored> =
        outcomes.into_iter().filter_map(|outcome| if let Outcome::Restored(restored) = outcome { Some(restored) } else { None }).collect();
    if restored.is_empty() || args.dry_run {
        return;
    }
    if args.new_name.is_some() {
        println!("This is a test VM without a network, and replication continues. Afterwards, remove the guest and its directory.");
    } else if args.into.is_some() {
        println!("These are test copies, and replication continues. Delete them with rm.");
    } else if restored.iter().any(|set| !set.defects.is_empty() || !set.departed.is_empty()) {
        println!("This site is now the primary one, but files are missing; see above. With --at, an earlier recovery point may have them.");
    } else if args.all {
        println!(
            "This site is now the primary one of the restored sets. Start their VMs, and replicate them when the other site is available."
        );
    } else {
        println!("This site is now the primary one. Start the VM, and replicate it when the other site is available.");
    }
}

fn print_restored(Restored { point, images, outcome, defects, departed }: &Restored, is_dry_run: bool) {
    let (time, age) = time_and_age(point);
    if images.is_empty() {
        println!("This site is already the primary one, so the images stay as they are.");
    } else {
        let verb = if is_dry_run { "Would restore" } else { "Restored" };
        println!("{verb} the recovery point {}, taken at {time} ({age} ago):", point.name);
    }
    for restored in images {
        let note = match (&restored.kept_as, restored.action) {
            (Some(kept), _) => format!("replaced; its old content is in {}", escaped(kept.file_name().unwrap_or_default())),
            (None, Action::Unchanged) => "unchanged".to_owned(),
            (None, Action::Replaced) => "to be replaced".to_owned(),
            (None, Action::Created) if is_dry_run => "to be created".to_owned(),
            (None, Action::Created) => "created".to_owned(),
        };
        println!("  {}: {note}", escaped(&restored.image));
    }
    outcome.lines(is_dry_run).iter().for_each(|line| println!("  {line}"));
    defects.iter().for_each(|defect| println!("Incomplete: {}.", escaped(defect)));
    departed.iter().for_each(|path| println!("A disk has left the set: {}.", escaped(path)));
}

fn print_history(History { role, points, incomplete, takeover, defects, departed }: &History) {
    let rows = points.iter().map(|point| {
        let (time, age) = time_and_age(point);
        let size = human(point.images.iter().fold(0, |sum: u64, image| sum.saturating_add(image.size)));
        let names: Vec<String> = point.images.iter().map(|image| escaped(&image.name)).collect();
        [point.name.clone(), time, age, size, names.join(", ")]
    });
    table::print([left("RECOVERY POINT", 25), left("TAKEN", 19), right("AGE", 7), right("SIZE", 10), fitted("IMAGES")], rows);
    if *incomplete > 0 {
        println!("Not listed, because one of their snapshots has been deleted: {incomplete}.");
    }
    match takeover {
        Some(takeover) => println!("The other site took over {}, and has not sent a recovery point yet.", escaped(takeover)),
        None if *role == Role::Primary => println!("This is the primary site. The other site has the full list."),
        None if points.is_empty() => println!("The first copy has not finished yet."),
        None => {}
    }
    // Standard output has no other line with the name of an image, so scripts can search it for the last recovery point that has one.
    defects.iter().for_each(|defect| progress::notice(format!("the newest recovery point is incomplete: {}", escaped(defect))));
    departed.iter().for_each(|path| progress::notice(format!("{} has left the set", escaped(path))));
}

/// The time of a recovery point in RFC 3339.
fn rfc3339(point: &RecoveryPoint) -> Option<String> {
    jiff::Timestamp::from_millisecond(point.time_ms).ok().map(|time| format!("{time:.3}"))
}

/// Its time in this host's time zone, and its age.
fn time_and_age(point: &RecoveryPoint) -> (String, String) {
    (from_unix_ms(point.time_ms).unwrap_or_default(), duration::approximate(point.age_seconds()))
}

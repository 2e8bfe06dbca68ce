//! Lists or prunes recovery points, or turns one into disk images: the work of `luna replica`.

use crate::output::print_json;
use crate::output::table::{self, fitted, left, right};
use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress;
use luna_client::{duration, local_time::from_unix_ms, size::human};
use luna_replication::decision::NeedsDecision;
use luna_replication::list::{self, History, RecoveryPoint};
use luna_replication::prune::{Before, Pruned, prune};
use luna_replication::report::{Report, Role};
use luna_replication::restore::{Action, RestoreOptions, Restored, RestoredImage, restore, restore_all};
use serde::Serialize;
use std::io::{IsTerminal, stderr, stdin};
use std::path::{Path, PathBuf};

/// What to do with which replica directories.
pub(super) struct Request {
    pub dir: PathBuf,
    pub scope: Scope,
    pub work: Work,
    pub prints_json: bool,
}

/// What [`Request::dir`] stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// One replica directory.
    Set,
    /// All replica directories in and below it. The failure of one does not stop the others, and test copies keep their paths.
    Tree,
}

/// What is done with each set.
pub(super) enum Work {
    List,
    Prune(Pruning),
    /// A failover or a test.
    Restore(RestoreOptions),
}

/// The options of `luna replica prune`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Pruning {
    /// Delete what a failover to this time or recovery point, or to a later one, does not need. A day stands for its start
    #[arg(long, value_name = "TIME", value_parser = Before::parse)]
    before: Before,
    /// Do not ask on a terminal if the time is in the future
    #[arg(long)]
    yes: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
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
    Restored { restored: Restored, dry_run: bool },
}

#[derive(Serialize)]
#[serde(untagged)]
enum OutcomeJson<'a> {
    Listed(HistoryJson<'a>),
    Pruned(PrunedJson<'a>),
    Restored(RestoredJson<'a>),
}

/// One element of the output for [`Scope::Tree`].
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
            Self::Restored { restored: Restored { point, images, outcome, defects, departed }, .. } => {
                OutcomeJson::Restored(RestoredJson {
                    recovery_point: &point.name,
                    time: rfc3339(point),
                    images,
                    outcome,
                    defects,
                    departed,
                })
            }
        }
    }

    fn print(&self) {
        match self {
            Self::Listed { history, .. } => print_history(history),
            Self::Pruned { pruned: Pruned { deleted, spared }, dry_run } => {
                println!("{}", describe_deleted(deleted, *dry_run));
                spared
                    .iter()
                    .for_each(|point| println!("Kept {}, because it is a last good copy, still needed, or immutable.", point.name));
            }
            Self::Restored { restored, dry_run } => print_restored(restored, *dry_run),
        }
    }

    fn require_startable(&self, request: &Request) -> Result<()> {
        let (Self::Restored { restored, dry_run }, Work::Restore(options)) = (self, &request.work) else { return Ok(()) };
        let accepts_defects = options.allows.incomplete && request.scope == Scope::Set;
        ensure!(
            accepts_defects || restored.defects.is_empty(),
            "the files {} restored, but the VM cannot start: {}",
            if *dry_run { "would be" } else { "are" },
            escaped(&restored.defects[0])
        );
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

/// A time in the future is usually a typing error, and would delete the whole history.
fn confirm_future_limit(request: &Request, pruning: &Pruning) -> Result<()> {
    let Some(time_ms) = pruning.before.future_ms() else { return Ok(()) };
    let time = from_unix_ms(time_ms).unwrap_or_default();
    progress::warn(format!("{time} is in the future, so all recovery points are selected, except for last good copies"));
    // A script that was started on a terminal, and has redirected its messages, would wait for an answer to an invisible question.
    let is_interactive = stdin().is_terminal() && stderr().is_terminal();
    if pruning.yes || pruning.dry_run {
        return Ok(());
    }
    ensure!(is_interactive, "nothing was deleted; correct the time, or add --yes");
    let sets = match request.scope {
        Scope::Set => vec![request.dir.clone()],
        Scope::Tree => list::sets_below(&request.dir)?,
    };
    for dir in sets {
        let preview =
            prune(&dir, &pruning.before, true).map_or_else(|error| one_line(&error), |pruned| describe_deleted(&pruned.deleted, true));
        eprintln!("{}:\n{preview}", escaped(&dir));
    }
    ensure!(crate::cmd::user_agrees("Delete these recovery points?")?, "nothing was deleted");
    Ok(())
}

/// Does the work, and prints the result.
pub(super) fn run(request: &Request) -> Result<()> {
    if let Work::Prune(pruning) = &request.work {
        confirm_future_limit(request, pruning)?;
    }
    match request.scope {
        Scope::Set => run_on_set(request),
        Scope::Tree => run_on_tree(request),
    }
}

fn run_on_set(request: &Request) -> Result<()> {
    let outcome = match &request.work {
        Work::List => list_set(&request.dir)?,
        Work::Prune(pruning) => prune_set(&request.dir, pruning)?,
        Work::Restore(options) => Outcome::Restored { restored: restore(options)?, dry_run: options.is_dry_run },
    };
    if request.prints_json {
        print_json(&outcome.json());
    } else {
        outcome.print();
        print_next_step(request, [&outcome]);
    }
    outcome.require_startable(request)
}

fn prune_set(dir: &Path, pruning: &Pruning) -> Result<Outcome> {
    Ok(Outcome::Pruned { pruned: prune(dir, &pruning.before, pruning.dry_run)?, dry_run: pruning.dry_run })
}

fn list_set(dir: &Path) -> Result<Outcome> {
    let history = list::history(dir)?;
    let lag_seconds = match history.role {
        Role::Replica => history.points.last().map(RecoveryPoint::age_seconds),
        _ => Report::read(dir)?.lag_seconds,
    };
    Ok(Outcome::Listed { history, lag_seconds })
}

fn each_set_below(root: &Path, work: impl Fn(&Path) -> Result<Outcome>) -> Result<Vec<(PathBuf, Result<Outcome>)>> {
    Ok(list::sets_below(root)?.into_iter().map(|dir| (dir.clone(), work(&dir))).collect())
}

fn run_on_tree(request: &Request) -> Result<()> {
    let results = match &request.work {
        Work::List => each_set_below(&request.dir, list_set)?,
        Work::Prune(pruning) => each_set_below(&request.dir, |dir| prune_set(dir, pruning))?,
        Work::Restore(options) => {
            let outcome = |restored| Outcome::Restored { restored, dry_run: options.is_dry_run };
            restore_all(options)?.into_iter().map(|(dir, result)| (dir, result.map(outcome))).collect()
        }
    };
    let mut sets = Vec::new();
    for (dir, result) in &results {
        let error = match result {
            Ok(outcome) => outcome.require_startable(request).err().as_ref().map(one_line),
            Err(error) => Some(one_line(error)),
        };
        sets.push(SetJson { directory: dir.display().to_string(), error, outcome: result.as_ref().ok().map(Outcome::json) });
        if !request.prints_json {
            println!("{}:", escaped(dir));
            result.as_ref().map_or_else(|error| println!("Failed: {}", one_line(error)), Outcome::print);
            println!();
        }
    }
    if request.prints_json {
        print_json(&sets);
    } else {
        print_next_step(request, results.iter().filter_map(|(_, result)| result.as_ref().ok()));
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

fn print_next_step<'a>(request: &Request, outcomes: impl IntoIterator<Item = &'a Outcome>) {
    let Work::Restore(options) = &request.work else { return };
    let restored: Vec<&Restored> = outcomes
        .into_iter()
        .filter_map(|outcome| if let Outcome::Restored { restored, .. } = outcome { Some(restored) } else { None })
        .collect();
    if restored.is_empty() || options.is_dry_run {
        return;
    }
    if options.new_name.is_some() {
        println!("This is a test VM without a network, and replication continues. Afterwards, remove the guest and its directory.");
    } else if options.into.is_some() {
        println!("These are test copies, and replication continues. Delete them with rm.");
    } else if restored.iter().any(|set| !set.defects.is_empty() || !set.departed.is_empty()) {
        println!("This site is now the primary one, but files are missing; see above. With --at, an earlier recovery point may have them.");
    } else if request.scope == Scope::Tree {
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

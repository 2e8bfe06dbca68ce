//! `luna snapshot`: read-only snapshots of one or more images, taken at the same instant ([`luna_client::snapshots`]). With `--keep`, one run of a
//! snapshot schedule ([`luna_schedule`]).

use crate::cmd::overrides::OVERRIDES;
use crate::cmd::patience::Patience;
use crate::output::{created, print_json};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun_of;
use luna_client::snapshots::create::{self, MAX_IMAGES, time_as_name};
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file;
use luna_client::snapshots::source::Source;
use luna_schedule::{Outcome, Policy, Report, Schedule};
use std::{
    ffi::{OsStr, OsString},
    path::PathBuf,
};

/// The name of a schedule without `--name`.
const DEFAULT_SCHEDULE: &str = "auto";

/// Arguments of `luna snapshot`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Creates the file IMAGE@NAME for each IMAGE and prints its path. A snapshot is crash-consistent and takes no space until \
the image changes. Read it like any other file, delete it with rm, and list all snapshots with 'luna disks --snapshots'.

Snapshots of several images (up to 32) are taken atomically: they capture the same instant, and if one fails, none is created.

With --keep, the command is one run of a snapshot schedule. It creates IMAGE@NAME.TIME unless the current period already has a snapshot, \
and deletes the expired snapshots of this schedule, but never any others. A directory stands for all images in and below it. Run the \
command every hour on any number of hosts, or let 'luna protect DIR --snapshots' or luna-snapshot@NAME.timer do that. \
A snapshot stays while it is locked, immutable ('chattr +i') or a backing file.

Examples:
  luna snapshot /srv/vms/web.raw --name before-upgrade
  luna snapshot /srv/vms/db-data.raw /srv/vms/db-log.raw
  luna snapshot /srv/vms/images --keep hourly=24,daily=7,weekly=4"
)]
pub struct SnapshotArgs {
    /// The disk images, on a Luna mount; with --keep, also directories of images
    #[arg(required = true, value_name = "IMAGE")]
    pub disks: Vec<PathBuf>,
    /// Name of the snapshot [default: the date and time in UTC], or with --keep, of the schedule [default: auto]
    #[arg(long)]
    pub name: Option<OsString>,
    /// Directory for the snapshots, on the same mount [default: the image's directory]
    #[arg(long, conflicts_with = "keep")]
    pub dir: Option<PathBuf>,
    /// Run a schedule that keeps this many hourly, daily, weekly and monthly snapshots, for example hourly=24,daily=7,weekly=4
    #[arg(long, value_name = "PERIOD=COUNT,...")]
    keep: Option<Policy>,
    /// With --keep: apply it even if the schedule has had a longer retention so far, and delete the excess
    #[arg(long, requires = "keep")]
    pub shorten: bool,
    /// With --keep: accept an image even if its VM writes to an overlay on it
    #[arg(long, requires = "keep", help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_overlays: bool,
    /// Show what would be created and deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// Runs the command.
pub fn run(args: &SnapshotArgs) -> Result<()> {
    reject_subcommand(&args.disks)?;
    let default_name = if args.keep.is_some() { DEFAULT_SCHEDULE.to_owned() } else { time_as_name(jiff::Timestamp::now()) };
    let name = args.name.clone().unwrap_or(default_name.into());
    let is_valid = !name.is_empty() && !name.as_encoded_bytes().contains(&b'/');
    ensure!(is_valid, "invalid snapshot name '{}': it must not be empty or contain '/'", escaped(&name));
    if let Some(policy) = args.keep {
        ensure!(!name.as_encoded_bytes().contains(&b'@'), "invalid schedule name '{}': it must not contain '@'", escaped(&name));
        luna_client::lock_urgency::declare_unattended();
        return run_schedule(
            args,
            &Schedule {
                name: &name,
                policy,
                is_dry_run: args.dry_run,
                shortens: args.shorten,
                is_forced: false,
                ignores_overlays: args.ignore_overlays,
                patience: args.patience.into(),
            },
        );
    }
    let count = args.disks.len();
    ensure!(count <= MAX_IMAGES, "cannot snapshot {count} images atomically: the limit is {MAX_IMAGES}");
    let _lun = args.disks.first().map(|disk| require_lun_of(disk, Some(args.patience.into()))).transpose()?;
    let print = if args.json { created::print_json } else { created::print_lines };
    let location = args.dir.as_deref().map_or(create::Location::Beside, create::Location::In);
    if args.dry_run {
        print(&create::plan(&open_sources(args, &name)?, &name, location)?, true);
        return Ok(());
    }
    let result = open_sources(args, &name).and_then(|sources| create::snapshots(sources, &name, location, |_| Ok(())));
    result.iter().for_each(|snapshots| print(snapshots, false));
    new_file::remove_left(args.disks.iter().map(|disk| args.dir.as_deref().unwrap_or(dir_of(disk))));
    if let Err(error) = luna_protect::definitions::record_manual_snapshots(&result?) {
        luna_client::progress::warn(one_line(&error));
    }
    Ok(())
}

/// Other tools have subcommands such as `snapshot list`. Here that word would be a file name, so point to the right command unless the file exists.
fn reject_subcommand(images: &[PathBuf]) -> Result<()> {
    let Some(first) = images.first() else { return Ok(()) };
    let advice = match first.to_str() {
        Some("list" | "ls") => "to list snapshots, run 'luna disks --snapshots'",
        Some("delete" | "destroy" | "remove" | "rm") => "to delete a snapshot, run 'rm IMAGE@NAME'",
        Some("create") => "to take a snapshot, run 'luna snapshot IMAGE'",
        Some("revert" | "rollback") => "to roll an image back, run 'luna rollback IMAGE SNAPSHOT'",
        _ => return Ok(()),
    };
    ensure!(first.symlink_metadata().is_ok(), "there is no image named '{}'; {advice}", first.display());
    Ok(())
}

fn open_sources<'a>(args: &'a SnapshotArgs, name: &OsStr) -> Result<Vec<Source<'a>>> {
    let open = |(n, disk): (usize, &'a PathBuf)| {
        Source::open_typed(disk).map_err(|e| {
            // luna snapshot DISK --name before upgrade
            let is_word = n > 0 && args.name.is_some() && disk.components().count() == 1 && disk.symlink_metadata().is_err();
            let quoted = luna_client::paste::word(&format!("{} {}", name.to_string_lossy(), disk.to_string_lossy()));
            let advice = format!("; a name with a space needs quotes: --name {quoted}");
            let name = escaped(name);
            anyhow::anyhow!("cannot create the snapshot {name}: {}{}", one_line(&e), if is_word { &advice } else { "" })
        })
    };
    args.disks.iter().enumerate().map(open).collect()
}

/// The JSON output of a schedule. Each snapshot is in one of the lists.
#[derive(serde::Serialize)]
struct ScheduleJson {
    format: u32,
    dry_run: bool,
    created: Vec<String>,
    deleted: Vec<String>,
    kept: Vec<String>,
    held: Vec<String>,
    orphaned: Vec<String>,
    errors: Vec<String>,
    missing: Vec<String>,
}

impl ScheduleJson {
    fn new(report: &Report, dry_run: bool) -> Self {
        let list = |outcome| report.with(outcome).map(|snapshot| snapshot.to_string_lossy().into_owned()).collect();
        Self {
            format: 1,
            dry_run,
            created: list(Outcome::Created),
            deleted: list(Outcome::Deleted),
            kept: list(Outcome::Kept),
            held: list(Outcome::Held),
            orphaned: list(Outcome::Orphaned),
            missing: report.missing.clone(),
            errors: report.errors.iter().map(one_line).collect(),
        }
    }
}

fn run_schedule(args: &SnapshotArgs, schedule: &Schedule<'_>) -> Result<()> {
    // Changes are printed as they happen, so that the log of an interrupted run has them too.
    let mut report = schedule.run(&args.disks, &mut |outcome, snapshot| {
        let verb = match outcome {
            _ if args.json => return,
            Outcome::Kept | Outcome::Orphaned => return,
            Outcome::Created if args.dry_run => "would create",
            Outcome::Created => "created",
            Outcome::Deleted if args.dry_run => "would delete",
            Outcome::Deleted => "deleted",
            Outcome::Held => "held",
        };
        println!("{verb} {}", escaped(snapshot));
    });
    if args.json {
        print_json(&ScheduleJson::new(&report, args.dry_run));
    } else if report.errors.is_empty() {
        let created = report.with(Outcome::Created).count();
        let deleted = report.with(Outcome::Deleted).count();
        let kept = report.snapshots.len() - created - deleted;
        let note = if args.dry_run { " (dry run)" } else { "" };
        println!("{created} created, {deleted} deleted, {kept} kept{note}");
    }
    report.missing.iter().for_each(luna_client::progress::fall_short);
    let last = report.errors.pop();
    report.errors.iter().for_each(|error| eprintln!("luna: {}", one_line(error)));
    last.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subcommand_of_other_tools_points_to_the_right_command() {
        let check = |line: &str| reject_subcommand(&line.split(' ').map(PathBuf::from).collect::<Vec<_>>());
        for line in ["list", "list /srv/vms"] {
            assert!(check(line).is_err_and(|e| e.to_string().contains("luna disks --snapshots")), "{line}");
        }
        assert!(check("delete web.raw@monday").is_err_and(|e| e.to_string().contains("rm IMAGE@NAME")));
        for line in ["/srv/vms/list", "web.raw list"] {
            assert!(check(line).is_ok(), "{line}");
        }
    }
}

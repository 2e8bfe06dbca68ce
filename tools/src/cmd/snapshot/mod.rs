//! `luna snapshot`: read-only snapshots of one or more images, taken at the same instant ([`super::versions`]). With `--keep`, one run of a
//! snapshot schedule ([`schedule`]).

mod create;
mod groups;
mod lock;
mod mark;
mod report;
mod retention;
mod schedule;

use super::versions::{names::dir_of, new_file, source::Source};
use crate::escape::escaped;
use crate::lun_check::{Patience, require_lun_of};
use anyhow::{Result, ensure};
use create::{MAX_IMAGES, time_as_name};
use retention::Policy;
use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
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
command every hour on any number of hosts, or enable luna-snapshot@NAME.timer. 'chattr +i' protects a snapshot from deletion.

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
    /// With --keep: show what would be created and deleted, and change nothing
    #[arg(long, requires = "keep")]
    pub dry_run: bool,
    /// With --keep: print JSON
    #[arg(long, requires = "keep")]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// Runs the command.
pub fn run(args: &SnapshotArgs) -> Result<()> {
    reject_list_subcommand(&args.disks)?;
    let default_name = if args.keep.is_some() { DEFAULT_SCHEDULE.to_owned() } else { time_as_name(jiff::Timestamp::now()) };
    let name = args.name.clone().unwrap_or(default_name.into());
    let is_valid = !name.is_empty() && !name.as_encoded_bytes().contains(&b'/');
    ensure!(is_valid, "invalid snapshot name '{}': it must not be empty or contain '/'", escaped(&name));
    if let Some(policy) = args.keep {
        ensure!(!name.as_encoded_bytes().contains(&b'@'), "invalid schedule name '{}': it must not contain '@'", escaped(&name));
        let schedule = schedule::Schedule { name: &name, policy, is_dry_run: args.dry_run };
        return schedule.run(&args.disks, args.patience, report::Report::new(args.dry_run, args.json));
    }
    let count = args.disks.len();
    ensure!(count <= MAX_IMAGES, "cannot snapshot {count} images atomically: the limit is {MAX_IMAGES}");
    let _lun = args.disks.first().map(|disk| require_lun_of(disk, Some(args.patience))).transpose()?;
    let result = open_sources(args, &name).and_then(|sources| create::snapshots(sources, &name, args.dir.as_deref(), |_| Ok(())));
    result.iter().flatten().for_each(|snapshot| println!("{}", escaped(snapshot)));
    new_file::remove_left(args.disks.iter().map(|disk| args.dir.as_deref().unwrap_or(dir_of(disk))));
    result.map(drop)
}

/// Other tools have a `snapshot list` subcommand. Here `list` would be a file name, so point to the right command unless that file exists.
fn reject_list_subcommand(images: &[PathBuf]) -> Result<()> {
    let means_list = images.first().is_some_and(|first| first == Path::new("list") && first.symlink_metadata().is_err());
    ensure!(!means_list, "there is no image named 'list'; to list snapshots, run 'luna disks --snapshots'");
    Ok(())
}

fn open_sources<'a>(args: &'a SnapshotArgs, name: &OsStr) -> Result<Vec<Source<'a>>> {
    let open = |(n, disk): (usize, &'a PathBuf)| {
        Source::open(disk).map_err(|e| {
            // luna snapshot DISK --name before upgrade
            let is_word = n > 0 && args.name.is_some() && disk.components().count() == 1 && disk.symlink_metadata().is_err();
            let quoted = luna_node::paste::word(&format!("{} {}", name.to_string_lossy(), disk.to_string_lossy()));
            let advice = format!("; a name with a space needs quotes: --name {quoted}");
            let name = escaped(name);
            anyhow::anyhow!("cannot create the snapshot {name}: {}{}", crate::failure::one_line(&e), if is_word { &advice } else { "" })
        })
    };
    args.disks.iter().enumerate().map(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_list_points_to_the_right_command() {
        let check = |line: &str| reject_list_subcommand(&line.split(' ').map(PathBuf::from).collect::<Vec<_>>());
        for line in ["list", "list /srv/vms"] {
            assert!(check(line).is_err_and(|e| e.to_string().contains("luna disks --snapshots")), "{line}");
        }
        for line in ["/srv/vms/list", "web.raw list"] {
            assert!(check(line).is_ok(), "{line}");
        }
    }
}

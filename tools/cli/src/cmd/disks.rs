//! `luna disks`: the disk images of a volume with their writers, I/O rates and space usage, or their snapshots.
//! [`luna_inventory::disks`] collects them.

use crate::cmd::patience::Patience;
use crate::output::print_json;
use crate::output::table::{self, fitted, left, right};
use anyhow::{Context, Result, bail};
use luna_client::duration;
use luna_client::escape::escaped;
use luna_client::images::Policy;
use luna_client::local_time;
use luna_client::lun_check::require_lun;
use luna_client::size::human;
use luna_client::snapshots::users;
use luna_client::{daemon, looking, mounts};
use luna_control::disks::{OpenDisk, Openers};
use luna_control::state::MemberState;
use luna_control::status::{Member, Status};
use luna_inventory::disks::{Disk, Snapshot, add_traffic, all_disks, all_snapshots, deleted, disks_in_use, human_or_unknown, one_disk};
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::selection::{is_plain_word, require_unambiguous_path};
use luna_protect::overview::images_of;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Arguments of `luna disks`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Columns:
  WRITER, SINCE         the host that is writing to the image, and for how long
                        (in parentheses: hosts that only have it open)
  IOPS, MiB/s, LATENCY  I/O from all hosts during the last two seconds
  USED                  allocated space, including blocks shared with snapshots and clones
  EXCLUSIVE             space that would be freed by deleting only this file
  SNAPSHOTS             the number of its snapshots, with those that backups keep, and what deleting all of them frees
  FREES                 space that would be freed by deleting the image with all its snapshots

A directory selects the images in and below it. A name or ID selects the disks of that VM, whatever their size; that needs root, and a \
host with one volume.

With an image instead of a mount point, the command also lists the processes on all hosts that have it open or locked.

Space is 'unknown' while a deleted snapshot of the image is being freed.

An image that was deleted while still open is marked (deleted), and a command to rescue it is printed.

--snapshots lists the snapshots instead. TAKEN is the file's change time (ctime), so renaming a snapshot or changing its \
owner or permissions resets it. IMAGE is '-' if the image was deleted or is in another directory.

Examples:
  luna disks /srv/vms
  luna disks web
  luna disks /srv/vms/web.raw
  luna disks /srv/vms --snapshots")]
pub struct DisksArgs {
    /// Mount point of the volume, a directory on it, the name or ID of a VM, or one image [default: the only Luna mount on this host]
    #[arg(value_name = "DIR|VM|IMAGE")]
    pub dir: Option<PathBuf>,
    /// Include files smaller than 16 MiB, which have no I/O statistics
    #[arg(long, short)]
    pub all: bool,
    /// List snapshots with their image, the time they were taken, and their space usage
    #[arg(long)]
    pub snapshots: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

impl DisksArgs {
    fn policy(&self) -> Policy {
        if self.all { Policy::AllFiles } else { Policy::LargeFiles }
    }
}

/// The output of `--json`.
#[derive(Serialize)]
struct DisksJson<'a> {
    format: u32,
    disks: &'a [Disk],
    /// Only the open images are listed.
    partial: bool,
    /// Only for a single image.
    #[serde(skip_serializing_if = "Option::is_none")]
    users: Option<&'a Openers>,
}

/// The output of `--snapshots --json`.
#[derive(Serialize)]
struct SnapshotsJson<'a> {
    format: u32,
    snapshots: &'a [Snapshot],
}

/// Runs the command.
pub fn run(args: &DisksArgs) -> Result<()> {
    let (mount, image) = choose(args.dir.as_deref())?;
    let _lun = require_lun(&mount, Some(args.patience.into()))?;
    let traffic = daemon::disks(&mount.dir)?.disks;
    let status = daemon::status(&mount.dir)?;
    // For a host that is not connected, only the membership log shows whether its writes may be waiting for space.
    let waits = |m: &&Member| m.data_waits.unwrap_or(m.state == MemberState::Member && status.storage_full);
    let waiting: Vec<&str> = status.members.iter().filter(waits).map(|m| m.name.as_str()).collect();
    let policy = args.policy();
    let lun = status.full_luns.first().map_or("of this volume", String::as_str);
    let full_lun =
        (!waiting.is_empty()).then(|| format!("writes from {} are waiting for space on the full LUN {lun}", waiting.join(" and ")));
    if let Some(image) = image {
        let context = format!("cannot examine {}", escaped(image));
        if let Some(cause) = full_lun {
            bail!("{context}: {cause}; see 'luna status'");
        }
        return show_part(args, &mount, image, &traffic, &status).context(context);
    }
    if args.snapshots {
        if let Some(cause) = full_lun {
            bail!("cannot list snapshots: {cause}; see 'luna status'");
        }
        print_snapshots(&all_snapshots(&mount, policy)?, args.json);
        return Ok(());
    }
    // Looking up a file with waiting writes would block this process and the file's directory, and even SIGKILL would not end the wait.
    let obstacle = full_lun.or_else(|| if args.patience.wait { None } else { looking::silent_hosts(&mount.dir) });
    let mut disks = if obstacle.is_none() { all_disks(&mount, &traffic, policy, args.json)? } else { disks_in_use(&mount, &traffic) };
    disks.iter_mut().for_each(|disk| add_traffic(disk, &traffic, &status));
    if args.json {
        print_json(&DisksJson { format: 1, disks: &disks, partial: obstacle.is_some(), users: None });
    } else {
        print(&disks);
        let own = status.slot.and_then(|slot| status.member(slot)).map(|member| member.name.as_str());
        for image in &status.deleted_in_use {
            println!("\n{} was deleted, but is in use on {}. Restore it while its VM runs:", image.file, image.hosts.join(" and "));
            println!("  {}", image.rescue);
            disks.retain(|disk| disk.inode != image.inode);
        }
        if status.setting(luna_format::cluster::RETENTION_KEY) > 0 && disks.iter().any(|disk| disk.deleted) {
            let dir = luna_client::paste::path(&mount.dir);
            println!("\nIf 'luna undelete {dir}' lists a deleted image, restore it with that command; its VM can keep running. Otherwise:");
        }
        print!("{}", deleted::explain(&mount.dir, &disks, own.unwrap_or_default()));
    }
    if let Some(cause) = obstacle {
        eprintln!("luna: only open images are listed, and the other files were not examined: {cause}, so a scan could block");
    }
    Ok(())
}

/// The mount, and the path again if that is not its mount point.
fn choose(path: Option<&Path>) -> Result<(mounts::Mount, Option<&Path>)> {
    match (mounts::chosen(path), path) {
        (Err(error), Some(given)) => {
            let may_be_name = || is_plain_word(given) && !given.exists();
            let only_mount = || mounts::chosen(None).ok().filter(|_| may_be_name());
            Ok((mounts::holding(given)?.or_else(only_mount).ok_or(error)?, path))
        }
        (mount, _) => Ok((mount?, None)),
    }
}

/// Shows an image, a directory or a VM.
fn show_part(args: &DisksArgs, mount: &mounts::Mount, given: &Path, traffic: &[OpenDisk], status: &Status) -> Result<()> {
    let mut disks = Vec::new();
    let mut snapshots = Vec::new();
    if given.is_dir() {
        require_unambiguous_path(given)?;
        let directory = given.canonicalize()?;
        if args.snapshots {
            snapshots = all_snapshots(mount, args.policy())?;
            snapshots.retain(|snapshot| mount.dir.join(&snapshot.file).starts_with(&directory));
        } else {
            disks = all_disks(mount, traffic, args.policy(), args.json)?;
            disks.retain(|disk| mount.dir.join(&disk.file).starts_with(&directory));
        }
    } else if given.try_exists()? {
        return show_image(args, mount, given, traffic, status);
    } else {
        for image in images_of_vm(mount, given)? {
            let (disk, own_snapshots) = one_disk(mount, &image)?;
            disks.push(disk);
            snapshots.extend(own_snapshots);
        }
    }
    disks.iter_mut().for_each(|disk| add_traffic(disk, traffic, status));
    match (args.snapshots, args.json) {
        (true, as_json) => print_snapshots(&snapshots, as_json),
        (false, true) => print_json(&DisksJson { format: 1, disks: &disks, partial: false, users: None }),
        (false, false) => print(&disks),
    }
    Ok(())
}

fn images_of_vm(mount: &mounts::Mount, word: &Path) -> Result<Vec<PathBuf>> {
    let can_read_definitions = rustix::process::geteuid().is_root() && mount.is_whole();
    let images = if can_read_definitions { images_of(&JobStore { root: mount.dir.clone() }, word)? } else { None };
    let dir = luna_client::paste::path(&mount.dir);
    images.with_context(|| format!("there is no such file or VM; 'luna undelete {dir}' lists the deleted images"))
}

fn show_image(args: &DisksArgs, mount: &mounts::Mount, image: &Path, traffic: &[OpenDisk], status: &Status) -> Result<()> {
    let (mut disk, snapshots) = one_disk(mount, &image.canonicalize()?)?;
    if args.snapshots {
        print_snapshots(&snapshots, args.json);
        return Ok(());
    }
    add_traffic(&mut disk, traffic, status);
    let openers = users::openers(&mount.dir, disk.inode)?;
    disk.open_on = openers.hosts.iter().map(|host| host.host.clone()).collect();
    if args.json {
        print_json(&DisksJson { format: 1, disks: &[disk], partial: false, users: Some(&openers) });
    } else {
        print(&[disk]);
        super::disks_users::print(&openers);
    }
    Ok(())
}

fn print(disks: &[Disk]) {
    let columns = [
        fitted("WRITER"),
        right("SINCE", 6),
        right("IOPS", 7),
        right("MiB/s", 7),
        right("LATENCY", 8),
        right("SIZE", 10),
        right("USED", 10),
        right("EXCLUSIVE", 10),
        right("SNAPSHOTS", 15),
        right("FREES", 10),
        fitted("IMAGE"),
    ];
    let rows = disks.iter().map(|d| {
        let writer = match (&d.writers[..], &d.open_on[..]) {
            ([], []) => "-".to_owned(),
            ([], readers) => format!("({})", readers.join(",")),
            (writers, _) => writers.join(","),
        };
        let snapshots =
            if d.snapshots == 0 { "-".to_owned() } else { format!("{}: {}", d.snapshots, human_or_unknown(d.snapshots_reclaimable)) };
        let iops = d.reads_per_s + d.writes_per_s;
        let latency = if iops > 0.0 { format!("{:.2} ms", d.latency_us / 1000.0) } else { "-".to_owned() };
        let since = d.writing_since_ms.map_or("-".to_owned(), |since_ms| age(since_ms, local_time::now_ms()));
        let rate = format!("{:.1}", d.bytes_per_s / 1_048_576.0);
        let claim = d.claim.as_ref().map_or_default(|claim| format!(" (claim {})", escaped(claim)));
        let name = escaped(&d.file) + &claim + if d.deleted { " (deleted)" } else { "" };
        [
            writer,
            since,
            format!("{iops:.0}"),
            rate,
            latency,
            human(d.size),
            human(d.used),
            human_or_unknown(d.exclusive),
            snapshots,
            human_or_unknown(d.reclaimable),
            name,
        ]
    });
    table::print(columns, rows);
}

fn print_snapshots(snapshots: &[Snapshot], as_json: bool) {
    if as_json {
        return print_json(&SnapshotsJson { format: 1, snapshots });
    }
    let columns = [left("TAKEN", 19), right("SIZE", 10), right("USED", 10), right("EXCLUSIVE", 10), fitted("IMAGE"), fitted("SNAPSHOT")];
    let rows = snapshots.iter().map(|snapshot| {
        let taken = local_time::from_unix_ms(snapshot.taken_ms).unwrap_or_else(|| "-".into());
        let image = snapshot.image.as_ref().map_or_else(|| "-".into(), escaped);
        [taken, human(snapshot.size), human(snapshot.used), human_or_unknown(snapshot.exclusive), image, escaped(&snapshot.file)]
    });
    table::print(columns, rows);
}

/// How long ago this was, in one number; `?` if the clocks disagree too much to tell.
fn age(since_ms: u64, now_ms: i64) -> String {
    let since_ms = i64::try_from(since_ms).unwrap_or(i64::MAX);
    if local_time::is_in_future(since_ms, now_ms) {
        return "?".into();
    }
    duration::compact((now_ms - since_ms).max(0).cast_unsigned() / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_the_future_has_no_age() {
        let now_ms = 1_800_000_000_000_u64;
        let ages = [now_ms - 90_000, now_ms + 2000, now_ms + 86_400_000, u64::MAX].map(|since_ms| age(since_ms, now_ms.cast_signed()));
        assert_eq!(ages, ["1 min", "0 s", "?", "?"]);
    }
}

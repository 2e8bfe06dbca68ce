//! `luna disks`: the disk images of a volume with their writers, I/O rates and space usage, or their snapshots.
//!
//! The daemon knows the traffic of all hosts by inode (`node/src/state/activity.rs`). This adds the names and the space, as any user of the mount
//! sees them.

mod deleted;
mod disk;
mod snapshots;

use super::{local_time, versions::attribute::read};
use crate::escape::{escaped, print_json};
use crate::{
    control,
    lun_check::{Patience, require_lun},
    mounts,
    size::human,
};
use anyhow::{Context, Result, ensure};
use disk::{Disk, disk_of};
use luna_control::{Status, disks::OpenDisk, status::Member};
use luna_format::attribute::{SPACE, Space};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Smaller files are unlikely to be disk images, and are listed only with `--all`.
pub(super) const MIN_IMAGE_BYTES: u64 = 16 << 20;

/// Arguments of `luna disks`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Columns:
  WRITER, SINCE         the host that is writing to the image, and for how long
  IOPS, MiB/s, LATENCY  I/O from all hosts during the last two seconds
  USED                  allocated space, including blocks shared with snapshots and clones
  EXCLUSIVE             space that would be freed by deleting only this file
  SNAPSHOTS             the number of files named IMAGE@NAME in the same directory, and their exclusive space

An image that was deleted while still open is marked (deleted), and a command to rescue it is printed.

--snapshots lists the files named IMAGE@NAME instead. TAKEN is the file's change time (ctime), so renaming a snapshot or changing its \
owner or permissions resets it. IMAGE is '-' if the image was deleted or is in another directory.

Examples:
  luna disks /srv/vms
  luna disks /srv/vms --snapshots")]
pub struct DisksArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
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

/// Runs the command.
pub fn run(args: &DisksArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    let _lun = require_lun(&mount, Some(args.patience))?;
    let traffic = control::disks(&mount.dir)?.disks;
    let status = control::status(&mount.dir)?;
    // For a host that is not connected, only the membership log shows whether its writes may be waiting for space.
    let waits = |m: &&Member| m.data_waits.unwrap_or(m.state == "member" && status.storage_full);
    let waiting: Vec<&str> = status.members.iter().filter(waits).map(|m| m.name.as_str()).collect();
    let min_bytes = if args.all { 0 } else { MIN_IMAGE_BYTES };
    let hosts = waiting.join(" and ");
    let lun = status.full_luns.first().map_or("of this volume", String::as_str);
    if args.snapshots {
        ensure!(
            waiting.is_empty(),
            "cannot list snapshots: writes from {hosts} are waiting for space on the full LUN {lun}; see 'luna status'"
        );
        let (files, _) = scan(&mount.dir, min_bytes)?;
        snapshots::print(&snapshots::among(&files), args.json);
        return Ok(());
    }
    let mut disks = if waiting.is_empty() {
        all_disks(&mount, &traffic, min_bytes)?
    } else {
        // Looking up a file with waiting writes would block this process and the file's directory, and even SIGKILL would not end the wait.
        disks_in_use(&mount, &traffic)
    };
    disks.iter_mut().for_each(|disk| add_traffic(disk, &traffic, &status));
    if args.json {
        print_json(&json!({ "format": 1, "disks": disks, "partial": !waiting.is_empty() }));
    } else {
        print(&disks);
        let own = status.slot.and_then(|slot| status.member(slot)).map(|member| member.name.as_str());
        if status.setting(luna_format::cluster::RETENTION_KEY) > 0 && disks.iter().any(|disk| disk.deleted) {
            let dir = luna_node::paste::path(&mount.dir);
            println!("\nIf 'luna undelete {dir}' lists a deleted image, restore it with that command; its VM can keep running. Otherwise:");
        }
        print!("{}", deleted::explain(&mount.dir, &disks, own.unwrap_or_default()));
    }
    if !waiting.is_empty() {
        eprintln!(
            "luna: only open images are listed: writes from {hosts} are waiting for space on the full LUN {lun}, so a scan could block"
        );
    }
    Ok(())
}

/// What the daemons know without the volume. They do not know whether a file without a path is deleted.
fn disks_in_use(mount: &mounts::Mount, traffic: &[OpenDisk]) -> Vec<Disk> {
    deleted::find(traffic, &BTreeSet::new(), &mount.device).into_iter().map(|disk| Disk { deleted: false, ..disk }).collect()
}

/// The images of at least `min_bytes`, and those that are deleted but still open.
fn all_disks(mount: &mounts::Mount, traffic: &[OpenDisk], min_bytes: u64) -> Result<Vec<Disk>> {
    let (files, mut named) = scan(&mount.dir, min_bytes)?;
    let mut disks = fold_snapshots(files);
    if !traffic.iter().all(|file| named.contains(&file.inode)) {
        // A file that was renamed during the scan may have been missed.
        let (_, named_now) = scan(&mount.dir, u64::MAX)?;
        named.extend(named_now);
        disks.extend(deleted::find(traffic, &named, &mount.device));
    }
    Ok(disks)
}

/// All files of at least `min_bytes`, by path, and the inode numbers of all files.
fn scan(root: &Path, min_bytes: u64) -> Result<(BTreeMap<PathBuf, Disk>, BTreeSet<u64>)> {
    let mut found = BTreeMap::new();
    let mut named = BTreeSet::new();
    let mut directories = vec![root.to_owned()];
    while let Some(dir) = directories.pop() {
        let entries = match std::fs::read_dir(&dir) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            other => other.with_context(|| format!("cannot read {}", escaped(&dir)))?,
        };
        for entry in entries {
            let entry = entry.with_context(|| format!("cannot read {}", escaped(&dir)))?;
            // a file may be deleted meanwhile
            let Ok(about) = entry.metadata() else { continue };
            named.insert(about.ino());
            if about.is_dir() {
                directories.push(entry.path());
            } else if about.is_file() && about.len() >= min_bytes {
                let path = entry.path();
                let below = path.strip_prefix(root).unwrap_or(&path).to_owned();
                let exclusive = exclusive(&path).unwrap_or(about.blocks() * 512);
                let ctime_ms = about.ctime().saturating_mul(1000).saturating_add(about.ctime_nsec() / 1_000_000);
                found.insert(
                    path,
                    Disk {
                        file: below,
                        inode: about.ino(),
                        size: about.len(),
                        used: about.blocks() * 512,
                        exclusive,
                        ctime_ms,
                        ..Disk::default()
                    },
                );
            }
        }
    }
    Ok((found, named))
}

/// Replaces the snapshots that are in the same directory as their image by totals in the image's entry.
fn fold_snapshots(mut found: BTreeMap<PathBuf, Disk>) -> Vec<Disk> {
    let snapshots: Vec<PathBuf> =
        found.keys().filter(|path| disk_of(path).is_some_and(|disk| found.contains_key(&disk))).cloned().collect();
    for path in snapshots {
        if let (Some(snapshot), Some(disk)) = (found.remove(&path), disk_of(&path).and_then(|disk| found.get_mut(&disk))) {
            disk.snapshots += 1;
            disk.snapshots_exclusive += snapshot.exclusive;
        }
    }
    found.into_values().collect()
}

fn exclusive(path: &Path) -> Option<u64> {
    let text = String::from_utf8(read(path, SPACE).ok()?).ok()?;
    Some(Space::parse(&text)?.exclusive)
}

/// Adds what the hosts do with the disk.
fn add_traffic(disk: &mut Disk, traffic: &[OpenDisk], status: &Status) {
    let mut count = 0.0;
    let mut total_us = 0.0;
    for host in traffic.iter().filter(|t| t.inode == disk.inode) {
        disk.reads_per_s += host.read.per_s;
        disk.writes_per_s += host.write.per_s;
        disk.bytes_per_s += host.read.bytes_per_s + host.write.bytes_per_s;
        for kind in [&host.read, &host.write] {
            count += kind.per_s;
            total_us += kind.per_s * kind.latency_us;
        }
        let since = Some(host.writing_since_ms).filter(|ms| *ms > 0 && host.writers > 0);
        // a host that has failed is no member, and its last report is still there for some seconds
        let name = status.member(host.slot).map(|m| m.name.as_str());
        disk.open_on.extend(name.map(str::to_owned));
        if let (Some(since), Some(name)) = (since, name) {
            disk.writers.push(name.to_owned());
            disk.writing_since_ms = Some(disk.writing_since_ms.map_or(since, |old| old.min(since)));
        }
    }
    disk.latency_us = if count > 0.0 { (total_us / count).round() } else { 0.0 };
}

fn print(disks: &[Disk]) {
    let width = disks.iter().map(|d| d.writers.join(",").len()).max().unwrap_or(0).max(6);
    println!(
        "{:<width$}  {:>6}  {:>7}  {:>7}  {:>8}  {:>10}  {:>10}  {:>10}  {:>15}  IMAGE",
        "WRITER", "SINCE", "IOPS", "MiB/s", "LATENCY", "SIZE", "USED", "EXCLUSIVE", "SNAPSHOTS"
    );
    for d in disks {
        let writer = if d.writers.is_empty() { "-".to_owned() } else { d.writers.join(",") };
        let snapshots = if d.snapshots == 0 { "-".to_owned() } else { format!("{}: {}", d.snapshots, human(d.snapshots_exclusive)) };
        let iops = d.reads_per_s + d.writes_per_s;
        let latency = if iops > 0.0 { format!("{:.2} ms", d.latency_us / 1000.0) } else { "-".to_owned() };
        println!(
            "{writer:<width$}  {:>6}  {iops:>7.0}  {:>7.1}  {latency:>8}  {:>10}  {:>10}  {:>10}  {snapshots:>15}  {}{}",
            d.writing_since_ms.map_or("-".to_owned(), |since_ms| age(since_ms, local_time::now_ms())),
            d.bytes_per_s / 1_048_576.0,
            human(d.size),
            human(d.used),
            human(d.exclusive),
            escaped(&d.file),
            if d.deleted { " (deleted)" } else { "" }
        );
    }
}

/// How long ago this was, in one number; `?` if the clocks disagree too much to tell.
fn age(since_ms: u64, now_ms: i64) -> String {
    let since_ms = i64::try_from(since_ms).unwrap_or(i64::MAX);
    if local_time::is_in_future(since_ms, now_ms) {
        return "?".into();
    }
    let seconds = (now_ms - since_ms).max(0) / 1000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_control::Reply;

    #[test]
    fn traffic_of_all_hosts_is_added() {
        let one = |slot: u32, per_s: u32, us: u32| {
            let write = json!({ "per_s": per_s, "bytes_per_s": per_s * 4096, "latency_us": us });
            Reply::new(json!({ "inode": 7, "slot": slot, "writers": 1, "writing_since_ms": 5 + slot, "read": {}, "write": write })).fields
        };
        let mut disk = Disk { inode: 7, ..Disk::default() };
        add_traffic(
            &mut disk,
            &[one(0, 100, 200), one(1, 300, 600)],
            &Reply::new(json!({ "members": [{ "slot": 0, "name": "kvm1" }, { "slot": 1, "name": "kvm2" }] })).fields,
        );
        assert_eq!((disk.writes_per_s, disk.latency_us, disk.writing_since_ms), (400.0, 500.0, Some(5)));
        assert_eq!(disk.writers, ["kvm1", "kvm2"]);
    }

    #[test]
    fn a_time_in_the_future_has_no_age() {
        let now_ms = 1_800_000_000_000_u64;
        let ages = [now_ms - 90_000, now_ms + 2000, now_ms + 86_400_000, u64::MAX].map(|since_ms| age(since_ms, now_ms.cast_signed()));
        assert_eq!(ages, ["1 min", "0 s", "?", "?"]);
    }

    #[test]
    fn snapshots_belong_to_the_disk_beside_them() {
        assert_eq!(disk_of(Path::new("/v/a.raw@b@c")), Some("/v/a.raw".into()));
        assert_eq!((disk_of(Path::new("/v/a.raw")), disk_of(Path::new("/v/@x"))), (None, None));
    }
}

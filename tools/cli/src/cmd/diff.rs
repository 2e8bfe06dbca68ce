//! `luna diff`: the ranges in which an image differs from one of its snapshots.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_client::snapshots::changes::{Changes, explain};
use luna_client::snapshots::names::{is_snapshot_beside, locate, snapshot_of};
use serde::Serialize;
use std::io::{BufWriter, ErrorKind, Write, stdout};
use std::path::PathBuf;

/// Arguments of `luna diff`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints one line per changed range: its offset and length in bytes, followed by 'data', or by 'zero' if it now reads as \
zeros. The run time depends on the amount of change, not on the size of the image.

For an incremental backup, take a new snapshot and compare it with the snapshot of the previous backup. Resize the backup to the size of the \
new snapshot, then copy the changed ranges from that snapshot. Afterwards you can delete the old snapshot.

Examples:
  luna diff /srv/vms/web.raw@monday /srv/vms/web.raw@tuesday"
)]
pub struct DiffArgs {
    /// The older snapshot: its path, or just NAME for IMAGE@NAME in the image's directory
    pub snapshot: PathBuf,
    /// What to compare it with: the image, a later snapshot, or a clone
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// One range in the JSON output, which is written as a stream.
#[derive(Serialize)]
struct RangeJson {
    data: bool,
    length: u64,
    offset: u64,
}

/// Runs the command.
pub fn run(args: &DiffArgs) -> Result<()> {
    match print_differences(args) {
        // the reader closed the pipe (`| head`)
        Err(e) if e.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == ErrorKind::BrokenPipe) => Ok(()),
        other => other,
    }
}

/// The snapshot and the image that the user means. Also accepts the NAME of a snapshot `IMAGE@NAME`, on either side, as `luna rollback` does.
fn chosen(args: &DiffArgs) -> (PathBuf, PathBuf) {
    let one = &args.snapshot;
    let other = &args.disk;
    for (disk, name) in [(one, other), (other, one)] {
        if let Some(snapshot) = snapshot_of(disk, name).filter(|snapshot| snapshot.exists()) {
            return (snapshot, disk.clone());
        }
    }
    (locate(one), locate(other))
}

fn print_differences(args: &DiffArgs) -> Result<()> {
    let _lun = require_lun_of(&args.snapshot, None)?;
    let (snapshot, disk) = &chosen(args);
    let old = escaped(snapshot);
    let new = escaped(disk);
    let swapped = format!("luna diff {} {}", paste::path(disk), paste::path(snapshot));
    ensure!(!is_snapshot_beside(disk, snapshot), "{new} is older than {old}; the snapshot comes first: {swapped}");
    let size = disk.metadata().with_context(|| format!("cannot read {new}"))?.len();
    let mut out = BufWriter::new(stdout().lock());
    let mut is_first = true;
    if args.json {
        write!(out, "{{\"size\":{size},\"ranges\":[")?;
    }
    let explain = |error| explain(&error, snapshot, disk).unwrap_or(error);
    for range in Changes::between(snapshot, disk, size).map_err(explain)? {
        let r = range.map_err(explain)?;
        if args.json {
            let comma = if std::mem::take(&mut is_first) { "" } else { "," };
            write!(out, "{comma}\n{}", serde_json::to_string(&RangeJson { data: r.has_data, length: r.length, offset: r.offset })?)?;
        } else {
            writeln!(out, "{} {} {}", r.offset, r.length, if r.has_data { "data" } else { "zero" })?;
        }
    }
    if args.json {
        writeln!(out, "]}}")?;
    }
    Ok(out.flush()?)
}

//! `luna export`: a full or incremental backup of a snapshot, as a qcow2 file that `qemu-img` can restore without Luna.
//!
//! The ranges are listed twice: once to choose the cluster size and to scale the progress bar, and once to copy them. Snapshots cannot change
//! in between, and no list has to be kept in memory.

mod chain;
mod geometry;
mod header;
mod source;
mod target;
mod writer;

use super::versions::{
    attribute::volume_of,
    changes::Range,
    chunks::{CHUNK_BYTES, Chunk, in_chunks, map_in_order},
    content_filter::{BaseContent, changed_runs},
    names::dir_of,
};
use crate::escape::{escaped, print_json};
use crate::{failure::one_line, lun_check::require_lun_of, size::human};
use anyhow::{Context, Result, anyhow, ensure};
use geometry::{MAX_IMAGE_BYTES, Survey};
use header::{Backing, SECTOR_BYTES};
use indicatif::{ProgressBar, ProgressFinish};
use serde_json::json;
use source::Snapshot;
use std::{
    io::BufWriter,
    path::{Path, PathBuf},
};
use target::Target;
use writer::Writer;

/// Arguments of `luna export`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --since, FILE is a full backup. With it, FILE holds only the changes since BASE and refers to EARLIER as its \
backing file, so keep the files of a chain together and never write to them. Holes and discarded ranges are not read.

FILE appears only when it is complete and durable. An existing file is never overwritten.

Examples:
  luna export /srv/vms/web.raw@monday /backup/monday.qcow2
  luna export /srv/vms/web.raw@tuesday /backup/tuesday.qcow2 \\
      --since /srv/vms/web.raw@monday --backing /backup/monday.qcow2

To restore, with or without Luna:
  qemu-img convert -f qcow2 -O raw /backup/tuesday.qcow2 web.raw"
)]
pub struct ExportArgs {
    /// The snapshot to back up
    pub snapshot: PathBuf,
    /// The qcow2 file to create, on any file system
    pub file: PathBuf,
    /// Export only the changes since this snapshot of the same image
    #[arg(long, value_name = "BASE", requires = "backing")]
    pub since: Option<PathBuf>,
    /// The export of BASE, which becomes the backing file
    #[arg(long, value_name = "EARLIER", requires = "since")]
    pub backing: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// What an incremental export builds on.
struct Base<'a> {
    snapshot: Snapshot<'a>,
    backing: Backing,
    chain_files: usize,
}

impl<'a> Base<'a> {
    fn open(since: &'a Path, backing: &Path, file: &Path) -> Result<Self> {
        let snapshot = Snapshot::as_base(since)?;
        let chain_files = chain::verify(backing, &snapshot.identity, since)
            .map_err(|error| anyhow!("{}; choose another --since and --backing, or omit both for a full backup", one_line(&error)))?;
        let backing = Backing { name: chain::backing_name(dir_of(file), backing)?, snapshot: snapshot.identity };
        Ok(Self { snapshot, backing, chain_files })
    }
}

#[derive(Default)]
struct Totals {
    read_bytes: u64,
    /// The ranges that have become holes since the base.
    discarded_bytes: u64,
    file_bytes: u64,
}

/// Runs the command.
pub fn run(args: &ExportArgs) -> Result<()> {
    let _source_lun = require_lun_of(&args.snapshot, None)?;
    let _target_lun = require_lun_of(dir_of(&args.file), None)?;
    let snapshot = Snapshot::to_export(&args.snapshot)?;
    ensure!(args.file != Path::new("-"), "cannot export to standard output, because the header is written last; specify a file");
    target::require_unused(&args.file)?;
    let incremental = args.since.as_deref().zip(args.backing.as_deref());
    let base = incremental.map(|(since, backing)| Base::open(since, backing, &args.file)).transpose()?;
    let totals = export(&snapshot, base.as_ref(), &args.file)?;
    if volume_of(dir_of(&args.file)).is_ok_and(|volume| volume == format!("{:032x}", snapshot.identity.volume)) {
        eprintln!("luna: {} is on the same volume as the snapshot, and would be lost with it", escaped(&args.file));
    }
    report(args, snapshot.identity.size, base.as_ref(), &totals);
    Ok(())
}

fn export(snapshot: &Snapshot<'_>, base: Option<&Base<'_>>, path: &Path) -> Result<Totals> {
    let shown = escaped(snapshot.path);
    let size = snapshot.identity.size;
    ensure!(size <= MAX_IMAGE_BYTES, "cannot export {shown}: it has {}, and the limit is {}", human(size), human(MAX_IMAGE_BYTES));
    let target = Target::create(path, snapshot.mode)?;
    let ranges = || snapshot.ranges(base.map(|base| &base.snapshot));
    let bar = ProgressBar::new(size).with_style(super::bar_style("examining")).with_finish(ProgressFinish::AndClear);
    let mut survey = Survey::new(base.is_some());
    for range in ranges()? {
        let range = range?;
        survey.add(range);
        bar.set_position(range.end());
    }
    let geometry = survey.choose(size).with_context(|| format!("cannot export {shown}: it holds more data than a qcow2 file can"))?;

    bar.reset();
    bar.set_length(survey.data_bytes);
    bar.set_style(super::bar_style("exporting"));
    let explain = |error| target::explain(error, path);
    let out = BufWriter::with_capacity(CHUNK_BYTES as usize, target.file());
    let mut writer = Writer::new(out, geometry, size, base.is_some()).map_err(explain)?;
    let mut totals = Totals::default();
    let base_content = base.map(|base| BaseContent { file: &base.snapshot.file, size: base.snapshot.identity.size });
    let read = |range: Range| {
        let chunk = range.has_data.then(|| Chunk::read(&snapshot.file, range.offset, range.length)).transpose();
        let chunk = chunk.with_context(|| format!("cannot read {shown} at offset {}", range.offset))?;
        let runs = chunk.as_ref().map_or_else(Vec::new, |chunk| changed_runs(chunk.bytes(), range.offset, base_content));
        Ok((range, chunk, runs))
    };
    map_in_order(in_chunks(ranges()?), read, |(range, chunk, runs)| {
        let Some(chunk) = chunk else {
            totals.discarded_bytes += range.length;
            return writer.put_zeros(range.offset, range.length).map_err(explain);
        };
        totals.read_bytes += range.length;
        bar.inc(range.length);
        runs.into_iter().try_for_each(|run| writer.put_data(range.offset + run.start as u64, &chunk.bytes()[run])).map_err(explain)
    })?;
    let layout = writer.finish().map_err(explain)?;
    target.publish(&header::encode(&layout, &snapshot.identity, base.map(|base| &base.backing))).map_err(explain)?;
    Ok(Totals { file_bytes: layout.file_bytes, ..totals })
}

fn report(args: &ExportArgs, size: u64, base: Option<&Base<'_>>, totals: &Totals) {
    if !size.is_multiple_of(SECTOR_BYTES) {
        eprintln!(
            "luna: the size of {} is not a multiple of {SECTOR_BYTES} bytes, so the export is padded with zeros; \
             run 'truncate -s {size}' on the restored file to remove them",
            escaped(&args.snapshot)
        );
    }
    let chain_files = base.map_or(0, |base| base.chain_files) + 1;
    if args.json {
        return print_json(&json!({
            "file": args.file.to_string_lossy(),
            "backing": base.map(|base| base.backing.name.to_string_lossy()),
            "chain_files": chain_files,
            "size": size,
            "read_bytes": totals.read_bytes,
            "discarded_bytes": totals.discarded_bytes,
            "file_bytes": totals.file_bytes,
        }));
    }
    let kind = if base.is_some() { format!("incremental backup, file {chain_files} of its chain") } else { "full backup".to_owned() };
    println!("{}: {kind}; read {}, wrote {}", escaped(&args.file), human(totals.read_bytes), human(totals.file_bytes));
}

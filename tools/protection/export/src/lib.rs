//! Writes a full, incremental or differential backup of a snapshot, as a qcow2 file that `qemu-img` can restore without Luna.
//!
//! The ranges are listed twice: once to choose the cluster size and to scale the progress bar, and once to copy them. Snapshots cannot change
//! in between, and no list has to be kept in memory.
#![forbid(unsafe_code)]

mod base;
mod chain;
mod checksum;
mod clusters;
mod comparison;
mod compression;
mod geometry;
mod header;
mod layer;
mod pass;
mod ranges;
mod reader;
mod source;
mod stream;
mod target;
mod writer;

use anyhow::{Context, Result, anyhow, ensure};
use base::Base;
pub use base::{Increment, Relation};
pub use chain::{Chain, ChainFile, read_chain};
use checksum::Summing;
pub use comparison::first_difference;
pub use compression::Compression;
use geometry::{Kind, MAX_IMAGE_BYTES, Survey};
pub use header::SECTOR_BYTES;
use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun_of;
use luna_client::progress::Progress;
use luna_client::size::human;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::changes::Range;
use luna_client::snapshots::chunks::{CHUNK_BYTES, Chunk, in_chunks, map_in_order};
use luna_client::snapshots::content_filter::changed_runs;
use luna_client::snapshots::names::dir_of;
pub use pass::{Defect, Part, Pass};
pub use reader::{Place, Reader};
use source::{Ranges, Snapshot};
use std::{
    io::BufWriter,
    path::{Path, PathBuf},
};
pub use stream::checksum_of;
use target::Target;
pub use target::TargetFull;
use writer::Writer;

/// Otherwise a host with much memory could take so long for the last flush that the export seems to hang.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;

/// What to export, and where to.
#[derive(Clone, Copy, Debug)]
pub struct ExportOptions<'a> {
    /// The snapshot to back up.
    pub snapshot: &'a Path,
    /// The qcow2 file to create, on any file system. It must not exist.
    pub file: &'a Path,
    /// `None` for a full backup.
    pub increment: Option<Increment<'a>>,
    /// `None` stores the data as it is.
    pub compression: Option<Compression>,
}

/// A backup that is complete and durable. The field names are the keys of `luna export --json`.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Exported {
    /// The new qcow2 file.
    #[serde(serialize_with = "lossy_path")]
    pub file: PathBuf,
    /// Its backing file, as its header names it.
    #[serde(serialize_with = "lossy_optional_path")]
    pub backing: Option<PathBuf>,
    /// The files that a restore needs, including this one.
    pub chain_files: usize,
    /// The size of the image. The backup is padded to a multiple of [`SECTOR_BYTES`].
    pub size: u64,
    /// The data that was read from the snapshot.
    pub read_bytes: u64,
    /// The ranges that have become holes since the base.
    pub discarded_bytes: u64,
    /// The length of the new file.
    pub file_bytes: u64,
    /// The backup would be lost together with its image.
    #[serde(skip)]
    pub is_on_source_volume: bool,
    /// What [`checksum_of`] returns while the file is intact.
    #[serde(skip)]
    pub checksum: String,
}

/// Writes a backup. After an error or a signal, no file remains.
pub fn export(options: ExportOptions<'_>) -> Result<Exported> {
    let _source_lun = require_lun_of(options.snapshot, None)?;
    let _target_lun = require_lun_of(dir_of(options.file), None)?;
    let snapshot = Snapshot::to_export(options.snapshot)?;
    ensure!(options.file != Path::new("-"), "cannot export to standard output, because the header is written last; specify a file");
    target::require_unused(options.file)?;
    let advise = |error| anyhow!("{}; choose another --since and --backing, or omit both for a full backup", one_line(&error));
    let base = options.increment.map(|increment| Base::open(increment, options.file).map_err(advise)).transpose()?;
    write(&snapshot, base.as_ref(), options.file, options.compression)
}

/// Whether an export of `snapshot` can build on this earlier one, in the same directory.
pub fn can_continue(snapshot: &Path, increment: Increment<'_>) -> bool {
    let check = || -> Result<()> {
        let base = Base::open(increment, increment.backing)?;
        base.ranges(&Snapshot::to_export(snapshot)?)?.next().transpose().map(drop)
    };
    check().is_ok()
}

/// How much data an export of `snapshot` would hold before compression, if it built on this earlier one in the same directory.
pub fn changed_bytes(snapshot: &Path, increment: Increment<'_>) -> Result<u64> {
    let base = Base::open(increment, increment.backing)?;
    let snapshot = Snapshot::to_export(snapshot)?;
    let ranges = base.ranges(&snapshot)?.inspect(|_| luna_client::progress::note_step());
    ranges.map(|range| range.map(|range| if range.has_data { range.length } else { 0 })).sum()
}

/// What a worker has made of one range.
enum Content {
    Hole,
    /// With the parts that differ from the backing file.
    Plain(Chunk, Vec<std::ops::Range<usize>>),
    Clusters(Chunk, Vec<clusters::Stored>),
}

fn write(snapshot: &Snapshot<'_>, base: Option<&Base<'_>>, path: &Path, compression: Option<Compression>) -> Result<Exported> {
    let shown = escaped(snapshot.path);
    let size = snapshot.identity.size;
    ensure!(size <= MAX_IMAGE_BYTES, "cannot export {shown}: it has {}, and the limit is {}", human(size), human(MAX_IMAGE_BYTES));
    let target = Target::create(path, snapshot.mode)?;
    let ranges = || base.map_or_else(|| snapshot.ranges(None), |base| base.ranges(snapshot));
    let progress = Progress::begin("examining", size);
    let mut survey = Survey::new(Kind { has_backing: base.is_some(), is_compressed: compression.is_some() }, size);
    for range in ranges()? {
        let range = range?;
        survey.add(range);
        progress.set_position(range.end());
    }
    let geometry = survey.choose().with_context(|| format!("cannot export {shown}: it holds more data than a qcow2 file can"))?;

    drop(progress);
    let progress = Progress::begin("exporting", survey.bytes_to_read(geometry));
    let explain = |error| target::explain(error, path);
    let mut summing = Summing::new(target.file());
    let out = BufWriter::with_capacity(CHUNK_BYTES as usize, &mut summing);
    let mut writer = Writer::new(out, geometry, size, base.is_some()).map_err(explain)?;
    let mut totals = Exported::default();
    let base_content = base.and_then(Base::content);
    let cluster_bytes = geometry.cluster_bytes();
    let read = |range: Range| {
        if !range.has_data {
            return Ok((range, Content::Hole));
        }
        let chunk = Chunk::read(&snapshot.file, range.offset, range.length);
        let chunk = chunk.with_context(|| format!("cannot read {shown} at offset {}", range.offset))?;
        let runs = changed_runs(chunk.bytes(), range.offset, base_content);
        let Some(compression) = compression else { return Ok((range, Content::Plain(chunk, runs))) };
        let stored = clusters::pack(chunk.bytes(), &runs, cluster_bytes as usize, compression)?;
        Ok((range, Content::Clusters(chunk, stored)))
    };
    let units: Ranges<'_> = if compression.is_some() { Box::new(clusters::aligned(ranges()?, cluster_bytes, size)) } else { ranges()? };
    map_in_order(in_chunks(units), read, |(range, content)| {
        if range.has_data {
            if totals.read_bytes % SYNC_INTERVAL_BYTES + range.length >= SYNC_INTERVAL_BYTES {
                target.file().sync_data().map_err(explain)?;
            }
            totals.read_bytes += range.length;
            progress.advance(range.length);
        } else {
            totals.discarded_bytes += range.length;
            luna_client::progress::note_step();
        }
        let written = match content {
            Content::Hole => writer.put_zeros(range.offset, range.length),
            Content::Plain(chunk, runs) => {
                runs.into_iter().try_for_each(|run| writer.put_data(range.offset + run.start as u64, &chunk.bytes()[run]))
            }
            Content::Clusters(chunk, stored) => writer.put_clusters(range.offset, chunk.bytes(), stored),
        };
        written.map_err(explain)
    })?;
    let layout = writer.finish(compression).map_err(explain)?;
    let header = header::encode(&layout, &snapshot.identity, base.map(|base| &base.backing));
    let checksum = summing.finish(&header);
    target.publish(&header).map_err(explain)?;
    Ok(Exported {
        checksum,
        file: path.to_owned(),
        backing: base.map(|base| base.backing.name.clone()),
        chain_files: base.map_or(0, |base| base.chain_files) + 1,
        size,
        file_bytes: layout.file_bytes,
        is_on_source_volume: volume_of(dir_of(path)).is_ok_and(|volume| volume == format!("{:032x}", snapshot.identity.volume)),
        ..totals
    })
}

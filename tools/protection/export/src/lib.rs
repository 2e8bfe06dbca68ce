//! Writes a full or incremental backup of a snapshot, as a qcow2 file that `qemu-img` can restore without Luna.
//!
//! The ranges are listed twice: once to choose the cluster size and to scale the progress bar, and once to copy them. Snapshots cannot change
//! in between, and no list has to be kept in memory.
#![forbid(unsafe_code)]

mod chain;
mod checksum;
mod compression;
mod geometry;
mod header;
mod reader;
mod source;
mod target;
mod writer;

use anyhow::{Context, Result, anyhow, ensure};
pub use chain::{Chain, ChainFile, read_chain};
use checksum::Summing;
pub use checksum::checksum_of;
use geometry::{MAX_IMAGE_BYTES, Survey};
use header::Backing;
pub use header::SECTOR_BYTES;
use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun_of;
use luna_client::progress::Progress;
use luna_client::size::human;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::changes::Range;
use luna_client::snapshots::chunks::{CHUNK_BYTES, Chunk, in_chunks, map_in_order};
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use luna_client::snapshots::names::dir_of;
pub use reader::Reader;
use source::Snapshot;
use std::{
    io::BufWriter,
    path::{Path, PathBuf},
};
use target::Target;
pub use target::TargetFull;
use writer::Writer;

/// Otherwise a host with much memory could take so long for the last flush that the export seems to hang.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;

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

/// What to export, and where to.
#[derive(Clone, Copy, Debug)]
pub struct ExportOptions<'a> {
    /// The snapshot to back up.
    pub snapshot: &'a Path,
    /// The qcow2 file to create, on any file system. It must not exist.
    pub file: &'a Path,
    /// `None` for a full backup.
    pub increment: Option<Increment<'a>>,
    /// Whether to compress the clusters with deflate.
    pub compresses: bool,
}

/// The earlier backup that an incremental one continues.
#[derive(Clone, Copy, Debug)]
pub struct Increment<'a> {
    /// An older snapshot of the same image.
    pub since: &'a Path,
    /// The export of that snapshot.
    pub backing: &'a Path,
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
    let base = options.increment.map(|Increment { since, backing }| Base::open(since, backing, options.file)).transpose()?;
    write(&snapshot, base.as_ref(), options.file, options.compresses)
}

/// Whether an export of `snapshot` can build on this earlier one, in the same directory.
pub fn can_continue(snapshot: &Path, Increment { since, backing }: Increment<'_>) -> bool {
    let check = || -> Result<()> {
        let base = Base::open(since, backing, backing)?;
        Snapshot::to_export(snapshot)?.ranges(Some(&base.snapshot))?.next().transpose().map(drop)
    };
    check().is_ok()
}

fn write(snapshot: &Snapshot<'_>, base: Option<&Base<'_>>, path: &Path, compresses: bool) -> Result<Exported> {
    let shown = escaped(snapshot.path);
    let size = snapshot.identity.size;
    ensure!(size <= MAX_IMAGE_BYTES, "cannot export {shown}: it has {}, and the limit is {}", human(size), human(MAX_IMAGE_BYTES));
    let target = Target::create(path, snapshot.mode)?;
    let ranges = || snapshot.ranges(base.map(|base| &base.snapshot));
    let progress = Progress::begin("examining", size);
    let mut survey = Survey::new(base.is_some());
    for range in ranges()? {
        let range = range?;
        survey.add(range);
        progress.set_position(range.end());
    }
    let geometry = survey.choose(size).with_context(|| format!("cannot export {shown}: it holds more data than a qcow2 file can"))?;

    drop(progress);
    let progress = Progress::begin("exporting", survey.data_bytes);
    let explain = |error| target::explain(error, path);
    let mut summing = Summing::new(target.file());
    let out = BufWriter::with_capacity(CHUNK_BYTES as usize, &mut summing);
    let mut writer = Writer::new(out, geometry, size, base.is_some()).map_err(explain)?;
    if compresses {
        writer.enable_compression();
    }
    let mut totals = Exported::default();
    let base_content = base.map(|base| BaseContent { file: &base.snapshot.file, size: base.snapshot.identity.size });
    let read = |range: Range| {
        let chunk = range.has_data.then(|| Chunk::read(&snapshot.file, range.offset, range.length)).transpose();
        let chunk = chunk.with_context(|| format!("cannot read {shown} at offset {}", range.offset))?;
        let runs = chunk.as_ref().map_or_default(|chunk| changed_runs(chunk.bytes(), range.offset, base_content));
        Ok((range, chunk, runs))
    };
    map_in_order(in_chunks(ranges()?), read, |(range, chunk, runs)| {
        let Some(chunk) = chunk else {
            totals.discarded_bytes += range.length;
            luna_client::progress::note_step();
            return writer.put_zeros(range.offset, range.length).map_err(explain);
        };
        if totals.read_bytes % SYNC_INTERVAL_BYTES + range.length >= SYNC_INTERVAL_BYTES {
            target.file().sync_data().map_err(explain)?;
        }
        totals.read_bytes += range.length;
        progress.advance(range.length);
        runs.into_iter().try_for_each(|run| writer.put_data(range.offset + run.start as u64, &chunk.bytes()[run])).map_err(explain)
    })?;
    let layout = writer.finish().map_err(explain)?;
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

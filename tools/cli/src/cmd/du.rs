//! `luna du`: the exclusive and the shared space of images and snapshots. The daemon counts (`fs/src/mount/snapshots/space.rs`).

use crate::output::print_json;
use crate::output::table::{self, fitted, right};
use anyhow::{Context, Result, ensure};
use luna_client::escape::{escaped, lossy_path};
use luna_client::fragmentation::{requests_per_mib, survey};
use luna_client::lun_check::require_lun_of;
use luna_client::size::human;
use luna_client::snapshots::names::possible_images;
use luna_client::{daemon, mounts};
use luna_format::attribute::Fragmentation;
use luna_inventory::disks::{STILL_FREEING, SpaceReader, human_or_unknown, reclaimable_bytes};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Arguments of `luna du`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "EXCLUSIVE is the space that deleting only this file would free. SHARED is the space that it shares with other images and \
snapshots. Deleting several snapshots can free more than the sum of their exclusive space, so a last line shows what deleting all \
the files would free.

Examples:
  luna du /srv/vms/web.raw /srv/vms/web.raw@*"
)]
pub struct DuArgs {
    /// Disk images and snapshots
    #[arg(required = true, value_name = "IMAGE")]
    pub files: Vec<PathBuf>,
    /// Also count the extents, and the LUN requests that reading 1 MiB takes. This reads the whole extent tree
    #[arg(long)]
    pub extents: bool,
    /// Always print what deleting all the files would free. With --json, print an object with 'files' and 'total_exclusive'
    #[arg(long)]
    pub total: bool,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

/// One file. The field names are the JSON keys.
#[derive(Serialize)]
struct Row {
    #[serde(serialize_with = "lossy_path")]
    file: PathBuf,
    size: u64,
    exclusive: Option<u64>,
    shared: Option<u64>,
    #[serde(flatten)]
    layout: Option<Layout>,
}

/// The output of `--total --json`.
#[derive(Serialize)]
struct TotalJson<'a> {
    format: u32,
    files: &'a [Row],
    total_exclusive: u64,
}

/// What `--extents` adds.
#[derive(Serialize)]
struct Layout {
    extents: u64,
    stored_extents: u64,
    data_bytes: u64,
    read_requests: u64,
}

/// Runs the command.
pub fn run(args: &DuArgs) -> Result<()> {
    let _lun = args.files.first().map(|file| require_lun_of(file, None)).transpose()?;
    let spaces = SpaceReader::exact();
    let mut rows = Vec::new();
    for file in &args.files {
        let size = file.metadata().with_context(|| format!("cannot read {}", escaped(file)))?.len();
        let space = spaces.read(file)?;
        // Scripts rely on getting numbers or a failure.
        ensure!(space.is_some() || !(args.json || args.total), "cannot count the space of {}: {STILL_FREEING}", escaped(file));
        let layout = args.extents.then(|| read_layout(file, args.json)).transpose()?;
        rows.push(Row {
            file: file.clone(),
            size,
            exclusive: space.map(|space| space.exclusive),
            shared: space.map(|space| space.shared),
            layout,
        });
    }
    if args.json && args.total {
        print_json(&TotalJson { format: 1, files: &rows, total_exclusive: total_exclusive(&args.files)? });
        return Ok(());
    }
    if args.json {
        print_json(&rows);
        return Ok(());
    }
    print_table(&rows, args.extents);
    if rows.iter().any(|row| row.exclusive.is_none()) {
        luna_client::progress::notice(format!("some space is unknown, because {STILL_FREEING}"));
    } else if args.total || rows.len() > 1 {
        match total_exclusive(&args.files) {
            Ok(bytes) => println!("\nDeleting all of these files frees {} in total.", human(bytes)),
            Err(error) if args.total => return Err(error),
            Err(error) => luna_client::progress::notice(luna_client::failure::one_line(&error)),
        }
    }
    if let Some(line) = args.files.first().and_then(|file| retained_space(file)) {
        println!("{line}");
    }
    Ok(())
}

fn read_layout(file: &Path, is_quiet: bool) -> Result<Layout> {
    let report = survey(file, |_| ())?;
    let Fragmentation { extents, stored_extents, data_bytes, read_requests, .. } = report.found;
    if report.found.has_oversized_tree() && !report.is_snapshot && !is_quiet {
        eprintln!("luna: {} stores {stored_extents} extents; 'luna defrag' can merge them", escaped(file));
    }
    Ok(Layout { extents, stored_extents, data_bytes, read_requests })
}

fn total_exclusive(files: &[PathBuf]) -> Result<u64> {
    let images: BTreeSet<PathBuf> = files.iter().flat_map(|file| possible_images(file)).collect();
    let spaces = SpaceReader::exact();
    let readable: Vec<PathBuf> = images.into_iter().filter(|image| image.is_file() && spaces.read(image).is_ok()).collect();
    reclaimable_bytes(&spaces, files, &readable).context("cannot count the total")
}

/// The space of deleted images, which no file accounts for. `None` if there is none, or if the caller may not ask the daemon.
fn retained_space(file: &Path) -> Option<String> {
    let mount = mounts::holding(file).ok()??;
    let bytes = daemon::status(&mount.dir).ok()?.space.as_ref()?.retained_bytes;
    let dir = luna_client::paste::path(&mount.dir);
    (bytes > 0).then(|| format!("\nDeleted images occupy another {} until it is needed; 'luna undelete {dir}' lists them.", human(bytes)))
}

fn print_table(rows: &[Row], with_extents: bool) {
    let [size, exclusive, shared] = ["SIZE", "EXCLUSIVE", "SHARED"].map(|title| right(title, 11).tight());
    if !with_extents {
        let cells = |row: &Row| [human(row.size), human_or_unknown(row.exclusive), human_or_unknown(row.shared), escaped(&row.file)];
        return table::print([size, exclusive, shared, fitted("FILE")], rows.iter().map(cells));
    }
    let cells = |row: &Row| {
        let layout = row.layout.as_ref()?;
        let requests = requests_per_mib(layout.read_requests, layout.data_bytes).map_or_else(|| "-".to_owned(), |n| format!("{n:.1}"));
        Some([
            human(row.size),
            human_or_unknown(row.exclusive),
            human_or_unknown(row.shared),
            layout.extents.to_string(),
            requests,
            escaped(&row.file),
        ])
    };
    let columns = [size, exclusive, shared, right("EXTENTS", 9).tight(), right("READS/MiB", 9).tight(), fitted("FILE")];
    table::print(columns, rows.iter().filter_map(cells));
}

//! `luna export`: a full or incremental backup of a snapshot. [`luna_export`] writes it.

use crate::cmd::overrides::OVERRIDES;
use crate::output::print_json;
use anyhow::{Result, anyhow};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_client::size::human;
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::names::{locate, name_of, possible_images, snapshot_path};
use luna_export::{Compression, Relation};
use luna_export::{ExportOptions, Exported, Increment, SECTOR_BYTES, export};
use luna_guests::Superseded;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Arguments of `luna export`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --since, FILE is a full backup. With it, FILE holds only the changes since BASE and refers to EARLIER as its \
backing file, so keep the files of a chain together and never write to them. Holes and discarded ranges are not read.

FILE appears only when it is complete and durable. An existing file is never overwritten.

Examples:
  luna export /srv/vms/web.raw@monday /mnt/backup/monday.qcow2
  luna export /srv/vms/web.raw@tuesday /mnt/backup/tuesday.qcow2 \\
      --since /srv/vms/web.raw@monday --backing /mnt/backup/monday.qcow2

To restore, with or without Luna:
  qemu-img convert -f qcow2 -O raw /mnt/backup/tuesday.qcow2 web.raw"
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
    /// Compress the data with zstd
    #[arg(long)]
    pub compress: bool,
    /// Accept an image even if its VM writes to an overlay on it, whose data the copy then lacks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_overlays: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &ExportArgs) -> Result<()> {
    let snapshot = {
        let _lun = require_lun_of(&args.snapshot, None)?;
        &locate(&args.snapshot)
    };
    if !args.ignore_overlays {
        require_current_disk(snapshot)?;
    }
    let since = args.since.as_deref().map(locate);
    let increment =
        since.as_deref().zip(args.backing.as_deref()).map(|(since, backing)| Increment { since, backing, relation: Relation::Export });
    report(
        args,
        &export(ExportOptions { snapshot, file: &args.file, increment, compression: args.compress.then_some(Compression::Zstd) })?,
    );
    Ok(())
}

/// Once its VM has moved to an overlay, each new snapshot of an image has the same old data. One from before that is meant as it is.
fn require_current_disk(snapshot: &Path) -> Result<()> {
    let _lun = require_lun_of(snapshot, None)?;
    // The export itself reports a path that leads nowhere.
    let Some(real) = snapshot.canonicalize().ok().filter(|real| real.is_file()) else { return Ok(()) };
    let Some(image) = possible_images(&real).find(|image| image.is_file()) else { return Ok(()) };
    if !File::open(&real).is_ok_and(|file| is_unchanged(&file, &image).unwrap_or(false)) {
        return Ok(());
    }
    let name = name_of(&real, &image).unwrap_or_default();
    let has_same_snapshot = |overlay: &Path| snapshot_path(overlay, &name).exists();
    luna_guests::Host::default().require_newest_layers(std::slice::from_ref(&image), has_same_snapshot).map_err(|error| match error.downcast() {
        Ok(Superseded { overlay, image, .. }) => anyhow!(
            "the newer data is in {}, an overlay of {}; run 'luna snapshot {} {}' and export both snapshots, or add --ignore-overlays to export \
             only the older data",
            escaped(&overlay),
            escaped(&image),
            paste::path(&image),
            paste::path(&overlay)
        ),
        Err(error) => error,
    })
}

fn report(args: &ExportArgs, exported: &Exported) {
    let Exported { size, chain_files, .. } = *exported;
    if exported.is_on_source_volume {
        eprintln!("luna: {} is on the same volume as the snapshot, and would be lost with it", escaped(&args.file));
    }

    if !size.is_multiple_of(SECTOR_BYTES) {
        eprintln!(
            "luna: the size of {} is not a multiple of {SECTOR_BYTES} bytes, so the export is padded with zeros; \
             run 'truncate -s {size}' on the restored file to remove them",
            escaped(&args.snapshot)
        );
    }
    if args.json {
        return print_json(exported);
    }
    let kind =
        if exported.backing.is_some() { format!("incremental backup, file {chain_files} of its chain") } else { "full backup".to_owned() };
    println!("{}: {kind}; read {}, wrote {}", escaped(&args.file), human(exported.read_bytes), human(exported.file_bytes));
}

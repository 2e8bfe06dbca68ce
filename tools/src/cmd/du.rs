//! `luna du`: the exclusive and the shared space of images and snapshots. The daemon counts (`fs/src/mount/sharing.rs`).

use super::versions::attribute::read;
use crate::{control, lun_check::require_lun_of, mounts, size::human};
use anyhow::{Context, Result};
use luna_format::attribute::{SPACE, Space};
use serde_json::json;
use std::path::{Path, PathBuf};

/// Arguments of `luna du`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "EXCLUSIVE is the space that deleting only this file would free. SHARED is the space that it shares with other images and \
snapshots. Deleting several snapshots can free more than the sum of their exclusive space.

Examples:
  luna du /srv/vms/web.raw /srv/vms/web.raw@*"
)]
pub struct DuArgs {
    /// Disk images and snapshots
    #[arg(required = true, value_name = "IMAGE")]
    pub files: Vec<PathBuf>,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &DuArgs) -> Result<()> {
    let _lun = args.files.first().map(|file| require_lun_of(file, None)).transpose()?;
    let mut rows = Vec::new();
    for file in &args.files {
        let size = file.metadata().with_context(|| format!("cannot read {}", file.display()))?.len();
        let text = String::from_utf8(read(file, SPACE)?)?;
        let space = Space::parse(&text).with_context(|| format!("cannot parse the daemon's reply: {text}"))?;
        rows.push((file.display().to_string(), size, space.exclusive, space.shared));
    }
    if args.json {
        let row = |(file, size, exclusive, shared)| json!({ "file": file, "size": size, "exclusive": exclusive, "shared": shared });
        println!("{}", rows.into_iter().map(row).collect::<serde_json::Value>());
        return Ok(());
    }
    println!("{:>11} {:>11} {:>11}  FILE", "SIZE", "EXCLUSIVE", "SHARED");
    for (file, size, exclusive, shared) in rows {
        println!("{:>11} {:>11} {:>11}  {file}", human(size), human(exclusive), human(shared));
    }
    if let Some(line) = args.files.first().and_then(|file| retained_space(file)) {
        println!("{line}");
    }
    Ok(())
}

/// The space of deleted images, which no file accounts for. `None` if there is none, or if the caller may not ask the daemon.
fn retained_space(file: &Path) -> Option<String> {
    let mount = mounts::holding(file).ok()??;
    let bytes = control::status(&mount.dir).ok()?.space.as_ref()?.retained_bytes;
    let dir = luna_node::paste::path(&mount.dir);
    (bytes > 0).then(|| format!("\nDeleted images occupy another {} until it is needed; 'luna undelete {dir}' lists them.", human(bytes)))
}

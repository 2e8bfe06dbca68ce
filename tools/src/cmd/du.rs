//! `luna du`: the exclusive and the shared space of images and snapshots. The daemon counts (`fs/src/mount/sharing.rs`).

use super::fragmentation::{requests_per_mib, survey};
use super::versions::attribute::read;
use crate::escape::{escaped, print_json};
use crate::{control, lun_check::require_lun_of, mounts, size::human};
use anyhow::{Context, Result};
use luna_format::attribute::{Fragmentation, SPACE, Space};
use serde_json::{Value, json};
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
    /// Also count the extents, and the LUN requests that reading 1 MiB takes. This reads the whole extent tree
    #[arg(long)]
    pub extents: bool,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

struct Row {
    file: PathBuf,
    size: u64,
    space: Space,
    /// Only with `--extents`.
    layout: Option<Fragmentation>,
}

impl Row {
    fn to_json(&self) -> Value {
        let mut row = json!({ "file": self.file.to_string_lossy(), "size": self.size, "exclusive": self.space.exclusive, "shared": self.space.shared });
        if let Some(layout) = self.layout {
            row["extents"] = layout.extents.into();
            row["data_bytes"] = layout.data_bytes.into();
            row["read_requests"] = layout.read_requests.into();
        }
        row
    }
}

/// Runs the command.
pub fn run(args: &DuArgs) -> Result<()> {
    let _lun = args.files.first().map(|file| require_lun_of(file, None)).transpose()?;
    let mut rows = Vec::new();
    for file in &args.files {
        let size = file.metadata().with_context(|| format!("cannot read {}", escaped(file)))?.len();
        let text = String::from_utf8(read(file, SPACE)?)?;
        let space = Space::parse(&text).with_context(|| format!("cannot parse the daemon's reply: {text}"))?;
        let layout = args.extents.then(|| survey(file, |_| ())).transpose()?.map(|report| report.found);
        rows.push(Row { file: file.clone(), size, space, layout });
    }
    if args.json {
        print_json(&rows.iter().map(Row::to_json).collect::<Value>());
        return Ok(());
    }
    let more = if args.extents { format!(" {:>9} {:>9}", "EXTENTS", "READS/MiB") } else { String::new() };
    println!("{:>11} {:>11} {:>11}{more}  FILE", "SIZE", "EXCLUSIVE", "SHARED");
    for Row { file, size, space, layout } in rows {
        let columns = |layout: Fragmentation| {
            let requests = requests_per_mib(layout.read_requests, layout.data_bytes).map_or_else(|| "-".to_owned(), |n| format!("{n:.1}"));
            format!(" {:>9} {requests:>9}", layout.extents)
        };
        let more = layout.map(columns).unwrap_or_default();
        println!("{:>11} {:>11} {:>11}{more}  {}", human(size), human(space.exclusive), human(space.shared), escaped(file));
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

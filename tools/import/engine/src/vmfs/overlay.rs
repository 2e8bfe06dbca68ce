//! Creates and inspects the qcow2 overlay that receives the writes of a VM during its migration. None of this needs the backing device.

use super::{
    super::program::{qemu_img, reason},
    old_lun::ALIGNMENT,
};
use anyhow::{Context, Result, ensure};
use luna_client::temporary::Scratch;
use serde::Deserialize;
use serde_json::json;
use std::{fs::File, io::Write, os::unix::fs::FileExt, path::Path};

const CHUNK_BYTES: u64 = 1 << 20;

/// An entry in the output of `qemu-img map`.
#[derive(Deserialize)]
struct Mapping {
    start: u64,
    length: u64,
    /// Whether the overlay itself determines the content.
    present: bool,
    zero: bool,
    /// The offset of the data in the overlay file. Compressed clusters have none.
    offset: Option<u64>,
}

/// Writes an empty overlay for `device` into `file`.
pub(super) fn create(mut file: &File, device: &Path, bytes: u64) -> Result<()> {
    // Create the overlay elsewhere, because QEMU's image locks would conflict with the whole-file lock on `file`.
    let scratch = Scratch::create()?;
    let path = scratch.path().join("overlay");
    let device = device.display().to_string();
    let made =
        qemu_img(&["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &device, &path.display().to_string(), &bytes.to_string()])?;
    ensure!(made.status.success(), "{}", reason(&String::from_utf8_lossy(&made.stderr)));
    let mut content = std::fs::read(path)?;
    // QEMU writes whole blocks with O_DIRECT.
    content.resize(content.len().next_multiple_of(ALIGNMENT as usize), 0);
    Ok(file.write_all(&content)?)
}

/// The ranges that the VM has written, zeroed or discarded.
fn written_ranges(overlay: &Path) -> Result<Vec<Mapping>> {
    let file = json!({ "driver": "file", "filename": overlay.to_string_lossy(), "locking": "off" });
    let image = json!({ "driver": "qcow2", "backing": null, "file": file });
    let output = qemu_img(&["map", "--output=json", &format!("json:{image}")])?;
    let errors = String::from_utf8_lossy(&output.stderr).replace(&format!("json:{image}"), &overlay.to_string_lossy());
    ensure!(output.status.success(), "{}", reason(&errors));
    let all: Vec<Mapping> = serde_json::from_slice(&output.stdout).context("cannot parse the output of 'qemu-img map'")?;
    Ok(all.into_iter().filter(|mapping| mapping.present).collect())
}

/// Whether no VM has written to the overlay.
pub(super) fn is_empty(overlay: &Path) -> Result<bool> {
    Ok(written_ranges(overlay)?.is_empty())
}

/// Whether `raw` has everything that the VM has written to the overlay.
pub(super) fn is_contained_in(overlay: &Path, raw: &Path) -> Result<bool> {
    let ranges = written_ranges(overlay)?;
    let overlay = File::open(overlay)?;
    let raw = File::open(raw)?;
    for range in ranges {
        for done in (0..range.length).step_by(CHUNK_BYTES as usize) {
            let mut written = vec![0; CHUNK_BYTES.min(range.length - done) as usize];
            let mut copied = written.clone();
            if !range.zero {
                overlay.read_exact_at(&mut written, range.offset.context("the overlay has compressed clusters")? + done)?;
            }
            raw.read_exact_at(&mut copied, range.start + done)?;
            if written != copied {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

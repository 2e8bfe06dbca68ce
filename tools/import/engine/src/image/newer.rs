//! Refuses a file that lacks what its VM has written since a snapshot, and finds the file to import instead.

use super::member::has_extension;
use super::{neighbors, references};
use crate::vmfs::device_files;
use anyhow::{Result, bail};
use luna_client::paste;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The last sentence of each refusal.
pub(super) const OVERRIDE: &str = "To import only the older data, add --ignore-overlays";

fn lowercase_name(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().to_lowercase().replace("-flat.vmdk", ".vmdk")
}

/// `web` for `web.vmdk` and for its delta `web-000001.vmdk`.
fn disk_of(file: &Path) -> Option<String> {
    let name = lowercase_name(file);
    let stem = name.strip_suffix(".vmdk")?;
    let is_counter = |(_, number): &(&str, &str)| number.len() == 6 && number.bytes().all(|byte| byte.is_ascii_digit());
    Some(stem.rsplit_once('-').filter(is_counter).map_or(stem, |(disk, _)| disk).to_owned())
}

fn neighbors_of(file: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = file.parent().and_then(|directory| directory.read_dir().ok()).into_iter().flatten().flatten();
    entries.take(neighbors::MAX_ENTRIES).map(|entry| entry.path()).filter(|path| path.is_file())
}

/// The file that a VM in the same directory uses in place of this one. It may be missing, or on another branch of the snapshots.
fn used_instead(file: &Path) -> Option<PathBuf> {
    let disk = disk_of(file)?;
    let all = neighbors_of(file).filter(|path| has_extension(path, "vmx")).flat_map(|vmx| device_files(&neighbors::read_vmx(&vmx)));
    let mut used = Vec::from_iter(all.filter(|used| disk_of(used).as_ref() == Some(&disk)));
    let is_used = used.iter().any(|used| lowercase_name(used) == lowercase_name(file));
    if is_used { None } else { Some(file.with_file_name(used.pop()?.file_name()?)) }
}

/// The end of the chain of deltas above `file`.
fn newest_delta(file: &Path) -> Option<PathBuf> {
    let mut newest = references::newer(file)?;
    let mut seen = BTreeSet::from([file.to_owned(), newest.clone()]);
    while let Some(newer) = references::newer(&newest).filter(|newer| seen.insert(newer.clone())) {
        newest = newer;
    }
    Some(newest)
}

/// Finds `web-000001.vmdk` for `web.vmdk` in a list of files.
pub(super) fn newer_in(list: &str, name: &str) -> Option<String> {
    let stem = format!("{}-", name.strip_suffix(".vmdk")?);
    let continues_name = |c: char| c.is_alphanumeric() || "-_.".contains(c);
    let starts = list.match_indices(&stem).filter(|(at, _)| !list[..*at].ends_with(continues_name) || list[..*at].ends_with("%2f"));
    let deltas = starts.filter_map(|(at, _)| {
        let (number, extension) = list[at + stem.len()..].split_at_checked(6)?;
        (number.bytes().all(|b| b.is_ascii_digit()) && extension.starts_with(".vmdk")).then(|| format!("{stem}{number}.vmdk"))
    });
    deltas.max()
}

/// The header of a compressed delta cannot be read, so its name must do.
fn compressed_delta(file: &Path) -> Option<PathBuf> {
    let compressed = Vec::from_iter(neighbors_of(file).filter(|path| has_extension(path, "gz")).map(|path| path.display().to_string()));
    let name = file.file_name()?.to_str()?.replace("-flat.vmdk", ".vmdk");
    Some(file.with_file_name(newer_in(&compressed.join("\n"), &name)? + ".gz"))
}

/// `name` is for the message. `file` need not exist, if it is compressed.
pub(super) fn require_none(name: &str, file: &Path) -> Result<()> {
    if let Some(used) = used_instead(file) {
        let advice = if used.exists() { "import that file" } else { "copy that file too, and import it" };
        bail!("the .vmx file names {}, so {name} is not the present state of that disk; {advice}. {OVERRIDE}", paste::path(&used));
    }
    let Some(newest) = newest_delta(file).or_else(|| compressed_delta(file)) else { return Ok(()) };
    let advice = if ["avhd", "avhdx", "vhd", "vdi"].iter().any(|extension| has_extension(&newest, extension)) {
        "delete the checkpoints or snapshots of the VM first"
    } else {
        "import that file"
    };
    bail!("{} is based on {name}, and holds the data that was written after a snapshot; {advice}. {OVERRIDE}", paste::path(&newest))
}

//! Names the files of a new VM beside its original.

use crate::guest::GuestId;
use crate::host::entries;
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_inventory::jobs::{STORE_DIRECTORY, short_hash};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// Leaves room within `NAME_MAX` for the names of the saved files and their snapshots.
const MAX_NAME_BYTES: usize = 128;

/// A new VM has all its files directly in one directory, including its own copies of templates and shared disks.
#[derive(Debug)]
pub struct NewVm {
    /// By the original paths.
    pub file_names: BTreeMap<String, String>,
}

impl NewVm {
    /// Checks the argument of `--as`.
    pub fn parse_name(name: &str) -> Result<String> {
        let is_forbidden = |character: char| character.is_control() || matches!(character, '/' | '@');
        ensure!((1..=MAX_NAME_BYTES).contains(&name.len()), "the name must have 1 to {MAX_NAME_BYTES} bytes");
        ensure!(
            !name.contains(is_forbidden) && name.trim() == name,
            "the name must not contain '/', '@', control characters or outer spaces"
        );
        ensure!(!name.starts_with(['.', '-']), "the name must not begin with '.' or '-'");
        Ok(name.to_owned())
    }

    /// `origins` are the paths of the original's files.
    pub fn new<'a>(name: &str, origins: impl Iterator<Item = &'a str> + Clone) -> Self {
        // Proxmox VE has the ID of its owner in the name of an image.
        let old_id =
            origins.clone().find_map(|origin| if let GuestId::Proxmox(id) = GuestId::of_file(origin.as_ref())? { Some(id) } else { None });
        let mut file_names = BTreeMap::new();
        for origin in origins {
            // A copy of a snapshot is an image.
            let mut file_name = origin.rsplit('/').next().unwrap_or(origin).replace('@', "-");
            if let Some(rest) =
                old_id.and_then(|id| ["vm", "base"].iter().find_map(|kind| file_name.strip_prefix(&format!("{kind}-{id}-"))))
            {
                file_name = format!("vm-{name}-{rest}");
            }
            if file_names.values().any(|taken| *taken == file_name) {
                file_name = format!("{:.8}-{file_name}", short_hash(&[origin]));
            }
            file_names.insert(origin.to_owned(), file_name);
        }
        Self { file_names }
    }

    /// The default for its directory, beside the `source` of the original. Both are relative to the root of the volume.
    pub fn directory(name: &str, source: &Path) -> PathBuf {
        // Whoever can write to a backup has chosen its source.
        let is_plain = |part: &Component<'_>| matches!(part, Component::Normal(part) if *part != STORE_DIRECTORY);
        source.with_file_name(name).components().filter(is_plain).collect()
    }

    /// They may be the disks of a VM without a definition. What an interrupted restore has left does not count.
    pub fn require_no_other_files(&self, directory: &Path) -> Result<()> {
        let is_own = |name: &str| name.starts_with('.') || self.file_names.values().any(|own| name.starts_with(own));
        for path in entries(directory)? {
            ensure!(
                path.file_name().is_some_and(|name| is_own(&name.to_string_lossy())),
                "{} has other files; give --as another name, or choose a directory with --into",
                escaped(directory)
            );
        }
        Ok(())
    }
}

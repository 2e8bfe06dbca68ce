//! Where the files go if they do not return to their real paths.

use crate::guest::GuestId;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::images::restore_marks::TEST_COPY_MARK;
use luna_client::jobs::{STORE_DIRECTORY, short_hash};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

/// Leaves room within `NAME_MAX` for the names of the saved files and their snapshots.
const MAX_NAME_BYTES: usize = 128;

/// A new VM has all its files directly in one directory, including its own copies of templates and shared disks.
#[derive(Debug)]
pub struct NewVm {
    /// The default for that directory, relative to the root of the volume. It lies beside the original.
    pub directory: PathBuf,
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

    /// `source` is that of the original, and `origins` are the paths of its files.
    pub fn new<'a>(name: &str, source: &Path, origins: impl Iterator<Item = &'a str> + Clone) -> Self {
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
        // Whoever can write to a backup has chosen its source.
        let is_plain = |part: &Component<'_>| matches!(part, Component::Normal(part) if *part != STORE_DIRECTORY);
        Self { directory: source.with_file_name(name).components().filter(is_plain).collect(), file_names }
    }
}

/// Keeps the policies from protecting a test copy. A directory that has other files is left alone, because those may be real VMs.
pub fn mark_test_copy(directory: &Path) -> Result<()> {
    let mark = || {
        fs::create_dir_all(directory)?;
        if directory.read_dir()?.next().is_none() {
            File::options().write(true).create_new(true).mode(0o644).open(directory.join(TEST_COPY_MARK))?;
        }
        std::io::Result::Ok(())
    };
    mark().with_context(|| format!("cannot write to {}", escaped(directory)))
}

//! The mark that keeps the policies from protecting a test copy.
//!
//! Invariant: it covers a defined guest only if it lists an image of that guest. Neither a copy that goes into production nor a later VM in
//! the same directory therefore stays unprotected.

use crate::jobs::read_trusted;
use crate::vm_files::FileId;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// In the top directory of the copy. It is empty, or has the identities of images as JSON.
pub const TEST_COPY_MARK: &str = ".luna-test-copy";

/// Creates the directory of a test copy. One that has other files gets no mark, because those may be real VMs.
pub fn mark(directory: &Path) -> Result<()> {
    let mark = || -> Result<()> {
        fs::create_dir_all(directory)?;
        if directory.read_dir()?.next().is_none() {
            File::options().write(true).create_new(true).mode(0o644).open(directory.join(TEST_COPY_MARK))?;
        }
        Ok(())
    };
    mark().with_context(|| format!("cannot write to {}", escaped(directory)))
}

/// Only root can end the protection of a VM. Another user could link a file of root under this name.
fn is_marked(directory: &Path) -> bool {
    directory.join(TEST_COPY_MARK).symlink_metadata().is_ok_and(|about: Metadata| about.is_file() && about.uid() == 0 && about.nlink() == 1)
}

/// Extends the mark of a directory, if it has one, to the guest that gets these images.
pub fn add_guest<'a>(directory: &Path, images: impl Iterator<Item = &'a Path>) -> Result<()> {
    if !is_marked(directory) {
        return Ok(());
    }
    let ids: Vec<FileId> = images.filter_map(|image| FileId::of(image).ok()).collect();
    let file = File::options().write(true).truncate(true).custom_flags(libc::O_NOFOLLOW).open(directory.join(TEST_COPY_MARK))?;
    Ok(serde_json::to_writer(file, &ids)?)
}

/// Whether the mark in this directory lists an image.
pub fn lists(directory: &Path, image: &Path) -> bool {
    let ids: Vec<FileId> = read_trusted(&directory.join(TEST_COPY_MARK)).ok().flatten().unwrap_or_default();
    !image.is_symlink() && FileId::of(image).is_ok_and(|id| ids.contains(&id))
}

/// The top directory of the test copy that holds `path`, on the volume that is mounted on `root`.
pub fn test_copy_holding<'a>(root: &Path, path: &'a Path) -> Option<&'a Path> {
    path.ancestors().take_while(|above| *above != root).find(|above| is_marked(above))
}

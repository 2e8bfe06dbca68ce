//! The directories that keep the snapshots of a policy out of sight: `.luna-snapshots/IMAGE.d`, beside the image.
//!
//! libvirt lists every file of a pool as a volume, and reads its header at each refresh. Each image has a directory of its own, so listing
//! its snapshots costs the same however many images share the pool.
//!
//! Invariant: a symbolic link never counts as one of these directories, because root creates and deletes files in them.

use std::borrow::Cow;
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// In the directory of the images.
pub const DIRECTORY: &str = ".luna-snapshots";
/// Without it, a search for `*.raw` would find the directory too.
const EXTENSION: &str = "d";

/// Where the hidden snapshots of an image are.
pub fn directory_of(image: &Path) -> PathBuf {
    image.with_file_name(DIRECTORY).join(image.file_name().unwrap_or_default()).with_added_extension(EXTENSION)
}

/// The path that a hidden snapshot would have beside its image. Any other path stays as it is.
pub fn revealed(path: &Path) -> Cow<'_, Path> {
    match path.ancestors().nth(2).zip(path.file_name()) {
        Some((top, name)) if top.ends_with(DIRECTORY) => top.with_file_name(name).into(),
        _ => path.into(),
    }
}

/// Whether an error means that there is nothing at a path.
pub(super) fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename)
}

/// A directory that is gone is empty.
pub(super) fn names_in(directory: &Path) -> io::Result<Vec<OsString>> {
    match directory.read_dir() {
        Err(error) if is_absence(&error) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name())).collect(),
    }
}

/// The entries of the hidden directory of an image, sorted.
pub fn files_of(image: &Path) -> io::Result<Vec<PathBuf>> {
    let directory = directory_of(image);
    if directory.ancestors().take(2).any(Path::is_symlink) {
        return Ok(Vec::new());
    }
    let mut files = Vec::from_iter(names_in(&directory)?.into_iter().map(|name| directory.join(name)));
    files.sort();
    Ok(files)
}

/// The images of a directory that have a hidden one. They need not exist.
pub fn images_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let top = directory.join(DIRECTORY);
    let names = if top.is_symlink() { Vec::new() } else { names_in(&top)? };
    let paths = names.into_iter().map(|name| directory.join(name));
    Ok(paths.filter(|path| path.extension() == Some(EXTENSION.as_ref())).map(|path| path.with_extension("")).collect())
}

/// Removes the hidden directory of an image, and the one above it, as far as they are empty.
pub fn remove_empty_directories(image: &Path) {
    let top = image.with_file_name(DIRECTORY);
    if !top.is_symlink() {
        let _ = fs::remove_dir(directory_of(image)).and_then(|()| fs::remove_dir(top));
    }
}

//! The names of snapshots: `IMAGE@NAME`, in the directory of the image.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// `IMAGE@NAME`, if the second argument is only the NAME, as for `luna snapshot --name`.
pub fn snapshot_of(disk: &Path, name: &Path) -> Option<PathBuf> {
    let mut beside = disk.to_owned().into_os_string();
    beside.push("@");
    beside.push(name);
    (name.components().count() == 1 && !name.is_file()).then(|| beside.into())
}

/// Whether `file` is called `IMAGE@NAME`, and `disk` is no snapshot itself.
pub fn is_snapshot_beside(file: &Path, disk: &Path) -> bool {
    let name = |path: &Path| path.file_name().unwrap_or_default().as_encoded_bytes().to_owned();
    let file_name = name(file);
    let disk_name = name(disk);
    let is_own = file_name.strip_prefix(&disk_name[..]).is_some_and(|rest| rest.starts_with(b"@"));
    is_own && file.parent() == disk.parent() && !disk_name.contains(&b'@')
}

/// The directory of a file.
pub fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

/// The paths that IMAGE may stand for in `IMAGE@NAME`, the longest first. Both parts can contain an `@` themselves.
pub fn possible_images(snapshot: &Path) -> impl Iterator<Item = PathBuf> {
    let name = snapshot.file_name().unwrap_or_default().as_bytes();
    (1..name.len()).rev().filter(|end| name[*end] == b'@').map(|end| snapshot.with_file_name(OsStr::from_bytes(&name[..end])))
}

/// `IMAGE`, if the file is named `IMAGE@NAME`. That does not prove it to be a snapshot.
pub fn image_of(path: &Path) -> Option<&Path> {
    let bytes = path.as_os_str().as_bytes();
    let end = bytes.iter().rposition(|byte| matches!(byte, b'@' | b'/')).filter(|end| bytes[*end] == b'@')?;
    Some(Path::new(OsStr::from_bytes(&bytes[..end])))
}

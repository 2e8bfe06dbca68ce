//! The names of snapshots: `IMAGE@NAME`, beside the image or in its [hidden directory](super::hidden).

use super::hidden;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The path of `IMAGE@NAME`. A snapshot that does not exist is expected beside its image.
pub fn snapshot_path(image: &Path, name: impl AsRef<OsStr>) -> PathBuf {
    let mut beside = image.to_owned().into_os_string();
    beside.extend([OsStr::new("@"), name.as_ref()]);
    locate(beside.as_ref())
}

/// The hidden snapshot that `IMAGE@NAME` stands for if there is no such file, and otherwise that path.
pub fn locate(path: &Path) -> PathBuf {
    let is_absent = |path: &Path| path.symlink_metadata().is_err_and(|error| hidden::is_absence(&error));
    let hidden = image_of(path).zip(path.file_name()).map(|(image, name)| hidden::directory_of(&image).join(name));
    hidden.filter(|hidden| is_absent(path) && !is_absent(hidden)).unwrap_or_else(|| path.to_owned())
}

/// [`snapshot_path`], if the second argument is only the NAME, as for `luna snapshot --name`.
pub fn snapshot_of(disk: &Path, name: &Path) -> Option<PathBuf> {
    (name.components().count() == 1 && !name.is_file()).then(|| snapshot_path(disk, name))
}

/// `NAME`, if `file` is `IMAGE@NAME` for this image.
pub fn name_of(file: &Path, image: &Path) -> Option<OsString> {
    let file = hidden::revealed(file);
    let name = file.file_name()?.as_bytes().strip_prefix(image.file_name()?.as_bytes())?.strip_prefix(b"@")?;
    (file.parent() == image.parent()).then(|| OsStr::from_bytes(name).to_owned())
}

/// The files `IMAGE@NAME` of an image, which need not exist. They need not be snapshots.
pub fn named_after(image: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = hidden::files_of(image)?;
    files.extend(hidden::names_in(dir_of(image))?.into_iter().map(|name| image.with_file_name(name)));
    files.retain(|file| name_of(file, image).is_some());
    Ok(files)
}

/// Whether `file` is called `IMAGE@NAME`, and `disk` is no snapshot itself.
pub fn is_snapshot_beside(file: &Path, disk: &Path) -> bool {
    name_of(file, disk).is_some() && !disk.file_name().unwrap_or_default().as_bytes().contains(&b'@')
}

/// The directory of a file.
pub fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

/// The paths that IMAGE may stand for in `IMAGE@NAME`, the longest first. Both parts can contain an `@` themselves.
pub fn possible_images(snapshot: &Path) -> impl Iterator<Item = PathBuf> {
    let beside = hidden::revealed(snapshot);
    let name = snapshot.file_name().unwrap_or_default().as_bytes();
    (1..name.len()).rev().filter(|end| name[*end] == b'@').map(move |end| beside.with_file_name(OsStr::from_bytes(&name[..end])))
}

/// `IMAGE`, if the file is named `IMAGE@NAME`. That does not prove it to be a snapshot.
pub fn image_of(path: &Path) -> Option<PathBuf> {
    let beside = hidden::revealed(path);
    let bytes = beside.as_os_str().as_bytes();
    let end = bytes.iter().rposition(|byte| matches!(byte, b'@' | b'/')).filter(|end| bytes[*end] == b'@')?;
    Some(OsStr::from_bytes(&bytes[..end]).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn a_snapshot_is_found_beside_its_image_and_in_the_hidden_directory() -> anyhow::Result<()> {
        let scratch = Scratch::create()?;
        let image = scratch.path().join("a@b.raw");
        std::fs::create_dir_all(hidden::directory_of(&image))?;
        let files = [hidden::directory_of(&image).join("a@b.raw@new"), scratch.path().join("a@b.raw@old")];
        for (file, name) in files.iter().zip(["new", "old"]) {
            std::fs::write(file, "")?;
            assert_eq!(&snapshot_path(&image, name), file);
            assert_eq!(name_of(file, &image), Some(name.into()));
            assert_eq!(image_of(file).as_ref(), Some(&image));
            assert_eq!(possible_images(file).next().as_ref(), Some(&image));
        }
        assert_eq!(named_after(&image)?, files);
        assert_eq!(hidden::images_in(scratch.path())?, [image.as_path()]);
        assert_eq!(snapshot_path(&image, "other"), scratch.path().join("a@b.raw@other"));
        Ok(())
    }
}

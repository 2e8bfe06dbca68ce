//! Creates the snapshots of several images in one transaction.
//!
//! Invariant: a snapshot gets its name only when it is complete, and is durable when the function returns.

use crate::escape::escaped;
pub use crate::local_time::TIME_FORMAT;
use crate::rights::{PRIVATE_DIRECTORY_MODE, Rights};
use crate::snapshots::hidden;
use crate::snapshots::new_file::{NewFile, NewKind, make_durable};
use crate::snapshots::source::{Source, snapshot_together};
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::{DirBuilder, File},
    io::ErrorKind,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// The daemon's limit on the number of images in one atomic snapshot.
pub const MAX_IMAGES: usize = 32;
/// `NAME_MAX` of Linux.
const MAX_NAME_BYTES: usize = 255;

/// Where new snapshots go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location<'a> {
    /// Into the directory of each image.
    Beside,
    /// Into the [`hidden`] directory of each image, which must exist.
    Hidden,
    /// All into this directory.
    In(&'a Path),
}

impl Location<'_> {
    /// The path of a new snapshot.
    pub fn path_of(self, image: &Path, name: &OsStr) -> Result<PathBuf> {
        let file_name = file_name(image, name)?;
        Ok(match self {
            Self::Beside => image.with_file_name(file_name),
            Self::Hidden => hidden::directory_of(image).join(file_name),
            Self::In(directory) => directory.join(file_name),
        })
    }
}

/// Creates `IMAGE@NAME` for each source, and returns the paths. `prepare` is called with each new file while that is still empty, and has a
/// temporary name.
pub fn snapshots(
    sources: Vec<Source<'_>>,
    name: &OsStr,
    location: Location<'_>,
    prepare: impl Fn(&File) -> std::io::Result<()>,
) -> Result<Vec<PathBuf>> {
    let images: Vec<PathBuf> = sources.iter().map(|source| source.path.to_owned()).collect();
    let mut files = Vec::new();
    for source in sources {
        let target = location.path_of(source.path, name)?;
        let file = NewFile::create(NewKind::Snapshot, &source, target)?;
        let context = || format!("cannot create the snapshot {}", escaped(file.target()));
        prepare(file.file()).with_context(context)?;
        files.push((file, source));
    }
    let devices = files.iter().map(|(file, _)| file.device()).collect::<Result<BTreeSet<u64>>>()?;
    ensure!(devices.len() <= 1, "cannot snapshot images on several mounts atomically; run the command for each mount");
    let pairs: Vec<_> = files.iter().map(|(file, source)| (source, file.file())).collect();
    snapshot_together(&pairs, |index, errno| {
        let (file, _) = &files[index];
        file.explain(errno, &images)
    })?;
    files.iter().try_for_each(|(file, source)| file.give_rights(source))?;
    files.iter_mut().try_for_each(|(file, _)| file.publish())?;
    // all are in the same journal
    files.last().map_or(Ok(()), |(file, _)| make_durable(file.target()))?;
    let names: Vec<PathBuf> = files.iter().map(|(file, _)| file.target().to_owned()).collect();
    NewFile::keep(files.into_iter().map(|(file, _)| file));
    Ok(names)
}

/// The paths that [`snapshots`] would create. Fails if one of them is taken or on another mount.
pub fn plan(sources: &[Source<'_>], name: &OsStr, location: Location<'_>) -> Result<Vec<PathBuf>> {
    let mut targets = Vec::new();
    for source in sources {
        let target = location.path_of(source.path, name)?;
        source.token()?;
        crate::images::lost_writes::require_none(source.path)?;
        sources[0].require_mount_of(source.path)?;
        NewFile::check(NewKind::Snapshot, source, &target)?;
        targets.push(target);
    }
    Ok(targets)
}

/// Whoever can read or delete a snapshot beside the image can do so in the new directory.
fn create_like_parent(directory: &Path) -> Result<()> {
    let parent = directory.parent().context("it has no parent")?;
    let is_new = match DirBuilder::new().mode(PRIVATE_DIRECTORY_MODE).create(directory) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        other => other.map(|()| true)?,
    };
    let opened = File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(directory)?;
    let owner = opened.metadata()?.uid();
    ensure!([rustix::process::geteuid().as_raw(), parent.metadata()?.uid()].contains(&owner), "it belongs to the user {owner}");
    if is_new {
        Rights::of_entry(parent)?.give_to(&opened)?;
    }
    Ok(())
}

/// Creates the hidden directory of an image, unless it exists.
pub fn create_hidden_directory(image: &Path) -> Result<()> {
    for directory in [image.with_file_name(hidden::DIRECTORY), hidden::directory_of(image)] {
        create_like_parent(&directory).with_context(|| format!("cannot use the directory {}", escaped(&directory)))?;
    }
    Ok(())
}

/// `IMAGE@NAME`, without a directory.
pub fn file_name(image: &Path, name: &OsStr) -> Result<OsString> {
    let image_name = image.file_name().with_context(|| format!("{} is not a file", escaped(image)))?;
    let file = [image_name, name].join(OsStr::new("@"));
    ensure!(
        file.len() <= MAX_NAME_BYTES,
        "cannot create the snapshot {}: its name has {} bytes, and the limit is {MAX_NAME_BYTES}; choose a shorter --name, or rename the image",
        escaped(&file),
        file.len()
    );
    Ok(file)
}

/// Date and time, as the name of a snapshot.
pub fn time_as_name(time: Timestamp) -> String {
    time.strftime(TIME_FORMAT).to_string()
}

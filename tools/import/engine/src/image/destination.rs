//! Where the images of an import go: into a directory, or to one given name.

use super::{super::target::on_luna, member::without_gz};
use crate::event::Report;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::names::dir_of;
use std::{
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

pub(super) struct Destination<'a> {
    /// The image that a source with a single disk becomes, with symbolic links in its directory resolved. Temporary files that belong to
    /// the source as a whole are named after it.
    pub(super) default_target: PathBuf,
    pub(super) is_dir: bool,
    /// Is told of each complete image.
    pub(super) report: Report<'a>,
}

impl<'a> Destination<'a> {
    /// `disk` is the argument on the command line, and `source_name` the file name of the source.
    pub(super) fn new(disk: &Path, source_name: &Path, report: Report<'a>) -> Result<Self> {
        let is_dir = disk.is_dir();
        let text = disk.as_os_str().as_bytes();
        if !is_dir && (text.ends_with(b"/") || text.ends_with(b"/.")) {
            let name = disk.components().as_path();
            ensure!(!name.exists(), "{} is not a directory", escaped(name));
            bail!("the directory {} does not exist; create it first", escaped(name));
        }
        let disk = if is_dir { disk.join(image_name(source_name)) } else { disk.into() };
        let dir = dir_of(&disk);
        let name = disk.file_name().with_context(|| format!("{} has no file name", escaped(&disk)))?;
        let default_target = on_luna(dir.canonicalize().with_context(|| format!("cannot write to {}", escaped(dir)))?.join(name))?;

        Ok(Self { default_target, is_dir, report })
    }

    /// The path of the image that would be called `name` in a directory.
    pub(super) fn target(&self, name: &Path) -> PathBuf {
        if self.is_dir { self.default_target.with_file_name(name) } else { self.default_target.clone() }
    }
}

/// The name of the raw image for a source file: `web.raw` for `disks/web.vmdk.gz`.
pub(super) fn image_name(source: &Path) -> PathBuf {
    let name = without_gz(Path::new(source.file_name().unwrap_or("disk".as_ref()))).with_extension("raw");
    // The stem of a name such as `...gz` is not a file name.
    if name.file_name().is_some() { name } else { "disk.raw".into() }
}

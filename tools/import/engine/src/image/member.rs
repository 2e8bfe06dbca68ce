//! A file that an import reads, wherever it is stored: in a directory, in an archive, or in a temporary file on the volume.

use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::temporary::Unfinished;
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom, Take},
    path::{Path, PathBuf},
    rc::Rc,
};

/// Where a member is stored. A temporary file is removed with its last member.
#[derive(Clone)]
pub(super) enum Location {
    /// A file of this host, which may reference the files next to it.
    Local,
    /// A range of a tar archive. Whoever has opened the archive keeps it in place.
    Archive,
    /// A file that was downloaded, joined or decompressed.
    Temporary { _file: Rc<Unfinished> },
}

#[derive(Clone)]
pub(super) struct Member {
    /// The path within its package, or else the file name.
    pub(super) name: PathBuf,
    /// The name to use in messages.
    pub(super) shown: String,
    /// The file that contains the member.
    pub(super) file: PathBuf,
    pub(super) offset: u64,
    pub(super) len: u64,
    pub(super) location: Location,
}

impl Member {
    /// The regular file at `path`.
    pub(super) fn local(name: &Path, path: &Path) -> Result<Self> {
        let shown = escaped(path);
        let file = path.canonicalize().with_context(|| format!("cannot read {shown}"))?;
        let len = file.metadata().with_context(|| format!("cannot read {shown}"))?.len();
        Ok(Self { name: name.into(), shown, file, offset: 0, len, location: Location::Local })
    }

    pub(super) fn temporary(name: &Path, shown: String, part: Unfinished) -> Result<Self> {
        let len = part.file.metadata()?.len();
        Ok(Self {
            name: name.into(),
            shown,
            file: part.path().into(),
            offset: 0,
            len,
            location: Location::Temporary { _file: Rc::new(part) },
        })
    }

    pub(super) fn open(&self) -> std::io::Result<Take<File>> {
        let mut file = File::open(&self.file)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.len))
    }

    /// Reads up to `len` bytes from the start.
    pub(super) fn head(&self, len: usize) -> Result<Vec<u8>> {
        let mut head = Vec::new();
        self.open().and_then(|file| file.take(len as u64).read_to_end(&mut head)).with_context(|| format!("cannot read {}", self.shown))?;
        Ok(head)
    }
}

pub(super) fn has_extension(name: &Path, wanted: &str) -> bool {
    name.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
}

/// `web.vmdk` for `web.vmdk.gz`. Any other name is returned unchanged.
pub(super) fn without_gz(name: &Path) -> PathBuf {
    if has_extension(name, "gz") { name.with_extension("") } else { name.into() }
}

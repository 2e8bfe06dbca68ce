//! Reads the whole volume with the production code: every name, every attribute, every byte.
//!
//! Invariant: any error is returned. `model` decides whether the content is correct.

use luna_format::Ino;
use luna_fs::metadata::xattr;
use luna_fs::{Fs, FsError, op};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A file, directory or symbolic link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectContent {
    pub(super) dir: bool,
    pub(super) links: u32,
    pub(super) bytes: Option<Vec<u8>>,
    pub(super) xattr: Option<Vec<u8>>,
}

/// Content of a volume: the inode of each path, and the objects by inode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VolumeContent {
    pub(super) names: BTreeMap<String, Ino>,
    pub(super) files: BTreeMap<Ino, ObjectContent>,
}

impl VolumeContent {
    /// One line for an error message.
    pub(super) fn summary(&self) -> String {
        let one = |(name, ino): (&String, &Ino)| {
            let f = self.files.get(ino);
            let what = f.map_or_default(|f| match &f.bytes {
                Some(b) => format!("{} bytes, {} links{}", b.len(), f.links, if f.xattr.is_some() { ", attribute" } else { "" }),
                None => format!("directory or link{}", if f.xattr.is_some() { ", attribute" } else { "" }),
            });
            format!("/{name} ({what})")
        };
        self.names.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

/// The file that fills the volume. It is not part of the workloads.
const FILL_FILE: &str = "full";

pub(super) fn read_volume(fs: &Arc<Fs>) -> Result<VolumeContent, FsError> {
    let mut seen = VolumeContent::default();
    walk(fs, fs.volume.sb().root_ino, String::new(), &mut seen)?;
    Ok(seen)
}

fn walk(fs: &Arc<Fs>, ino: Ino, path: String, seen: &mut VolumeContent) -> Result<(), FsError> {
    let a = fs.run(|tx| op::getattr(tx, ino))?;
    seen.names.insert(path.clone(), ino);
    if seen.files.contains_key(&ino) {
        return Ok(());
    }
    let xattr = match fs.run(|tx| xattr::get(tx, ino, b"user.x")) {
        Ok(v) => Some(v),
        Err(FsError::NoAttribute) => None,
        Err(e) => return Err(e),
    };
    let bytes = if a.mode & op::S_IFMT == op::S_IFREG { Some(read(fs, ino, a.size)?) } else { None };
    if a.mode & op::S_IFMT == op::S_IFLNK {
        fs.run(|tx| op::readlink(tx, ino))?;
    }
    let dir = op::is_dir(a.mode);
    seen.files.insert(ino, ObjectContent { dir, links: a.nlink, bytes, xattr });
    if dir {
        for e in fs.run(|tx| op::readdir(tx, ino, op::COOKIE_DOT_DOT, 1000))? {
            let name = String::from_utf8_lossy(&e.name).into_owned();
            let found = fs.run(|tx| op::lookup(tx, ino, &e.name))?;
            if found.ino != e.ino {
                return Err(FsError::Invalid("readdir and lookup differ"));
            }
            if !(path.is_empty() && name == FILL_FILE) {
                walk(fs, e.ino, if path.is_empty() { name } else { format!("{path}/{name}") }, seen)?;
            }
        }
    }
    Ok(())
}

fn read(fs: &Arc<Fs>, ino: Ino, size: u64) -> Result<Vec<u8>, FsError> {
    let file = fs.open_wait(ino, libc::O_RDONLY | libc::O_DIRECT)?;
    // Request more than the file has, to find bytes behind its end.
    let got = fs.pread(&file, 0, (size as u32 + 8192).min(1 << 20), |_| ());
    fs.close_file(file);
    let got = got?;
    if got.len() as u64 == size { Ok(got) } else { Err(FsError::Invalid("a read does not end at the end of the file")) }
}

//! Checks the backing chain that an incremental export is to build on, and names it the way QEMU will look for it.
//!
//! Invariant: a chain passes only if each file is the complete, unmodified export of the snapshot that the file above it expects. Only the
//! headers and the lengths are read, so the check cannot find damaged data.

use super::header::{self, Description, HEADER_BYTES, Identity, MAX_BACKING_NAME_BYTES};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::names::dir_of;
use std::{
    fs::OpenOptions,
    io::Read,
    os::unix::{ffi::OsStrExt, fs::OpenOptionsExt},
    path::{Component, Path, PathBuf},
};

/// A year of daily backups fits. `qemu-img convert` 10.0 restores a chain of 500 files, but crashes with one of 1000. The limit also ends the
/// check of a chain that is a loop.
const MAX_CHAIN_FILES: usize = 400;

fn describe(path: &Path) -> Result<Description> {
    let shown = escaped(path);
    let context = || format!("cannot read {shown}");
    ensure!(path.metadata().with_context(context)?.is_file(), "{shown} is not a regular file");
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).with_context(context)?;
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    (&file).take(HEADER_BYTES as u64).read_to_end(&mut bytes).with_context(context)?;
    let description = header::parse(&bytes).map_err(|defect| anyhow!("{shown} {defect}"))?;
    let length = file.metadata().with_context(context)?.len();
    let expected = description.file_bytes;
    ensure!(length == expected, "{shown} is truncated or damaged: it has {length} bytes instead of {expected}");
    Ok(description)
}

/// The snapshot that an export holds.
pub(super) fn snapshot_of(export: &Path) -> Result<Identity> {
    Ok(describe(export)?.snapshot)
}

/// QEMU joins the backing names of a chain without resolving `..`, so its path to the oldest file grows with each directory in them. This leaves
/// room within `PATH_MAX` for the path of the newest file.
const MAX_DIRECTORY_BYTES: usize = 2048;

/// Checks that `top` is the export of `base`, which is at `base_path`. Returns the number of files in its chain.
pub(super) fn verify(top: &Path, base: &Identity, base_path: &Path) -> Result<usize> {
    ensure!(describe(top)?.snapshot == *base, "{} is the export of another snapshot than {}", escaped(top), escaped(base_path));
    Ok(read_up_to(top, MAX_CHAIN_FILES - 1)?.files.len())
}

/// An export and its backing files.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The size of the image.
    pub size: u64,
    /// The newest first.
    pub files: Vec<ChainFile>,
}

/// One export in a chain.
#[derive(Clone, Debug)]
pub struct ChainFile {
    /// The path under which QEMU opens it.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
}

/// Follows the backing files of an export, and checks their headers and lengths.
pub fn read_chain(top: &Path) -> Result<Chain> {
    read_up_to(top, MAX_CHAIN_FILES)
}

fn read_up_to(top: &Path, max_files: usize) -> Result<Chain> {
    let mut description = describe(top)?;
    let mut chain = Chain { size: description.snapshot.size, files: Vec::new() };
    let mut path = top.canonicalize()?;
    let mut directory_bytes = 0;
    for _ in 0..max_files {
        chain.files.push(ChainFile { path: path.clone(), bytes: description.file_bytes });
        let Some(backing) = description.backing else { return Ok(chain) };
        directory_bytes += backing.name.as_os_str().len() - backing.name.file_name().map_or(0, |name| name.len());
        ensure!(
            directory_bytes <= MAX_DIRECTORY_BYTES,
            "the backing chain of {} leads through too many directories for QEMU",
            escaped(top)
        );
        let broken = format!("the backing chain is broken below {}", escaped(&path));
        // QEMU resolves the name in the directory through which it has reached the file, even if the file is a symbolic link.
        path = dir_of(&path).canonicalize()?.join(&backing.name);
        description = describe(&path).context(broken.clone())?;
        ensure!(description.snapshot == backing.snapshot, "{broken}: {} has been replaced by another export", escaped(&path));
    }
    bail!("the backing chain of {} has reached the limit of {MAX_CHAIN_FILES} files", escaped(top))
}

/// The name under which a file in `dir` refers to `backing`. Symbolic links are resolved, because one such as `latest` will change its target.
pub(super) fn backing_name(dir: &Path, backing: &Path) -> Result<PathBuf> {
    let resolve = |path: &Path| path.canonicalize().with_context(|| format!("cannot find {}", escaped(path)));
    let name = relative_name(&resolve(dir)?, &resolve(backing)?);
    ensure!(
        name.as_os_str().len() <= MAX_BACKING_NAME_BYTES,
        "the relative path to {} is longer than the {MAX_BACKING_NAME_BYTES} bytes that qcow2 allows; export into its directory",
        escaped(backing)
    );
    Ok(name)
}

/// Both paths are canonical.
fn relative_name(dir: &Path, file: &Path) -> PathBuf {
    let common = dir.components().zip(file.components()).take_while(|(one, other)| one == other).count();
    let up = dir.components().skip(common).map(|_| Component::ParentDir);
    let name: PathBuf = up.chain(file.components().skip(common)).collect();
    // QEMU takes what precedes a colon for a protocol, unless it contains a slash.
    if name.as_os_str().as_bytes().contains(&b':') { Path::new(".").join(name) } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::geometry::Geometry;
    use crate::header::{Backing, Layout};
    use luna_client::temporary::Scratch;

    #[test]
    fn a_chain_ends_at_the_limit_even_if_it_is_a_loop() -> Result<()> {
        let scratch = Scratch::create()?;
        let path = |number: usize| scratch.path().join(number.to_string());
        let snapshot = Identity { volume: 1, inode: 2, generation: 3, size: 0, mtime_ns: 4 };
        let layout = Layout {
            geometry: Geometry::plain(12),
            compression: None,
            l1_offset: 0,
            l1_entries: 0,
            refcount_table_offset: 0,
            refcount_table_clusters: 0,
            file_bytes: HEADER_BYTES as u64,
        };
        let write = |number: usize, below: Option<usize>| {
            let backing = below.map(|below| Backing { name: below.to_string().into(), snapshot });
            let mut bytes = header::encode(&layout, &snapshot, backing.as_ref());
            bytes.resize(HEADER_BYTES, 0);
            std::fs::write(path(number), bytes)
        };
        let check = |number: usize| verify(&path(number), &snapshot, Path::new("base")).map_err(|error| error.to_string());
        (1..=MAX_CHAIN_FILES).try_for_each(|number| write(number, (number > 1).then(|| number - 1)))?;
        assert_eq!(check(MAX_CHAIN_FILES - 1), Ok(MAX_CHAIN_FILES - 1));
        assert!(check(MAX_CHAIN_FILES).is_err_and(|error| error.contains("limit")));
        let mut detour = std::fs::read(path(2))?;
        let name = format!("{}1", "./".repeat(400)).into();
        let encoded = header::encode(&layout, &snapshot, Some(&Backing { name, snapshot }));
        detour[..encoded.len()].copy_from_slice(&encoded);
        std::fs::write(path(1), detour)?;
        assert!(check(1).is_err_and(|error| error.contains("directories")));
        write(1, Some(2))?;
        assert!(check(2).is_err_and(|error| error.contains("limit")));
        Ok(())
    }

    #[test]
    fn backing_names_are_relative_and_never_look_like_a_protocol() {
        for (dir, file, expected) in [
            ("/backup", "/backup/a.qcow2", "a.qcow2"),
            ("/backup/tuesday", "/backup/monday/a.qcow2", "../monday/a.qcow2"),
            ("/", "/backup/a.qcow2", "backup/a.qcow2"),
            ("/backup", "/backup/01:00.qcow2", "./01:00.qcow2"),
        ] {
            assert_eq!(relative_name(Path::new(dir), Path::new(file)).as_os_str(), expected);
        }
    }
}

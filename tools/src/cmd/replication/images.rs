//! Finds the images that `luna send` replicates. Directories are listed anew for each recovery point, so that new disks are included.

use super::catalog::Original;
use super::decision::NeedsDecision;
use super::store::split_at_existing;
use crate::cmd::versions::chunks::{Chunk, is_zero, open_direct};
use crate::cmd::versions::{attribute::is_snapshot, names::dir_of, source::Source};
use crate::escape::escaped;
use crate::mounts;
use anyhow::{Context, Result, bail, ensure};
use luna_replication::manifest::{Image, MAX_IMAGES, check_path};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags};
use std::path::{Path, PathBuf};

/// What the arguments name.
#[derive(Default)]
pub struct Selection {
    pub images: Vec<Selected>,
    /// The subdirectories, symbolic links and special files that are left out.
    skipped: Vec<PathBuf>,
    /// The files that are left out because of an `@` in their names.
    named_like_snapshots: Vec<PathBuf>,
}

pub struct Selected {
    file: PathBuf,
    /// Its entry in the manifest, still without the size.
    pub entry: Image,
}

impl Selection {
    pub fn paths(&self) -> Vec<PathBuf> {
        self.images.iter().map(|image| image.file.clone()).collect()
    }

    pub fn originals(&self) -> Vec<Original> {
        let original = |image: &Selected| Original { path: image.file.clone(), shown: image.file.clone(), name: image.entry.name.clone() };
        self.images.iter().map(original).collect()
    }

    /// What a VM may need, but would not find on the other site. This reads the images, so it is not for every round.
    pub fn warnings(&self) -> Vec<String> {
        let special = self.skipped.iter().map(|path| format!("{} is not a regular file, so it is not replicated", escaped(path)));
        let misnamed = self.named_like_snapshots.iter().filter(|path| is_snapshot(path).is_ok_and(|is_snapshot| !is_snapshot));
        let misnamed = misnamed.map(|path| format!("{} has an '@' in its name, so it is not replicated; rename it", escaped(path)));
        let overlays = self.images.iter().filter(|image| has_backing_file(&image.file));
        let overlays =
            overlays.map(|image| format!("{} has a backing file; make sure that the other site has that file too", escaped(&image.file)));
        special.chain(misnamed).chain(overlays).collect()
    }

    /// Fails if none of the images is in `paths`, those of the set's newest recovery point. One VM would otherwise displace another one's.
    pub fn require_overlap<'a>(&self, paths: impl Iterator<Item = &'a str>, replica_directory: &str) -> Result<()> {
        let paths: Vec<&str> = paths.collect();
        let Some(example) = paths.first().filter(|_| !self.images.iter().any(|image| paths.contains(&&*image.entry.path))) else {
            return Ok(());
        };
        bail!(NeedsDecision(format!(
            "{replica_directory} has recovery points of other images, such as {}; each VM needs a replica directory of its own. If the images were \
            moved or renamed, send once with --claim",
            example.chars().take(300).collect::<String>()
        )))
    }

    /// `replica_directory` need not exist yet.
    pub fn find(arguments: &[PathBuf], replica_directory: &Path) -> Result<Self> {
        let mut selection = Self::default();
        let mut files = Vec::new();
        for argument in arguments {
            let real = argument.canonicalize().with_context(|| format!("cannot read {}", escaped(argument)))?;
            // Fresh attributes of an image would take its lock from the VM's host.
            let kind = rustix::fs::statx(CWD, &real, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?.stx_mode;
            match FileType::from_raw_mode(kind.into()) {
                FileType::Directory => selection.list(&real, &mut files).with_context(|| format!("cannot list {}", escaped(argument)))?,
                FileType::RegularFile => files.push(real),
                _ => bail!("{} is not a disk image; for an attached image, specify its file instead of its device", escaped(argument)),
            }
        }
        files.sort();
        files.dedup();
        let count = files.len();
        ensure!(
            count > 0,
            "there is no image in {}; subdirectories are not searched, so send the directory of each VM separately",
            arguments.iter().map(escaped).collect::<Vec<_>>().join(" or ")
        );
        ensure!(count <= MAX_IMAGES, "cannot replicate {count} images as one set: the limit is {MAX_IMAGES}; run luna send for each VM");
        let (existing, missing) = split_at_existing(replica_directory)?;
        for file in files {
            let is_in_replica_directory = missing.as_os_str().is_empty() && dir_of(&file) == existing;
            ensure!(
                !is_in_replica_directory,
                "{} would be in the replica directory; --to and --dir must name another directory than that of the images",
                escaped(&file)
            );
            selection.add(file, &existing, replica_directory)?;
        }
        Ok(selection)
    }

    fn list(&mut self, directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
        for entry in directory.read_dir()? {
            let entry = entry?;
            let name = entry.file_name();
            let list = match name.as_encoded_bytes() {
                [b'.', ..] => continue,
                _ if !entry.file_type()?.is_file() => &mut self.skipped,
                bytes if bytes.contains(&b'@') => &mut self.named_like_snapshots,
                _ => &mut *files,
            };
            list.push(entry.path());
        }
        Ok(())
    }

    fn add(&mut self, file: PathBuf, existing: &Path, replica_directory: &Path) -> Result<()> {
        let context = || format!("cannot replicate {}", escaped(&file));
        let mount = mounts::above(&file)?.with_context(|| format!("{}: it is not on a Luna mount", context()))?;
        let source = Source::open(&file)?;
        ensure!(
            source.require_mount_of(existing).is_ok(),
            "the replica directory {} is not on the volume of {}; use --dir to choose one below {}",
            escaped(replica_directory),
            escaped(&file),
            escaped(&mount.dir)
        );
        let relative = mount.path_from_root(&file);
        let path = relative.to_str().with_context(|| format!("{}: its path is not UTF-8; rename it", context()))?;
        check_path(path).with_context(context)?;
        let name = path.rsplit('/').next().unwrap_or(path).to_owned();
        if let Some(other) = self.images.iter().find(|other| other.entry.name == name) {
            bail!("{}: {} has the same name; rename one, or send them as two sets", context(), escaped(&other.file));
        }
        let (_, _, mode) = source.rights()?;
        self.images.push(Selected { entry: Image { name, path: path.to_owned(), size: 0, mode }, file });
        Ok(())
    }
}

/// Whether this is a qcow2 overlay.
fn has_backing_file(image: &Path) -> bool {
    let header = open_direct(image).ok().and_then(|file| Chunk::read(&file, 0, 16).ok());
    matches!(header.as_ref().map(Chunk::bytes), Some([b'Q', b'F', b'I', 0xfb, _, _, _, _, name_offset @ ..]) if !is_zero(name_offset))
}

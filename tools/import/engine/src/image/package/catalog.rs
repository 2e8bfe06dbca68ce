//! Lists the disks of a package: those that its descriptor defines, and any other images that it contains or should contain.
//!
//! Invariant: a disk is listed even if its file is missing, so that an import of all disks fails instead of leaving it out.

use super::{
    super::{
        super::vmdk::descriptor_of_flat,
        destination::image_name,
        inspect::recognize,
        member::{has_extension, without_gz},
    },
    checksums::Checksums,
    store::{Store, percent_decoded, without_chunk_number},
};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_descriptors::ovf::{self, Envelope, UnknownCapacity};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
};

/// The extensions of disk images. oVirt uses none, so a file also counts if the descriptor references it or it has an image header.
const EXTENSIONS: [&str; 7] = ["vmdk", "vhd", "vhdx", "vdi", "qcow2", "img", "raw"];
/// The name of an image contains at most this much of the name of its package, and of the ID of its disk.
const MAX_NAME_PART_BYTES: usize = 120;

pub(super) struct Disk {
    /// What the descriptor says. For an image that it does not define, this is blank.
    pub(super) declared: ovf::Disk,
    /// The path of the file in the package, without the number of a chunk. `None` for an empty disk.
    pub(super) path: Option<PathBuf>,
    /// The name of the new image in a directory.
    pub(super) image_name: PathBuf,
    /// The file is imported only on request: it is an ISO image, or the flat extent of another disk.
    pub(super) is_optional: bool,
    /// The declared file is missing, and `path` is the only unlisted image. `layer` requires evidence that it is the same disk.
    pub(super) is_substitute: bool,
}

impl Disk {
    /// The name in messages and for `--only`.
    pub(super) fn name(&self) -> String {
        self.path.as_ref().map_or_else(|| escaped(&self.declared.id), escaped)
    }

    /// Whether `word`, an argument of `--only`, is the disk's path, its file name or its ID.
    pub(super) fn is_called(&self, word: &str) -> bool {
        let file_name = self.path.as_deref().and_then(Path::file_name);
        let word = escaped(word);
        word == self.name() || word == escaped(&self.declared.id) && !word.is_empty() || file_name.is_some_and(|name| word == escaped(name))
    }

    /// Whether the disk has neither a file nor a parent.
    pub(super) fn is_empty(&self) -> bool {
        self.path.is_none() && self.declared.parent.is_none()
    }

    fn of_file(path: PathBuf, file: ovf::File) -> Self {
        let capacity = Err(UnknownCapacity::Missing);
        let declared = ovf::Disk { id: String::new(), file: Some(file), capacity, parent: None, is_stream_optimized: false };
        Self { declared, image_name: image_name(&path), path: Some(path), is_optional: false, is_substitute: false }
    }
}

/// `disk`, which is one of `disks`, followed by its parents.
pub(super) fn chain<'a>(disks: &'a [Disk], disk: &'a Disk) -> Vec<&'a Disk> {
    std::iter::successors(Some(disk), |disk| disk.declared.parent.map(|index| &disks[index])).collect()
}

fn is_named_like_an_image(path: &Path) -> bool {
    EXTENSIONS.iter().any(|extension| has_extension(&without_gz(path), extension))
}

/// Lists the disks. Those of `envelope` come first and keep their indexes, which `parent` refers to.
pub(super) fn disks(package_name: &Path, envelope: Envelope, store: &Store, checksums: &Checksums) -> Result<Vec<Disk>> {
    let path_of = |href: &Path| store.resolve(href).unwrap_or_else(|| percent_decoded(href));
    let mut disks = Vec::new();
    let mut hrefs = BTreeMap::new();
    for (index, mut declared) in envelope.disks.into_iter().enumerate() {
        let path = declared.file.as_ref().map(|file| path_of(Path::new(&file.href)));
        // Names are matched loosely, so the file of one disk could stand in for the missing file of another.
        if let Some((path, file)) = path.as_ref().zip(declared.file.as_ref()) {
            let first = hrefs.entry(path.clone()).or_insert_with(|| file.href.clone());
            ensure!(*first == file.href, "it names both {first} and {}, but has only {}; copy it again", file.href, escaped(path));
        }
        if declared.id.is_empty() {
            declared.id = format!("disk{}", index + 1);
        }
        let image_name = path.as_deref().map_or_else(|| with_id(&without_gz(package_name), &declared.id), image_name);
        // VirtualBox lists ISO images as disks.
        let is_optional = path.as_deref().is_some_and(|path| has_extension(&without_gz(path), "iso"));
        disks.push(Disk { declared, path, image_name, is_optional, is_substitute: false });
    }
    let mut known: BTreeSet<PathBuf> = disks.iter().filter_map(|disk| disk.path.clone()).collect();
    for file in envelope.other_files {
        let path = path_of(Path::new(&file.href));
        if is_named_like_an_image(&path) && known.insert(path.clone()) {
            disks.push(Disk::of_file(path, file));
        }
    }
    // A folder can hold the files of other VMs, but everything in an archive belongs together.
    if store.is_archive() {
        let unlisted = unlisted_images(store, &known)?;
        known.extend(unlisted.iter().cloned());
        add_unlisted(&mut disks, unlisted, store)?;
        let listed = checksums.files().into_iter().map(|name| path_of(&without_chunk_number(Path::new(name))));
        let lost = listed.filter(|path| is_named_like_an_image(path) && known.insert(path.clone()));
        disks.extend(lost.take(ovf::MAX_DISKS).map(|path| Disk::of_file(path, ovf::File::default())));
    }
    let mut image_names = BTreeSet::new();
    for disk in &mut disks {
        let is_extent = disk.path.as_deref().and_then(descriptor_of_flat).is_some_and(|descriptor| known.contains(&descriptor));
        disk.is_optional |= is_extent && disk.declared.id.is_empty();
        if !disk.is_optional && !image_names.insert(disk.image_name.clone()) && !disk.declared.id.is_empty() {
            disk.image_name = with_id(&disk.image_name, &disk.declared.id);
        }
    }
    Ok(disks)
}

/// `web-logs.raw` for `web.ova` and the ID `logs`.
fn with_id(name: &Path, id: &str) -> PathBuf {
    let id = id.replace(|c: char| c == '/' || c.is_control(), "_");
    let shortened = |part: &[u8]| part[..part.len().min(MAX_NAME_PART_BYTES)].to_vec();
    let stem = shortened(name.file_stem().unwrap_or_default().as_bytes());
    OsString::from_vec([&stem[..], b"-", &shortened(id.as_bytes()), b".raw"].concat()).into()
}

/// The images in an archive that its descriptor does not mention.
fn unlisted_images(store: &Store, known: &BTreeSet<PathBuf>) -> Result<BTreeSet<PathBuf>> {
    let mut images = BTreeSet::new();
    for stored in store.paths() {
        let path = without_chunk_number(stored);
        let has_header =
            || store.get(stored).ok().flatten().is_some_and(|member| member.head(512).is_ok_and(|head| recognize(&head).is_some()));
        if !known.contains(&path) && (is_named_like_an_image(&path) || has_header()) {
            images.insert(path);
        }
    }
    ensure!(images.len() <= ovf::MAX_DISKS, "the archive exceeds the limit of {} disks", ovf::MAX_DISKS);
    Ok(images)
}

/// If exactly one image is missing and exactly one is unlisted, it may have been renamed, and takes the place of the missing one. Otherwise
/// the unlisted images are disks of their own.
fn add_unlisted(disks: &mut Vec<Disk>, mut unlisted: BTreeSet<PathBuf>, store: &Store) -> Result<()> {
    let is_missing = |disk: &&mut Disk| !disk.is_optional && disk.path.as_ref().is_some_and(|path| store.resolve(path).is_none());
    let mut missing: Vec<&mut Disk> = disks.iter_mut().filter(is_missing).collect();
    if let ([disk], 1) = (&mut missing[..], unlisted.len())
        && let Some(path) = unlisted.pop_first()
    {
        disk.is_substitute = true;
        disk.image_name = image_name(&path);
        disk.path = Some(path);
    }
    ensure!(
        unlisted.is_empty() || missing.iter().all(|disk| disk.declared.parent.is_none()),
        "the images in the archive are not named as in its OVF descriptor, and some contain only the changes to a parent; export the VM again"
    );
    disks.extend(unlisted.into_iter().map(|path| Disk::of_file(path, ovf::File::default())));
    Ok(())
}

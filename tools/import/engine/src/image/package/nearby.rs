//! Applies the descriptors and manifests of an export folder to one of its files that is named as the source.
//!
//! Invariant: a disk that a descriptor may define as the changes to a parent is not imported without that parent.

use super::{
    super::{
        super::options::ImageOptions,
        member::{Member, has_extension, without_gz},
    },
    archive::MAX_FILES,
    checksums::{Checksums, refuse_or_warn},
    descriptor::{read_envelope, repacked},
    open::Package,
    store::{Store, percent_decoded, spellings},
};
use crate::image::neighbors;
use anyhow::{Result, bail};
use luna_client::escape::escaped;
use luna_client::progress::warn;
use luna_client::snapshots::names::dir_of;
use luna_descriptors::{text, xml};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// At most this many descriptors of a directory are searched for a disk.
const MAX_DESCRIPTORS: usize = 256;
/// A descriptor is searched for in the directory of a disk, and in this many above it.
const MAX_LEVELS_UP: usize = 2;

fn descriptors_in(dir: &Path) -> Vec<PathBuf> {
    let is_descriptor = |path: &PathBuf| has_extension(path, "ovf") && !escaped(path.file_name().unwrap_or_default()).starts_with("._");
    let paths = dir.read_dir().into_iter().flatten().flatten().take(MAX_FILES).map(|entry| entry.path());
    let mut found: Vec<PathBuf> = paths.filter(is_descriptor).filter(|path| path.is_file()).take(MAX_DESCRIPTORS).collect();
    found.sort();
    found
}

/// The only OVF descriptor in the directory `dir`.
pub(in super::super) fn descriptor_in(dir: &Path) -> Result<PathBuf> {
    match &descriptors_in(dir)[..] {
        [only] => Ok(only.clone()),
        [] => {
            let found = neighbors::listed(&neighbors::sources_in(dir)).map_or_default(|files| format!(": {files}"));
            bail!("{} is a directory without an .ovf file; specify the disk image in it{found}", escaped(dir))
        }
        _ => bail!("{} is a directory with several .ovf files; specify one of them", escaped(dir)),
    }
}

/// The absolute paths of the file `typed`: first that in the directory as typed, then that of the target of a symbolic link.
pub(in super::super) fn locations(typed: &Path) -> Vec<PathBuf> {
    let dir = dir_of(typed);
    let as_typed = dir.canonicalize().map(|dir| dir.join(typed.file_name().unwrap_or_default()));
    let mut paths: Vec<PathBuf> = [as_typed, typed.canonicalize()].into_iter().flatten().collect();
    paths.dedup();
    paths
}

/// The export folder that has the local file `image` as one of its disks, with only that disk selected. `paths` are its [`locations`].
pub(in super::super) fn describing(image: &Member, paths: &[PathBuf], options: &ImageOptions) -> Result<Option<Package>> {
    if has_extension(&image.name, "ovf") || has_extension(&image.name, "ova") || options.format.as_deref() == Some("raw") {
        return Ok(None);
    }
    let mut unreadable = Vec::new();
    for path in paths {
        for dir in path.ancestors().skip(1).take(MAX_LEVELS_UP + 1) {
            let descriptors = descriptors_in(dir);
            if descriptors.is_empty() {
                continue;
            }
            let store = Store::folder(dir, &[&options.allow[..], std::slice::from_ref(&image.file)].concat())?;
            let is_image = |found: &PathBuf| dir.join(found).canonicalize().is_ok_and(|file| file == image.file);
            for file in descriptors {
                let descriptor = Member::local(Path::new(file.file_name().unwrap_or_default()), &file)?;
                let Ok(envelope) = read_envelope(&descriptor) else {
                    unreadable.push((descriptor, path.strip_prefix(dir)?));
                    continue;
                };
                let hrefs = envelope.disks.iter().filter_map(|disk| disk.file.as_ref()).map(|file| &file.href);
                let names = hrefs.flat_map(|href| [href.clone(), repacked(href)]);
                if let Some(found) = names.filter_map(|name| store.resolve(Path::new(&name))).find(is_image) {
                    return Package::of_disk(&descriptor, store, &found, options).map(Some);
                }
            }
        }
    }
    for (descriptor, path) in unreadable {
        let problem = format!("{} cannot be read, so {} is not checked against it", descriptor.shown, image.shown);
        if mentions(&descriptor, path) {
            let advice = "it names that disk, which may contain only the changes to a parent. Copy the descriptor again, or use --no-verify \
                          if you know that the disk is complete";
            refuse_or_warn(!options.no_verify, &problem, advice)?;
        } else if path.components().count() == 1 {
            warn(problem);
        }
    }
    Ok(None)
}

/// Whether the damaged `descriptor` contains the relative path `path` as the end of an attribute.
fn mentions(descriptor: &Member, path: &Path) -> bool {
    let bytes = descriptor.head(xml::MAX_BYTES as usize).unwrap_or_default();
    let text = percent_decoded(Path::new(&text::decode(&bytes).text)).to_string_lossy().to_lowercase();
    let text = text.replace("&amp;", "&").replace('\\', "/");
    let dir = path.parent().unwrap_or(path).to_string_lossy().to_lowercase();
    spellings(&without_gz(path)).iter().any(|name| {
        let wanted = Path::new(&dir).join(name).to_string_lossy().into_owned();
        text.match_indices(&wanted).any(|(start, _)| {
            let rest = text[start + wanted.len()..].trim_start_matches(".gz");
            text[..start].ends_with(['"', '\'', '/']) && (rest.is_empty() || rest.starts_with(['"', '\'']))
        })
    })
}

/// Verifies local files that no descriptor defines as a disk, such as extents and parents, against the manifests in their directories.
pub(in super::super) fn verify_files<'a>(files: impl IntoIterator<Item = &'a PathBuf>, options: &ImageOptions) -> Result<()> {
    let mut names_by_dir = BTreeMap::<&Path, Vec<PathBuf>>::new();
    for (dir, name) in BTreeSet::from_iter(files).into_iter().filter_map(|file| file.parent().zip(file.file_name())) {
        names_by_dir.entry(dir).or_default().push(name.into());
    }
    for (dir, names) in names_by_dir {
        // A file can be readable in a directory that cannot be listed.
        let Ok(store) = Store::folder(dir, &[]) else { continue };
        let mut checksums = Checksums::default();
        checksums.add_listing(&store, &names);
        for name in names.iter().filter(|name| !checksums.of(name).is_empty()) {
            checksums.verify(name, &[Member::local(name, &dir.join(name))?], !options.no_verify)?;
        }
    }
    Ok(())
}

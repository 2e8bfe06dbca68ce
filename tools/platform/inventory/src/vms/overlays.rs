//! Finds what depends on a file. Whatever deletes snapshots by itself, or replaces the content of an image, asks here first.
//!
//! An overlay can be anywhere on the volume, even where no policy and no definition knows it, so the whole volume is searched.
//!
//! Invariant: a header only ever keeps a file. It therefore counts even if the format of its image is unknown.

use super::catalog::Catalog;
use super::resolver::{Place, Resolver};
use crate::jobs::{JobStore, STORE_DIRECTORY};
use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::file_locks::has_lock;
use luna_client::images::{Entry, Format, Policy, has_image_extension, is_medium, lost_writes, references_as};
use luna_client::local_time::now_ms;
use luna_client::snapshots::names::{dir_of, image_of};
use luna_client::{concurrent, mounts, progress};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The jobs of a large volume share the result of a search through this file. Otherwise the job of each VM would read all headers.
const SHARED_SEARCH_FILE: &str = "backing-files.json";
const MAX_SHARED_AGE_MS: u64 = 120_000;

/// A volume counts as large from this cost of a search on, which is given in names.
const MIN_SHARED_COST: usize = 4000;
const COST_OF_HEADER: usize = 20;

/// Why a snapshot must stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// An overlay builds on it.
    BackingFile,
    /// A process on some host holds a lock on it, as QEMU does on each file that it uses.
    Locked,
    /// An overlay on it cannot be ruled out, because a file or a directory cannot be read. The sentence says which.
    PossibleBackingFile(String),
}

impl std::fmt::Display for Need {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::BackingFile => f.write_str("an overlay builds on it"),
            Self::Locked => f.write_str("a process has locked it"),
            Self::PossibleBackingFile(obstacle) => write!(f, "an overlay may build on it: {obstacle}"),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Search {
    time_ms: i64,
    /// The inode numbers of the files that headers and definitions refer to.
    referenced: BTreeSet<u64>,
    /// By the inode number of a backing file: the images on it that are no snapshots, and whose names state their format.
    overlays: BTreeMap<u64, BTreeSet<PathBuf>>,
    /// By the inode number of a file: all files whose headers refer to it. It is not shared.
    #[serde(skip)]
    referrers: BTreeMap<u64, BTreeSet<PathBuf>>,
    /// Why an overlay may have been missed, by the path below the mount point. The path is empty for a directory that cannot be read.
    obstacles: BTreeMap<PathBuf, String>,
}

/// One look at the overlays. Most runs delete nothing, so a volume is searched only at the first question about it.
#[derive(Default)]
pub struct Dependents {
    searches: RefCell<BTreeMap<PathBuf, Rc<Search>>>,
    is_thorough: bool,
}

impl Dependents {
    /// For a deletion by an administrator, who may have created an overlay a moment ago. It reads the headers of snapshots too.
    pub fn thorough() -> Self {
        Self { is_thorough: true, ..Self::default() }
    }

    /// The files whose headers refer to `image`, including snapshots and hidden files. Only [`Self::thorough`] knows them.
    pub fn referrers_of(&self, image: &Path) -> Result<Vec<PathBuf>> {
        debug_assert!(self.is_thorough);
        let (_, search) = self.search_around(image)?;
        Ok(search.referrers.get(&image.metadata()?.ino()).into_iter().flatten().cloned().collect())
    }

    /// `None` if the snapshot may be deleted, or is gone. Only the overlays that the caller can read are known.
    pub fn need_for(&self, snapshot: &Path) -> Result<Option<Need>> {
        let context = || format!("cannot tell whether {} is in use", escaped(snapshot));
        let metadata = match snapshot.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => other.with_context(context)?,
        };
        if !metadata.is_file() {
            return Ok(None);
        }
        let (_, search) = self.search_around(snapshot).with_context(context)?;
        Ok(if search.referenced.contains(&metadata.ino()) {
            Some(Need::BackingFile)
        } else if !lost_writes::is_marked(snapshot) && is_locked(snapshot).with_context(context)? {
            Some(Need::Locked)
        } else {
            search.obstacles.values().next().cloned().map(Need::PossibleBackingFile)
        })
    }

    /// The overlays on `image` that the caller can read, anywhere on its volume. None if it is not a file on a volume.
    pub fn overlays_on(&self, image: &Path) -> Vec<PathBuf> {
        let Some(metadata) = image.metadata().ok().filter(Metadata::is_file) else { return Vec::new() };
        let Ok((root, search)) = self.search_around(image) else { return Vec::new() };
        let overlays = search.overlays.get(&metadata.ino()).into_iter().flatten().map(|overlay| root.join(overlay));
        // A shared search may be outdated.
        overlays.filter(|overlay| overlay.exists()).collect()
    }

    /// Fails if [`Self::overlays_on`] may have missed an overlay on `image`. An unreadable file does not count if `is_replaced` accepts it.
    pub fn require_complete_search(&self, image: &Path, is_replaced: impl Fn(&Path) -> bool) -> Result<()> {
        let (root, search) = self.search_around(image)?;
        match search.obstacles.iter().find(|(file, _)| !is_replaced(&root.join(file))) {
            Some((_, obstacle)) => bail!("{obstacle}"),
            None => Ok(()),
        }
    }

    /// The mount point of the volume that holds `file`, and the search of that volume.
    fn search_around(&self, file: &Path) -> Result<(PathBuf, Rc<Search>)> {
        let mount = mounts::above(&file.canonicalize()?)?.context("it is not on a Luna volume")?;
        let root = mounts::whole(&mount.device)?.unwrap_or(mount).dir;
        let search = match self.searches.borrow_mut().entry(root.clone()) {
            Occupied(known) => Rc::clone(known.get()),
            Vacant(unknown) => {
                let shared = if self.is_thorough { None } else { shared_search(&root) };
                Rc::clone(unknown.insert(shared.map_or_else(|| new_search(&root, self.is_thorough), Ok)?.into()))
            }
        };
        Ok((root, search))
    }
}

fn is_locked(path: &Path) -> io::Result<bool> {
    match File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        opened => has_lock(&opened?),
    }
}

fn is_hidden_from_caller(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref().map(io::Error::kind), Some(ErrorKind::PermissionDenied | ErrorKind::NotFound))
}

/// The format in which to read the header of a file. Nothing writes to a snapshot, so its image speaks for it, unless `includes_snapshots`.
fn overlay_format(catalog: &Catalog, file: &Entry, includes_snapshots: bool) -> Option<Format> {
    let image = image_of(&file.path).filter(|_| !has_image_extension(&file.path));
    let is_snapshot = image.is_some();
    let format_of = |path: &Path| catalog.format_of(path).or_else(|| Format::of_name(path));
    let stated = format_of(&file.path).or_else(|| format_of(&image.filter(|_| includes_snapshots)?));
    match stated {
        Some(Format::Raw) => None,
        None if is_snapshot || is_medium(&file.path) => None,
        _ => Some(stated.unwrap_or(Format::Qcow2)),
    }
}

/// The inode number of the file that a header names. An absolute name may begin with the mount point of another host.
fn locate(root: &Path, resolver: &Resolver, overlay: &Path, name: &Path) -> Option<u64> {
    let resolved = resolver.resolve(&dir_of(overlay).join(name));
    let inode = |path: PathBuf| Some(path.symlink_metadata().ok().filter(|found| found.is_file())?.ino());
    if resolved.place == Place::Volume {
        return inode(resolved.path);
    }
    let names: Vec<_> = resolved.path.iter().skip(1).collect();
    let mut ends = (0..names.len()).map(|start| resolver.resolve(&root.join(PathBuf::from_iter(&names[start..]))));
    ends.find_map(|end| if end.place == Place::Volume { inode(end.path) } else { None })
}

fn shared_search(root: &Path) -> Option<Search> {
    let shared: Option<Search> = JobStore { root: root.to_owned() }.read(SHARED_SEARCH_FILE).ok()?;
    shared.filter(|search| search.time_ms.abs_diff(now_ms()) < MAX_SHARED_AGE_MS)
}

fn new_search(root: &Path, includes_snapshots: bool) -> Result<Search> {
    let store = JobStore { root: root.to_owned() };
    let catalog = Catalog::read(&store).unwrap_or_else(|_| Catalog::empty(root));
    let resolver = Resolver::new(root)?;
    let mut search = Search { time_ms: now_ms(), ..Search::default() };
    let mut overlays = Vec::new();
    let mut cost = 0;
    for file in Policy::AllFiles.walk(root) {
        progress::note_step();
        cost += 1;
        match file {
            Ok(file) if file.path.starts_with(root.join(STORE_DIRECTORY)) => {}
            Ok(file) => overlays.extend(overlay_format(&catalog, &file, includes_snapshots).map(|format| (file.path, format))),
            Err(error) if is_hidden_from_caller(&error) => {}
            Err(error) => _ = search.obstacles.insert(PathBuf::new(), one_line(&error)),
        }
    }
    let headers = concurrent::map(&overlays, |(path, format)| references_as(path, *format).inspect(|_| progress::note_step()));
    for ((overlay, _), header) in overlays.iter().zip(headers) {
        let below_root = overlay.strip_prefix(root)?.to_owned();
        match header {
            Ok(references) => {
                let is_image = Format::of_name(overlay).is_some() && image_of(overlay).is_none();
                for reference in references {
                    let Some(inode) = locate(root, &resolver, overlay, &reference.name) else { continue };
                    search.referenced.insert(inode);
                    search.referrers.entry(inode).or_default().insert(overlay.clone());
                    if is_image && !reference.is_written {
                        search.overlays.entry(inode).or_default().insert(below_root.clone());
                    }
                }
            }
            // The layers of a described disk are known without its header.
            Err(_) if lost_writes::is_marked(overlay) => {
                if catalog.format_of(overlay).is_none() && Format::of_name(overlay).is_some() {
                    search.obstacles.insert(below_root, lost_writes::describe(overlay));
                }
            }
            // QEMU would reject a header that is invalid, too.
            Err(error) if is_hidden_from_caller(&error) || !error.is::<io::Error>() || Format::of_name(overlay).is_none() => {}
            Err(error) => _ = search.obstacles.insert(below_root, one_line(&error)),
        }
    }
    let layers = catalog.descriptions().values().flat_map(|guest| guest.layers()).filter(|layer| image_of(&layer.path).is_some());
    search.referenced.extend(layers.filter_map(|layer| locate(root, &resolver, root, &root.join(&layer.path))));
    if cost + overlays.len() * COST_OF_HEADER >= MIN_SHARED_COST
        && !includes_snapshots
        && rustix::process::geteuid().is_root()
        && store.path("").is_dir()
    {
        // The next job then searches for itself.
        let _ = store.write(SHARED_SEARCH_FILE, &search);
    }
    Ok(search)
}

/// The qcow2 and VMDK images in the directory of `image` that have it as their backing file.
pub fn overlays_beside(image: &Path) -> Result<Vec<PathBuf>> {
    let directory = dir_of(image);
    let builds_on_image = |file: &PathBuf| {
        let references = Format::of_name(file).and_then(|format| references_as(file, format).ok()).unwrap_or_default();
        let mut backing_files = references.iter().filter(|reference| !reference.is_written);
        backing_files.any(|backing| crate::vm_files::resolve_reference(file, &backing.name) == image)
    };
    let files = Policy::Schedule.list(directory).with_context(|| format!("cannot read {}", escaped(directory)))?.files;
    Ok(files.into_iter().map(|file| file.path).filter(builds_on_image).collect())
}

//! Follows a path and its symbolic links, but looks nothing up on a file system that could hang.

use anyhow::Result;
use luna_client::mounts::{self, Mount};
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// `MAXSYMLINKS` of Linux.
const MAX_LINKS: usize = 40;
const LOCAL_TYPES: [&str; 9] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay"];
/// A host does not work without these. Any other local file system may be on a LUN whose paths are down.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/etc", "/run", "/usr", "/var", "/var/lib"];

/// The file system of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The volume of the resolver.
    Volume,
    /// One of this host that is safe to access.
    Host,
    /// Any other one. It was not accessed.
    Foreign,
}

/// Where a path leads. The file need not exist.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// Without symbolic links, as far as they could be read.
    pub path: PathBuf,
    /// Where that is.
    pub place: Place,
    /// An equivalent path on the volume, which still has the symbolic links that lie on the volume.
    pub entry: Option<PathBuf>,
    /// Those links, each with its content.
    pub links: BTreeMap<PathBuf, PathBuf>,
}

/// The mount table, as one volume sees it.
#[derive(Debug)]
pub struct Resolver {
    root: PathBuf,
    places: HashMap<PathBuf, Place>,
    /// The other mount points of the volume, each with the directory below `root` that it shows.
    aliases: HashMap<PathBuf, PathBuf>,
}

fn is_local(mount: &Mount) -> bool {
    LOCAL_TYPES.contains(&mount.kind.as_str())
}

fn reversed_names(path: &Path) -> impl Iterator<Item = OsString> {
    path.iter().rev().filter(|name| *name != ".").map(OsString::from)
}

impl Resolver {
    /// Outside the volume on `root`, it reads only the file systems above that, and those of the operating system.
    pub fn new(root: &Path) -> Result<Self> {
        Self::with(root, |mount| is_local(mount) && SYSTEM_DIRECTORIES.iter().any(|system| mount.dir == Path::new(system)), |_| false)
    }

    /// For the paths in definitions: it reads all local file systems. `is_alias` recognizes a second daemon of the same volume.
    pub fn for_definitions(root: &Path, is_alias: impl Fn(&Mount) -> bool) -> Result<Self> {
        Self::with(root, is_local, is_alias)
    }

    fn with(root: &Path, is_safe: impl Fn(&Mount) -> bool, is_alias: impl Fn(&Mount) -> bool) -> Result<Self> {
        let table = mounts::table()?;
        let own = table.iter().rfind(|mount| mount.dir == root);
        let mut resolver = Self { root: root.to_owned(), places: HashMap::new(), aliases: HashMap::new() };
        for mount in table.iter().filter(|mount| mount.dir != root) {
            let place = if root.starts_with(&mount.dir) || is_safe(mount) { Place::Host } else { Place::Foreign };
            resolver.places.insert(mount.dir.clone(), place);
            resolver.aliases.remove(&mount.dir);
            if let Some(own) = own.filter(|own| !root.starts_with(&mount.dir) && (own.device == mount.device || is_alias(mount)))
                && let Ok(below) = mount.root.strip_prefix(&own.root)
            {
                resolver.aliases.insert(mount.dir.clone(), root.join(below).components().collect());
            }
        }
        resolver.places.insert(root.to_owned(), Place::Volume);
        Ok(resolver)
    }

    fn place_of(&self, path: &Path) -> Place {
        path.ancestors().find_map(|above| self.places.get(above).copied()).unwrap_or(Place::Host)
    }

    /// Resolves an absolute path. One that loops counts as foreign.
    pub fn resolve(&self, path: &Path) -> Resolved {
        let mut resolved = Resolved { path: "/".into(), place: Place::Foreign, entry: None, links: BTreeMap::new() };
        let mut pending: Vec<OsString> = reversed_names(path).collect();
        let mut link_count = 0;
        while let Some(name) = pending.pop() {
            if name == ".." {
                resolved.path.pop();
                continue;
            }
            resolved.path.push(name);
            if let Some(shown) = self.aliases.get(&resolved.path) {
                resolved.path.clone_from(shown);
            }
            if self.root.starts_with(&resolved.path) {
                continue;
            }
            let place = self.place_of(&resolved.path);
            let Some(Ok(content)) = (place != Place::Foreign).then(|| resolved.path.read_link()) else { continue };
            if place == Place::Volume {
                resolved.entry.get_or_insert_with(|| pending.iter().rev().fold(resolved.path.clone(), |path, name| path.join(name)));
                resolved.links.insert(resolved.path.clone(), content.clone());
            }
            link_count += 1;
            if link_count > MAX_LINKS {
                return resolved;
            }
            resolved.path.pop();
            pending.extend(reversed_names(&content));
        }
        resolved.place = self.place_of(&resolved.path);
        resolved.entry.take_if(|entry| entry.iter().any(|name| name == ".."));
        if resolved.place == Place::Volume {
            resolved.entry.get_or_insert_with(|| resolved.path.clone());
        }
        resolved
    }
}

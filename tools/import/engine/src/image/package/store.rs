//! Finds the files of a package by the names that its descriptor uses, in an archive, in a folder or on a web server.
//!
//! Invariant: a name never leads out of the package, unless `--allow` permits that file.

use super::{
    super::{
        content::is_chunk_number,
        download,
        file_names::possible_names,
        member::{Member, has_extension},
    },
    archive::{self, MAX_FILES, normalized},
};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use percent_encoding::percent_decode;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Component, Path, PathBuf},
};

enum Place {
    Archive(BTreeMap<PathBuf, archive::Entry>),
    Folder {
        dir: PathBuf,
        allowed: Vec<PathBuf>,
    },
    Server {
        /// The URL of the descriptor.
        url: String,
        /// Files are downloaded next to this image.
        target: PathBuf,
    },
}

pub(super) struct Store {
    place: Place,
    /// The paths of the files. A server has no listing, and that of a folder omits its subdirectories.
    paths: BTreeSet<PathBuf>,
    /// The paths by each text that their file name can stand for.
    by_file_name: BTreeMap<String, Vec<PathBuf>>,
    /// Why an archive may have lost files.
    pub(super) flaw: Option<&'static str>,
}

/// The lowercase texts that the last component of `path` can stand for. Archive tools change the case and the encoding of names.
pub(super) fn spellings(path: &Path) -> BTreeSet<String> {
    possible_names(path.file_name().unwrap_or_default().as_bytes())
}

pub(super) fn percent_decoded(name: &Path) -> PathBuf {
    OsString::from_vec(percent_decode(name.as_os_str().as_bytes()).collect()).into()
}

/// The name of a chunk: `web.vmdk.000000001`.
pub(super) fn chunk_name(name: &Path, number: usize) -> PathBuf {
    let mut name = name.as_os_str().to_owned();
    name.push(format!(".{number:09}"));
    name.into()
}

/// The name of the whole file, if `path` is a chunk. Any other path is returned unchanged.
pub(super) fn without_chunk_number(path: &Path) -> PathBuf {
    if path.extension().is_some_and(|extension| is_chunk_number(extension.as_bytes())) { path.with_extension("") } else { path.into() }
}

impl Store {
    fn new(place: Place, paths: BTreeSet<PathBuf>) -> Self {
        let mut by_file_name = BTreeMap::<String, Vec<PathBuf>>::new();
        for path in &paths {
            spellings(path).into_iter().for_each(|text| by_file_name.entry(text).or_default().push(path.clone()));
        }
        Self { place, paths, by_file_name, flaw: None }
    }

    /// If a path occurs twice, the later file counts, as it does when tar unpacks the archive.
    pub(super) fn archive(archive: &Member) -> Result<Self> {
        let listing = archive::list(archive).with_context(|| format!("cannot read {}", archive.shown))?;
        let entries: BTreeMap<_, _> = listing.entries.into_iter().map(|entry| (entry.member.name.clone(), entry)).collect();
        let paths = entries.keys().cloned().collect();
        Ok(Self { flaw: listing.flaw, ..Self::new(Place::Archive(entries), paths) })
    }

    pub(super) fn folder(dir: &Path, allowed: &[PathBuf]) -> Result<Self> {
        let entries = dir.read_dir().with_context(|| format!("cannot list {}", escaped(dir)))?;
        let paths = entries.flatten().take(MAX_FILES).map(|entry| entry.file_name().into()).collect();
        Ok(Self::new(Place::Folder { dir: dir.into(), allowed: allowed.into() }, paths))
    }

    pub(super) fn server(url: &str, target: &Path) -> Self {
        Self::new(Place::Server { url: url.into(), target: target.into() }, BTreeSet::new())
    }

    pub(super) fn is_archive(&self) -> bool {
        matches!(self.place, Place::Archive(_))
    }

    /// The path within a folder of the file whose canonical path is `file`.
    pub(super) fn path_of<'a>(&self, file: &'a Path) -> Option<&'a Path> {
        let Place::Folder { dir, .. } = &self.place else { return None };
        file.strip_prefix(dir).ok()
    }

    /// The listed files that have this extension, without the attribute files that macOS adds.
    pub(super) fn with_extension(&self, extension: &str) -> Vec<PathBuf> {
        let is_wanted = |path: &&Path| has_extension(path, extension) && !path.as_os_str().as_bytes().starts_with(b"._");
        self.paths().filter(is_wanted).map(Path::to_owned).collect()
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.paths.iter().map(PathBuf::as_path)
    }

    /// The path of the existing file that `name` refers to. `name` may or may not be percent-encoded.
    fn existing(&self, name: &Path) -> Option<PathBuf> {
        let decoded = percent_decoded(name);
        let exact = [name, &decoded].into_iter().find_map(|name| match &self.place {
            Place::Folder { dir, .. } => dir.join(name).exists().then(|| name.to_owned()),
            _ => self.paths.get(&normalized(name)).cloned(),
        });
        exact.or_else(|| {
            // The descriptor may have a path from the system that exported the VM, or the archive may have a top-level directory.
            let file_name = |name: &Path| Some(name.to_str()?.rsplit(['/', '\\']).next()?.to_lowercase());
            let candidates = [name, &decoded].into_iter().find_map(|name| self.by_file_name.get(&file_name(name)?))?;
            let mut matching = candidates.iter().filter(|path| candidates.len() == 1 || path.ends_with(normalized(&decoded)));
            matching.next().filter(|_| matching.next().is_none()).cloned()
        })
    }

    /// The path of the file that `href` refers to, which may be stored in chunks. `None` if the listing does not have it.
    pub(super) fn resolve(&self, href: &Path) -> Option<PathBuf> {
        self.existing(href).or_else(|| self.existing(&chunk_name(href, 0)).map(|first| without_chunk_number(&first)))
    }

    /// Opens the file with exactly this path. Returns `None` if there is none.
    pub(super) fn get(&self, path: &Path) -> Result<Option<Member>> {
        match &self.place {
            Place::Archive(entries) => {
                let Some(entry) = entries.get(path) else { return Ok(None) };
                ensure!(
                    entry.is_plain,
                    "{} is stored as a link or a sparse file; unpack the archive with tar, and import its .ovf file, or its images if it has none",
                    entry.member.shown
                );
                Ok(Some(entry.member.clone()))
            }
            Place::Folder { dir, .. } if !dir.join(path).exists() => Ok(None),
            Place::Folder { dir, allowed } => {
                let member = Member::local(path, &dir.join(path))?;
                let is_allowed =
                    allowed.iter().filter_map(|allowed| allowed.canonicalize().ok()).any(|allowed| member.file.starts_with(allowed));
                ensure!(
                    member.file.starts_with(dir) || is_allowed,
                    "{} is outside the directory of its OVF descriptor. If it belongs to the VM, pass it or its directory to --allow",
                    escaped(&member.file)
                );
                ensure!(member.file.is_file(), "{} is not a regular file", member.shown);
                Ok(Some(member))
            }
            Place::Server { url, target } => {
                // The request would carry the credentials of the descriptor's URL.
                if path.components().any(|part| !matches!(part, Component::Normal(_) | Component::CurDir)) || escaped(path).contains("://")
                {
                    bail!("{} is outside the directory of its OVF descriptor; download all files into one directory", escaped(path));
                }
                let url = download::sibling(url, path);
                let part = download::get_if_present(&url, target)?;
                part.map(|part| Member::temporary(path, escaped(download::public(&url)), part)).transpose()
            }
        }
    }
}

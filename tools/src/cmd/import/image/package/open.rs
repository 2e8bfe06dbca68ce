//! Opens an OVF package: reads its descriptor and its manifest, and fetches the verified files of its disks.

use super::{
    super::{
        super::{args::ImportArgs, report::warn},
        download,
        member::{Member, has_extension},
    },
    archive::MAX_FILES,
    catalog::{self, Disk},
    checksums::Checksums,
    store::{Store, chunk_name, percent_decoded, without_chunk_number},
};
use crate::escape::escaped;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_descriptors::{
    ovf::{self, Envelope},
    xml,
};
use std::path::{Path, PathBuf};

/// At most this many descriptors of a directory are searched for a disk.
const MAX_DESCRIPTORS: usize = 256;

/// An OVA, or an OVF descriptor with the files around it.
pub(in super::super) struct Package {
    /// The absolute path or the public URL, for messages and as the recorded source.
    pub(super) shown: String,
    pub(super) disks: Vec<Disk>,
    /// The arguments of `--only`, or the disk whose file was given as the source.
    pub(super) selection: Vec<String>,
    pub(super) store: Store,
    pub(super) checksums: Checksums,
    /// `--no-verify` was not given.
    pub(super) verifies: bool,
}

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
        [] => bail!("{} is a directory without an .ovf file; specify the disk image in it", escaped(dir)),
        _ => bail!("{} is a directory with several .ovf files; specify one of them", escaped(dir)),
    }
}

fn read_envelope(descriptor: &Member) -> Result<Envelope> {
    ovf::parse(&descriptor.head(xml::MAX_BYTES as usize + 1)?).map_err(|error| {
        anyhow!("cannot read the OVF descriptor {}: {error}; copy it again, or correct it and import the .ovf file", descriptor.shown)
    })
}

impl Package {
    /// The OVA `archive`, which must outlive the result.
    pub(in super::super) fn archive(archive: &Member, shown: &str, args: &ImportArgs) -> Result<Self> {
        let store = Store::archive(archive)?;
        let with_extension =
            |extension| store.paths().filter(|path| has_extension(path, extension)).map(Path::to_owned).collect::<Vec<_>>();
        let descriptor = match &with_extension("ovf")[..] {
            [] => None,
            [only] => store.get(only)?,
            _ => bail!("{shown} contains several OVF descriptors; unpack it with tar, and import each .ovf file"),
        };
        let manifests = with_extension("mf");
        Self::new(&archive.name, shown.into(), store, descriptor.as_ref(), &manifests, args)
    }

    /// The export folder of `descriptor`, whose canonical path is `path`.
    pub(in super::super) fn folder(descriptor: &Member, path: &Path, args: &ImportArgs) -> Result<Self> {
        let store = Store::folder(path.parent().unwrap_or(path), &args.allow)?;
        let name = Path::new(path.file_name().unwrap_or_default());
        let only = |extension| {
            let mut paths = store.paths().filter(|path| has_extension(path, extension) && !escaped(path).starts_with("._"));
            paths.next().filter(|_| paths.next().is_none()).map(Path::to_owned)
        };
        // The descriptor may have been renamed.
        let manifest = store.resolve(&name.with_extension("mf")).or_else(|| only("ovf").and(only("mf")));
        Self::new(name, escaped(path), store, Some(descriptor), manifest.as_slice(), args)
    }

    /// The export folder on a web server from which `descriptor` was downloaded. Its files are downloaded next to `target`.
    pub(in super::super) fn on_server(descriptor: &Member, url: &str, target: &Path, args: &ImportArgs) -> Result<Self> {
        let name = percent_decoded(&descriptor.name);
        let descriptor = Member { name: name.clone(), ..descriptor.clone() };
        Self::new(&name, escaped(download::public(url)), Store::server(url, target), Some(&descriptor), &[name.with_extension("mf")], args)
    }

    /// The export folder that has the local file `image` as one of its disks, with only that disk selected.
    pub(in super::super) fn describing(image: &Member, args: &ImportArgs) -> Result<Option<Self>> {
        let dir = image.file.parent().unwrap_or(&image.file);
        let descriptors = descriptors_in(dir);
        let is_package = has_extension(&image.name, "ovf") || has_extension(&image.name, "ova");
        if descriptors.is_empty() || is_package || args.format.as_deref() == Some("raw") {
            return Ok(None);
        }
        let store = Store::folder(dir, &[])?;
        let own_name = Path::new(image.file.file_name().unwrap_or_default());
        for path in descriptors {
            let descriptor = Member::local(Path::new(path.file_name().unwrap_or_default()), &path)?;
            // An unreadable descriptor may belong to another VM.
            let Ok(envelope) = read_envelope(&descriptor) else {
                warn(format!("{} cannot be read, so {} is not checked against it", descriptor.shown, image.shown));
                continue;
            };
            let mut files = envelope.disks.iter().filter_map(|disk| disk.file.as_ref());
            if files.any(|file| store.resolve(Path::new(&file.href)).is_some_and(|found| dir.join(found) == image.file)) {
                return Ok(Some(Self { selection: vec![escaped(own_name)], ..Self::folder(&descriptor, &path, args)? }));
            }
        }
        Ok(None)
    }

    fn new(
        name: &Path,
        shown: String,
        store: Store,
        descriptor: Option<&Member>,
        manifests: &[PathBuf],
        args: &ImportArgs,
    ) -> Result<Self> {
        let verifies = !args.no_verify;
        let mut checksums = Checksums::default();
        for path in manifests.iter().filter(|_| verifies) {
            if let Some(manifest) = store.get(path).context("cannot get the manifest (--no-verify imports without checksums)")? {
                checksums.add(&manifest)?;
            }
        }
        let mut envelope = Envelope { disks: Vec::new(), other_files: Vec::new() };
        if let Some(descriptor) = descriptor {
            envelope = read_envelope(descriptor)?;
            checksums.verify(&descriptor.name, std::slice::from_ref(descriptor))?;
        } else if let Some(lost) = checksums.files().into_iter().find(|file| has_extension(Path::new(file), "ovf")) {
            bail!("{shown} is incomplete: its manifest lists the OVF descriptor {lost}, which is missing; copy it again");
        }
        let disks = catalog::disks(name, envelope, &store, &checksums).with_context(|| format!("cannot import {shown}"))?;
        Ok(Self { shown, disks, selection: args.only.clone(), store, checksums, verifies })
    }

    /// The first disk that has `disk` as its parent.
    pub(super) fn child_of(&self, disk: &Disk) -> Option<&Disk> {
        self.disks.iter().find(|other| other.declared.parent.is_some_and(|index| std::ptr::eq(&self.disks[index], disk)))
    }

    /// Fetches the file `path`, as a whole or as its chunks, and verifies it against `declared` and the manifest.
    pub(super) fn fetch(&self, path: &Path, declared: &ovf::File) -> Result<Vec<Member>> {
        let name = escaped(path);
        let whole = self.store.get(path)?;
        let is_chunked = whole.is_none();
        let chunks = match whole {
            Some(member) => vec![member],
            None => self.chunks(path, declared)?,
        };
        let shown = &self.shown;
        ensure!(
            !chunks.is_empty(),
            "{shown} is incomplete: it names {name}, which is missing; copy it again, or choose other disks with --only"
        );
        let bytes: u64 = chunks.iter().map(|chunk| chunk.len).sum();
        if let Some(wanted) = declared.bytes.filter(|wanted| *wanted != bytes) {
            let mismatch = format!("{name} has {bytes} bytes, but {shown} declares a size of {wanted}");
            ensure!(!is_chunked || bytes > wanted, "{mismatch}; a chunk is missing or truncated: copy it again");
            ensure!(!self.verifies, "{mismatch}; copy it again, or use --no-verify if you know that the size is wrong");
        }
        let mut has_listed_chunks = is_chunked;
        for chunk in chunks.iter().filter(|_| is_chunked) {
            has_listed_chunks &= self.checksums.verify(&chunk.name, std::slice::from_ref(chunk))?;
        }
        // A renamed image is listed under the name that the descriptor has for it.
        let is_listed = self.checksums.verify(path, &chunks)? || self.checksums.verify(Path::new(&declared.href), &chunks)?;
        if !is_listed && !has_listed_chunks && !self.checksums.is_empty() {
            warn(format!("the manifest of {shown} has no checksum for {name}, so damage to it can go unnoticed"));
        }
        Ok(chunks)
    }

    /// Fetches the chunks of `path`. Fails if there is evidence that one is missing.
    fn chunks(&self, path: &Path, declared: &ovf::File) -> Result<Vec<Member>> {
        let mut chunks = Vec::<Member>::new();
        while let Some(chunk) = self.store.get(&chunk_name(path, chunks.len()))? {
            ensure!(chunks.len() < MAX_FILES, "{} exceeds the limit of {MAX_FILES} chunks", escaped(path));
            if let Some((previous, wanted)) = chunks.last().zip(declared.chunk_bytes) {
                let found = previous.len;
                ensure!(found == wanted, "{} has {found} bytes instead of the chunk size of {wanted}; copy it again", previous.shown);
            }
            chunks.push(chunk);
        }
        let next = chunk_name(path, chunks.len());
        let has_later = self.store.paths().any(|other| *other > *next && without_chunk_number(other) == path);
        let is_complete = !has_later && self.checksums.of(&next).is_empty();
        ensure!(is_complete, "{} is incomplete: the chunk {} is missing; copy it again", self.shown, escaped(&next));
        Ok(chunks)
    }
}

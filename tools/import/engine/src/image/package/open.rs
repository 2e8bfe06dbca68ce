//! Opens an OVF package: reads its descriptor and its manifest, and fetches the verified files of its disks.

use super::{
    super::{
        super::options::ImageOptions,
        download,
        member::{Member, has_extension},
    },
    archive::MAX_FILES,
    catalog::{self, Disk},
    checksums::{Checksums, refuse_or_warn},
    descriptor::{self, follow_repacked, read_envelope},
    store::{Store, chunk_name, percent_decoded, without_chunk_number},
};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress::warn;
use luna_descriptors::ovf::{self, Envelope};
use std::path::{Path, PathBuf};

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

/// A file of a package.
pub(super) struct Fetched {
    pub(super) chunks: Vec<Member>,
    /// The manifest has a checksum for it, and that checksum matches.
    pub(super) is_verified: bool,
}

/// The files that describe a package.
struct Description<'a> {
    descriptor: Option<&'a Member>,
    manifests: Vec<PathBuf>,
    /// The path of the disk whose file was given as the source.
    named_disk: Option<&'a Path>,
}

impl<'a> Description<'a> {
    fn of_folder(descriptor: &'a Member, name: &Path, store: &Store) -> Self {
        let all = store.with_extension("mf");
        // The descriptor may have been renamed.
        let is_unambiguous = all.len() == 1 && store.with_extension("ovf").len() == 1;
        let manifest = store.resolve(&name.with_extension("mf")).or_else(|| all.into_iter().find(|_| is_unambiguous));
        Self { descriptor: Some(descriptor), manifests: Vec::from_iter(manifest), named_disk: None }
    }

    fn read_manifests(&self, store: &Store, verifies: bool) -> Result<Checksums> {
        let mut checksums = Checksums::default();
        for path in &self.manifests {
            let manifest = store.get(path).context("cannot get the manifest");
            if let Err(error) = manifest.and_then(|manifest| manifest.map_or(Ok(()), |manifest| checksums.add(&manifest))) {
                refuse_or_warn(verifies, &format!("{error:#}"), "copy it again, or use --no-verify to import without its checksums")?;
            }
        }
        Ok(checksums)
    }
}

/// The names of all files that `envelope` lists.
fn hrefs(envelope: &Envelope) -> Vec<PathBuf> {
    envelope.disks.iter().filter_map(|disk| disk.file.as_ref()).chain(&envelope.other_files).map(|file| PathBuf::from(&file.href)).collect()
}

impl Package {
    /// The OVA `archive`, which must outlive the result.
    pub(in super::super) fn archive(archive: &Member, shown: &str, options: &ImageOptions) -> Result<Self> {
        let store = Store::archive(archive)?;
        let descriptor = descriptor::of_archive(&store, shown, &options.only)?;
        let description = Description { descriptor: descriptor.as_ref(), manifests: store.with_extension("mf"), named_disk: None };
        Self::new(&archive.name, shown.into(), store, &description, options)
    }

    /// The export folder of `descriptor`, whose canonical path is `path`.
    pub(in super::super) fn folder(descriptor: &Member, path: &Path, options: &ImageOptions) -> Result<Self> {
        let store = Store::folder(path.parent().unwrap_or(path), &options.allow)?;
        let name = Path::new(path.file_name().unwrap_or_default());
        let description = Description::of_folder(descriptor, name, &store);
        Self::new(name, escaped(path), store, &description, options)
    }

    /// The export folder `store` of `descriptor`, with only the disk in the file `path` selected.
    pub(super) fn of_disk(descriptor: &Member, store: Store, path: &Path, options: &ImageOptions) -> Result<Self> {
        let description = Description { named_disk: Some(path), ..Description::of_folder(descriptor, &descriptor.name, &store) };
        let package = Self::new(&descriptor.name, descriptor.shown.clone(), store, &description, options)?;
        Ok(Self { selection: vec![escaped(path)], ..package })
    }

    /// The export folder on a web server from which `descriptor` was downloaded. Its files are downloaded next to `target`.
    pub(in super::super) fn on_server(descriptor: &Member, url: &str, target: &Path, options: &ImageOptions) -> Result<Self> {
        let name = percent_decoded(&descriptor.name);
        let descriptor = Member { name: name.clone(), ..descriptor.clone() };
        let description = Description { descriptor: Some(&descriptor), manifests: vec![name.with_extension("mf")], named_disk: None };
        Self::new(&name, escaped(download::public(url)), Store::server(url, target), &description, options)
    }

    fn new(name: &Path, shown: String, store: Store, description: &Description<'_>, options: &ImageOptions) -> Result<Self> {
        let verifies = !options.no_verify;
        let mut checksums = description.read_manifests(&store, verifies)?;
        let mut envelope = Envelope { disks: Vec::new(), other_files: Vec::new() };
        if let Some(descriptor) = description.descriptor {
            envelope = read_envelope(descriptor)?;
            if !store.is_archive() {
                follow_repacked(&mut envelope, &store, description.named_disk);
                checksums.add_listing(&store, &hrefs(&envelope));
            }
            if let Some(mismatch) = checksums.mismatch(&descriptor.name, std::slice::from_ref(descriptor))? {
                let advice = format!("copy it again. If you have edited it, change its line in the manifest to: {}", mismatch.actual_line);
                // A disk that is named as the source has a checksum of its own.
                refuse_or_warn(verifies && description.named_disk.is_none(), &mismatch.text, &advice)?;
            }
        } else if let Some(lost) = checksums.files().into_iter().find(|file| has_extension(Path::new(file), "ovf")) {
            let problem = format!("{shown} is incomplete: its manifest lists the OVF descriptor {lost}, which is missing");
            refuse_or_warn(verifies, &problem, "copy it again")?;
        }
        if let Some(flaw) = store.flaw {
            // Some exporters do not end their archives properly. That is harmless if no file can be missing.
            let mut listed = hrefs(&envelope).into_iter().chain(checksums.files().into_iter().map(PathBuf::from));
            let is_complete =
                description.descriptor.is_some() && !checksums.is_empty() && listed.all(|file| store.resolve(&file).is_some());
            if !is_complete {
                let problem = format!("{shown} is damaged or incomplete: {flaw}, so its manifest or other files may be lost");
                refuse_or_warn(verifies, &problem, "copy it again, or use --no-verify if you know that it was written that way")?;
            }
        }
        let no_checksums = Checksums::default();
        let required = if verifies { &checksums } else { &no_checksums };
        let disks = catalog::disks(name, envelope, &store, required).with_context(|| format!("cannot import {shown}"))?;
        Ok(Self { shown, disks, selection: options.only.clone(), store, checksums, verifies })
    }

    /// The first disk that has `disk` as its parent.
    pub(super) fn child_of(&self, disk: &Disk) -> Option<&Disk> {
        self.disks.iter().find(|other| other.declared.parent.is_some_and(|index| std::ptr::eq(&self.disks[index], disk)))
    }

    /// Fetches the file `path`, as a whole or as its chunks, and verifies it against `declared` and the manifest.
    pub(super) fn fetch(&self, path: &Path, declared: &ovf::File) -> Result<Fetched> {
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
            refuse_or_warn(self.verifies, &mismatch, "copy it again, or use --no-verify if you know that the size is wrong")?;
        }
        let is_listed = |path: &Path| !self.checksums.of(path).is_empty();
        let mut has_verified_chunks = is_chunked;
        for chunk in chunks.iter().filter(|_| is_chunked) {
            has_verified_chunks &= self.checksums.verify(&chunk.name, std::slice::from_ref(chunk), self.verifies)?;
        }
        // A renamed image is listed under the name that the descriptor has for it.
        let href = Path::new(&declared.href);
        let listed_name = if is_listed(href) && self.store.resolve(href).is_none() || !is_listed(path) { href } else { path };
        let is_verified = self.checksums.verify(listed_name, &chunks, self.verifies)? || has_verified_chunks;
        if !is_listed(listed_name) && !chunks.iter().all(|chunk| is_listed(&chunk.name)) && !self.checksums.is_empty() {
            warn(format!("the manifest of {shown} has no checksum for {name}, so damage to it can go unnoticed"));
        }
        Ok(Fetched { chunks, is_verified })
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
        let is_complete = !has_later && (!self.verifies || self.checksums.of(&next).is_empty());
        ensure!(is_complete, "{} is incomplete: the chunk {} is missing; copy it again", self.shown, escaped(&next));
        Ok(chunks)
    }
}

//! Verifies the files of a package against its manifest.

use super::{
    super::{member::Member, unpack::Joined},
    archive::normalized,
    store::{Store, percent_decoded, spellings},
};
use anyhow::{Context, Result, anyhow, bail};
use luna_client::escape::escaped;
use luna_client::progress::{Progress, warn};
use luna_descriptors::manifest::{self, Algorithm, Checksum};
use sha2::digest::DynDigest;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::{Path, PathBuf},
};

const BUFFER_BYTES: usize = 1 << 20;

/// A manifest and a file disagree.
pub(super) struct Mismatch {
    /// The complete statement, without advice.
    pub(super) text: String,
    /// The line of a manifest that would match the file.
    pub(super) actual_line: String,
}

/// Fails with `problem` and `advice`. With `--no-verify`, which `verifies` negates, it only warns of the problem.
pub(super) fn refuse_or_warn(verifies: bool, problem: &str, advice: &str) -> Result<()> {
    if verifies {
        bail!("{problem}; {advice}");
    }
    warn(problem);
    Ok(())
}

#[derive(Default)]
pub(super) struct Checksums {
    /// The lines of all manifests, by the lowercase name of their file without its directory.
    by_file_name: BTreeMap<String, Vec<Checksum>>,
}

impl Checksums {
    pub(super) fn add(&mut self, manifest: &Member) -> Result<()> {
        let text = manifest.head(manifest::MAX_BYTES as usize + 1)?;
        let checksums = manifest::parse(&text).map_err(|error| anyhow!("cannot read the manifest {}: {error}", manifest.shown))?;
        for checksum in checksums {
            let name = Path::new(checksum.file.rsplit(['/', '\\']).next().unwrap_or_default());
            let keys = BTreeSet::from([name.to_string_lossy().to_lowercase(), percent_decoded(name).to_string_lossy().to_lowercase()]);
            keys.into_iter().for_each(|key| self.by_file_name.entry(key).or_default().push(checksum.clone()));
        }
        Ok(())
    }

    /// Adds each manifest of a folder that lists one of `paths` that has no checksum yet. The others may belong to other VMs.
    pub(super) fn add_listing(&mut self, store: &Store, paths: &[PathBuf]) {
        for name in store.with_extension("mf") {
            let mut other = Self::default();
            let is_readable = store.get(&name).ok().flatten().is_some_and(|manifest| other.add(&manifest).is_ok());
            if is_readable && paths.iter().any(|path| self.of(path).is_empty() && !other.of(path).is_empty()) {
                for (key, checksums) in other.by_file_name {
                    self.by_file_name.entry(key).or_insert(checksums);
                }
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_file_name.is_empty()
    }

    /// The names of all listed files.
    pub(super) fn files(&self) -> BTreeSet<&str> {
        self.by_file_name.values().flatten().map(|checksum| &*checksum.file).collect()
    }

    /// The checksums of the file `path`. Files in different directories can have the same name.
    pub(super) fn of(&self, path: &Path) -> Vec<&Checksum> {
        let mut found: Vec<&Checksum> = spellings(path).iter().filter_map(|name| self.by_file_name.get(name)).flatten().collect();
        let is_exact = |checksum: &&Checksum| path.ends_with(normalized(Path::new(&checksum.file)));
        if found.iter().any(is_exact) {
            found.retain(is_exact);
        }
        found
    }

    /// Verifies the file `path`, whose content is in `chunks`. Returns whether it has a checksum that matches.
    pub(super) fn verify(&self, path: &Path, chunks: &[Member], verifies: bool) -> Result<bool> {
        let Some(mismatch) = self.mismatch(path, chunks)? else { return Ok(!self.of(path).is_empty()) };
        refuse_or_warn(verifies, &mismatch.text, "copy it again, or use --no-verify if you know that the manifest is wrong")?;
        Ok(false)
    }

    /// Compares the file `path`, whose content is in `chunks`, with all of its checksums.
    pub(super) fn mismatch(&self, path: &Path, chunks: &[Member]) -> Result<Option<Mismatch>> {
        let wanted = self.of(path);
        let shown = match chunks {
            [only] => only.shown.clone(),
            _ => escaped(path),
        };
        for algorithm in wanted.iter().map(|checksum| checksum.algorithm).collect::<BTreeSet<_>>() {
            let found = digest(algorithm, chunks).with_context(|| format!("cannot read {shown}"))?;
            if let Some(wrong) = wanted.iter().find(|checksum| checksum.algorithm == algorithm && checksum.digest != found) {
                let name = algorithm.name();
                return Ok(Some(Mismatch {
                    text: format!("{shown} is damaged or was modified: its {name} checksum differs from the manifest"),
                    actual_line: format!("{name}({})= {found}", escaped(&wrong.file)),
                }));
            }
        }
        Ok(None)
    }
}

fn digest(algorithm: Algorithm, chunks: &[Member]) -> std::io::Result<String> {
    let mut hasher: Box<dyn DynDigest> = match algorithm {
        Algorithm::Sha1 => Box::new(sha1::Sha1::default()),
        Algorithm::Sha256 => Box::new(sha2::Sha256::default()),
        Algorithm::Sha512 => Box::new(sha2::Sha512::default()),
    };
    let bar = Progress::begin("Verifying", chunks.iter().map(|chunk| chunk.len).sum());
    let mut input = bar.wrap_read(Joined::new(chunks));
    let mut buffer = vec![0; BUFFER_BYTES];
    while let len @ 1.. = input.read(&mut buffer)? {
        hasher.update(&buffer[..len]);
    }
    let mut digest = vec![0; hasher.output_size()];
    hasher.finalize_into_reset(&mut digest).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(hex::encode(digest))
}

//! Reads the OVF descriptor of a package, and chooses among several in an archive.

use super::{
    super::member::{Member, has_extension, without_gz},
    catalog::{self, Disk},
    checksums::Checksums,
    store::Store,
};
use anyhow::{Context, Result, anyhow, ensure};
use luna_descriptors::{
    ovf::{self, Envelope},
    xml,
};
use std::path::Path;

/// The most descriptors in one archive.
const MAX_DESCRIPTORS: usize = 256;

pub(super) fn read_envelope(descriptor: &Member) -> Result<Envelope> {
    ovf::parse(&descriptor.head(xml::MAX_BYTES as usize + 1)?).map_err(|error| {
        anyhow!("cannot read the OVF descriptor {}: {error}; copy it again, or correct it and import the .ovf file", descriptor.shown)
    })
}

/// The name that the file `href` has after `gunzip`, or after `gzip` if it is not compressed.
pub(super) fn repacked(href: &str) -> String {
    let path = Path::new(href);
    if has_extension(path, "gz") { without_gz(path).to_string_lossy().into_owned() } else { format!("{href}.gz") }
}

/// Redirects the disks of a folder to files that were decompressed or compressed after the export, to which the declared sizes do not apply.
/// If both forms exist, the declared one counts, unless the other one is `named` as the source.
pub(super) fn follow_repacked(envelope: &mut Envelope, store: &Store, named: Option<&Path>) {
    for file in envelope.disks.iter_mut().filter_map(|disk| disk.file.as_mut()) {
        let href = repacked(&file.href);
        let Some(found) = store.resolve(Path::new(&href)) else { continue };
        if named == Some(&*found) || store.resolve(Path::new(&file.href)).is_none() {
            *file = ovf::File { href, ..ovf::File::default() };
        }
    }
}

/// The descriptor of the archive `store`. If there are several, all that define one of the disks in `selection` must agree on them.
pub(super) fn of_archive(store: &Store, shown: &str, selection: &[String]) -> Result<Option<Member>> {
    let paths = store.with_extension("ovf");
    ensure!(paths.len() <= MAX_DESCRIPTORS, "{shown} exceeds the limit of {MAX_DESCRIPTORS} OVF descriptors");
    let descriptors = paths.iter().filter_map(|path| store.get(path).transpose()).collect::<Result<Vec<_>>>()?;
    let mut chosen = None;
    for descriptor in descriptors.iter().filter(|_| descriptors.len() > 1) {
        let disks = catalog::disks(Path::new(""), read_envelope(descriptor)?, store, &Checksums::default())
            .with_context(|| format!("cannot import {shown}"))?;
        let is_selected =
            |disk: &&Disk| !disk.declared.id.is_empty() && (selection.is_empty() || selection.iter().any(|word| disk.is_called(word)));
        let layers = |disk| {
            let chain = catalog::chain(&disks, disk).into_iter();
            chain.map(|link| (link.declared.file.clone(), link.declared.capacity.clone())).collect::<Vec<_>>()
        };
        let definitions: Vec<_> = disks.iter().filter(is_selected).map(layers).collect();
        if !definitions.is_empty() {
            let (_, first) = chosen.get_or_insert_with(|| (descriptor, definitions.clone()));
            ensure!(
                *first == definitions,
                "{shown} contains several OVF descriptors that define different disks; unpack it with tar, and import each .ovf file"
            );
        }
    }
    Ok(chosen.map(|(descriptor, _)| descriptor).or(descriptors.first()).cloned())
}

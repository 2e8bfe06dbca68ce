//! Reads the backups that the nightly script in the manual of earlier releases has made: `IMAGE/backup-TIME/backup-TIME.qcow2`.

use super::manifest::{Export, FORMAT, Manifest, SavedFile};
use anyhow::{Context, Result};
use jiff::{civil::DateTime, tz::Offset};
use luna_client::escape::escaped;
use luna_client::rights::{PRIVATE_MODE, Rights};
use luna_client::snapshots::create::TIME_FORMAT;
use luna_inventory::vm_files::{FileId, Role};
use std::collections::BTreeSet;
use std::path::Path;

fn time_ms_of(name: &str) -> Option<i64> {
    let time = DateTime::strptime(TIME_FORMAT, name.strip_prefix("backup-")?).ok()?;
    Some(Offset::UTC.to_timestamp(time).ok()?.as_millisecond())
}

/// The backups of the image after which `directory` is named, oldest first. `names` are its entries.
pub(crate) fn find(directory: &Path, names: &BTreeSet<String>) -> Vec<Result<Manifest>> {
    let chains = names.iter().filter(|name| time_ms_of(name).is_some()).filter_map(|name| directory.join(name).read_dir().ok());
    let files: BTreeSet<_> = chains.flatten().flatten().map(|entry| entry.path()).collect();
    let read = |file: &Path| {
        let name = file.file_name()?.to_str()?.strip_suffix(".qcow2")?;
        let time_ms = time_ms_of(name)?;
        Some(describe(directory, file).map(|saved| Manifest {
            format: FORMAT,
            name: name.to_owned(),
            time_ms,
            source: saved.path.clone(),
            files: vec![saved],
            ..Manifest::default()
        }))
    };
    files.iter().filter_map(|file| read(file)).collect()
}

fn describe(directory: &Path, top: &Path) -> Result<SavedFile> {
    let directory = directory.canonicalize()?;
    let found = luna_export::read_chain(top)?;
    let mut chain = Vec::new();
    for link in found.files.iter().rev() {
        let file = link.path.strip_prefix(&directory).with_context(|| format!("the chain of {} leaves its directory", escaped(top)))?;
        chain.push(Export { file: file.to_string_lossy().into_owned(), bytes: link.bytes, checksum: None });
    }
    let path = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(SavedFile {
        read_ms: None,
        path,
        id: FileId::default(),
        role: Role::Disk,
        size: found.size,
        rights: Rights::of_root(PRIVATE_MODE),
        settings: Default::default(),
        chain,
    })
}

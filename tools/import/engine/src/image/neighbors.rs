//! Finds what to import instead, if the source is the folder of a VM, its `.vmx` file, or one part of a split file.

use super::{
    member::{has_extension, without_gz},
    source::vmdk_part,
};
use crate::vmfs::disk_files;
use anyhow::{Result, ensure};
use luna_client::paste;
use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

/// Hyper-V exports a VM to `NAME/Virtual Hard Disks`.
const MAX_LEVELS_DOWN: usize = 2;
pub(super) const MAX_ENTRIES: usize = 10_000;
const MAX_LISTED_FILES: usize = 16;
pub(super) const MAX_VMX_BYTES: usize = 1 << 20;
const IMPORTABLE: [&str; 10] = ["ova", "ovf", "vmdk", "vhd", "vhdx", "vdi", "qcow2", "hds", "img", "raw"];
/// How `split` and 7-Zip end the names of the first two parts.
const FIRST_PARTS: [[&str; 2]; 6] = [["aa", "ab"], ["00", "01"], ["01", "02"], ["000", "001"], ["001", "002"], ["part1", "part2"]];

/// The files as words for a shell. `None` if there are none.
pub(super) fn listed(files: &[PathBuf]) -> Option<String> {
    let words: Vec<String> = files.iter().take(MAX_LISTED_FILES).map(|file| paste::path(file)).collect();
    let more = if files.len() > words.len() { ", and more" } else { "" };
    (!words.is_empty()).then(|| words.join(", ") + more)
}

fn is_importable(path: &Path) -> bool {
    let is_extent = vmdk_part(&path.to_string_lossy().to_lowercase()).is_some();
    !is_extent && IMPORTABLE.iter().any(|extension| has_extension(&without_gz(path), extension))
}

/// One that cannot be read is empty.
pub(super) fn read_vmx(vmx: &Path) -> Vec<u8> {
    let mut text = Vec::new();
    let read = File::open(vmx).and_then(|file| file.take(MAX_VMX_BYTES as u64).read_to_end(&mut text));
    read.map_or_default(|_| text)
}

fn disks_of_vmx(vmx: &Path) -> Vec<PathBuf> {
    disk_files(&read_vmx(vmx)).iter().map(|disk| vmx.with_file_name(disk)).collect()
}

/// The images and packages in a directory and just below it.
pub(super) fn sources_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending = vec![(dir.to_owned(), 0)];
    let mut entries_left = MAX_ENTRIES;
    while let Some((dir, level)) = pending.pop() {
        let entries: Vec<_> = dir.read_dir().into_iter().flatten().flatten().take(entries_left).collect();
        entries_left -= entries.len();
        let visible = entries.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
        let (files, others): (Vec<_>, Vec<_>) = visible.map(|entry| entry.path()).partition(|path| path.is_file());
        // Only the `.vmx` file knows the newest file of a disk with snapshots.
        let current: Vec<_> = files.iter().filter(|file| has_extension(file, "vmx")).flat_map(|vmx| disks_of_vmx(vmx)).collect();
        if current.is_empty() {
            found.extend(files.into_iter().filter(|file| is_importable(file)));
        }
        found.extend(current);
        if level < MAX_LEVELS_DOWN {
            pending.extend(others.into_iter().map(|path| (path, level + 1)));
        }
    }
    found.sort();
    found
}

/// Fails for a file such as `web.ova.001` next to `web.ova.002`. A part of a raw image would otherwise pass for a small disk.
pub(super) fn require_unsplit(path: &Path) -> Result<()> {
    let whole = path.with_extension("");
    let Some(suffix) = path.extension().and_then(|suffix| suffix.to_str()).filter(|_| is_importable(&whole)) else { return Ok(()) };
    let is_series = |ends: &[&str; 2]| {
        let Some((prefix, end)) = suffix.split_at_checked(suffix.len().saturating_sub(ends[0].len())) else { return false };
        let is_alike = end.len() == ends[0].len() && end.bytes().next() == ends[0].bytes().next();
        let is_counter = is_alike && ["", "part", "part-", "part_"].contains(&prefix);
        is_counter && ends.iter().all(|end| path.with_extension(format!("{prefix}{end}")).exists())
    };
    ensure!(
        !FIRST_PARTS.iter().any(is_series),
        "{} is one part of a split file; join all parts in order with cat, and import the result. If it is a whole image, specify --format",
        paste::path(path)
    );
    Ok(())
}

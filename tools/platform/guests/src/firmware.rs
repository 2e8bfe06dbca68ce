//! Finds the firmware, the UEFI variables and the TPM state of a libvirt domain. Proxmox VE keeps these in disks.

use crate::guest::{Guest, State};
use crate::host::{MAX_FILE_BYTES, entries, modified, read_file};
use crate::platforms::Volume;
use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_inventory::vms::Place;
use luna_inventory::vms::description::FIREWALL_SUFFIX;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The copy is `NAME.xml.nvram`, because `NAME.nvram` could be the file of a VM that came from VMware.
pub(crate) const NVRAM_SUFFIX: &str = "nvram";
/// The names of swtpm's state files begin with this too.
const TPM_SUFFIX: &str = "tpm";

/// A file of the host, to be saved beside the definition.
pub(crate) struct HostFile {
    /// Follows the name of the definition, after a dot.
    pub(crate) suffix: String,
    pub(crate) content: Vec<u8>,
    pub(crate) changed: Option<SystemTime>,
    /// Stays the same until the state is created anew.
    pub(crate) instance: String,
}

/// What the copy with this suffix holds.
pub(crate) fn kind_of(suffix: &str) -> &'static str {
    match suffix {
        NVRAM_SUFFIX => "UEFI variables",
        FIREWALL_SUFFIX => "firewall rules",
        _ => "TPM state",
    }
}

/// QEMU writes the variables in place, but swtpm replaces the files in its directory. So this takes the path in the definition.
fn instance_of(state: &Path) -> Result<String> {
    let metadata = state.metadata()?;
    let birth = metadata.created().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{}-{}", metadata.ino(), birth.as_nanos()))
}

/// The file of the host whose copy has this suffix, if it is part of this state.
pub(crate) fn original_of(state: &State, suffix: &str) -> Option<PathBuf> {
    match state {
        State::Nvram(path) => (suffix == NVRAM_SUFFIX).then(|| path.clone()),
        State::TpmFile(path) => (suffix == TPM_SUFFIX).then(|| path.clone()),
        State::TpmDirectory(directory) => suffix.starts_with(TPM_SUFFIX).then(|| directory.join(suffix)),
    }
}

#[derive(Default)]
pub(crate) struct Firmware {
    pub(crate) on_volume: Vec<PathBuf>,
    pub(crate) on_host: Vec<HostFile>,
    pub(crate) missing: Vec<String>,
    pub(crate) notes: Vec<String>,
    /// Some of it is on a share, and was not read.
    pub(crate) is_partial: bool,
}

impl Firmware {
    pub(crate) fn read(volume: &Volume, guest: &Guest, reads_shares: bool) -> Self {
        let mut firmware = Self { on_volume: guest.boot_files.iter().filter_map(|path| volume.locate(path)).collect(), ..Self::default() };
        for state in &guest.states {
            let path = state.path();
            let resolved = volume.resolver.resolve(path);
            if resolved.place == Place::Foreign && !reads_shares {
                firmware.is_partial = true;
                continue;
            }
            let what = if matches!(state, State::Nvram(_)) { "UEFI variables" } else { "TPM state" };
            let subject = format!("the {what} of {} ({})", guest.id, escaped(path));
            if resolved.place == Place::Volume && !matches!(state, State::Nvram(_)) {
                firmware
                    .notes
                    .push(format!("{subject} is on the volume, where libvirt can delete it during a live migration; keep it on the host"));
            }
            match firmware.add(volume, state, &resolved.path) {
                Err(error) => firmware.missing.push(format!("cannot save {subject}: {}", one_line(&error))),
                // libvirt creates the files when the domain first starts on this host.
                Ok(0) if guest.is_running => firmware.missing.push(format!("cannot find {subject}")),
                Ok(_) => {}
            }
        }
        firmware
    }

    /// Returns how many files it has found.
    fn add(&mut self, volume: &Volume, state: &State, path: &Path) -> Result<usize> {
        let with_name = |file: PathBuf| {
            let name = file.file_name()?.to_str().filter(|name| name.starts_with(TPM_SUFFIX) && !name.contains('@'))?.to_owned();
            Some((file, name))
        };
        let mut files = match state {
            State::Nvram(_) => vec![(path.to_owned(), NVRAM_SUFFIX.to_owned())],
            State::TpmFile(_) => vec![(path.to_owned(), TPM_SUFFIX.to_owned())],
            State::TpmDirectory(_) => entries(path)?.into_iter().filter_map(with_name).collect(),
        };
        files.retain(|(file, _)| file.symlink_metadata().is_ok());
        for (file, suffix) in &files {
            if let Some(relative) = volume.locate(file) {
                self.on_volume.push(relative);
            } else if file.symlink_metadata()?.len() > MAX_FILE_BYTES {
                let advice = if matches!(state, State::Nvram(_)) { "; move it to the volume" } else { "" };
                self.notes.push(format!("{} is too large to be saved{advice}", escaped(file)));
            } else if let Some(content) = read_file(file)? {
                self.on_host.push(HostFile { suffix: suffix.clone(), content, changed: modified(file), instance: instance_of(path)? });
            }
        }
        Ok(files.len())
    }
}

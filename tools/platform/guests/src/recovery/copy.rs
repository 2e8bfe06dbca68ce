//! Reads what a backup, a recovery point or a snapshot says about its guests, and matches the names in it with its files.

use crate::guest::{Guest, GuestId};
use crate::host::{Host, MAX_FILE_BYTES};
use crate::owners::Owner;
use crate::platforms::Volume;
use crate::proxmox::Storages;
use anyhow::Result;
use luna_client::images::{Format, HEAD_BYTES, backing_file, rebased_header, references_in};
use luna_inventory::vm_files::resolve_reference;
use luna_inventory::vms::Description;
use luna_inventory::vms::description::DESCRIPTION_SUFFIX;
use luna_recovery::{Presence, Reference, Role};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// One file of a copy.
#[derive(Clone, Debug)]
pub struct CopiedFile {
    /// Where it was, relative to the root of its volume.
    pub origin: PathBuf,
    /// Where it goes.
    pub path: PathBuf,
    /// [`Role::Own`] or [`Role::Borrowed`]. The description tells which files Luna has saved.
    pub role: Role,
    /// What is there now.
    pub presence: Presence,
}

/// What is recovered together.
pub struct VmCopy<'a> {
    /// Its regular files.
    pub files: Vec<CopiedFile>,
    /// Where its symbolic links go.
    pub links: Vec<PathBuf>,
    /// An earlier command has not finished its recovery.
    pub was_begun: bool,
    /// When it was made, if it may lack the backing files of its images.
    pub time: Option<SystemTime>,
    /// When the disks were copied, if that was at this site.
    pub taken_ms: Option<i64>,
    /// Whose it is.
    pub owner: &'a Owner,
    /// Reads at most so many bytes from the start of the file with this index. On the volume, the service may have replaced it already.
    pub read: &'a dyn Fn(usize, u64) -> Result<Vec<u8>>,
}

/// A definition in a copy.
pub(super) struct SavedGuest {
    pub(super) guest: Guest,
    pub(super) file: CopiedFile,
    /// `None` if an administrator or an early release has saved the definition.
    pub(super) description: Option<Description>,
    /// Its firmware state and its firewall rules, by their suffixes.
    pub(super) firmware: BTreeMap<String, Vec<u8>>,
}

/// `nvram` for `web.xml.nvram` and `web.xml`.
pub(super) fn suffix_of<'a>(file: &'a Path, definition: &Path) -> Option<&'a str> {
    file.to_str()?.strip_prefix(definition.to_str()?)?.strip_prefix('.').filter(|suffix| !suffix.contains('/'))
}

impl VmCopy<'_> {
    pub(super) fn with_origin(&self, origin: &Path) -> Option<&CopiedFile> {
        self.files.iter().find(|file| file.origin == origin)
    }

    /// The file that an absolute path stood for. The volume may have had another mount point, and this host may not know its storage.
    pub(super) fn meant_by(&self, volume: Option<&Volume>, path: &Path) -> Option<&CopiedFile> {
        let located = volume.filter(|_| path.is_absolute()).and_then(|volume| volume.locate(path));
        if let Some(origin) = located {
            return self.with_origin(&origin);
        }
        let matching = self.files.iter().filter(|file| path.ends_with(&file.origin) || file.origin.ends_with(path));
        matching.max_by_key(|file| file.origin.as_os_str().len())
    }

    pub(super) fn saved_guests(&self, host: &Host, volume: Option<&Volume>) -> Result<Vec<SavedGuest>> {
        let mut guests = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            let Some(id) = GuestId::of_file(&file.origin) else { continue };
            let Some(guest) = host.parse(id, &(self.read)(index, MAX_FILE_BYTES)?, &Storages::read(host)) else { continue };
            let mut firmware = BTreeMap::new();
            for (index, other) in self.files.iter().enumerate() {
                if let Some(suffix) = suffix_of(&other.origin, &file.origin) {
                    firmware.insert(suffix.to_owned(), (self.read)(index, MAX_FILE_BYTES)?);
                }
            }
            let description =
                firmware.remove(&DESCRIPTION_SUFFIX[1..]).and_then(|bytes| serde_json::from_slice::<Description>(&bytes).ok());
            // A clone of a VM's directory also has the definition of its original.
            let description = description.filter(|description| description.definition == file.origin);
            let has_disk = guest.disks.iter().flat_map(|disk| &disk.path).any(|path| self.meant_by(volume, path).is_some());
            if description.is_some() || has_disk {
                guests.push(SavedGuest { guest, file: file.clone(), description, firmware });
            }
        }
        Ok(guests)
    }

    /// The names in the headers that would lead out of the restored files.
    pub(super) fn stray_references(&self, volume: Option<&Volume>, guests: &[SavedGuest]) -> Result<Vec<Reference>> {
        let chains = || guests.iter().flat_map(|saved| &saved.description).flat_map(|guest| &guest.disks).map(|disk| &disk.layers);
        let mut strays = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            let layer = chains().flatten().find(|layer| layer.path == file.origin);
            let format = layer.map(|layer| layer.format).or_else(|| Format::of_name(&file.origin)).unwrap_or_default();
            if format == Format::Raw {
                continue;
            }
            let head = (self.read)(index, HEAD_BYTES)?;
            for reference in references_in(&head, format).into_iter().filter(|reference| !self.contains(volume, file, &reference.name)) {
                let named = resolve_reference(&file.origin, &reference.name);
                let by_name = if named.is_absolute() { self.meant_by(volume, &named) } else { self.with_origin(&named) };
                // The name may have led through a symbolic link.
                let next_layer = chains().find_map(|layers| layers.iter().skip_while(|layer| layer.path != file.origin).nth(1));
                let by_description = next_layer.filter(|_| !reference.is_written).and_then(|layer| self.with_origin(&layer.path));
                let meant = by_name.filter(|other| other.path != file.path).or(by_description).map(|meant| meant.path.clone());
                let is_kept = file.presence == Presence::Same && !reference.is_written;
                if is_kept && meant.is_some() && backing_file(&file.path).is_ok_and(|present| present == meant) {
                    continue;
                }
                let is_rewritable = !reference.is_written && meant.as_ref().is_some_and(|meant| rebased_header(&head, meant).is_some());
                strays.push(Reference {
                    image: file.path.clone(),
                    name: reference.name,
                    meant,
                    is_rewritable,
                    is_written: reference.is_written,
                });
            }
        }
        Ok(strays)
    }

    /// Whether a name in the header of `image` will lead to one of these files.
    fn contains(&self, volume: Option<&Volume>, image: &CopiedFile, name: &Path) -> bool {
        // QEMU begins at the name by which it has opened the image.
        [&image.path].into_iter().chain(&self.links).any(|opened| {
            let named = resolve_reference(opened, name);
            let resolved = volume.map(|volume| volume.resolver.resolve(&named));
            let mut paths = resolved.iter().flat_map(|resolved| resolved.entry.iter().chain([&resolved.path])).chain([&named]);
            paths.any(|path| {
                self.files.iter().any(|file| file.path == *path && file.path != image.path)
                    || self.links.iter().any(|link| path.starts_with(link))
            })
        })
    }
}

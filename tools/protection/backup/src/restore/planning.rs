//! Shows a backup to the recovery planner.

use super::choice::Choice;
use crate::manifest::{Manifest, SavedFile};
use anyhow::Result;
use luna_client::images::{HEAD_BYTES, backing_file, rebased_header};
use luna_client::rights::Rights;
use luna_export::Reader;
use luna_guests::owners::Owner;
use luna_guests::recovery::{CopiedFile, NewVm, Recovery, Site, VmCopy};
use luna_inventory::vm_files::Role;
use luna_recovery::{self as planner, Presence};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

impl Choice {
    /// Whether a file was a template, or the disk of another VM.
    pub(super) fn is_borrowed(&self, file: &SavedFile) -> bool {
        file.role == Role::Dependency && !Path::new(&file.path).starts_with(&self.set.source)
    }

    /// The same backup with the file names of a new VM as its paths. It is for reading only.
    pub(super) fn renamed(&self, name: &str) -> Self {
        let new_vm = NewVm::new(name, self.backup.files.iter().map(|file| file.path.as_str()));
        let rename = |file: &SavedFile| SavedFile {
            path: new_vm.file_names[&file.path].clone(),
            rights: self.backup.rights_of(file),
            ..file.clone()
        };
        let mut backup = Manifest { files: self.backup.files.iter().map(rename).collect(), ..self.backup.clone() };
        backup.links.clear();
        backup.quotas.clear();
        let original = self.backup.disks().find_map(|disk| self.backup.directories.get(disk.path.rsplit_once('/')?.0));
        backup.directories = [(String::new(), original.cloned().unwrap_or_else(|| Rights::of_root(0o755)))].into();
        let mut set = self.set.clone();
        set.backups = vec![backup.clone()];
        Self { set, backup }
    }

    /// Whether the file below `into`, which has the right size, differs only by the backing file that a restore has given it.
    pub(super) fn is_only_rebased(&self, file: &SavedFile, into: &Path) -> Result<bool> {
        let path = into.join(&file.path);
        let is_restored = |base: &Path| self.backup.files.iter().any(|other| into.join(&other.path) == base);
        let Some(base) = backing_file(&path).ok().flatten().filter(|base| is_restored(base)) else { return Ok(false) };
        let existing = File::open(&path)?;
        let reader = Reader::open(&self.set.top_of(file))?;
        for start in (0..file.size).step_by(HEAD_BYTES as usize) {
            let mut expected = reader.read(start..file.size.min(start + HEAD_BYTES))?;
            if start == 0 {
                let Some(header) = rebased_header(&expected, &base).filter(|header| !expected.starts_with(header)) else {
                    return Ok(false);
                };
                expected.iter_mut().zip(header).for_each(|(old, new)| *old = new);
            }
            let mut found = vec![0; expected.len()];
            existing.read_exact_at(&mut found, start)?;
            if found != expected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The files go below `into`, where `presences` says what is in their places. `original` is this backup before it was renamed.
    pub(crate) fn plan(&self, original: &Self, site: &Rc<Site>, into: &Path, presences: &[Presence], was_begun: bool) -> Result<Recovery> {
        let describe = |(index, file): (usize, &SavedFile)| CopiedFile {
            origin: file.path.clone().into(),
            path: into.join(&self.backup.files[index].path),
            role: if original.is_borrowed(file) { planner::Role::Borrowed } else { planner::Role::Own },
            presence: presences[index],
        };
        let read = |index: usize, limit: u64| {
            let file = &self.backup.files[index];
            Reader::open(&self.set.top_of(file))?.read(0..file.size.min(limit))
        };
        let files = original.backup.files.iter().enumerate().map(describe).collect();
        let time = UNIX_EPOCH.checked_add(Duration::from_millis(self.backup.time_ms.unsigned_abs()));
        let links = self.backup.links.keys().map(|link| into.join(link)).collect();
        let Manifest { time_ms, owner, volume, sighting, .. } = &self.backup;
        let last_defined = self.set.backups_of(*owner).map(|backup| &backup.sighting).rfind(|seen| seen.is_defined()).cloned();
        let owner = &Owner { number: *owner, volume: volume.clone(), sighting: sighting.clone(), last_defined };
        Recovery::plan(site, &VmCopy { files, was_begun, time, taken_ms: Some(*time_ms), owner, links, read: &read })
    }
}

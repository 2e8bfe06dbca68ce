//! Shows a backup to the recovery planner.

use super::choice::Choice;
use crate::manifest::{Manifest, SavedFile};
use anyhow::Result;
use luna_client::images::vm::Role;
use luna_export::Reader;
use luna_guests::recovery::{CopiedFile, NewVm, Recovery, Site, VmCopy};
use luna_recovery::{self as planner, Presence};
use std::path::Path;
use std::rc::Rc;

impl Choice {
    /// Whether a file was a template, or the disk of another VM.
    pub(super) fn is_borrowed(&self, file: &SavedFile) -> bool {
        file.role == Role::Dependency && !Path::new(&file.path).starts_with(&self.set.source)
    }

    /// The same backup with the file names of a new VM as its paths. It is for reading only.
    pub(super) fn renamed(&self, name: &str) -> Self {
        let new_vm = NewVm::new(name, self.backup.files.iter().map(|file| file.path.as_str()));
        let rename = |file: &SavedFile| SavedFile { path: new_vm.file_names[&file.path].clone(), ..file.clone() };
        let mut backup = Manifest { files: self.backup.files.iter().map(rename).collect(), ..self.backup.clone() };
        backup.links.clear();
        backup.quotas.clear();
        let mut set = self.set.clone();
        set.backups = vec![backup.clone()];
        Self { set, backup }
    }

    /// The files go below `into`, where `presences` says what is in their places. `original` is this backup before it was renamed.
    pub(crate) fn plan(&self, original: &Self, site: &Rc<Site>, into: &Path, presences: &[Presence]) -> Result<Recovery> {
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
        Recovery::plan(site, &VmCopy { files, links: self.backup.links.keys().map(|link| into.join(link)).collect(), read: &read })
    }
}

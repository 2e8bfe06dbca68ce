//! Finds the files under a policy that are open for writing, but that no job copies.

use super::policy::Scope;
use super::survey::Survey;
use anyhow::Result;
use luna_client::daemon;
use luna_client::images::{is_auxiliary, is_medium, is_temporary};
use luna_client::snapshots::attribute::is_snapshot;
use luna_inventory::jobs::STORE_DIRECTORY;
use std::collections::{BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) struct Unclaimed {
    /// The source of the VM in or below whose directory it lies.
    pub vm: Option<PathBuf>,
    pub sentence: String,
    /// Its name says that it is no disk, such as an archive that is being written.
    pub is_harmless: bool,
}

/// Those in and below a directory. The daemons report only files that are large enough to be images.
pub(crate) fn find(survey: &Survey<'_>, directory: &Path) -> Result<Vec<Unclaimed>> {
    let store = survey.store;
    let copied: HashSet<u64> = survey.vms.values().flatten().flat_map(|vm| &vm.files).map(|file| file.id.inode).collect();
    let mut seen = BTreeSet::new();
    let mut unclaimed = Vec::new();
    for open in daemon::disks(&store.root)?.disks.iter().filter(|open| open.writers > 0 && !copied.contains(&open.inode)) {
        let Some(file) = open.file.as_ref().filter(|_| seen.insert(open.inode)) else { continue };
        let path = store.absolute(file);
        let is_harmless = is_medium(&path) || is_auxiliary(&path);
        // Any other file has only appeared since the search.
        let is_overlooked = is_harmless || file.split('/').any(|name| name.starts_with('.') || name.contains('@') || name == "lost+found");
        let is_wanted = path.starts_with(directory)
            && matches!(survey.policies.scope(file), Scope::Covered(_))
            && survey.inventory.catalog.owner_of(&path).is_none()
            && !file.starts_with(STORE_DIRECTORY)
            && !is_temporary(&path);
        let is_image = || path.symlink_metadata().is_ok_and(|about| about.ino() == open.inode) && !is_snapshot(&path).unwrap_or(true);
        if is_overlooked && is_wanted && is_image() && survey.policies.test_copy_of(store, &path).is_none() {
            let advice = if is_harmless { "" } else { "; add it to the definition of its VM, rename it, or use --exclude" };
            unclaimed.push(Unclaimed {
                vm: path.ancestors().find(|above| survey.vms.contains_key(*above)).map(Path::to_owned),
                sentence: format!("{file} is open for writing, but no job copies it{advice}"),
                is_harmless,
            });
        }
    }
    Ok(unclaimed)
}

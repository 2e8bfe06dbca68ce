//! Which site may run the VM of an image, as far as the replica directories of a volume know.

use super::catalog::read_state;
use super::register::registered;
use super::status::Status;
use super::store::Store;
use crate::rules::primary::{Member, Role};
use anyhow::Result;
use luna_ha_core::Site;
use luna_inventory::vm_files::FileId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The replicated images of a volume.
pub struct Sites {
    images: BTreeMap<PathBuf, Site>,
    /// That of any other image. A set that cannot be read may have it.
    otherwise: Site,
}

struct Set {
    /// When it last changed its primary site.
    since_ms: i64,
    disks: Vec<Member>,
    site: Site,
}

/// The disks are those that this site has sent or restored. Another VM may have the paths of a set that it has only received.
fn read_set(directory: &Path) -> Result<Option<Set>> {
    let store = Store::open(directory)?;
    let Some(mut state) = read_state(&store, &[])? else { return Ok(None) };
    let role = state.role(&store.volume);
    if state.disks.is_empty() && role != Role::Replica {
        state.disks = state.known_paths.iter().map(|path| Member { path: path.clone(), id: None }).collect();
    }
    let standby = || Site::Standby(directory.to_string_lossy().into_owned());
    let site = match (role, state.confirmed_ms) {
        _ if state.is_restoring => standby(),
        // The other site has no recovery point of this epoch.
        (Role::Primary, None) => Site::Only,
        (Role::Primary, Some(first_ms)) => match Status::read(&store) {
            Ok(status) if status.has_ended => Site::Ended,
            Ok(status) => Site::Primary { confirmed_ms: status.last_word_ms().unwrap_or(first_ms) },
            Err(_) => Site::Unknown,
        },
        (Role::Replica | Role::Superseded, _) => standby(),
    };
    Ok(Some(Set { since_ms: state.successor.unwrap_or(state.primary).since_ms, disks: state.disks, site }))
}

/// Nothing replicates this set any more, so its VM no longer waits for the other site.
pub fn note_ended(directory: &Path) -> Result<()> {
    Store::open(directory)?.lock_state()?.update_status(|status| status.has_ended = true)
}

impl Sites {
    /// For the volume that is mounted on `root`.
    pub fn read(root: &Path) -> Result<Self> {
        let results = Vec::from_iter(registered(root)?.iter().map(|directory| read_set(directory)));
        let otherwise = if results.iter().all(Result::is_ok) { Site::Only } else { Site::Unknown };
        let mut sets = Vec::from_iter(results.into_iter().flatten().flatten());
        // A disk that has moved to another set also stays in the earlier one.
        sets.sort_by_key(|set| set.since_ms);
        let mut images = BTreeMap::new();
        for Set { disks, site, .. } in sets {
            for disk in disks {
                let path = root.join(&disk.path);
                let is_other_file = || disk.id.is_some_and(|id| FileId::of(&path).is_ok_and(|now| now != id));
                if !(matches!(site, Site::Standby(_)) && is_other_file()) {
                    images.insert(path, site.clone());
                }
            }
        }
        Ok(Self { images, otherwise })
    }

    /// The least favorable answer for any image of a VM. `resolve` follows symbolic links, and is called only where that may help.
    pub fn of<'a>(&self, images: impl Iterator<Item = &'a Path>, resolve: impl Fn(&Path) -> PathBuf) -> Site {
        if self.images.is_empty() {
            return self.otherwise.clone();
        }
        let sites = images.filter_map(|image| self.images.get(image).or_else(|| self.images.get(&resolve(image))));
        let rank = |site: &&Site| match site {
            Site::Standby(_) => i64::MIN,
            Site::Unknown => i64::MIN + 1,
            Site::Primary { confirmed_ms } => *confirmed_ms,
            Site::Ended => i64::MAX - 1,
            Site::Only => i64::MAX,
        };
        sites.min_by_key(rank).unwrap_or(&self.otherwise).clone()
    }
}

//! Finds the volumes that this host has mounted, which proves that they are not lost.
//!
//! Invariant: while a daemon may be serving its mount without answering, no volume counts as unmounted.

use anyhow::{Error, Result};
use luna_client::daemon;
use luna_client::mounts::{self, Mount};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The answers of the daemons on this host.
#[derive(Debug, Default)]
pub struct Mounted {
    by_volume: BTreeMap<String, Mount>,
    /// Why the list may be incomplete.
    doubt: Option<Error>,
}

impl Mounted {
    /// Asks every daemon.
    pub fn find() -> Self {
        Self::find_until(|_| false)
    }

    /// Asks no further daemon once it has found a mount of the whole of a wanted volume.
    fn find_until(is_wanted: impl Fn(&str) -> bool) -> Self {
        let mut found = Self::default();
        let mut mounts = mounts::all_members().map_err(|error| found.doubt = Some(error)).unwrap_or_default();
        // A mount of the whole volume replaces a bind mount of one of its directories.
        mounts.sort_by_key(Mount::is_whole);
        for mount in mounts {
            match daemon::status(&mount.dir) {
                Ok(status) => {
                    let is_done = mount.is_whole() && is_wanted(&status.volume.id);
                    found.by_volume.insert(status.fields.volume.id, mount);
                    if is_done {
                        break;
                    }
                }
                Err(error) if daemon::may_be_serving(&error) => found.doubt = Some(error),
                Err(_) => {}
            }
        }
        found
    }

    /// The mount points of the volumes whose daemons have answered, by their UUIDs.
    pub fn answered(&self) -> BTreeMap<String, PathBuf> {
        self.by_volume.iter().map(|(volume, mount)| (volume.clone(), mount.dir.clone())).collect()
    }

    /// Like [`Self::answered`], but fails if there may be more.
    pub fn all(self) -> Result<BTreeMap<String, PathBuf>> {
        let answered = self.answered();
        self.doubt.map_or(Ok(answered), Err)
    }

    /// Fails if the volume may be that of a daemon that has not answered.
    pub fn mount_of(volume: &str) -> Result<Option<Mount>> {
        let Self { mut by_volume, doubt } = Self::find_until(|other| other == volume);
        by_volume.remove(volume).map_or_else(|| doubt.map_or(Ok(None), Err), |mount| Ok(Some(mount)))
    }

    /// Whether this host certainly has no mount of the volume.
    pub fn lacks(&self, volume: &str) -> bool {
        self.doubt.is_none() && !self.by_volume.contains_key(volume)
    }
}

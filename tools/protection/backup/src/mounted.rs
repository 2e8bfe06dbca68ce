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
        let mut found = Self::default();
        let mut mounts = mounts::all_members().map_err(|error| found.doubt = Some(error)).unwrap_or_default();
        // A mount of the whole volume replaces a bind mount of one of its directories.
        mounts.sort_by_key(Mount::is_whole);
        for mount in mounts {
            match daemon::status(&mount.dir) {
                Ok(status) => drop(found.by_volume.insert(status.fields.volume.id, mount)),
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
    pub fn mount_of(mut self, volume: &str) -> Result<Option<Mount>> {
        self.by_volume.remove(volume).map_or_else(|| self.doubt.map_or(Ok(None), Err), |mount| Ok(Some(mount)))
    }

    /// Whether this host certainly has no mount of the volume.
    pub fn lacks(&self, volume: &str) -> bool {
        self.doubt.is_none() && !self.by_volume.contains_key(volume)
    }
}

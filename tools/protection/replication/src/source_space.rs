//! The space that recovery points take from guests: that of the volume, and that of quotas.

use super::store::Store;
use anyhow::Result;
use luna_client::escape::escaped;
use luna_format::pressure::Space;
use std::path::{Path, PathBuf};

/// Below this, the replica site is reported as nearly full, well before it refuses recovery points.
pub(crate) const MIN_FREE_PERCENT_WITHOUT_WARNING: u64 = 10;

/// The volume or the quota that has the smallest share of free space. Retained images count as free.
pub(crate) struct SourceSpace {
    pub space: Space,
    /// For messages.
    pub name: String,
}

impl SourceSpace {
    /// The space for arriving recovery points.
    pub(crate) fn of_replica(store: &Store) -> Result<Space> {
        Ok(Self::measure(store, std::slice::from_ref(&store.path))?.space)
    }

    /// `images` are the images of the set, or their directories.
    pub(crate) fn measure(store: &Store, images: &[PathBuf]) -> Result<Self> {
        // The replica directory could show a quota instead of the volume.
        let mut tightest = Self { space: space_at(&store.mount.dir)?, name: escaped(&store.mount.dir) };
        for path in images {
            // An image that has disappeared needs no space, and the next round reports it.
            if let Ok(space) = space_at(path)
                && space.free_percent() < tightest.space.free_percent()
            {
                tightest = Self { space, name: format!("the quota of {}", escaped(path)) };
            }
        }
        Ok(tightest)
    }
}

fn space_at(path: &Path) -> Result<Space> {
    let found = rustix::fs::statvfs(path)?;
    Ok(Space { total_blocks: found.f_blocks, free_blocks: found.f_bavail })
}

//! Finds the overlays that would read other data if their backing file were replaced.

use luna_client::concurrent;
use luna_client::images::vm::resolve_reference;
use luna_client::images::{Policy, backing_file};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// One overlay of each backing file.
pub(super) type Overlays = BTreeMap<PathBuf, PathBuf>;

/// Reads the headers of all images below `root`, except for those that are restored too.
pub(super) fn find(root: &Path, restored: &BTreeSet<PathBuf>) -> Overlays {
    let files = Policy::Schedule.walk(root).flatten().filter(|file| !file.is_named_like_snapshot()).map(|file| file.path);
    let candidates = files.filter(|path| !restored.contains(path) && path.extension().is_none_or(|extension| extension != "raw"));
    let found = concurrent::map(candidates, |overlay| Some((resolve_reference(&overlay, &backing_file(&overlay).ok()??), overlay)));
    found.into_iter().flatten().collect()
}

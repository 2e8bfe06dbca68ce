//! What would keep a recovery point from starting at the replica site. Status, retention and restore share this rule.

use super::fingerprint::differs_here;
use super::neighbors::{Neighbor, holder_of};
use super::register::whole_mount;
use super::status::Status;
use super::store::Store;
use crate::rules::manifest::Manifest;

/// A sentence for each defect, given the needs that the replica site lacks.
pub(crate) fn describe(manifest: &Manifest, lacking: &[String]) -> Vec<String> {
    let mut defects = Vec::new();
    if manifest.disks().next().is_none() {
        defects.push("the recovery point has no disk image".to_owned());
    }
    defects.extend_from_slice(&manifest.gaps.missing);
    defects.extend(
        lacking
            .iter()
            .map(|path| format!("a disk needs the backing or data file {path}, which is in no set at the replica site, or differs there")),
    );
    defects
}

/// The needs that this site has neither in a set nor in their place.
pub(crate) fn lacking_here(store: &Store, manifest: &Manifest) -> Vec<String> {
    let is_in_place = |path: &str| whole_mount(store).is_ok_and(|root| root.join(path).is_file()) && !differs_here(store, manifest, path);
    let is_replicated = |path: &str| holder_of(store, path, |set| !set.is_primary() && set.has_version_for(manifest, path)).is_some();
    manifest.gaps.needs.iter().filter(|path| !is_replicated(path) && !is_in_place(path)).cloned().collect()
}

/// Whether this site has everything for a recovery point, even if another file is in the way of its template.
pub(crate) fn is_whole_here(store: &Store, manifest: &Manifest) -> bool {
    describe(manifest, &lacking_here(store, manifest)).is_empty()
}

/// For a recovery point that this site has received.
pub(crate) fn at_this_site(store: &Store, manifest: &Manifest) -> Vec<String> {
    let mut defects = describe(manifest, &lacking_here(store, manifest));
    // Where its set has been primary, the file is only an earlier state of the same image.
    let is_new_here = |path: &str| holder_of(store, path, |set| !set.is_primary() && set.state.disks.is_empty()).is_some();
    let taken = manifest.gaps.needs.iter().filter(|path| is_new_here(path) && differs_here(store, manifest, path));
    defects.extend(taken.map(|path| format!("a disk needs {path}, but the replica site has another file at that path")));
    defects
}

/// For the recovery point that this site has delivered last. The receiver's word counts, unless another set has delivered the file since.
pub(crate) fn at_other_site(store: &Store, manifest: &Manifest, status: &Status) -> Vec<String> {
    let has_delivered = |set: &Neighbor| match (&status.target, &set.status.target) {
        (Some(ours), Some(theirs)) => set.is_primary() && theirs.volume == ours.volume && set.status.delivered_ms >= status.newest_time_ms,
        _ => set.is_primary() && status.lacking.is_none(),
    };
    let mut lacking = status.lacking.as_ref().unwrap_or(&manifest.gaps.needs).clone();
    let has_arrived = |path: &str| holder_of(store, path, |set| has_delivered(set) && set.has_version_for(manifest, path)).is_some();
    lacking.retain(|path| manifest.gaps.needs.contains(path) && !has_arrived(path));
    describe(manifest, &lacking)
}

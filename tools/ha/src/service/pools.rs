//! Keeps libvirt's storage pools on this host current, so that a VM that names a disk by its pool can migrate here or be started by hand.

use luna_client::failure::one_line;
use luna_client::progress;
use luna_guests::{Host, LOCAL_URI, PoolVolume};
use std::collections::BTreeSet;
use std::path::Path;
use std::thread::JoinHandle;

/// Each pool volume gets one attempt for each mount. A restart and a drain refresh the pool again if they must.
#[derive(Default)]
pub(super) struct Pools {
    has_refreshed_all: bool,
    attempted: BTreeSet<PoolVolume>,
    /// libvirt may hang, so the worker does not wait for it.
    refresh: Option<JoinHandle<()>>,
}

impl Pools {
    /// `needed` are the pool volumes of the VMs that this host may get.
    pub(super) fn update<'a>(&mut self, root: &Path, needed: impl Iterator<Item = &'a PoolVolume>) {
        if !self.refresh.as_ref().is_none_or(JoinHandle::is_finished) {
            return;
        }
        let new_mount = (!std::mem::replace(&mut self.has_refreshed_all, true)).then(|| root.to_owned());
        let new_volumes = Vec::from_iter(needed.filter(|volume| !self.attempted.contains(volume)).cloned());
        if new_mount.is_none() && new_volumes.is_empty() {
            return;
        }
        self.attempted.extend(new_volumes.iter().cloned());
        self.refresh = Some(std::thread::spawn(move || {
            let host = Host::default();
            let of_mount = new_mount.map_or(Ok(()), |root| host.refresh_pools_on(&root));
            if let Err(error) = of_mount.and(host.refresh_pools_of(LOCAL_URI, &new_volumes)) {
                progress::warn(one_line(&error));
            }
        }));
    }
}

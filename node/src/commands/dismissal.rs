//! Lets a host that cannot reach the LUN learn of its eviction from the other hosts.
//!
//! A host normally reads its eviction in the membership log. Without the LUN it cannot, and its VMs would hang until the LUN returns, although
//! they can never resume. So each host sends a last message before it closes its connection to a former member (`cluster::host`).
//! Without a network either, `luna ha` can learn it through another volume.
//!
//! Invariant: the message only ever makes its receiver withdraw, which is safe at any time. Fencing does not depend on it.

use crate::state::MountState;
use luna_format::{Incarnation, Slot};
use std::sync::Arc;
use std::time::Duration;

/// A host that can read the LUN finds its eviction within this time, together with the cause.
const READ_LOG_DELAY: Duration = Duration::from_secs(3);

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    let Ok(dismissed) = postcard::from_bytes::<(Slot, Incarnation)>(message) else { return };
    if mount.member_id.get() == Some(&dismissed) {
        act_on(mount, format!("the host in slot {from}"));
    }
}

/// Withdraws soon, without blocking. `witness` has reported the eviction.
pub(super) fn act_on(mount: &Arc<MountState>, witness: String) {
    // Without `on_evict`, nothing would stop the VMs, and waiting serves them no worse than I/O errors.
    if !mount.ending.is_awaited() {
        return;
    }
    let mount = Arc::clone(mount);
    let withdraw = move || {
        std::thread::sleep(READ_LOG_DELAY);
        if let Some(volume) = mount.volume().filter(|_| !mount.is_leaving()) {
            mount.rule_out_resume("this host is cut off from the LUN, and has on_evict set");
            volume.withdraw(&format!("this host was evicted while it could not reach the LUN, as {witness} reports"));
        }
    };
    if let Err(error) = luna_sys::threads::spawn("luna-dismissed", withdraw) {
        tracing::warn!(%error, "another host reports that this host was evicted");
    }
}

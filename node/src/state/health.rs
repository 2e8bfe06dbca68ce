//! Which LUNs of the volume do not answer this host, or have no space for its writes.

use crate::cluster::host::now_ms;
use crate::devices::luns::AWAY;
use crate::state::MountState;
use luna_control::status::SilentLun;
use luna_lun::LunSpec;
use std::time::Duration;

/// A LUN that has completed no request for a longer time is named in the status. Heartbeats are sent more often.
const SILENT: Duration = Duration::from_secs(2);

/// For how long no heartbeat of this host has reached the LUN. After the end of its membership, it writes none.
fn heartbeat_silence(mount: &MountState) -> Duration {
    let Some(&(me, _)) = mount.member_id.get() else { return Duration::ZERO };
    let age = mount.host.inspect(|c, _, _| match c.lease_state() {
        luna_cluster::LeaseState::Evicted => None,
        _ => c.beat_age_ms(me, now_ms()),
    });
    Duration::from_millis(age.unwrap_or(0))
}

/// The LUNs of the volume that have completed no request of this host for a while. `errors_in_ms`: programs get errors after this time.
pub(crate) fn silent_luns(mount: &MountState) -> Vec<SilentLun> {
    let data = mount.data.get();
    let beats = mount.cluster_disk.span();
    let numbers: Vec<usize> = data.and_then(|data| data.map()).map_or_else(|| vec![0], |map| map.used_luns().collect());
    let name = |n: usize| mount.luns.get(n).map_or_else(|| format!("LUN {n}"), |lun| lun.spec.to_string());
    // requests to a disk wait without a limit
    let is_disk = |n: usize| mount.luns.get(n).is_none_or(|lun| matches!(lun.spec, LunSpec::Path(_)));
    let show = |luns: &[usize], silent: Duration| {
        let refuses_writes = luns.iter().any(|n| beats.is_write_protected(*n));
        let write_protected = refuses_writes || luns.iter().any(|n| luna_lun::is_export_read_only(&name(*n)));
        let errors_in = (!refuses_writes && !luns.iter().all(|n| is_disk(*n))).then(|| AWAY.saturating_sub(silent).as_millis() as u64);
        let names: Vec<String> = luns.iter().map(|n| name(*n)).collect();
        SilentLun { lun: Some(names.join(" or ")), ms: silent.as_millis() as u64, errors_in_ms: errors_in, write_protected }
    };
    let silent = numbers.iter().map(|n| (*n, beats.silent_for(*n))).filter(|(_, silent)| *silent > SILENT);
    let found: Vec<SilentLun> = silent.map(|(n, silent)| show(&[n], silent)).collect();
    // Only writes are noted for each LUN. While a read of the heartbeats hangs, this host writes none, and each LUN may be the silent one.
    let unwritten = heartbeat_silence(mount);
    if found.is_empty() && unwritten > 2 * SILENT { vec![show(&numbers, unwritten)] } else { found }
}

/// The numbers of the LUNs that have no space now for a write of this host.
pub(crate) fn full_luns(mount: &MountState) -> Vec<usize> {
    let spans = [mount.data.get().cloned(), Some(mount.cluster_disk.span())];
    let is_full = |n: &usize| spans.iter().flatten().filter_map(|span| span.lun(*n)).any(|lun| lun.disk.is_full());
    let map = mount.data.get().and_then(|data| data.map());
    let numbers: Vec<usize> = map.map_or_else(|| vec![0], |map| map.used_luns().collect());
    numbers.into_iter().filter(is_full).collect()
}

/// Whether data waits for space that programs have written already.
pub(crate) fn has_waiting_data(mount: &MountState) -> bool {
    !full_luns(mount).is_empty() && mount.fs().is_some_and(|fs| fs.unwritten_bytes() > 0)
}

//! Opens the LUNs of a volume directly, without a mount.

use crate::escape::escaped;
use crate::progress::notice;
use anyhow::{Context, Result, bail, ensure};
use luna_label::luns::VolumeLuns;
use luna_lun::reserve::{Keys, NoReservation, Policy};
use luna_lun::{Claim, Lun, LunSpec, OpenOptions, Reminder, Reservation, device};
use std::sync::Arc;

/// The reservation key of this process.
pub static KEY: std::sync::LazyLock<u64> = std::sync::LazyLock::new(|| fastrand::u64(1..));

/// Opens the volume on a LUN given on the command line, with all its LUNs. To write to a block device, claims it first.
pub fn open(text: &str, read_only: bool) -> Result<Lun> {
    open_with(text, &[], read_only)
}

/// Like [`open`]. `more` are addresses that the user has given for the other LUNs.
pub fn open_with(text: &str, more: &[LunSpec], read_only: bool) -> Result<Lun> {
    let text = &crate::luns::find::lun(text)?;
    open_found(&find_luns(text, more)?, text, read_only)
}

/// Finds all LUNs of the volume on a LUN given on the command line.
pub fn find_luns(text: &str, more: &[LunSpec]) -> Result<VolumeLuns> {
    let text = crate::luns::find::lun(text)?;
    let name = escaped(&text);
    let _reminder = Reminder::new(move || notice(format!("waiting for {name}: no reply; check its paths")));
    luna_label::luns::find(&text.parse()?, more).with_context(|| format!("cannot open LUN {}", escaped(&text)))
}

/// Opens the volume whose LUNs were found from `text`.
pub fn open_found(found: &VolumeLuns, text: &str, read_only: bool) -> Result<Lun> {
    if found.map.is_none() {
        return open_one(text, read_only);
    }
    Ok(found.span(&mut |_, spec| open_one(&spec.to_string(), read_only))?.as_lun())
}

/// Opens only this LUN.
pub fn open_one(text: &str, read_only: bool) -> Result<Lun> {
    let text = &crate::luns::find::lun(text)?;
    let spec: LunSpec = text.parse()?;
    let reservation = if read_only { None } else { register(&spec)? };
    let options = OpenOptions {
        read_only,
        // a reservation includes the claim of the device
        exclusive: !read_only && reservation.is_none(),
        reservation,
        connections: 1,
        reconnect: std::time::Duration::from_secs(5),
        ..OpenOptions::default()
    };
    let name = escaped(text);
    let _reminder = Reminder::new(move || notice(format!("waiting for {name}: no reply; check its paths")));
    let lun = luna_lun::open(&spec, &options).with_context(|| format!("cannot open LUN {}", escaped(text)))?;
    // opening a device without paths succeeds, and its first request hangs: do it here, while the reminder runs
    let _ = lun.disk.read_at(&mut [0; luna_format::BLOCK_BYTES], 0);
    ensure!(
        read_only || !lun.disk.geometry().read_only,
        "LUN {text} is read-only; make it writable (for qemu-storage-daemon: writable=on)"
    );
    Ok(lun)
}

/// Registers this process with a LUN that other hosts may write to. The LUN then rejects the writes of all other hosts, so the caller
/// must know that no host uses it. The reservation stays until hosts have mounted the volume and the last one unmounts, because the
/// kernels of fenced hosts may still hold writes.
fn register(spec: &LunSpec) -> Result<Option<Arc<Reservation>>> {
    let LunSpec::Path(path) = spec else { return Ok(None) };
    if !device::is_shared_disk(path) {
        return Ok(None);
    }
    let claim = Claim::take(path).with_context(|| format!("cannot claim {}", path.display()))?;
    let claim = claim.with_context(|| format!("{} is in use on this host; see lsblk", path.display()))?;
    let policy = Policy { removes_stray_keys: true, ..Policy::default() };
    match Reservation::take_with(path, Arc::new(claim), *KEY, &Keys::default(), policy) {
        Ok(reservation) => Ok(Some(reservation)),
        Err(NoReservation::Unable(_)) => Ok(None),
        Err(NoReservation::Refused(why) | NoReservation::Shared(why, _)) => bail!(why),
    }
}

//! Detects programs and hosts that are using a LUN with foreign content, so that not even `--force` overwrites it.

use anyhow::{Result, ensure};
use luna_certify::mark;
use luna_client::luns::open;
use luna_label::head::Head;
use luna_lun::{AlignedBuf, Disk, device};
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// The heartbeats of VMFS, OCFS2 and sanlock lie in this part of a LUN.
const WATCHED_BYTES: u64 = 64 * MIB;
/// ESXi writes its heartbeat every 3 s, and OCFS2 every 2 s.
const WATCH_TIME: Duration = Duration::from_secs(5);
const MAX_CLAIM_ATTEMPTS: u32 = 4;
const CLAIM_PAUSE: Duration = Duration::from_millis(20);

/// Fails if the LUN is a local block device, such as a loop device, that is mounted or part of another device. A SAN device is claimed later.
pub(super) fn require_not_mounted(name: &str) -> Result<()> {
    let path = Path::new(name);
    if !path.metadata().is_ok_and(|meta| meta.file_type().is_block_device()) || !device::is_private(path) {
        return Ok(());
    }
    // Another run on this host makes the same test, so one failure proves nothing.
    let is_busy = (0..MAX_CLAIM_ATTEMPTS).all(|attempt| {
        std::thread::sleep(CLAIM_PAUSE * attempt);
        File::options().read(true).custom_flags(libc::O_EXCL).open(path).is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
    });
    ensure!(!is_busy, "{name} is mounted, or part of another device; nothing was written. 'lsblk {name}' shows its users");
    Ok(())
}

/// Fails if somebody writes to the beginning of the LUN within a few seconds.
pub(super) fn require_no_writer(name: &str) -> Result<()> {
    let lun = open::open_one(name, true)?;
    let disk = &*lun.disk;
    if matches!(Head::read(disk)?, Head::Superblock { .. }) {
        // The heartbeats of a Luna volume have been checked already. Its other superblock copies also survive a new use of the LUN.
        return Ok(());
    }
    eprintln!("luna: watching {name} for {} s, to see whether another host writes to it", WATCH_TIME.as_secs());
    let before = digest(disk)?;
    std::thread::sleep(WATCH_TIME);
    // The mark means that the writer is another host of this test.
    ensure!(
        digest(disk)? == before || mark::is_set(disk)?,
        "LUN {name} is in use: its content has just changed; nothing was written. Check that this is the right LUN, and unmap it from its other hosts"
    );
    Ok(())
}

fn digest(disk: &dyn Disk) -> Result<u64> {
    let end = disk.geometry().size_bytes.min(WATCHED_BYTES) / MIB * MIB;
    let mut buffer = AlignedBuf::new(MIB as usize);
    let mut hasher = DefaultHasher::new();
    for offset in (0..end).step_by(MIB as usize) {
        disk.read_at(buffer.bytes_mut(), offset)?;
        hasher.write(buffer.bytes_mut());
    }
    Ok(hasher.finish())
}

//! Whether `luna certify` may write to a LUN.
//!
//! Invariant: it never writes to a volume that a host or a repair may use, also not with `--force`. Only `luna mkfs` evicts hosts.

use crate::content::existing_content;
use crate::exclusive;
use anyhow::{Context, Result, bail, ensure};
use luna_certify::mark;
use luna_label::superblock::{SuperblockError, read_superblock};
use luna_lun::Disk;

/// Places that are read to find data behind an empty beginning.
const SAMPLES: u64 = 512;
/// Before this, an earlier run has left its verdict and its seats.
const SAMPLES_FROM: u64 = 8 << 20;

/// What is on the LUN; `None` if it is empty, or another host has begun to test it. Fails if it must not be overwritten. Writes nothing.
pub(super) fn examine(name: &str) -> Result<Option<String>> {
    if let Some(device) = luna_lun::device::busy_loop(std::path::Path::new(name)) {
        bail!("{name} is in use through {}; unmount that first", device.display());
    }
    let lun = crate::cmd::open_one(name, true)?;
    let (disk, unreadable) = (&*lun.disk, || format!("cannot read LUN {name}"));
    let content = match existing_content(disk).with_context(unreadable)? {
        None => hidden_data(disk).with_context(unreadable)?,
        content => content,
    };
    // last, because another host may have begun meanwhile
    if mark::is_set(disk).with_context(unreadable)? {
        return Ok(None);
    }
    if let Some(content) = &content {
        require_no_users(name, disk).with_context(|| format!("LUN {name} holds {content}, and nothing was written"))?;
    }
    Ok(content)
}

fn hidden_data(disk: &dyn Disk) -> Result<Option<String>> {
    let (blocks, mut block) = (disk.geometry().size_bytes.saturating_sub(SAMPLES_FROM) / 4096, [0; 4096]);
    for at in (0..blocks).step_by((blocks / SAMPLES).max(1) as usize).map(|n| SAMPLES_FROM + n * 4096) {
        disk.read_at(&mut block, at)?;
        if block != [0; 4096] {
            return Ok(Some(format!("unknown data at {} MiB", at >> 20)));
        }
    }
    Ok(None)
}

fn require_no_users(name: &str, disk: &dyn Disk) -> Result<()> {
    let by_mkfs = "if its files are not needed, overwrite it with luna mkfs first";
    match read_superblock(disk) {
        Ok(_) => {}
        Err(SuperblockError::Damaged { .. } | SuperblockError::Foreign { .. })
            if luna_label::luns::label(disk)?.is_none_or(|label| label.number.is_none()) =>
        {
            return Ok(());
        }
        Err(error) => bail!("{error}; {by_mkfs}"),
    }
    // its log may be on another of its LUNs
    let volume = crate::cmd::open(name, true).map_err(|error| anyhow::anyhow!("{}; {by_mkfs}", crate::one_line(&error)))?;
    let (id, sb) = read_superblock(&*volume.disk)?;
    if let Some(usage) = exclusive::in_use(&*volume.disk, id, &sb)? {
        bail!("it is {usage}; end that first");
    }
    let hosts = exclusive::not_unmounted(&*volume.disk)?;
    ensure!(hosts.is_empty(), "{} did not unmount it, and may continue; {by_mkfs}", hosts.join(", "));
    Ok(())
}

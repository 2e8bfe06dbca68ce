//! Decides whether `luna certify` may write to a LUN, and whether other commands may use a LUN that it is testing or has tested.
//!
//! Invariant: `luna certify` never writes to a volume that a host or a repair may be using, even with `--force`.
//! Only `luna mkfs` evicts hosts.

use crate::output::terminal::bar_style;
use anyhow::{Context, Result, bail, ensure};
use luna_certify::mark::{self, Certificate};
use luna_client::daemon;
use luna_client::luns::content::{existing_content, require_unused_here};
use luna_client::luns::open;
use luna_control::Command;
use luna_format::superblock::COMPAT_UNSAFE_DISCARD;
use luna_label::content::{Found, identify};
use luna_label::superblock::{SuperblockError, read_superblock};
use luna_lun::{Disk, LunSpec};
use std::path::Path;
use std::time::Duration;

/// The daemon may wait for a command of another host.
const VERDICT_TIMEOUT: Duration = Duration::from_mins(1);

/// Describes the LUN's content, or returns `None` if it is empty or another host has begun to test it. Fails if the LUN must not be
/// overwritten. Writes nothing.
pub(super) fn examine(name: &str) -> Result<Option<String>> {
    require_unused_here(name)?;
    super::users::require_not_mounted(name)?;
    let lun = open::open_one(name, true)?;
    let disk = &*lun.disk;
    let unreadable = || format!("cannot read LUN {name}");
    // the mark is read again, because another host may have begun meanwhile
    let known = existing_content(disk).with_context(unreadable)?;
    let content = match known.filter(|_| !mark::is_set(disk).unwrap_or(false)) {
        None => hidden_data(name, disk).with_context(unreadable)?,
        known => known,
    };
    let Some(content) = content else { return Ok(None) };
    if is_under_test(disk).with_context(unreadable)? {
        return Ok(None);
    }
    match require_no_users(name, disk) {
        Ok(()) => Ok(Some(content)),
        // Another host with `--force` erased the volume while this one was reading it.
        Err(_) if is_under_test(disk).with_context(unreadable)? => Ok(None),
        Err(error) => Err(error.context(format!("LUN {name} holds {content}, and nothing was written"))),
    }
}

fn is_under_test(disk: &dyn Disk) -> Result<bool> {
    Ok(!testing_hosts(disk)?.is_empty())
}

fn testing_hosts(disk: &dyn Disk) -> Result<Vec<String>> {
    Ok(if mark::is_set(disk)? { luna_certify::running_hosts(disk)? } else { Vec::new() })
}

/// Fails unless a LUN without a known signature is empty. The data that a volume has left on a LUN when it gave it up does not count.
/// `result` tells the user what the caller has left undone.
pub fn require_empty(name: &str, disk: &dyn Disk, result: &str) -> Result<()> {
    let unreadable = || format!("cannot read LUN {name}");
    let content = match existing_content(disk).with_context(unreadable)? {
        None if luna_label::luns::label(disk).with_context(unreadable)?.is_none() => hidden_data(name, disk).with_context(unreadable)?,
        known => known,
    };
    let Some(content) = content else { return Ok(()) };
    bail!("LUN {name} holds {content}; {result}. Check that it is the right LUN; if so, use --force to overwrite it")
}

fn hidden_data(name: &str, disk: &dyn Disk) -> Result<Option<String>> {
    let spec: LunSpec = luna_client::luns::find::lun(name)?.parse()?;
    let bar = indicatif::ProgressBar::new(1).with_style(bar_style("scanning for data"));
    let found = luna_certify::foreign_data(disk, &|offset| luna_lun::holes::next_data(&spec, offset), &mut |done, all| {
        bar.set_length(all as u64);
        bar.set_position(done as u64);
    });
    bar.finish_and_clear();
    Ok(found?.map(|at| format!("unknown data at byte {at}")))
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
    // Open the whole volume, because its membership log may be on another LUN.
    let volume = open::open(name, true).map_err(|error| anyhow::anyhow!("{}; {by_mkfs}", luna_client::failure::one_line(&error)))?;
    let (id, sb) = read_superblock(&*volume.disk)?;
    if let Some(usage) = luna_exclusive::in_use(&*volume.disk, id, &sb)? {
        bail!("it is {usage}; unmount it or let the repair finish first");
    }
    let hosts = luna_exclusive::not_unmounted(&*volume.disk)?;
    ensure!(hosts.is_empty(), "{} did not unmount it and may resume writing; {by_mkfs}", hosts.join(", "));
    Ok(())
}

/// Fails if hosts are testing this LUN. `result` tells the user what the caller has left undone.
pub fn require_no_run(name: &str, disk: &dyn Disk, result: &str) -> Result<()> {
    let hosts = testing_hosts(disk)?;
    ensure!(hosts.is_empty(), "luna certify is testing LUN {name} on {}; {result}. Wait for it to finish, or stop it", hosts.join(", "));
    Ok(())
}

/// Fails if the volume on `dir` must not use this LUN, because it is being tested, was found unsafe or holds data. If it may use one whose
/// discards are unsafe, the volume first records that verdict.
pub fn require_fit(dir: &Path, name: &str, is_forced: bool) -> Result<()> {
    // the daemon says why a LUN cannot be opened
    let Ok(lun) = open::open_one(name, true) else { return Ok(()) };
    require_no_run(name, &*lun.disk, "nothing was changed")?;
    let is_current = mark::is_set(&*lun.disk)? || existing_content(&*lun.disk)?.is_none();
    let certificate = if is_current { mark::certificate(&*lun.disk)? } else { verdict_of_volume(&*lun.disk) }.unwrap_or_default();
    let has_bad_discards = certificate.has_unsafe_discards();
    let discards = daemon::status(dir)?.discard.unwrap_or(false);
    let failed = certificate.failed;
    let found = format!("luna certify has found {name} unsafe: {}; nothing was changed", failed.join(", ").replace(char::is_control, "?"));
    ensure!(!discards || !has_bad_discards, "{found}. Mount with -o nodiscard on all hosts first");
    ensure!(is_forced || failed.is_empty(), "{found}. Use --force to accept it anyway");
    // The daemon judges whatever has a signature, which may be its own unfinished work.
    if !is_forced && identify(&*lun.disk)? == Found::Nothing {
        require_empty(name, &*lun.disk, "nothing was changed")?;
    }
    if has_bad_discards {
        daemon::ask_recent::<serde_json::Value>(dir, &Command::ForbidDiscards, VERDICT_TIMEOUT)?;
        eprintln!(
            "luna: warning: discards destroy data on {name}, so later mounts send none; if another host has mounted the volume with discards, \
             run 'luna restart' there now"
        );
    }
    Ok(())
}

/// What the volume on a LUN remembers of a verdict, so that overwriting the volume does not lose it.
pub fn verdict_of_volume(disk: &dyn Disk) -> Option<Certificate> {
    let (_, sb) = read_superblock(disk).ok()?;
    (sb.compat & COMPAT_UNSAFE_DISCARD != 0).then(Certificate::of_unsafe_discards)
}

//! Replaces the lost mount with a new one, from its line in fstab.

use super::output::say;
use crate::cmd::umount::{self, UmountArgs};
use anyhow::{Context, Result, bail, ensure};
use luna_client::absence::Absence;
use luna_client::daemon::{self, Daemon};
use luna_client::fstab::{self, FstabEntry};
use luna_client::limited::{self, Outcome};
use luna_client::mounts::{self, Mount, parse_number};
use luna_control::state::HostState;
use luna_sys::mapper::Number;
use luna_sys::mapper::stale::owner_of_process;
use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

/// With the delays below, the attempts span about a quarter of an hour.
const MAX_ATTEMPTS: u32 = 20;
/// The delay after the first attempt. It doubles after each further one.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(1);
/// A mount waits indefinitely for a LUN whose I/O is queued. All attempts together end after this time.
const TIME_LIMIT: Duration = Duration::from_hours(1);

/// The times of the earlier remounts, in milliseconds since boot. The new daemon inherits this variable, and passes it to its `on_evict` program.
const REMOUNTED_AT: &str = "LUNA_REMOUNTED_AT";
/// A volume that is lost again after each mount would otherwise restart its VMs forever.
const MAX_REMOUNTS_PER_HOUR: usize = 3;
const HOUR_MS: u64 = 3_600_000;

/// The line of a mount.
pub(super) fn fstab_entry(mount: &Mount) -> Result<Option<FstabEntry>> {
    Ok(fstab::read()?.into_iter().find(|entry| mounts::at(&entry.dir).is_ok_and(|found| found.as_ref() == Some(mount))))
}

/// The times in `list` that are less than an hour before `now_ms`.
fn recent_remounts(list: &str, now_ms: u64) -> Vec<u64> {
    list.split(' ').filter_map(|time| time.parse().ok()).filter(|time| now_ms.saturating_sub(*time) < HOUR_MS).collect()
}

/// Whether a daemon serves this mount and has not withdrawn. The device number cannot tell, because a new mount may get that of the lost one.
/// A daemon that does not answer has withdrawn only if it is the one that has reported the loss, as `lost_owner`.
pub(super) fn is_usable(mount: &Mount, lost_owner: Number) -> bool {
    let is_another = |daemon: Daemon| owner_of_process(daemon.mounter_pid().cast_unsigned()) != lost_owner;
    match daemon::status(&mount.dir) {
        Ok(status) => status.state != HostState::Withdrawn && status.reason.is_empty(),
        Err(error) if Absence::of(&error) == Some(Absence::Exited) => false,
        Err(_) => daemon::daemon(&mount.dir).is_some_and(is_another),
    }
}

/// Unmounts the mount with the device number `lost` from `dir`, and mounts `entry` there.
pub(super) fn remount(dir: &Path, lost: Number, lost_owner: Number, entry: &FstabEntry) -> Result<()> {
    let shown = dir.display();
    let earlier = recent_remounts(&std::env::var(REMOUNTED_AT).unwrap_or_default(), luna_lun::boottime_ms());
    ensure!(
        earlier.len() < MAX_REMOUNTS_PER_HOUR,
        "{shown} was already mounted again {} times within an hour, so it stays as it is; fix the cause, then unmount and mount it",
        earlier.len()
    );
    if mounts::at(dir)?.is_some_and(|mount| parse_number(&mount.device) == Some(lost) && !is_usable(&mount, lost_owner)) {
        // The daemon may outlive the time limit of the unmount. The attempts below then fail until it has exited.
        if let Err(error) = umount::run(&UmountArgs { dir: dir.to_owned(), lazy: true, force: true }) {
            say(&luna_client::failure::one_line(&error));
        }
    }
    let deadline = Instant::now() + TIME_LIMIT;
    let mut delay = MIN_RETRY_DELAY;
    for attempt in 1..=MAX_ATTEMPTS {
        if let Some(mount) = mounts::at(dir)?.filter(Mount::is_luna) {
            ensure!(is_usable(&mount, lost_owner), "{shown} is still mounted; run 'luna umount --lazy {shown}', and mount it again");
            say(&format!("{shown} was mounted again by someone else"));
            return Ok(());
        }
        if try_mount(dir, entry, &earlier, deadline)? {
            say(&format!("mounted {shown} again"));
            return Ok(());
        }
        if attempt == MAX_ATTEMPTS || Instant::now() + delay >= deadline {
            break;
        }
        say(&format!("attempt {attempt} of {MAX_ATTEMPTS} to mount {shown} has failed; trying again in {} s", delay.as_secs()));
        std::thread::sleep(delay);
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
    let failure = || format!("cannot mount {shown} again; fix the cause, then run 'mount {}'", luna_client::paste::path(dir));
    if !entry.has_option(fstab::WAIT_OPTION) {
        bail!(failure());
    }
    let unit = start_remount_unit(dir).with_context(failure)?;
    say(&format!("cannot mount {shown} yet; {unit} keeps trying"));
    Ok(())
}

/// Leaves further attempts to `luna-remount@.service`, which has no time limit. Returns the name of the unit.
///
/// This is the last resort, because a mount by systemd does not inherit [`REMOUNTED_AT`].
fn start_remount_unit(dir: &Path) -> Result<String> {
    let unit = output_of(Command::new("systemd-escape").args(["--path", "--template=luna-remount@.service", "--"]).arg(dir))?;
    output_of(Command::new("systemctl").args(["start", "--no-block", "--", &unit]))?;
    Ok(unit)
}

fn output_of(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} has failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Runs `luna mount`, which prints its own errors. Returns whether it has succeeded before the deadline.
fn try_mount(dir: &Path, entry: &FstabEntry, earlier: &[u64], deadline: Instant) -> Result<bool> {
    let times: Vec<String> = earlier.iter().copied().chain([luna_lun::boottime_ms()]).map(|time| time.to_string()).collect();
    let mut command = Command::new(std::env::current_exe().context("cannot find the luna executable")?);
    command.arg("mount").arg("-o").arg(&entry.options).arg("--").arg(&entry.source).arg(dir).env(REMOUNTED_AT, times.join(" "));
    let child = command.spawn().context("cannot start 'luna mount'")?;
    match limited::wait(child, deadline.saturating_duration_since(Instant::now()))? {
        Outcome::Exited(status) => Ok(status.success()),
        // Its daemon gives up when the command exits.
        Outcome::TimedOut => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remounts_are_forgotten_after_an_hour() {
        assert_eq!(recent_remounts("5 1000 2000", HOUR_MS + 500), [1000, 2000]);
        assert!(recent_remounts("", 7).is_empty());
    }
}

//! What goes wrong while a VM runs: the volume fills up, a host is killed, or the target loses power.

use super::content;
use super::history::{History, NEVER, Time, tick};
use super::operations::rotate_snapshots;
use super::site::{HOSTS, MIB, Site, Vm, luna};
use crate::Result;
use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::Signal;
use std::time::Duration;

/// Each sector must have its value of the time `since`, or a later one. That becomes the new model.
fn adopt_outcome(site: &mut Site, vm: &mut Vm, history: &History, since: Time) -> Result {
    vm.image.content = content::load(site.any_path(&vm.image.name).as_ref())?;
    history.check_each_sector(&vm.image.content, since..NEVER)?;
    vm.images().try_for_each(|image| site.verify(image))
}

/// Counts only if the guest has run out of space.
pub(super) fn fill_volume(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    rotate_snapshots(site, vm)?;
    let ballast = site.ballast()?;
    let old_len = ballast.metadata()?.len();
    for step in [8 * MIB, MIB, MIB / 16] {
        loop {
            match fallocate(&ballast, FallocateFlags::empty(), ballast.metadata()?.len(), step) {
                Err(Errno::NOSPC) => break,
                result => result?,
            }
        }
    }
    let observed = site.disturb(vm, |_| {
        std::thread::sleep(Duration::from_millis(300));
        Ok(())
    })?;
    let errors = observed.errors;
    ensure!(errors.iter().all(|error| error.raw_os_error() == Some(libc::ENOSPC)), "on a full volume, the guest got {errors:?}");
    ballast.set_len(old_len)?;
    adopt_outcome(site, vm, &observed.history, tick())?;
    Ok(!errors.is_empty())
}

/// Lets `victims` fail while the guest runs, and while its host works on the image or on the volume.
fn crash(site: &mut Site, vm: &mut Vm, victims: &[usize], cuts_power: bool) -> Result<bool> {
    rotate_snapshots(site, vm)?;
    // Only the writes of this guest may be lost.
    site.sync()?;
    let image = site.path(vm.host, &vm.image.name);
    let root = site.path(vm.host, "");
    let commands = [["defrag", &image], ["split", &image], ["trim", &root]];
    let command = commands[site.rng.usize(..commands.len())];
    let delay = Duration::from_millis(site.rng.u64(..150));
    let seed = site.rng.u64(..);
    let observed = site.disturb(vm, |site| {
        std::thread::scope(|scope| {
            // The command fails if the crash comes first.
            scope.spawn(|| luna(&command));
            std::thread::sleep(delay);
            victims.iter().try_for_each(|host| site.cluster.signal(*host, Signal::KILL))?;
            if cuts_power {
                site.cluster.server.as_ref().context("no target")?.power_cut(seed)?;
            }
            Ok(())
        })
    })?;
    victims.iter().try_for_each(|host| site.cluster.remount(*host))?;
    adopt_outcome(site, vm, &observed.history, observed.history.flushed).with_context(|| format!("after a crash during {command:?}"))?;
    Ok(true)
}

pub(super) fn kill_host(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    crash(site, vm, &[vm.host], false)
}

pub(super) fn cut_power(site: &mut Site, vm: &mut Vm) -> Result<bool> {
    crash(site, vm, &Vec::from_iter(0..HOSTS), true)
}

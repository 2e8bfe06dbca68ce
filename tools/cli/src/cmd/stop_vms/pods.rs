//! Releases the claims of a Kubernetes node that shuts down without a drain.
//!
//! The kubelet leaves its pods, their mounts and its loop devices behind when it stops, and systemd removes them only after the network.
//! They would keep the volume from being unmounted, so their cached writes would be lost, and the other hosts would see a crash.
//!
//! Invariant: nothing is stopped unless the host is shutting down, and only the users of the CSI driver's attachments get signals.

use super::devices::{Devices, loop_devices_on};
use super::guests::{self, EXIT_TIMEOUT, device_of_data, kill_all, wait_for_exit};
use super::output::say;
use crate::cmd::umount::{self, Caller, UmountArgs};
use anyhow::Result;
use luna_client::daemon;
use luna_client::failure::one_line;
use luna_client::mounts::{self, Mount, parse_number};
use luna_client::system::is_shutting_down;
use luna_control::state::HostState;
use luna_inventory::kubernetes::HOLDER_PREFIX;
use luna_sys::mapper::Number;
use rustix::mount::{UnmountFlags, unmount};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The default of a pod's `terminationGracePeriodSeconds`.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Unmounts for umount(8), and returns the exit status of `luna umount`. Only a shutdown releases any claims.
pub fn release_and_unmount(args: &UmountArgs) -> Result<u8> {
    let claims = if is_shutting_down() { claim_devices(&args.dir).unwrap_or_default() } else { BTreeMap::new() };
    if claims.is_empty() {
        return umount::run_for(Caller::Umount, args);
    }
    let shown = args.dir.display();
    if let Err(error) = release(&claims) {
        say(&format!("cannot release the Kubernetes claims on {shown}: {}", one_line(&error)));
    }
    // A pod with `hostPID`, or a private copy of a claim's mount, still keeps its device open. After a forced unmount, the daemon fails the
    // I/O of such devices, and leaves the cluster.
    umount::run_for(Caller::Umount, args).or_else(|error| {
        let Some((mount, daemon)) = main_mount(&args.dir).zip(daemon::daemon(&args.dir)) else { return Err(error) };
        say(&format!("unmounting by force: {}", one_line(&error)));
        umount::abort_below_open_devices(&mount, &daemon)
    })
}

fn main_mount(dir: &Path) -> Option<Mount> {
    let mount = mounts::at(dir).ok()??;
    mounts::whole(&mount.device).ok()?.filter(|main| *main == mount)
}

/// `None` unless the volume works, because unmounting a claim would otherwise wait for the LUN.
fn claim_devices(dir: &Path) -> Option<BTreeMap<Number, PathBuf>> {
    let mount = main_mount(dir)?;
    let status = daemon::status(&mount.dir).ok().filter(|status| status.state == HostState::Member && status.silent_luns.is_empty())?;
    let claims = status.disks.iter().filter(|disk| disk.holder.as_ref().is_some_and(|holder| holder.starts_with(HOLDER_PREFIX)));
    Some(claims.filter_map(|disk| Some((device_of_data(disk.device.as_ref())?.0, PathBuf::from(&disk.device)))).collect())
}

fn release(claims: &BTreeMap<Number, PathBuf>) -> Result<()> {
    let devices = Devices::of_attachments(claims.keys().copied().collect());
    let table = mounts::table()?;
    let mut pods = guests::find(&devices, &table)?;
    for pod in pods.iter().filter(|pod| pod.terminate().is_ok()) {
        say(&format!("stopping {pod} for the shutdown"));
    }
    wait_for_exit(&mut pods, GRACE_PERIOD);
    kill_all(&mut pods);
    wait_for_exit(&mut pods, EXIT_TIMEOUT);
    for mount in table.iter().rev().filter(|mount| parse_number(&mount.device).is_some_and(|device| devices.contains(device))) {
        // The unmount writes nothing back if another container has a private copy of the mount.
        let synced = File::open(&mount.dir).and_then(|root| Ok(rustix::fs::syncfs(root)?));
        let unmounted = unmount(&mount.dir, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH);
        if let Err(error) = synced.and(unmounted.map_err(Into::into)) {
            say(&format!("cannot release {}: {error}", mount.dir.display()));
        }
    }
    // Only the last close of a block device writes its page cache back.
    for device in claims.values() {
        if let Err(error) = File::open(device).and_then(|device| device.sync_all()) {
            say(&format!("cannot sync {}: {error}", device.display()));
        }
    }
    // The kubelet keeps each block device open with a loop device.
    let pins = loop_devices_on(|file| device_of_data(file).is_some_and(|(device, _)| devices.contains(device)));
    if !pins.is_empty() {
        Command::new("losetup").arg("--detach").args(pins).status()?;
    }
    Ok(())
}

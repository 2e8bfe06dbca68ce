//! `/usr/libexec/luna/stop-vms`, a program for the mount option [`on_evict`]. It kills the VMs and containers that use the
//! lost mount, so that a cluster manager can restart them, and then mounts the volume again. If the mount has resumed, it only kills those
//! whose images were not resumed.
//!
//! Invariants: no VM or container is killed unless it uses the lost mount. Nothing waits for that mount without a time limit.

mod devices;
mod guests;
mod output;
pub mod pods;
mod remount;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use devices::Devices;
use guests::{EXIT_TIMEOUT, kill_all, wait_for_exit};
use luna_client::mounts::{self, parse_number};
use luna_supervisor::on_evict;
use luna_sys::mapper::Number;
use output::say;
use rustix::fs::OFlags;
use std::{ffi::OsString, fs::File, io::Write, path::PathBuf};

/// Kill the VMs and containers that use a lost Luna mount, then mount the volume again from /etc/fstab
#[derive(Debug, Parser)]
#[command(name = "stop-vms", version, after_help = "Luna runs this program for the mount option on_evict=/usr/libexec/luna/stop-vms.")]
struct StopVms {
    /// The mount point
    dir: PathBuf,
    /// Why the mount was lost
    #[arg(allow_hyphen_values = true)]
    reason: String,
}

/// Runs as `stop-vms`. Returns the exit status.
pub fn main(args: &[OsString]) -> u8 {
    let args = StopVms::parse_from(args);
    match run(&args) {
        Ok(()) => 0,
        Err(error) => {
            say(&luna_client::failure::one_line(&error));
            1
        }
    }
}

fn number_from_env(name: &str) -> Result<Number> {
    let number = std::env::var(name).ok().and_then(|text| parse_number(&text));
    number.with_context(|| format!("{name} is not set; this program is only for the mount option on_evict, see 'luna mount --help'"))
}

fn run(args: &StopVms) -> Result<()> {
    let mount_device = number_from_env(on_evict::MOUNT_DEVICE)?;
    let device_owner = number_from_env(on_evict::DEVICE_OWNER)?;
    let shown = args.dir.display();
    if let Ok(inodes) = std::env::var(on_evict::LOST_INODES) {
        say(&format!("{shown}: {}", args.reason));
        let inodes = inodes.split_whitespace().map(str::parse).collect::<Result<_, _>>().context(on_evict::LOST_INODES)?;
        let table = mounts::table()?;
        let mut guests = guests::find(&Devices::of_files(mount_device, &inodes, device_owner, &table), &table)?;
        kill_all(&mut guests);
        wait_for_exit(&mut guests, EXIT_TIMEOUT);
        ensure!(guests.is_empty(), "not all guests have exited");
        return Ok(());
    }
    say(&format!("{shown} is lost: {}", args.reason));
    let lost = mounts::at(&args.dir)?.filter(|mount| parse_number(&mount.device) == Some(mount_device));
    ensure!(
        !lost.as_ref().is_some_and(|mount| remount::is_usable(mount, device_owner)),
        "the mount on {shown} is working, so nothing was done"
    );
    // Open this first, because the kernel reuses the device number once the mount is gone.
    let abort = open_abort_file(mount_device);
    let table = mounts::table()?;
    let is_reused = lost.is_none() && table.iter().any(|mount| parse_number(&mount.device) == Some(mount_device));
    let devices = Devices::of_mount((!is_reused).then_some(mount_device), device_owner, &table);
    let mut guests = guests::find(&devices, &table)?;
    if guests.is_empty() {
        say(&format!("no VM or container uses {shown}"));
    }
    kill_all(&mut guests);
    let fstab_entry = lost.as_ref().map(remount::fstab_entry);
    wait_for_exit(&mut guests, EXIT_TIMEOUT);
    if !guests.is_empty() && !is_reused {
        // Even SIGKILL does not end the wait for a request that the daemon has received. Aborting the FUSE connection does.
        let aborted = abort.and_then(|mut file| Ok(file.write_all(b"1")?));
        if let Err(error) = aborted {
            say(&format!("cannot abort the requests to {shown}: {error}"));
        }
        wait_for_exit(&mut guests, EXIT_TIMEOUT);
    }
    for guest in guests.iter().filter(|guest| guest.is_killed) {
        say(&format!("{guest} cannot exit while its I/O is queued in the kernel; restore a path to the LUN, or reboot this host"));
    }
    match fstab_entry.transpose()? {
        Some(Some(entry)) => remount::remount(&args.dir, mount_device, device_owner, &entry)?,
        Some(None) => say(&format!("{shown} has no line in fstab; unmount it and mount it again yourself")),
        None => say(&format!("{shown} was unmounted, so it is not mounted again")),
    }
    ensure!(guests.is_empty(), "not all guests have exited");
    Ok(())
}

/// The control file that aborts the FUSE connection of the mount with this device number. The mount need not be in the mount table.
fn open_abort_file((major, minor): Number) -> Result<File> {
    let mount = mounts::Mount { device: format!("{major}:{minor}"), ..mounts::Mount::default() };
    mount.control_file("abort", OFlags::WRONLY)
}

//! An NBD server that cannot fence needs the administrator's consent to the lease, and an upgrade asks for it before the next boot.

use anyhow::ensure;
use luna_tests::{Cluster, Kind, Output, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::fs;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(1);

/// Its hosts mount without a fencing option, because the cluster takes its server for `luna serve`.
fn on_nbdkit(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::without_volume(name, Setup { bytes: 1 << 30, slots: 2, ..Setup::default() })?;
    cluster.mkfs()?;
    cluster.server = None;
    cluster.set_kind(Kind::Nbdkit);
    cluster.start_server()?;
    cluster.set_kind(Kind::Luna);
    cluster.add_host()?;
    cluster.add_host()?;
    Ok(cluster)
}

/// Runs `luna check-upgrade` with an fstab that mounts the first host with these options.
fn check_upgrade(cluster: &Cluster, options: &str) -> Result<Output> {
    let fstab = cluster.dir.join("fstab");
    fs::write(&fstab, format!("{} {} luna {options} 0 0\n", cluster.lun(), cluster.hosts[0].dir.display()))?;
    cluster.command(Command::new(luna_bin()).arg("check-upgrade").env("LIBMOUNT_FSTAB", fstab))
}

/// The command also reports the mounts of other tests.
fn is_reported(cluster: &Cluster, options: &str) -> Result<bool> {
    Ok(check_upgrade(cluster, options)?.err.contains(&format!("{} would be refused", cluster.hosts[0].dir.display())))
}

fn accept_lease(cluster: &Cluster, host: usize) -> Result {
    cluster.command(cluster.mount_command(host, &cluster.hosts[host].name).args(["-o", "fence=lease"]))?.ok("mount")?;
    wait_until("the setting is stored", LIMIT, || cluster.ask_status(host).is_ok_and(|status| status.setting("fence") == 1))
}

#[test]
fn a_mount_is_refused_until_one_host_accepts_the_lease() -> Result {
    let cluster = on_nbdkit("unfenced")?;
    let refused = cluster.try_mount(0)?;
    let places = ["luna serve", "fence=lease"].map(|advice| refused.err.find(advice));
    ensure!(refused.code == 1 && places[0].is_some() && places[0] < places[1], "{refused:?}");
    ensure!(is_reported(&cluster, "defaults")? && !is_reported(&cluster, "fence=lease")?);
    accept_lease(&cluster, 0)?;
    cluster.mount(1)?;
    cluster.umount(0)?;
    ensure!(!is_reported(&cluster, "defaults")?);
    cluster.mount(0)?;
    cluster.finish()
}

/// An upgrade from a release that took the lease without asking leaves the same state.
#[test]
fn a_running_mount_without_consent_is_reported_and_recovers_nobody() -> Result {
    let cluster = on_nbdkit("no-consent")?;
    let dir = cluster.hosts[0].dir.display().to_string();
    accept_lease(&cluster, 1)?;
    cluster.mount(0)?;
    // Now neither daemon has the option.
    cluster.umount(1)?;
    cluster.mount(1)?;
    cluster.luna(&["tune", &dir, "fence=exact"])?.ok("tune")?;
    let advice = format!("luna tune {dir} fence=lease");
    let status = cluster.luna(&["status", &dir])?.ok("status")?.out;
    ensure!(status.starts_with("DEGRADED") && status.contains(&advice) && is_reported(&cluster, "defaults")?, "{status}");
    let restart = cluster.luna(&["restart", &dir])?;
    ensure!(restart.code == 1 && restart.err.contains(&advice), "{restart:?}");

    cluster.signal(1, Signal::KILL)?;
    wait_until("the recovery is blocked", LIMIT, || {
        cluster.luna(&["status", &dir]).is_ok_and(|status| status.out.contains("the NBD server cannot reject them"))
    })?;
    cluster.luna(&["tune", &dir, "fence=lease"])?.ok("tune")?;
    ensure!(!is_reported(&cluster, "defaults")?);
    cluster.remount(1)?;
    cluster.finish()
}

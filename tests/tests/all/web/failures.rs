//! What the dashboard shows while things are broken.

use super::browser::Browser;
use super::dashboard::{Dashboard, Guest, QUICK_SCANS, cluster, new_image};
use anyhow::ensure;
use luna_tests::Result;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Signal;
use std::time::Duration;

#[test]
fn a_killed_host_goes_through_recovery_and_a_full_volume_gets_advice() -> Result {
    let Some(browser) = Browser::start()? else { return Ok(()) };
    let mut cluster = cluster("web-recovery", 2)?;
    let dashboard = Dashboard::start(&cluster, QUICK_SCANS)?;
    browser.open(&dashboard, "")?;
    browser.see("#verdict", &["healthy", "2 of 2 hosts online"])?;

    new_image(&cluster.path(1, "db/disk.raw"), 1 << 20)?;
    let guest = Guest::start(&cluster.path(1, "db/disk.raw"), 1, Duration::from_millis(50))?;
    browser.see("#busiest", &["db/disk.raw", "host-b"])?;
    cluster.kill(1)?;
    drop(guest.stop());
    browser.see(
        "#verdict",
        &["1 host down", "1 of 2 hosts online", "host-b failed and was recovered", "mount the volume on that host again"],
    )?;
    browser.see("#topology, #recent", &["host-b", "Offline", "host-a", "Online", "host-b failed and its files were recovered"])?;
    browser.click("nav a[href=events]")?;
    cluster.mount(1)?;
    browser.see(
        ".story",
        &["last heartbeat of host-b", "db/disk.raw", "evicted by host-a", "was fenced", "replayed its journal", "host-b mounted"],
    )?;

    browser.open(&dashboard, "")?;
    let hog = std::fs::File::create(cluster.path(1, "hog.raw"))?;
    let mut filled = 0;
    while fallocate(&hog, FallocateFlags::empty(), filled, 8 << 20).is_ok() {
        filled += 8 << 20;
    }
    hog.sync_all()?;
    drop(hog);
    browser.see("#health, #verdict, #largest", &["DEGRADED", "guests will get write errors", "luna grow", "hog.raw"])?;
    dashboard.json_when("overview", |overview| cluster.status(0).is_ok_and(|status| status["problems"] == overview["problems"]))?;
    browser.check_console()?;
    cluster.finish()
}

#[test]
fn it_answers_without_the_lun_the_daemon_and_the_mount() -> Result {
    let Some(browser) = Browser::start()? else { return Ok(()) };
    let mut cluster = cluster("web-outages", 0)?;
    let host = cluster.add_host()?;
    let cable = cluster.own_cable(host)?;
    cluster.mount(host)?;
    new_image(&cluster.path(host, "vm/disk.raw"), 1 << 20)?;
    cluster.umount(host)?;
    cluster.mount(host)?;
    let dashboard = Dashboard::start(&cluster, QUICK_SCANS)?;
    browser.open(&dashboard, "")?;
    let see_healthy = || browser.see("#health, .luns, #largest", &["OK", "Online", "vm/disk.raw"]);
    let see_stale_images = |reason| browser.see("#largest", &["Stale", reason, "vm/disk.raw"]);
    see_healthy()?;

    cable.cut();
    browser.see("#health, #verdict", &["DEGRADED", "the LUN has been unreachable", "check the storage target"])?;
    browser.see("#topology", &["I/O paused", "no reply", "Unreachable"])?;
    see_stale_images("the LUN is unreachable")?;
    cable.heal();
    see_healthy()?;

    cluster.signal(host, Signal::STOP)?;
    browser.see("#health, #verdict", &["STOPPED", "kill -CONT"])?;
    browser.see("#topology", &["Stale", "host-a", "Unknown", "LUN 0", "Unknown"])?;
    cluster.signal(host, Signal::KILL)?;
    browser.see("#health, #verdict", &["STOPPED", "its daemon has exited", "luna umount"])?;
    see_stale_images("the daemon does not reply")?;
    cluster.remove_mount(host)?;
    see_stale_images("the volume is not mounted")?;
    cluster.mount(host)?;
    see_healthy()?;
    browser.check_console()?;

    drop(dashboard);
    browser.see("#connection", &["Stale", "luna web does not answer"])?;
    ensure!(browser.evaluate("/OK|healthy/.test(document.title + document.querySelector('#page').innerText.split('LUN 0')[0])")? == false);
    ensure!(browser.check_console().is_err(), "the failed requests are not on the console, so it is not being watched");
    cluster.finish()
}

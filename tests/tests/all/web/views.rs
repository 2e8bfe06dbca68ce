//! What an administrator sees of a working cluster.

use super::browser::{Browser, ENTER, TAB};
use super::dashboard::{Dashboard, Guest, QUICK_SCANS, cluster, new_image};
use anyhow::ensure;
use luna_tests::Result;
use std::time::Duration;

const MARKUP: &str = "<img src=x onerror=alert(1)>";

#[test]
fn load_space_snapshots_and_protection_are_shown_and_names_stay_text() -> Result {
    let Some(browser) = Browser::start()? else { return Ok(()) };
    let cluster = cluster("web-views", 2)?;
    let path = |below: &str| cluster.path(1, below).display().to_string();
    let luna = |args: &[&str]| cluster.luna(args)?.ok(args[0]);
    let busy = path(&format!("{MARKUP}/{MARKUP}"));
    new_image(busy.as_ref(), 1 << 20)?;
    new_image(path("0-archive/disk.raw").as_ref(), 24 << 20)?;
    luna(&["limit", &busy, "--iops", "700"])?;
    let guest = Guest::start(busy.as_ref(), 1, Duration::from_millis(20))?;
    let dashboard = Dashboard::start(&cluster, QUICK_SCANS)?;

    browser.open(&dashboard, "")?;
    browser.see("#verdict", &["healthy", "2 of 2 hosts online", "2 VMs without a protection policy"])?;
    browser.see("#topology", &["host-a", "Online", "this host", "host-b", "Online", "1 image", "LUN 0", "Online"])?;
    browser.see("#busiest", &[MARKUP, "IOPS", "host-b"])?;
    browser.see("#largest", &["0-archive/disk.raw", "24.0 MiB", MARKUP])?;
    browser.see("#capacity", &["Provisioned", "64.0 MiB"])?;
    ensure!(browser.evaluate("document.querySelector('.secondary .line').getBBox().y < 100")? == true, "the chart shows no writes");

    browser.click("nav a[href=images]")?;
    browser.see("tbody", &[MARKUP, "host-b", "700 IOPS", "as a file", "0-archive", "none"])?;
    browser.click("th a[href*=used]")?;
    browser.see("tbody", &["0-archive", MARKUP])?;
    browser.press("/<IMG src")?;
    browser.see(".pager", &["1 image"])?;
    // The focus must have survived the update. It passes the table and its twelve headings.
    browser.press(&(TAB.repeat(14) + ENTER))?;
    browser.see("#family", &["No snapshot"])?;

    luna(&["snapshot", &busy, "--name", "monday"])?;
    luna(&["clone", &format!("{busy}@monday"), &path("0-archive/clone.raw")])?;
    luna(&["protect", &path("0-archive"), "--snapshots", "daily=2", "--run"])?;
    luna(&["protect", &path(MARKUP), "--snapshots", "daily=2"])?;
    browser.see("#family", &[&format!("{MARKUP}@monday"), "snapshot", "clone.raw", MARKUP, "this image"])?;
    let details = browser.evaluate("'image' + location.search")?;
    browser.click("nav a[href=protection]")?;
    browser.see("tbody", &[MARKUP, "unprotected", "none yet", "0-archive", "protected", "ago"])?;
    browser.see("#health, #alert", &["DEGRADED", MARKUP, "is not protected"])?;

    browser.set_width(360)?;
    browser.click("#theme")?;
    for view in ["", "images", details.as_str().unwrap_or_default(), "events", "protection"] {
        browser.open(&dashboard, view)?;
        ensure!(browser.evaluate("document.images.length")? == 1, "{view} has a picture besides the logo");
        ensure!(browser.evaluate("document.documentElement.scrollWidth <= innerWidth")? == true, "{view} is wider than a phone");
        ensure!(browser.evaluate("getComputedStyle(document.body).colorScheme")? == "dark", "{view} has forgotten the theme");
    }
    browser.check_console()?;
    guest.stop()?;
    cluster.finish()
}

#[test]
fn snapshots_count_wherever_they_lie_and_after_their_image_is_gone() -> Result {
    let cluster = cluster("web-snapshots", 1)?;
    let path = |below: &str| cluster.path(0, below).display().to_string();
    for image in [path("vm/kept.raw"), path("vm/gone.raw")] {
        new_image(image.as_ref(), 8 << 20)?;
        cluster.luna(&["snapshot", &image, "--name", "beside"])?.ok("snapshot")?;
        cluster.luna(&["snapshot", &image, "--name", "elsewhere", "--dir", &path("")])?.ok("snapshot")?;
        new_image(image.as_ref(), 8 << 20)?;
    }
    std::fs::remove_file(path("vm/gone.raw"))?;
    let dashboard = Dashboard::start(&cluster, QUICK_SCANS)?;
    let overview = dashboard.json_when("overview", |overview| overview["capacity"]["snapshot_bytes"].as_u64() >= Some(16 << 20))?;
    ensure!(overview["capacity"]["snapshot_bytes"].as_u64() < Some(17 << 20), "{overview}");
    ensure!(overview["largest"][0]["file"] == "vm/kept.raw" && overview["largest"][1]["file"] == "gone.raw@elsewhere", "{overview}");
    cluster.finish()
}

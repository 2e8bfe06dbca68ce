//! What the commands show and do when a host's wall clock is set while the volume is mounted, and with extreme file times.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, tool, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::time::{Duration, UNIX_EPOCH};

const DAY_SECONDS: u64 = 86_400;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A library for `LD_PRELOAD`. The wall clock of the process is ahead by as many seconds as the file `$CLOCK_LEAD` has bytes.
pub(super) const CLOCK_LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat lead;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && stat(getenv("CLOCK_LEAD"), &lead) == 0) time->tv_sec += lead.st_size;
    return result;
}
"#;

/// Compiles [`CLOCK_LIBRARY`], and returns its path.
pub(crate) fn clock_library(cluster: &Cluster) -> Result<String> {
    let [source, library] = ["clock.c", "clock.so"].map(|name| cluster.dir.join(name).display().to_string());
    fs::write(&source, CLOCK_LIBRARY)?;
    tool("cc", &["-shared", "-fPIC", "-o", &library, &source])?;
    Ok(library)
}

/// Mounts host 0 with a clock of its own. Returns the file whose size sets that clock.
fn mount_with_own_clock(cluster: &mut Cluster) -> Result<File> {
    let library = clock_library(cluster)?;
    let lead = cluster.dir.join("lead");
    let lead_file = File::create(&lead)?;
    let host = cluster.add_host()?;
    cluster.command(cluster.mount_command(host, "host-a").env("LD_PRELOAD", library).env("CLOCK_LEAD", lead))?.ok("luna mount")?;
    Ok(lead_file)
}

fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.luna(&[args, &["--json"]].concat())?.ok("luna")?.out)?)
}

/// How many whole days a time in milliseconds is ahead of the real clock.
fn days_ahead(time_ms: &Value) -> Result<u64> {
    let seconds = time_ms.as_u64().context("not a time")? / 1000;
    Ok((seconds + DAY_SECONDS / 2).saturating_sub(UNIX_EPOCH.elapsed()?.as_secs()) / DAY_SECONDS)
}

#[test]
fn events_and_undelete_follow_a_clock_that_jumps() -> Result {
    let mut cluster = Cluster::with("clock-jumps", Setup { hosts: 0, bytes: 1 << 30, slots: 2, ..Setup::default() })?;
    let lead = mount_with_own_clock(&mut cluster)?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let image = format!("{dir}/vm.raw");
    cluster.luna(&["tune", &dir, "undelete=24h"])?.ok("luna tune")?;
    let mut labels = (0..).map(|number| format!("label=l{number}"));
    for days in [30, 0] {
        lead.set_len(days * DAY_SECONDS)?;
        let mut date_of_new_event = || {
            cluster.luna(&["tune", &dir, &labels.next().unwrap_or_default()])?.ok("luna tune")?;
            let history = json(&cluster, &["events", &dir, "-n", "1"])?;
            days_ahead(&history["events"][0]["time_ms"])
        };
        wait_until("events have the new time", TIMEOUT, || date_of_new_event().is_ok_and(|found| found == days))?;
        File::create(&image)?.set_len(16 << 20)?;
        fs::remove_file(&image)?;
    }

    let expiries = || -> Result<Vec<u64>> {
        let listing = json(&cluster, &["undelete", &dir])?;
        listing["images"].as_array().context("no images")?.iter().map(|image| days_ahead(&image["expires_ms"])).collect()
    };
    wait_until("both images are closed", TIMEOUT, || expiries().is_ok_and(|days| days.len() == 2))?;
    ensure!(expiries()? == [1, 1], "the images expire in {:?} days", expiries()?);
    let refused = cluster.luna(&["undelete", &image])?;
    ensure!(refused.code == 1 && refused.err.contains("--id"), "the order of the deletions is unknown, but: {refused:?}");

    File::create(&image)?.set_modified(UNIX_EPOCH - Duration::from_millis(1250))?;
    cluster.umount_all()?;
    let dump = json(&cluster, &["dump", &cluster.lun(), "path", "vm.raw"])?;
    ensure!(dump["modified"] == "-1.250000000", "{dump}");
    cluster.finish()
}

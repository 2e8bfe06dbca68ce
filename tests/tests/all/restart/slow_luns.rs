//! A restart on a slow, stalled or failing LUN succeeds or is refused. It never costs the mount.

use super::kit::{HeldRestart, Image, LIMIT, expect_failure, log_of, restart, restart_with, script, two_hosts};
use anyhow::ensure;
use luna_tests::proxy::Proxy;
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use std::time::Duration;

/// Host 0 has a path of its own.
fn start(name: &str) -> Result<(Cluster, Proxy)> {
    let mut cluster = Cluster::with(name, Setup { hosts: 0, ..two_hosts() })?;
    cluster.add_host()?;
    let cable = cluster.own_cable(0)?;
    cluster.add_host()?;
    (0..2).try_for_each(|host| cluster.mount(host))?;
    Ok((cluster, cable))
}

#[test]
fn a_slow_lun_prolongs_the_pause_and_a_slower_one_is_refused() -> Result {
    let (cluster, cable) = start("rs-slow")?;
    let mut image = Image::create(&cluster)?;
    cable.delay_requests(Duration::from_millis(220));
    restart(&cluster, 0)?;
    ensure!(!log_of(&cluster, 0).contains("searching for the LUNs"), "the successor has discovered the volume during the pause");
    cable.delay_requests(Duration::from_millis(500));
    expect_failure(&restart_with(&cluster, &luna_bin())?, "ms per request")?;
    cable.delay_requests(Duration::ZERO);
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn a_successor_waits_for_a_stalled_path_and_both_hosts_say_so() -> Result {
    let (cluster, cable) = start("rs-stall")?;
    let held = HeldRestart::begin(&cluster)?;
    cable.stall();
    held.release();
    let is_restarting = |status: &serde_json::Value| status["health"] == "RECOVERING" && status["problems"][0]["kind"] == "restarting";
    let own = cluster.luna(&["status", "--json", &cluster.hosts[0].dir.to_string_lossy()])?;
    expect_failure(&own, "has been restarting for")?;
    ensure!(is_restarting(&serde_json::from_str(&own.out)?), "{}", own.out);
    wait_until("the stall has outlasted the lease", LIMIT, || {
        cluster.status(1).is_ok_and(|status| is_restarting(&status) && status["members"][0]["beat_age_ms"].as_u64() > Some(16_000))
    })?;
    cable.heal();
    held.finish()?.ok("restart")?;
    Image::create(&cluster)?.check(&cluster)?;
    cluster.finish()
}

#[test]
fn a_new_version_that_cannot_open_the_lun_is_refused_before_the_pause() -> Result {
    let cluster = Cluster::with("rs-rehearsal", two_hosts())?;
    let program = script(&cluster, "blind", r#"exec unshare -m sh -c 'mount --bind /dev/null lun.sock && exec "$@"' - "$luna" "$@""#)?;
    expect_failure(&restart_with(&cluster, &program)?, "a new daemon could not open the volume")?;
    ensure!(cluster.daemon_pid(0)? == cluster.recorded_pid(0)?, "the daemon was replaced");
    cluster.finish()
}

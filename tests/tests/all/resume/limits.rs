//! When in doubt, nothing is resumed, and the mount ends as it does without the option.

use super::kit::{crash, expect_end, hold_gap, mount_again, resuming, state, wait_for_recovery};
use crate::on_evict::Process;
use crate::restart::kit::{LIMIT, two_hosts};
use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

/// Host 1 runs `other_program`.
fn nothing_is_resumed_until_the_level_is_raised(other_program: &Path, obstacle: &str) -> Result {
    let cluster = resuming("re-level", Setup { is_compatible: true, ..two_hosts() }, &[])?;
    let dir = cluster.hosts[0].dir.display().to_string();
    cluster.umount(1)?;
    cluster.mount_by(1, other_program)?;
    wait_until("status says why", LIMIT, || cluster.luna(&["status", &dir]).is_ok_and(|status| status.out.contains(obstacle)))?;
    ensure!(cluster.luna(&["doctor", &dir])?.out.contains("the mount option resume has no effect"));
    cluster.signal(0, Signal::KILL)?;
    expect_end(&cluster, obstacle)?;
    cluster.mount(0)?;
    cluster.umount(1)?;
    cluster.mount(1)?;
    mount_again(&cluster, "resume", &[])?;
    cluster.luna(&["tune", &dir, "level=9"])?.ok("tune")?;
    wait_until("the host is ready", LIMIT, || state(&cluster).is_ok_and(|state| state.obstacle.is_none()))?;
    crash(&cluster)?;
    cluster.finish()
}

#[test]
fn nothing_is_resumed_at_a_low_feature_level() -> Result {
    nothing_is_resumed_until_the_level_is_raised(&luna_bin(), "the volume has feature level 1")
}

#[test]
#[ignore = "needs a build of the release with feature level 7: make test-release"]
fn nothing_is_resumed_beside_an_earlier_release() -> Result {
    let Some(earlier) = crate::upgrade::level_7_release() else { return Ok(()) };
    nothing_is_resumed_until_the_level_is_raised(&earlier, "runs an earlier release")
}

#[test]
fn nothing_is_resumed_after_a_repair() -> Result {
    let cluster = resuming("re-repair", two_hosts(), &[])?;
    hold_gap(&cluster, || {
        wait_for_recovery(&cluster)?;
        cluster.umount(1)?;
        cluster.luna(&["fsck", "-y", &cluster.lun()]).map(drop)
    })?;
    expect_end(&cluster, "the volume was repaired")?;
    cluster.finish()
}

#[test]
fn nothing_is_resumed_if_the_server_may_have_lost_its_cache() -> Result {
    let mut cluster = resuming("re-cache", Setup { hosts: 1, ..two_hosts() }, &[])?;
    cluster.signal(0, Signal::STOP)?;
    // The server offers another instance token for a copy of its file, as after a reboot.
    let copy = cluster.dir.join("copy");
    luna_tests::tool("cp", &["--sparse=always", &cluster.lun_file().to_string_lossy(), &copy.to_string_lossy()])?;
    std::fs::rename(copy, cluster.lun_file())?;
    cluster.target_away(Duration::from_secs(2))?;
    cluster.signal(0, Signal::KILL)?;
    expect_end(&cluster, "may have lost its write cache")?;
    cluster.finish()
}

#[test]
fn a_host_with_on_evict_that_stays_cut_off_stops_its_vms() -> Result {
    let mut cluster = Cluster::with("re-cut", two_hosts())?;
    let cable = cluster.own_cable(0)?;
    let program = cluster.dir.join("stop-vms");
    std::os::unix::fs::symlink(luna_bin(), &program)?;
    mount_again(&cluster, &format!("resume,on_evict={}", program.display()), &[])?;
    cluster.evict_after_lease()?;
    let mut vm = Process::vm(&cluster.path(0, "vm.raw"))?;
    cable.cut();
    wait_until("the VM is stopped", LIMIT + Duration::from_secs(120), || vm.has_exited())?;
    cable.heal();
    cluster.discard();
    Ok(())
}

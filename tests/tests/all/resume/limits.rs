//! When in doubt, nothing is resumed, and the mount ends as it does without the option.

use super::kit::{expect_end, hold_gap, mount_again, resuming, wait_for_recovery};
use crate::on_evict::Process;
use crate::restart::kit::{LIMIT, two_hosts};
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::time::Duration;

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
    wait_until("the VM is stopped", LIMIT + Duration::from_mins(2), || vm.has_exited())?;
    cable.heal();
    cluster.discard();
    Ok(())
}

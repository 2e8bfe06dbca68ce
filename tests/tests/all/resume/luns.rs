//! The LUNs of the volume change while a host has no daemon.

use super::kit::{Application, UNLIMITED, crash, hold_gap, resuming, survive, wait_for_decision, wait_for_recovery};
use crate::restart::kit::{LIMIT, two_hosts};
use luna_tests::{Cluster, Kind, Result, Setup, tool, wait_until};
use std::fs::File;

const WRITE: &str = "file = os.open('image', os.O_RDWR | os.O_CREAT); os.pwrite(file, b'data', 0)";
const VERIFY: &str = "assert os.pread(file, 4, 0) == b'data'; os.pwrite(file, b'more', 1 << 20); os.fsync(file)";

#[test]
fn a_lun_that_is_added_during_or_just_before_the_gap_costs_no_file() -> Result {
    let cluster = resuming("re-add", two_hosts(), &[UNLIMITED])?;
    let second = crate::several_luns::lun(&cluster, "second", 1 << 30, Kind::Luna, "")?;
    let third = crate::several_luns::lun(&cluster, "third", 1 << 30, Kind::Luna, "")?;
    let add = |lun: &str| cluster.luna(&["volume", "add", &cluster.hosts[1].dir.to_string_lossy(), lun])?.ok("volume add").map(drop);
    let mut vm = Application::python(&cluster, 0, WRITE)?;
    survive(&cluster, || hold_gap(&cluster, || wait_for_recovery(&cluster).and_then(|()| add(&second.lun))))?;
    vm.expect(VERIFY, 0)?;
    add(&third.lun)?;
    crash(&cluster)?;
    vm.expect(VERIFY, 0)?;
    drop(vm);
    cluster.finish()
}

/// A loop device on the LUN, which the kernel removes when its last user has closed it.
pub(super) fn loop_device(cluster: &Cluster) -> Result<(String, File)> {
    let device = tool("losetup", &["--find", "--show", &cluster.lun_file().to_string_lossy()])?.trim().to_owned();
    let open = File::open(&device)?;
    tool("losetup", &["-d", &device]).map(|_| (device, open))
}

#[test]
fn a_lun_is_found_under_a_new_name() -> Result {
    let cluster = Cluster::with("re-rename", Setup { hosts: 1, ..two_hosts() })?;
    cluster.umount(0)?;
    let (old_name, old_device) = loop_device(&cluster)?;
    cluster.luna(&["mount", &old_name, &cluster.hosts[0].dir.to_string_lossy(), "-o", "resume", "--listen", "127.0.0.1:0"])?.ok("mount")?;
    wait_for_decision(&cluster)?;
    let mut vm = Application::python(&cluster, 0, WRITE)?;
    let new_device = loop_device(&cluster)?;
    drop(old_device);
    let devices = || tool("losetup", &["-j", &cluster.lun_file().to_string_lossy()]).map(|list| list.lines().count()).ok();
    survive(&cluster, || hold_gap(&cluster, || wait_until("the old device is gone", LIMIT, || devices() == Some(1))))?;
    vm.expect(VERIFY, 0)?;
    drop(vm);
    cluster.umount(0)?;
    drop(new_device);
    cluster.finish()
}

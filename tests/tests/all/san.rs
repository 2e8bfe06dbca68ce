//! Tests with a real SAN: kernel target, kernel initiators, reservations and multipath, in a guest that boots in seconds
//! (`tests/san/README.md`).
//!
//! The guest has one CPU, so its times mean little. It shows how the kernel, the array and Luna interact. `make san` runs the long
//! tests. `tests/setup.sh test-all` creates the guest.

use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, tool, vmfs};
use luna_vmfs::sample::{Plan, Sample};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    time::Duration,
};

/// A guest that takes longer tells what its programs wait for. The tests take less than half of it on a busy machine.
const LIMIT: Duration = Duration::from_mins(14);

/// A guest with a SAN.
pub(crate) struct Guest {
    /// Of its directories in `tests/` and `target/`, and of the script that runs it. In capitals, of the variable for the second directory.
    pub(crate) name: &'static str,
    /// What `setup` has made if it was successful.
    pub(crate) made: &'static str,
    /// Applies unless a case sets `SAN_size`.
    pub(crate) lun_size: &'static str,
}

fn case(hosts: u32, script: &str, settings: &[(&str, &str)]) -> Result {
    case_in(&Guest { name: "san", made: "pkg", lun_size: "2G" }, hosts, script, settings)
}

/// Runs one of the cases of a guest. All its lines must be `ok`.
pub(crate) fn case_in(guest: &Guest, hosts: u32, script: &str, settings: &[(&str, &str)]) -> Result {
    let (tests, name) = (Path::new(env!("CARGO_MANIFEST_DIR")), guest.name);
    let made = tests.join("../target").join(name);
    if !made.join(guest.made).exists() {
        luna_prerequisite::missing(&format!("the guest in target/{name}"), luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let mut run = Command::new(tests.join("san/case.sh"));
    let size = settings.iter().find(|s| s.0 == "SAN_size").map_or(guest.lun_size, |s| s.1);
    run.args([name, "-n", &hosts.to_string(), "-s", size]).arg(tests.join(format!("{name}/cases/{script}.sh")));
    run.env(name.to_uppercase(), made.canonicalize()?).env("SAN_luna", luna_bin().canonicalize()?);
    run.env("SAN_pause", "50").envs(settings.iter().copied());
    let out = run.env("SAN_limit", LIMIT.as_secs().to_string()).output().context(name)?;
    let (text, log) = (String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
    println!("{text}");
    ensure!(out.status.success() && text.contains("ok ") && !text.contains("FAILED  "), "{}: {text}{log}", out.status);
    if let Some((_, dir)) = log.trim_end().rsplit_once(" are in ") {
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

/// With another vendor name and WWID, Luna treats the target as a disk array, and uses PREEMPT AND ABORT with a wait.
#[test]
fn a_killed_host_is_fenced_by_reservation() -> Result {
    case(3, "takeover", &[("SAN_size", "16G"), ("SAN_vendor", "ARRAY")])
}

#[test]
fn a_write_that_the_kernel_kept_does_not_land_after_the_takeover() -> Result {
    case(2, "late-write", &[])
}

#[test]
fn a_repair_that_lost_its_paths_writes_no_more_after_another_one() -> Result {
    case(2, "repairs", &[])
}

#[test]
fn one_dead_path_ends_no_host() -> Result {
    case(2, "one-path", &[("SAN_noop", "5")])
}

#[test]
fn a_guest_survives_the_loss_of_all_links_of_its_host() -> Result {
    case(2, "outage", &[("SAN_noop", "5")])
}

/// The faults last longer than the lease, and the kernel returns errors instead of queueing requests.
#[test]
fn paths_and_the_array_may_go_away_for_a_while() -> Result {
    case(2, "faults", &[("SAN_times", "14"), ("SAN_features", "0")])
}

#[test]
fn the_kernel_serves_an_attached_disk_while_others_change_its_file() -> Result {
    case(2, "attach", &[("SAN_size", "8G")])
}

/// The volume is striped over two LUNs.
#[test]
#[ignore = "keeps a guest busy for minutes: make test-release"]
fn a_thin_attached_disk_has_snapshots_under_load() -> Result {
    case(2, "attach-thin", &[("SAN_size", "4G"), ("SAN_rounds", "2"), ("SAN_luns", "2")])
}

/// `make san` also runs the other I/O engines, and a newer kernel.
#[test]
fn qemu_uses_attached_images_with_io_uring() -> Result {
    case(1, "attach-qemu", &[("SAN_size", "2G"), ("SAN_engines", "io_uring")])
}

#[test]
fn nothing_on_the_host_holds_up_a_direct_mapping() -> Result {
    case(2, "attach-revoke", &[("SAN_size", "2G")])
}

#[test]
#[ignore = "keeps a guest busy for minutes: make test-release"]
fn attached_images_are_replicated_consistently() -> Result {
    case(1, "attach-replication", &[("SAN_size", "2G")])
}

#[test]
#[ignore = "boots a guest for a feature outside of fencing: make test-release"]
fn idle_attachments_yield_to_other_hosts() -> Result {
    case(2, "attach-idle", &[("SAN_size", "2G")])
}

#[test]
fn a_real_multipathd_is_asked_whether_it_queues() -> Result {
    case(1, "multipathd", &[("SAN_size", "1G")])
}

#[test]
fn what_an_administrator_can_meet_on_a_san() -> Result {
    case(2, "trouble", &[("SAN_size", "1G")])
}

#[test]
fn a_copy_with_another_wwid_is_refused_and_resignatured() -> Result {
    case(2, "copy", &[("SAN_size", "1G")])
}

#[test]
fn an_overwritten_lun_is_recovered_on_a_multipath_device() -> Result {
    case(2, "overwritten", &[("SAN_size", "2G")])
}

#[test]
#[ignore = "boots a guest for a feature outside of fencing: make test-release"]
fn a_volume_grows_with_its_lun_when_all_hosts_see_it() -> Result {
    case(2, "grow", &[("SAN_size", "8G")])
}

#[test]
fn a_volume_moves_to_another_lun_and_hosts_are_fenced_there() -> Result {
    case(2, "replace", &[("SAN_size", "4G")])
}

#[test]
fn a_freeze_stops_kernel_bypass_and_flushes_attached_images() -> Result {
    case(2, "freeze", &[("SAN_size", "256M")])
}

#[test]
#[ignore = "boots a guest for a feature outside of fencing: make test-release"]
fn writes_wait_while_the_pool_of_a_thin_lun_is_full() -> Result {
    case(1, "thin", &[("SAN_size", "16G")])
}

#[test]
fn a_disk_that_cannot_refuse_a_host_wants_a_watchdog() -> Result {
    case(2, "no-reservations", &[])
}

#[test]
fn reservations_cope_with_the_quirks_of_other_arrays() -> Result {
    case(2, "quirks", &[("SAN_size", "2G"), ("SAN_vendor", "NAS")])
}

#[test]
fn standby_paths_get_a_key() -> Result {
    case(2, "standby", &[("SAN_size", "2G")])
}

#[test]
fn gateways_with_separate_keys_do_not_count_as_a_fence() -> Result {
    case(2, "gateways", &[("SAN_size", "2G")])
}

#[test]
fn tgt_counts_as_a_target_without_reservations() -> Result {
    case(2, "tgt", &[("SAN_size", "2G")])
}

#[test]
fn the_target_of_linux_is_certified() -> Result {
    case(2, "certify", &[("SAN_size", "128M")])
}

/// The beginning of the next test, for the gate of CI.
#[test]
fn certify_refuses_an_array_that_does_not_fence() -> Result {
    case(2, "certify-lies", &[("SAN_size", "128M"), ("SAN_vendor", "ARRAY"), ("SAN_short", "1")])
}

#[test]
fn certify_names_each_lie_about_reservations() -> Result {
    case(2, "certify-lies", &[("SAN_size", "128M"), ("SAN_vendor", "ARRAY")])
}

#[test]
fn certify_blames_no_array_for_a_host_that_an_abort_has_stalled() -> Result {
    case(2, "certify-abort", &[("SAN_size", "128M"), ("SAN_vendor", "ARRAY")])
}

#[test]
fn certify_blames_no_array_for_an_absent_host() -> Result {
    case(2, "certify-absent", &[("SAN_size", "128M"), ("SAN_vendor", "ARRAY")])
}

#[test]
fn the_kernel_and_the_target_fence_as_luna_expects() -> Result {
    case(2, "pr", &[("SAN_size", "4G")])
}

#[test]
fn a_host_loses_power_during_large_writes() -> Result {
    case(2, "power-loss", &[])
}

#[test]
fn a_multipath_device_outlasts_the_removal_of_its_paths() -> Result {
    case(2, "removed", &[("SAN_size", "2G")])
}

#[test]
fn hosts_register_and_unregister_simultaneously() -> Result {
    case(3, "together", &[("SAN_size", "1G"), ("SAN_rounds", "3")])
}

#[test]
fn paths_fail_below_an_attached_image() -> Result {
    case(2, "attach-paths", &[("SAN_size", "2G"), ("SAN_rounds", "2")])
}

#[test]
fn a_path_without_a_key_returns_below_an_attached_image() -> Result {
    case(1, "attach-new-path", &[("SAN_size", "2G")])
}

#[test]
fn attached_images_survive_a_restart_of_their_daemon() -> Result {
    let Some(previous) = crate::upgrade::previous_release() else { return Ok(()) };
    case(2, "restart", &[("SAN_size", "2G"), ("SAN_previous", &previous.canonicalize()?.to_string_lossy())])
}

#[test]
fn no_write_of_an_attached_image_lands_after_its_daemon_is_killed() -> Result {
    case(2, "attach-killed", &[("SAN_size", "2G"), ("SAN_rounds", "2")])
}

/// Writes a sparse disk of 128 MiB. Each sector of these MiBs has its own number, so a misplaced or missing one is visible.
fn numbered_disk(path: &Path, mibs: impl Iterator<Item = u64>) -> Result<File> {
    let file = File::create(path)?;
    file.set_len(128 << 20)?;
    for sector in mibs.flat_map(|mib| mib << 11..(mib + 1) << 11) {
        file.write_all_at(format!("{sector:<512}").as_bytes(), sector * 512)?;
    }
    Ok(file)
}

/// Writes what `san/guest/vmfs` and `san/cases/vmfs-faults.sh` name.
fn write_datastores(dir: &Path) -> Result {
    let text = |name: &str| dir.join(name).display().to_string();
    tool("as", &["--32", "-o", &text("guest.o"), concat!(env!("CARGO_MANIFEST_DIR"), "/hosts/guest.S")])?;
    tool("ld", &["-m", "elf_i386", "-Ttext=0x7c00", "--oformat=binary", "-o", &text("guest"), &text("guest.o")])?;
    let (web, data, mut first) = (dir.join("web.raw"), dir.join("data.raw"), fs::read(dir.join("guest"))?);
    // with the number of boots
    first.resize(8192, 0);
    // the guest writes in the first range, where the overlay must read the old LUN
    numbered_disk(&web, (0..30).chain([31, 70, 71, 100, 127]))?.write_all_at(&first, 0)?;
    numbered_disk(&data, [1, 2, 64].into_iter())?;
    vmfs::write_web(&dir.join("lun"), &web)?;

    let mut two = Sample::new(Plan::new(5, "two"));
    two.put("web/web.vmx", vmfs::settings("web", &["web.vmdk", "data.vmdk"]).as_bytes());
    vmfs::put_disk(&mut two, "web/web", &web)?;
    vmfs::put_disk(&mut two, "web/data", &data)?;
    Ok(two.luns[0].save(&dir.join("two"))?)
}

/// Runs a script with libvirt and a datastore of VMware. `parts`: those of `vmfs-faults.sh`.
fn vmfs_case(script: &str, parts: &str) -> Result {
    if !Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/hosts").is_dir() {
        luna_prerequisite::missing("libvirt in target/hosts", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    let place = dir.display().to_string();
    let settings = [("SAN_size", "8G"), ("SAN_vmfs", &place), ("SAN_parts", parts)];
    write_datastores(dir).and_then(|()| case(2, script, &settings))
}

#[test]
#[ignore = "imports a VM inside the guest, for minutes: make test-release"]
fn a_machine_of_vmware_runs_from_its_old_lun_while_its_data_moves() -> Result {
    vmfs_case("vmfs", "")
}

#[test]
#[ignore = "imports a VM inside the guest, for minutes: make test-release"]
fn a_vm_of_vmware_boots_on_a_qemu_without_its_devices() -> Result {
    vmfs_case("vmfs-devices", "")
}

#[test]
#[ignore = "imports a VM inside the guest, for minutes: make test-release"]
fn a_machine_of_vmware_moves_to_proxmox() -> Result {
    vmfs_case("vmfs-proxmox", "")
}

#[test]
#[ignore = "imports several VMs inside the guest, for minutes: make san"]
fn a_machine_that_leaves_vmware_migrates_and_outlives_failed_copies() -> Result {
    vmfs_case("vmfs-faults", "moves,away,pivot,started")
}

#[test]
#[ignore = "imports several VMs inside the guest, for minutes: make san"]
fn a_machine_that_leaves_vmware_outlives_a_killed_command_and_its_host() -> Result {
    vmfs_case("vmfs-faults", "killed_command,two_disks,killed_host")
}

#[test]
#[ignore = "imports several VMs inside the guest, for minutes: make san"]
fn a_machine_that_leaves_vmware_outlives_its_host_at_each_step_of_the_switch() -> Result {
    vmfs_case("vmfs-faults", "killed_switch")
}

#[test]
fn a_lost_volume_comes_back_from_an_nfs_share_twice_in_a_row() -> Result {
    case(1, "drill", &[("SAN_size", "256M")])
}

#[test]
fn a_guest_survives_crashes_and_evictions_with_failed_paths() -> Result {
    case(2, "resume", &[("SAN_rounds", "4")])
}

#[test]
#[ignore = "emulates a Linux guest inside the guest, for minutes: make test-release"]
fn vms_come_back_when_their_host_has_lost_all_paths() -> Result {
    case(2, "ha", &[])
}

#[test]
#[ignore = "emulates VMs inside the guest, for minutes: make test-release"]
fn vms_of_a_lost_site_come_back_on_the_other_half_of_a_stretched_array() -> Result {
    case(2, "stretched", &[("SAN_fault", "loss")])
}

#[test]
#[ignore = "emulates VMs inside the guest, for minutes: make test-release"]
fn no_vm_runs_twice_when_the_sites_of_a_stretched_array_are_cut_apart() -> Result {
    case(2, "stretched", &[("SAN_fault", "split")])
}

#[test]
fn the_csi_driver_bypasses_fuse_and_hides_the_reservations() -> Result {
    super::csi::run_script(&["--san"])
}

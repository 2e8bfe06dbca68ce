//! A recovery fits together: its time, its files, and the directory of a new VM.

use super::lab::{Lab, scribble, text};
use super::platform::{Platform, create_images};
use anyhow::ensure;
use luna_tests::{Result, luna_bin};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

const CONFIGURATION: &str = "etc/pve/qemu-server/100.conf";

#[test]
fn a_disk_that_changes_after_its_comparison_fails_the_restore() -> Result {
    let lab = Lab::new("plans-changed", 1)?;
    let unchanged = lab.new_vm(100)?;
    let replaced = unchanged.with_file_name("second.raw");
    scribble(&replaced, 0, 4096, 1)?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    let contents = [fs::read(&unchanged)?, fs::read(&replaced)?];
    scribble(&replaced, 0, 4096, 2)?;
    let guest =
        format!("case \"$*\" in *compare*second.raw*) printf x | dd of={} conv=notrunc,fsync status=none ;; esac", text(&unchanged));
    let output = lab.run_with_qemu_img_hook("backup restore SHARE 100 --replace", &guest)?;
    ensure!(output.code == 1 && output.err.contains("disk.raw has changed in the meantime"), "{output:?}");
    ensure!(fs::read(&replaced)? != contents[1]);
    lab.ok("backup restore SHARE 100 --replace")?;
    ensure!([fs::read(&unchanged)?, fs::read(&replaced)?] == contents);
    lab.finish()
}

#[test]
fn two_drives_with_the_same_file_name_do_not_get_one_image() -> Result {
    const DRIVES: &str = "scsi0: vms:100/disk.raw\nscsi1: nas:100/disk.raw,backup=0\n";
    let lab = Lab::new("plans-merged", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    fs::create_dir(host.root.join("etc/pve/qemu-server"))?;
    fs::write(lab.new_vm(100)?.with_file_name("100.conf"), DRIVES)?;
    lab.ok("send VOLUME/images/100 --dir VOLUME/replica --to REMOTE/replica --via RECEIVER")?;
    host.write("etc/pve/storage.cfg", "luna: other\n\tpath REMOTE\n")?;
    let refused = host.run("replica failover REMOTE/replica --register")?;
    ensure!(refused.code != 0 && refused.err.contains("either could be") && !host.root.join(CONFIGURATION).exists(), "{refused:?}");
    host.write("etc/pve/storage.cfg", "luna: vms\n\tpath REMOTE\n")?;
    host.run("replica failover REMOTE/replica --register")?.ok("the failover")?;
    ensure!(fs::read_to_string(host.root.join(CONFIGURATION))? == DRIVES);
    lab.finish()
}

#[test]
fn qemu_can_enter_the_directory_of_a_new_vm_whatever_the_umask() -> Result {
    let lab = Lab::new("plans-umask", 1)?.with_second_site()?;
    let host = Platform::new(&lab, "host")?;
    create_images(&lab, &["images/100/disk.raw"])?;
    fs::set_permissions(lab.path("images/100"), Permissions::from_mode(0o751))?;
    host.write(CONFIGURATION, "scsi0: vms:100/disk.raw\n")?;
    host.run("protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via RECEIVER --run")?.ok("the policy")?;
    for (line, directory, mode) in [
        ("backup restore SHARE 100 --as 900", "VOLUME/images/900", 0o751),
        ("replica test REMOTE/replica 100 --as 901 --into REMOTE/tests/901", "REMOTE/tests/901", 0o751),
        ("replica failover REMOTE/replica 100", "REMOTE/images", 0o755),
    ] {
        host.run_by(&["sh", "-c", "umask 077; exec \"$0\" \"$@\"", &text(luna_bin())], line)?.ok(line)?;
        ensure!(fs::metadata(lab.expand(directory))?.permissions().mode() & 0o777 == mode, "{line}");
    }
    lab.finish()
}

#[test]
fn a_time_means_the_past_even_beside_a_backup_from_the_future() -> Result {
    let lab = Lab::new("plans-times", 1)?;
    let host = Platform::new(&lab, "host")?;
    let luna = text(luna_bin());
    let run_at = |time: &str, line: &str| {
        let clock = ["env", "TZ=UTC", "NO_FAKE_STAT=1", "DONT_FAKE_MONOTONIC=1", "faketime", "-m", time, &luna];
        host.run_by(&clock, line)?.ok(line)
    };
    lab.new_vm(100)?;
    for time in ["2021-11-30 22:00", "2031-12-01 01:00", "2021-12-01 22:00", "2021-12-02 08:00"] {
        run_at(time, "backup run VOLUME/images --to SHARE")?;
        run_at(time, "backup hold SHARE 100")?;
    }
    let now = "2021-12-02 09:00";
    for (at, backup, is_in_future) in [("23:00", "00003", false), ("today", "00004", false), ("2022-12-01", "00004", true)] {
        let output = run_at(now, &format!("backup restore SHARE 100 --dry-run --at {at}"))?;
        ensure!(output.out.contains(backup) && output.err.contains("in the future") == is_in_future, "{at}: {output:?}");
    }
    ensure!(run_at(now, "backup release SHARE 100 --at 23:00")?.out.contains("released 00003"));
    ensure!(run_at(now, "backup release SHARE 100 --at 8:30")?.out.contains("released 00004"));
    lab.finish()
}

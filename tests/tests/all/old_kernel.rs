//! Luna without the system calls that Linux 4.19 lacks. A seccomp filter disables them; `make test-old-kernel` boots a real old kernel.

use crate::on_evict::Process;
use anyhow::ensure;
use luna_tests::{Cluster, Output, Result, Setup, copied_machine::tree, luna_bin, run, tool, wait_until};
use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    time::Duration,
};

const LIMIT: Duration = Duration::from_secs(90);

/// Compiles the program that applies the filter, and returns its path.
fn build_filter(dir: &Path) -> Result<String> {
    let program = dir.join("without_new_calls").display().to_string();
    let source = tree().join("tests/old-kernel/without_new_calls.c").display().to_string();
    tool("cc", &["-Wall", "-Wextra", "-Werror", "-o", &program, &source])?;
    Ok(program)
}

/// Runs another test of this program under the filter.
fn repeat(test: &str) -> Result {
    let dir = tempfile::tempdir()?;
    let tests = std::env::current_exe()?.display().to_string();
    let output = run(&build_filter(dir.path())?, &[&tests, "--exact", test])?;
    ensure!(output.code == 0 && output.out.contains(" 1 passed;"), "{}{}", output.out, output.err);
    Ok(())
}

#[test]
fn an_unmount_waits_for_the_daemon_and_names_the_holders() -> Result {
    repeat("mount_copies::umount_mount_and_doctor_name_the_container_that_holds_a_volume")
}

#[test]
fn a_supervisor_passes_sighup_on() -> Result {
    repeat("restart::processes::a_service_keeps_its_process_its_log_and_its_metrics")
}

#[test]
fn a_killed_daemon_leaves_no_process_hanging() -> Result {
    repeat("killed_daemon::a_daemon_that_waits_for_a_page_can_be_killed")
}

#[test]
fn replication_works() -> Result {
    repeat("replication::restore::a_restore_chooses_its_recovery_point_and_paths_safely")
}

#[test]
fn vms_are_stopped_and_what_cannot_work_is_refused_and_listed() -> Result {
    let mut cluster = Cluster::with("old-kernel", Setup { hosts: 0, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let filter = build_filter(&cluster.dir)?;
    let binary = luna_bin().canonicalize()?.display().to_string();
    let luna = |args: &[&str]| -> Result<Output> { run(&filter, &[&[binary.as_str()], args].concat()) };
    let dir = cluster.hosts[host].dir.display().to_string();
    let log_path = cluster.dir.join("daemon.log");
    let program = cluster.dir.join("stop-vms");
    symlink(&binary, &program)?;
    let options = format!("name=old,listen=127.0.0.1:0,log={},on_evict={}", log_path.display(), program.display());
    luna(&["mount", &cluster.lun(), &dir, "-o", &options])?.ok("mount")?;

    let image = cluster.path(host, "vm.raw");
    fs::File::create(&image)?.set_len(1 << 20)?;
    let refused = luna(&["attach", &image.display().to_string()])?;
    ensure!(refused.code == 1 && refused.err.contains("attaching needs Linux 5.8"), "{refused:?}");
    let findings = luna(&["doctor", &dir])?.out;
    for call in ["open_tree", "pidfd_open"] {
        ensure!(findings.contains(&format!("ok    kernel: this host: without {call}(2), ")), "{findings}");
    }

    let empty = cluster.dir.join("empty");
    fs::create_dir(&empty)?;
    let mut vm = Process::vm(&image)?;
    let mut container = Process::namespace(&empty, &image)?;
    cluster.kill(host)?;
    wait_until("the VM is killed", LIMIT, || vm.has_exited())?;
    let log = || fs::read_to_string(&log_path).unwrap_or_default();
    wait_until("stop-vms has finished", LIMIT, || log().contains("the on_evict program has"))?;
    ensure!(!container.has_exited() && log().contains("this kernel has no pidfds") && !log().contains("killed the container"), "{}", log());
    ensure!(!log().contains("its I/O is queued"), "{}", log());
    drop(container);
    cluster.mount(host)?;
    cluster.finish()
}

/// On a recent kernel, this passes without Luna's fallback.
#[test]
fn an_unprivileged_write_clears_the_set_id_bits() -> Result {
    let cluster = Cluster::with("set-id", Setup { hosts: 1, ..Setup::default() })?;
    let file = cluster.path(0, "program");
    for (user, mode) in [(0, 0o6777), (65534, 0o777)] {
        fs::write(&file, "old")?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o6777))?;
        tool("sh", &["-c", &format!("setpriv --reuid {user} echo new 1<>\"$0\""), &file.display().to_string()])?;
        // The kernel may still have the old mode in its cache.
        let stored = tool("stat", &["--cached=never", "--format=%a", &file.display().to_string()])?;
        ensure!(stored.trim() == format!("{mode:o}"), "a write of user {user} has left the mode {stored}");
    }
    cluster.finish()
}

/// The kernel has not seen the bits. A recent one asks Luna to clear them anyway.
#[test]
fn an_unprivileged_truncation_clears_the_set_id_bits_of_another_host() -> Result {
    let cluster = Cluster::with("set-id-truncation", Setup { hosts: 2, ..Setup::default() })?;
    let [here, there] = [0, 1].map(|host| cluster.path(host, "program").display().to_string());
    fs::write(&here, "old")?;
    let script = "import os, sys\n\
        file = os.open(sys.argv[1], os.O_RDWR)\n\
        os.chmod(sys.argv[2], 0o6777)\n\
        os.setuid(65534)\n\
        os.ftruncate(file, 1)";
    tool("python3", &["-c", script, &here, &there])?;
    let stored = tool("stat", &["--cached=never", "--format=%a", &there])?;
    ensure!(stored.trim() == "777", "the truncation has left the mode {stored}");
    cluster.finish()
}

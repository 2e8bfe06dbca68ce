//! The disk that holds the `luna` binary stalls.

use anyhow::{Context, bail, ensure};
use luna_tests::system_disk::SystemDisk;
use luna_tests::{Cluster, Result, Setup, wait_until};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

#[test]
fn a_host_recovers_another_while_its_system_disk_stalls() -> Result {
    let disk = SystemDisk::new(Setup::default().time_limit)?;
    let mut cluster = Cluster::with("sysdisk", Setup { hosts: 1, ..Setup::default() })?;
    let survivor = cluster.add_host()?;
    cluster.mount_by(survivor, &disk.program())?;
    let file = cluster.path(survivor, "file");
    fs::write(cluster.path(0, "file"), "before")?;
    disk.stall()?;
    cluster.kill(0)?;
    let writer = std::thread::spawn(move || fs::write(file, "after"));
    let has_written = wait_until("the survivor writes the file of the failed host", Duration::from_mins(1), || writer.is_finished());
    disk.recover()?;
    has_written?;
    writer.join().expect("no panic")?;
    cluster.finish()?;
    disk.discard();
    Ok(())
}

/// How much of the code of `program` this process has not mapped, in KiB.
fn unmapped_kib(pid: i32, program: &Path) -> Result<u64> {
    let maps = fs::read_to_string(format!("/proc/{pid}/smaps"))?;
    let is_code = |line: &str| line.contains(" r-xp ") && line.ends_with(&*program.to_string_lossy());
    let kib = |key: &str| {
        let size = maps.lines().skip_while(|line| !is_code(line)).find_map(|line| line.strip_prefix(key));
        size.and_then(|size| size.trim_end_matches("kB").trim().parse::<u64>().ok()).with_context(|| format!("no {key} in {maps}"))
    };
    Ok(kib("Size:")? - kib("Rss:")?)
}

/// Has the kernel unmap the program of this process, and waits until the process has mapped all of it again.
fn require_relocking(disk: &mut SystemDisk, pid: i32) -> Result {
    let program = disk.program();
    // The process may be faster than the first look.
    for _ in 0..10 {
        disk.unmap_program()?;
        if unmapped_kib(pid, &program)? > 0 {
            let is_mapped = || unmapped_kib(pid, &program).is_ok_and(|kib| kib == 0);
            return wait_until("all of the program is mapped again", Duration::from_mins(2), is_mapped)
                .with_context(|| format!("process {pid} lacks {:?} KiB", unmapped_kib(pid, &program)));
        }
    }
    bail!("the program of process {pid} was never unmapped")
}

#[test]
fn long_lived_processes_lock_their_program_again_after_the_kernel_has_unmapped_it() -> Result {
    let mut disk = SystemDisk::new(Setup::default().time_limit)?;
    let mut cluster = Cluster::with("relock", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    cluster.mount_by(host, &disk.program())?;
    let daemon = cluster.daemon_pid(host)?;
    require_relocking(&mut disk, daemon)?;
    let guard = luna_tests::tool("pgrep", &["--parent", &daemon.to_string(), "--full", "guard"])?;
    require_relocking(&mut disk, guard.trim().parse()?)?;

    let socket = cluster.dir.join("spare.sock");
    let mut command = Command::new(disk.program());
    command.arg("serve").arg(cluster.dir.join("spare.img")).args(["--create", "64M", "--socket"]).arg(&socket);
    let mut server = command.stdout(Stdio::null()).spawn()?;
    let has_relocked = wait_until("the server listens", Duration::from_mins(1), || socket.exists())
        .and_then(|()| require_relocking(&mut disk, server.id().cast_signed()));
    server.kill()?;
    server.wait()?;
    has_relocked?;
    cluster.finish()?;
    disk.discard();
    Ok(())
}

/// The mappings of this process whose code is not all locked in memory.
fn unlocked_code(pid: &str) -> Result<Vec<String>> {
    let mut unlocked = Vec::new();
    let mut mapping = String::new();
    for line in fs::read_to_string(format!("/proc/{pid}/smaps"))?.lines() {
        if line.contains(" r-xp ") && line.contains('/') {
            line.clone_into(&mut mapping);
        } else if let Some(flags) = line.strip_prefix("VmFlags:").filter(|_| !mapping.is_empty()) {
            // `lf` means that a page is locked only once it has been used.
            let is_locked = flags.contains(" lo") && !flags.contains(" lf") && !flags.contains(" ??");
            let finished = std::mem::take(&mut mapping);
            if !is_locked {
                unlocked.push(finished);
            }
        }
    }
    Ok(unlocked)
}

#[test]
fn the_supervisor_its_children_and_the_server_lock_their_libraries_too() -> Result {
    let cluster = Cluster::with("syslibs", Setup { hosts: 1, ..Setup::default() })?;
    let supervisor = cluster.daemon_pid(0)?;
    cluster.luna(&["restart", &cluster.hosts[0].dir.to_string_lossy()])?.ok("restart")?;
    cluster.record_serving_pid(0)?;
    let children = luna_tests::tool("pgrep", &["--parent", &supervisor.to_string()])?;
    let server = cluster.server.as_ref().expect("a server").pid();
    for pid in format!("{supervisor} {server} {children}").split_whitespace() {
        let unlocked = unlocked_code(pid)?;
        ensure!(unlocked.is_empty(), "process {pid}: {unlocked:?}");
    }
    cluster.finish()
}

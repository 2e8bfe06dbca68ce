//! `tests/contain.sh`, through which every test runs, leaves nothing behind, even if a process waits unkillably for a stopped daemon.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, copied_machine::tree, luna_bin, run, tool, wait_until};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

/// Closing the file waits for the stopped daemon, and the kernel never interrupts that.
const HANG: &str = r#"set -e
    cd "$TMPDIR" && mkdir mount && truncate -s 256M lun
    device=$(losetup --find --show lun)
    "$0" mkfs --yes --slots 2 "$device" >&2
    "$0" mount "$device" mount --listen 127.0.0.1:0 >&2
    namespace=$(readlink /proc/self/ns/pid)
    daemons=$(pgrep -x luna)
    exec 3>mount/file
    kill -STOP $daemons
    echo "$TMPDIR $device $namespace"
    exec 3>&-
    sleep 600"#;

fn has_processes(pid_namespace: &str) -> bool {
    let is_inside = |process: fs::DirEntry| fs::read_link(process.path().join("ns/pid")).is_ok_and(|link| link == Path::new(pid_namespace));
    fs::read_dir("/proc").into_iter().flatten().flatten().any(is_inside)
}

/// `interrupt` gets the parent of the script, which leads their process group.
fn check_nothing_remains(interrupt: impl FnOnce(Pid) -> rustix::io::Result<()>) -> Result {
    let mut command = Command::new("sh");
    command.args(["-c", r#""$@"; exit"#, "sh"]).arg(tree().join("tests/contain.sh")).args(["sh", "-c", HANG]);
    let mut parent = command.arg(luna_bin().canonicalize()?).process_group(0).stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(parent.stdout.take().context("no pipe")?).read_line(&mut line)?;
    let words: Vec<&str> = line.split_whitespace().collect();
    let [dir, device, pid_namespace] = words[..] else { anyhow::bail!("the script has printed {line:?}") };
    let backing_file = format!("/sys/block/{}/loop/backing_file", device.trim_start_matches("/dev/"));
    let has_loop_device = || fs::read_to_string(&backing_file).is_ok_and(|path| path.contains(dir));
    ensure!(has_processes(pid_namespace) && has_loop_device(), "the search for leftovers is broken");
    ensure!(!fs::read_to_string("/proc/self/mountinfo")?.contains(dir), "the mount is visible outside of its namespace");

    interrupt(Pid::from_child(&parent))?;
    parent.wait()?;
    wait_until("all processes have exited", Duration::from_mins(1), || !has_processes(pid_namespace))?;
    wait_until("the loop device is detached", Duration::from_mins(1), || !has_loop_device())?;
    Ok(fs::remove_dir_all(dir)?)
}

#[test]
fn no_signal_leaves_a_process_or_a_mount() -> Result {
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        check_nothing_remains(|group| kill_process_group(group, signal)).with_context(|| format!("{signal:?} for the group"))?;
    }
    check_nothing_remains(|parent| kill_process(parent, Signal::KILL)).context("SIGKILL for the parent alone")
}

#[test]
fn the_result_of_the_command_is_passed_on() -> Result {
    for (script, expected) in [("true", 0), ("exit 101", 101), ("kill -KILL $$", 137), ("sleep 600 & exit 1", 1)] {
        let output = run(&tree().join("tests/contain.sh").display().to_string(), &["sh", "-c", script])?;
        ensure!(output.code == expected, "'{script}' has ended with {output:?}");
    }
    Ok(())
}

#[test]
fn a_command_gets_no_copy_of_a_volume_that_is_mounted_outside() -> Result {
    let cluster = Cluster::with("outside", Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    let mounts = tool(&tree().join("tests/contain.sh").display().to_string(), &["cat", "/proc/self/mountinfo"])?;
    ensure!(!mounts.contains(&cluster.hosts[0].dir.display().to_string()), "the command sees: {mounts}");
    fs::write(cluster.path(0, "file"), "the cleanup has left this mount alone")?;
    cluster.finish()
}

/// `faketime` names a semaphore after its process ID, which concurrent tests may have in common.
#[test]
fn shared_memory_is_private() -> Result {
    let outside = tempfile::NamedTempFile::new_in("/dev/shm")?;
    let names = tool(&tree().join("tests/contain.sh").display().to_string(), &["ls", "-A", "/dev/shm"])?;
    ensure!(names.is_empty(), "the command sees {}: {names}", outside.path().display());
    Ok(())
}

#[test]
fn this_test_is_contained() -> Result {
    let init = fs::read_to_string("/proc/1/cmdline")?;
    if !init.contains("contain.sh\0--init\0") {
        luna_prerequisite::missing("namespaces of its own", "run it as root, through cargo or tests/nextest.sh");
    }
    Ok(())
}

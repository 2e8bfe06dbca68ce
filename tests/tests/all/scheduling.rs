//! The daemon gets a core when it needs one, and leaves the cores alone while it is idle.

use anyhow::ensure;
use luna_tests::threads::{self, Thread};
use luna_tests::{Cluster, Result, Setup, wait_until};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(2);
/// These threads start before the daemon raises its priority, and serve no I/O.
const EARLY_THREADS: [&str; 2] = ["log", "signals"];

/// Mounts with this nice value, whatever that of the test is. `wrapper` is a command that runs its arguments.
fn mount(cluster: &Cluster, host: usize, nice: i32, wrapper: &[&str], options: &str) -> Result {
    let adjustment = nice - rustix::process::getpriority_process(None)?;
    let plain = cluster.mount_command(host, &cluster.hosts[host].name);
    let mut command = Command::new("nice");
    command.args(["-n", &adjustment.to_string()]).args(wrapper).arg(plain.get_program()).args(plain.get_args()).args(["-o", options]);
    command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
    cluster.command(&mut command)?.ok("mount").map(drop)
}

fn require_nice(process: i32, nice: i32) -> Result {
    let mut others = threads::of(process)?;
    others.retain(|thread| thread.nice != nice && !EARLY_THREADS.contains(&thread.name.as_str()));
    ensure!(others.is_empty(), "these threads do not have the nice value {nice}: {others:?}");
    Ok(())
}

#[test]
fn the_daemon_has_priority_but_its_helpers_do_not() -> Result {
    let mut cluster = Cluster::with("priority", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let program = cluster.dir.join("program");
    let report = cluster.dir.join("nice");
    fs::write(&program, format!("#!/bin/sh\nnice >{}\n", report.display()))?;
    fs::set_permissions(&program, Permissions::from_mode(0o755))?;
    mount(&cluster, host, 0, &[], &format!("on_evict={},metrics=127.0.0.1:0", program.display()))?;
    let daemon = cluster.daemon_pid(host)?;
    require_nice(daemon, -10)?;

    let helpers = luna_tests::tool("pgrep", &["--parent", &daemon.to_string()])?;
    ensure!(helpers.lines().count() == 3, "expected the guard, the runner of on_evict and the metrics server: {helpers}");
    helpers.lines().try_for_each(|helper| require_nice(helper.parse()?, 0))?;
    cluster.kill(host)?;
    wait_until("the program has run", LIMIT, || fs::read_to_string(&report).is_ok_and(|text| text.ends_with('\n')))?;
    ensure!(fs::read_to_string(&report)? == "0\n", "the on_evict program has inherited the priority");
    cluster.mount(host)?;
    cluster.finish()
}

#[test]
fn a_successor_has_priority_from_its_start() -> Result {
    let mut cluster = Cluster::with("successor-priority", Setup { hosts: 0, ..Setup::default() })?;
    let host = cluster.add_host()?;
    mount(&cluster, host, 0, &[], "metrics=127.0.0.1:0")?;
    let supervisor = cluster.daemon_pid(host)?;
    super::restart::kit::restart(&cluster, host)?;
    require_nice(supervisor, -10)?;
    let daemon = cluster.daemon_pid(host)?;
    require_nice(daemon, -10)?;
    let metrics_server = luna_tests::tool("pgrep", &["--parent", &daemon.to_string()])?;
    require_nice(metrics_server.trim().parse()?, 0)?;
    cluster.finish()
}

#[test]
fn the_priority_stays_if_it_was_chosen_or_cannot_be_raised() -> Result {
    let mut cluster = Cluster::with("own-priority", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let unprivileged = ["prlimit", "--nice=0", "setpriv", "--bounding-set=-sys_nice", "--inh-caps=-sys_nice"];
    for (nice, wrapper) in [(1, &[][..]), (0, &["chrt", "--batch", "0"]), (0, &unprivileged)] {
        mount(&cluster, host, nice, wrapper, "rw")?;
        require_nice(cluster.daemon_pid(host)?, nice)?;
        cluster.umount(host)?;
    }
    cluster.finish()
}

#[test]
fn the_daemon_raises_its_limit_of_open_files() -> Result {
    let mut cluster = Cluster::with("open-files", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    mount(&cluster, host, 0, &["prlimit", "--nofile=1024:4096"], "rw")?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.daemon_pid(host)?))?;
    ensure!(limits.lines().any(|line| line.split_whitespace().take(4).eq(["Max", "open", "files", "4096"])), "{limits}");
    cluster.finish()
}

/// The threads that mostly wait for a timer. How often the others sleep depends on the load of the machine.
fn timed_threads(daemon: i32) -> Result<Vec<Thread>> {
    let mut all = threads::of(daemon)?;
    all.retain(|thread| thread.name != "luna-beats");
    Ok(all)
}

/// Overload can interrupt the lease, which rightly makes the threads poll. So one quiet interval is enough.
#[test]
fn an_idle_mount_rarely_wakes_up() -> Result {
    const MAX_WAKEUPS_PER_SECOND: f64 = 60.0;
    let cluster = Cluster::with("idle", Setup { hosts: 1, ..Setup::default() })?;
    let daemon = cluster.daemon_pid(0)?;
    let deadline = Instant::now() + LIMIT;
    loop {
        let begun = Instant::now();
        let before = timed_threads(daemon)?;
        std::thread::sleep(Duration::from_secs(2));
        let after = timed_threads(daemon)?;
        let rate = threads::wakeups_between(&before, &after) as f64 / begun.elapsed().as_secs_f64();
        if rate <= MAX_WAKEUPS_PER_SECOND {
            return cluster.finish();
        }
        ensure!(Instant::now() < deadline, "{rate:.0} wake-ups per second, from {before:?} to {after:?}");
    }
}

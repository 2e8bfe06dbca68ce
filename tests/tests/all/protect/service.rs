//! `luna protect --serve` on several hosts.

use super::lab::{Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, wait_until};
use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_mins(2);

struct Service(Child);

impl Service {
    fn start(lab: &Lab, host: usize) -> Result<Self> {
        Ok(Self(Command::new(luna_bin()).args(["protect", "--serve"]).arg(&lab.cluster.hosts[host].dir).spawn()?))
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn await_protected(lab: &Lab, count: usize, limit: Duration) -> Result {
    let are_protected = || {
        std::thread::sleep(limit / 200);
        lab.states().is_ok_and(|states| states.iter().filter(|state| state.ends_with(" protected")).count() == count)
    };
    wait_until("the VMs are protected", limit, are_protected).with_context(|| format!("{:?}", lab.run("protect VOLUME")))
}

/// Lets the workers and their receivers exit.
fn finish(lab: Lab) -> Result {
    let is_idle = || luna_tests::run("pgrep", &["-f", "protect-job| receive$"]).is_ok_and(|found| found.code == 1);
    wait_until("the workers have exited with their service", PATIENCE, is_idle)?;
    lab.finish()
}

#[test]
fn hosts_share_the_limit_on_transfers_and_take_over_from_each_other() -> Result {
    let mut lab = Lab::new("protect-service", 2)?.with_second_site()?;
    let link = lab.cluster.dir.join("link");
    let script = r#"#!/bin/sh
if [ -e "$0.stall" ]; then touch "$0.stalled"; exec cat 3>&1 >/dev/null; fi
flock -n "$0.lock" sleep 0.3 || touch "$0.overlap"
exec RECEIVER
"#;
    fs::write(&link, lab.expand(script))?;
    fs::set_permissions(&link, Permissions::from_mode(0o755))?;
    [100, 101].into_iter().try_for_each(|id| lab.new_vm(id).map(drop))?;
    lab.ok(&format!("protect VOLUME/images --backup SHARE --replicate REMOTE/replica --via {} --every 4s --transfers 1", text(&link)))?;
    let first = Service::start(&lab, 0)?;
    let second = Service::start(&lab, 1)?;
    await_protected(&lab, 2, PATIENCE)?;
    ensure!(!link.with_extension("overlap").exists(), "two transfers ran at the same time");
    drop(first);

    // Host 1 fails while it has the only transfer.
    std::thread::sleep(Duration::from_secs(1));
    fs::write(link.with_extension("stall"), "")?;
    wait_until("a transfer has started", PATIENCE, || link.with_extension("stalled").exists())?;
    fs::remove_file(link.with_extension("stall"))?;
    let first = Service::start(&lab, 0)?;
    lab.cluster.kill(1)?;
    drop(second);
    fs::create_dir(lab.path("new"))?;
    scribble(&lab.path("new/disk.raw"), 0, 8192, 1)?;
    fs::rename(lab.path("new"), lab.path("images/102"))?;
    await_protected(&lab, 3, PATIENCE)?;
    drop(first);
    lab.ok("replica test REMOTE/replica --into REMOTE/test")?;
    for disk in [100, 101, 102].map(|id| format!("images/{id}/disk.raw")) {
        compare(lab.expand(&format!("REMOTE/test/{disk}")).as_ref(), &lab.path(disk))?;
    }
    finish(lab)
}

#[test]
fn the_base_of_a_backup_yields_to_its_guest_without_a_worker() -> Result {
    let lab = Lab::new("protect-yield", 1)?;
    let disk = lab.new_vm(100)?;
    let free_mib = || rustix::fs::statvfs(&disk).map(|space| (space.f_bavail * space.f_frsize) >> 20);
    lab.ok("quota VOLUME/images/100 --size 41M")?;
    scribble(&disk, 0, 20 << 20, 1)?;
    lab.run("protect VOLUME/images --backup SHARE --run")?;
    scribble(&disk, 0, 20 << 20, 2)?;
    wait_until("the quota is full", PATIENCE, || free_mib().is_ok_and(|free| free <= 1))?;
    let service = Service::start(&lab, 0)?;
    wait_until("the base is freed", PATIENCE, || free_mib().is_ok_and(|free| free >= 19))?;
    drop(service);
    finish(lab)
}

/// The proportional set size of a process and its descendants, without the receivers, which belong to the other site.
fn memory_kib(pid: &str) -> u64 {
    let read = |path: String| fs::read_to_string(path).unwrap_or_default();
    let own = read(format!("/proc/{pid}/smaps_rollup"))
        .lines()
        .find_map(|line| line.strip_prefix("Pss:")?.split_whitespace().next()?.parse().ok());
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String = tasks.map(|task| read(text(task.path().join("children")))).collect();
    let is_worker = |child: &&str| read(format!("/proc/{child}/cmdline")).contains("protect-job");
    own.unwrap_or(0) + children.split_whitespace().filter(is_worker).map(memory_kib).sum::<u64>()
}

#[test]
#[ignore = "a benchmark with 500 VMs: make bench-micro"]
fn the_cost_of_protecting_500_idle_vms() -> Result {
    let lab = Lab::new("protect-500", 2)?.with_second_site()?;
    lab.limit_share(1 << 30)?;
    for id in 0..500 {
        fs::create_dir(lab.path(format!("images/{id}")))?;
        scribble(&lab.path(format!("images/{id}/disk.raw")), 32 << 30, 4096, id)?;
        fs::write(lab.path(format!("images/{id}/{id}.conf")), "memory: 2048\n")?;
    }
    lab.ok("protect VOLUME/images --snapshots hourly=24,daily=7 --backup SHARE --replicate REMOTE/replica --via RECEIVER")?;
    let service = Service::start(&lab, 0)?;
    let pid = service.0.id().to_string();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let is_running = move || stopped.recv_timeout(Duration::from_millis(200)) == Err(std::sync::mpsc::RecvTimeoutError::Timeout);
    let sampler = std::thread::spawn(move || std::iter::from_fn(|| is_running().then(|| memory_kib(&pid))).max());
    await_protected(&lab, 500, Duration::from_mins(50))?;
    drop(stop);
    println!("peak memory of the service and its workers: {} MiB", sampler.join().ok().flatten().context("no sample")? >> 10);
    drop(service);
    for host in [0, 0, 1, 1] {
        let dir = text(&lab.cluster.hosts[host].dir);
        let start = Instant::now();
        lab.cluster.luna(&["protect", &dir])?.ok("the report")?;
        println!("report on host {host}: {:.2?}", start.elapsed());
        let status = lab.cluster.luna(&["status", &dir])?;
        println!("status: {:.2?}, {:?}", status.took, status.out.lines().filter(|line| line.contains("unknown")).collect::<Vec<_>>());
    }
    finish(lab)
}

#[test]
fn the_service_runs_the_command_after_a_backup_and_takes_it_down_with_itself() -> Result {
    let lab = Lab::new("protect-command", 1)?;
    lab.new_vm(100)?;
    let script = lab.cluster.dir.join("after");
    fs::write(&script, "#!/bin/sh\nflock \"$0\" sleep 600\n")?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    lab.ok(&format!("protect VOLUME/images --after-backup {}", text(&script)))?;
    let is_running = || fs::File::open(&script).is_ok_and(|file| file.try_lock().is_err());
    let service = Service::start(&lab, 0)?;
    wait_until("the command runs", PATIENCE, is_running)?;
    ensure!(lab.ok("protect VOLUME --now")?.out.contains("has not finished yet"));
    ensure!(lab.json("backup list SHARE")?[1].is_object(), "the command has held up a backup");
    drop(service);
    wait_until("the command has exited", PATIENCE, || !is_running())?;
    finish(lab)
}

/// Each look from another host makes the host of a running VM write back the metadata of its image.
#[test]
fn a_service_does_not_look_at_the_running_images_of_another_one() -> Result {
    let lab = Lab::new("protect-looks", 2)?;
    let disk = lab.new_vm(100)?;
    let guest = luna_tests::io::direct(&disk)?;
    // The hosts tell each other only about large files.
    guest.set_len(64 << 20)?;
    let block = luna_tests::io::Aligned::pattern(4096, 1);
    lab.ok("protect VOLUME/images --snapshots daily=7")?;
    let own = Service::start(&lab, 0)?;
    await_protected(&lab, 1, PATIENCE)?;
    let is_reported = || {
        let open = luna_client::daemon::disks(&lab.cluster.hosts[1].dir);
        open.is_ok_and(|open| open.disks.iter().any(|disk| disk.writers > 0))
    };
    guest.write_all_at(block.bytes(), 0)?;
    wait_until("the other host knows of the writer", PATIENCE, is_reported)?;

    // The VM that does not run shows when the other service has scanned the volume.
    drop(own);
    lab.new_vm(101)?;
    let trace = lab.cluster.dir.join("trace");
    let mut strace = Command::new("strace");
    strace.args(["--follow-forks", "--daemonize", "--trace=%file", "--output"]).arg(&trace).arg(luna_bin());
    let other = Service(strace.args(["protect", "--serve"]).arg(&lab.cluster.hosts[1].dir).spawn()?);
    let has_scanned = || lab.states().is_ok_and(|states| states.iter().any(|state| state == "101 protected"));
    wait_until("the other service has protected the new VM", PATIENCE, has_scanned)?;
    drop(other);
    let calls = fs::read_to_string(trace)?;
    ensure!(calls.contains("101/disk.raw"), "the trace has no look at all");
    let looks = Vec::from_iter(calls.lines().filter(|call| call.contains("100/disk.raw")));
    ensure!(looks.is_empty(), "{looks:#?}");
    drop(guest);
    finish(lab)
}

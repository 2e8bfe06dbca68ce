//! Signals, helper processes and crashes work after a restart as they did before.

use super::kit::{HeldRestart, Image, LIMIT, log_of, restart, script, signal, two_hosts};
use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

#[test]
fn a_crash_is_never_resumed_and_runs_the_on_evict_program() -> Result {
    for kills_supervisor in [false, true] {
        let cluster = Cluster::with("rs-crash", two_hosts())?;
        let program = script(&cluster, "on-evict", "echo called >>calls")?;
        cluster.umount(0)?;
        cluster.command(cluster.mount_command(0, "host-a").arg("-o").arg(format!("on_evict={}", program.display())))?.ok("mount")?;
        let supervisor = cluster.daemon_pid(0)?;
        let mut image = Image::create(&cluster)?;
        restart(&cluster, 0)?;
        restart(&cluster, 0)?;
        ensure!(!log_of(&cluster, 0).contains("running the on_evict program"));
        signal(if kills_supervisor { supervisor } else { cluster.daemon_pid(0)? }, Signal::KILL)?;
        wait_until("the program has run", LIMIT, || cluster.dir.join("calls").exists())?;
        wait_until("the host is recovered", LIMIT, || cluster.members(1) == Some(1))?;
        ensure!(image.check_data().is_err() && cluster.daemon_pid(0).is_err(), "the mount has survived");
        drop(image);
        cluster.remount(0)?;
        cluster.finish()?;
    }
    Ok(())
}

#[test]
fn an_unmount_between_two_daemons_leaves_the_cluster() -> Result {
    let cluster = Cluster::with("rs-gap", two_hosts())?;
    restart(&cluster, 0)?;
    let held = HeldRestart::begin(&cluster)?;
    std::thread::scope(|scope| {
        let unmount = scope.spawn(|| cluster.luna(&["umount".as_ref(), cluster.hosts[0].dir.as_os_str()]));
        std::thread::sleep(std::time::Duration::from_secs(1));
        held.finish()?;
        unmount.join().expect("no panic")?.ok("umount")
    })?;
    ensure!(log_of(&cluster, 0).contains("left the volume"));
    cluster.finish()
}

#[test]
fn a_stop_signal_between_two_daemons_reaches_the_successor() -> Result {
    let cluster = Cluster::with("rs-stop", two_hosts())?;
    let held = HeldRestart::begin(&cluster)?;
    cluster.signal(0, Signal::TERM)?;
    held.finish()?;
    wait_until("the host has left", LIMIT, || log_of(&cluster, 0).contains("left the volume") && !cluster.is_mounted(0))?;
    cluster.finish()
}

#[test]
fn a_stop_signal_does_not_kill_a_starting_successor() -> Result {
    let cluster = Cluster::with("rs-early", two_hosts())?;
    let held = HeldRestart::begin(&cluster)?;
    // The successor cannot finish without the other host.
    cluster.signal(1, Signal::STOP)?;
    held.release();
    wait_until("the successor runs", LIMIT, || log_of(&cluster, 0).contains("RESTART slot 0"))?;
    luna_tests::tool("pkill", &["--parent", &cluster.recorded_pid(0)?.to_string(), "--full", "--", "--successor"])?;
    cluster.signal(1, Signal::CONT)?;
    held.finish()?.ok("restart")?;
    cluster.finish()
}

#[test]
fn a_rollback_just_before_a_restart_or_an_unmount_is_recorded() -> Result {
    let cluster = Cluster::with("rs-events", two_hosts())?;
    for name in ["restarted", "unmounted"] {
        let image = cluster.path(0, name).display().to_string();
        fs::write(&image, vec![1; 1 << 20])?;
        cluster.luna(&["snapshot", &image, "--name", "before"])?.ok("snapshot")?;
        // Once the cluster has settled, the daemon rarely looks for new events.
        std::thread::sleep(std::time::Duration::from_secs(4));
        cluster.luna(&["rollback", &image, "before"])?.ok("rollback")?;
        if name == "restarted" {
            restart(&cluster, 0)?;
        } else {
            cluster.umount(0)?;
        }
        wait_until("the rollback is in the history", LIMIT, || {
            let events = cluster.luna(&["events", &cluster.hosts[1].dir.to_string_lossy()]);
            events.is_ok_and(|events| events.out.contains(&format!("rolled back {name} to")))
        })?;
    }
    cluster.finish()
}

#[test]
fn a_relative_socket_path_stays_valid() -> Result {
    let mut cluster = Cluster::with("rs-relative", Setup { hosts: 0, ..two_hosts() })?;
    cluster.add_host()?;
    let lun = cluster.lun().replace(&format!("{}/", cluster.dir.display()), "");
    ensure!(lun != cluster.lun());
    for flags in [&["--foreground"][..], &[]] {
        let mut command = Command::new(luna_bin());
        command.current_dir(&cluster.dir).args(["mount", &lun]).arg(&cluster.hosts[0].dir);
        let mut mount = command.args(["--listen", "127.0.0.1:0", "--log", "host-a.log"]).args(flags).spawn()?;
        wait_until("the volume is mounted", LIMIT, || cluster.ask_status(0).is_ok())?;
        restart(&cluster, 0)?;
        cluster.umount(0)?;
        ensure!(mount.wait()?.success());
    }
    cluster.finish()
}

fn scrape(address: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

#[test]
fn a_service_keeps_its_process_its_log_and_its_metrics() -> Result {
    let mut cluster = Cluster::with("rs-service", Setup { hosts: 0, ..two_hosts() })?;
    cluster.add_host()?;
    let program = script(&cluster, "on-evict", "echo called >>calls")?;
    let address = TcpListener::bind("127.76.85.69:0")?.local_addr()?;
    let options = format!("metrics={address},on_evict={}", program.display());
    let mut service = cluster.mount_command(0, "host-a").args(["--foreground", "-o", &options]).stderr(Stdio::null()).spawn()?;
    let has_metrics = || scrape(address).is_ok_and(|reply| reply.contains("luna_"));
    wait_until("the volume is mounted", LIMIT, has_metrics)?;
    restart(&cluster, 0)?;
    luna_tests::tool("pkill", &["-KILL", "--parent", &cluster.daemon_pid(0)?.to_string()])?;
    wait_until("scrapes are refused", LIMIT, || {
        TcpStream::connect_timeout(&address, std::time::Duration::from_secs(1))
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })?;
    restart(&cluster, 0)?;
    wait_until("metrics are served", LIMIT, has_metrics)?;
    let log = cluster.dir.join("host-a.log");
    fs::remove_file(&log)?;
    signal(service.id().cast_signed(), Signal::HUP)?;
    let stderr = format!("/proc/{}/fd/2", cluster.daemon_pid(0)?);
    wait_until("the daemon has reopened its log", LIMIT, || fs::read_link(&stderr).is_ok_and(|file| file == log))?;
    ensure!(service.try_wait()?.is_none());
    signal(service.id().cast_signed(), Signal::TERM)?;
    ensure!(service.wait()?.success() && !cluster.is_mounted(0));
    ensure!(log_of(&cluster, 0).contains("left the volume") && !cluster.dir.join("calls").exists());
    cluster.finish()
}

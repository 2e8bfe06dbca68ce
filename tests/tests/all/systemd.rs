//! Luna under systemd: what a mount reports, and a real boot and shutdown in a throwaway copy of this machine.

use anyhow::{Context, ensure};
use luna_tests::{
    Cluster, Result, Setup,
    copied_machine::{Shared, documented_fstab_line},
    tool, wait_until,
};
use std::{
    fs,
    os::unix::net::UnixDatagram,
    process::{Child, Stdio},
    time::Duration,
};

/// A mount in the foreground. Dropping it kills the process.
struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What the service manager has received: `NAME=VALUE` lines.
fn received(socket: &UnixDatagram) -> Vec<String> {
    let mut all = Vec::new();
    let mut message = [0; 4096];
    while let Ok(length) = socket.recv(&mut message) {
        all.extend(String::from_utf8_lossy(&message[..length]).lines().map(str::to_owned));
    }
    all
}

#[test]
fn a_mount_in_the_foreground_reports_its_state() -> Result {
    let mut cluster = Cluster::with("notify", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let path = cluster.dir.join("notify");
    let manager = UnixDatagram::bind(&path)?;
    manager.set_nonblocking(true)?;
    let mut command = cluster.mount_command(host, "service");
    command.arg("--foreground").env("NOTIFY_SOCKET", &path).stdin(Stdio::null()).stderr(Stdio::null());
    let mut service = Service(command.spawn()?);
    let mut all: Vec<String> = Vec::new();
    let mut until = |what: &str, is_it: &dyn Fn(&str) -> bool| {
        wait_until(what, Duration::from_mins(1), || {
            all.extend(received(&manager));
            all.iter().any(|line| is_it(line))
        })
        .with_context(|| format!("{all:?}"))
    };
    until("READY=1", &|line| line == "READY=1")?;
    ensure!(cluster.is_mounted(host), "ready before the mount");
    until("a status line", &|line| line.starts_with("STATUS=member, 2 hosts, ") && line.ends_with(" free"))?;
    cluster.umount(0)?;
    until("another status line", &|line| line.starts_with("STATUS=member, 1 host, "))?;
    cluster.umount(host)?;
    until("STOPPING=1", &|line| line == "STOPPING=1")?;
    ensure!(service.0.wait()?.success(), "the service has failed");
    cluster.finish()
}

/// The unit that systemd makes of the documented line. In a copy of the machine, there are no devices, so the boot below mounts a file.
#[test]
fn the_line_for_fstab_waits_for_its_lun() -> Result {
    let shared = Shared::new("fstab")?;
    let (fstab, dir) = (shared.path("fstab").display().to_string(), shared.path("units").display().to_string());
    fs::write(&fstab, documented_fstab_line()? + "\n")?;
    fs::create_dir(&dir)?;
    let generator = "/usr/lib/systemd/system-generators/systemd-fstab-generator";
    tool("env", &[format!("SYSTEMD_FSTAB={fstab}").as_str(), generator, &dir, &dir, &dir])?;
    let unit = shared.read("units/srv-vms.mount")?;
    let lines = ["What=/dev/disk/by-label/vms", "Type=luna", "Options=_netdev", "TimeoutSec=10min", "Before=remote-fs.target"];
    for line in lines {
        ensure!(unit.lines().any(|l| l.starts_with(line)), "no {line} in {unit}");
    }
    tool("systemd-analyze", &["verify", &format!("{dir}/srv-vms.mount")])?;
    Ok(())
}

/// Boots systemd with three mounts and a stand-in for virtual machines, and shuts it down: `tests/machine/boot.sh`.
#[test]
fn a_shutdown_stops_guests_then_mounts_then_the_network() -> Result {
    let shared = Shared::new("boot")?;
    shared.make_packages("", "1-1")?;
    fs::write(shared.path("fstab"), documented_fstab_line()? + "\n")?;
    let out = shared.run("boot.sh")?;
    // there is no exit status to check: the power of that machine is off
    let checks = shared.read("checks");
    let journal = shared.path("journal").display().to_string();
    let journal = |args: &[&str]| {
        let mut all = vec!["-D", journal.as_str(), "--no-pager", "-q", "-o", "short-precise"];
        all.extend(args);
        tool("journalctl", &all)
    };
    let all = || format!("{}{}\n{}\n{}", out.out, out.err, checks.as_deref().unwrap_or("no checks"), journal(&[]).unwrap_or_default());
    let events = journal(&["-t", "events", "-o", "cat"]).with_context(all)?;
    let expected = "multipathd start, no luna\nnetwork start, no luna\nguests start, luna runs\n\
                    guests stop, luna runs\nnetwork stop, no luna\nmultipathd stop, no luna\n";
    ensure!(events == expected, "{events}\n{}", all());

    let checks = checks.as_deref().unwrap_or_default();
    let has = |line: &str| checks.lines().any(|l| l.starts_with(line));
    ensure!(has("StatusText=member, 1 host, ") && has("verified"), "{}", all());
    ensure!(has("ManagedOOMPreference=omit"), "the scope of a daemon: {}", all());
    ensure!(has("scheduled") && has("refused"), "luna-snapshot@.service: {}", all());
    ensure!(has("replicated") && has("sender verified"), "{}", all());
    let sender = shared.read("sender").with_context(all)?;
    ensure!(sender == "sender stop, success, active\n", "luna-protect must stop cleanly while its volume is mounted: {sender}{}", all());
    // from the option _netdev, which systemd reads in the table of mount(8)
    for mount in ["vms", "hand", "spare"] {
        let order = |key: &str, unit: &str| checks.lines().any(|l| l.starts_with(&format!("{mount} {key}=")) && l.contains(unit));
        ensure!(order("After", "remote-fs-pre.target") && order("Before", "remote-fs.target"), "{mount}: {}", all());
    }
    ensure!(journal(&[])?.matches("ordering cycle").count() == 0, "{}", all());

    // the log of each mount, by field
    for mount in ["/srv/vms", "/srv/hand", "/srv/spare"] {
        let log = journal(&["-t", "luna", &format!("LUNA_MOUNT={mount}")])?;
        ensure!(log.contains("left the volume"), "{mount}: {log}\n{}", all());
    }
    for lun in ["vms", "hand", "spare"] {
        let lun = shared.path(&format!("{lun}.lun")).display().to_string();
        tool(&luna_tests::luna_bin().display().to_string(), &["fsck", "-n", &lun])?;
    }
    Ok(())
}

/// Boots systemd while the storage is still down, and loses a volume later: `tests/machine/late-lun.sh`.
#[test]
fn guests_wait_for_a_late_lun_but_logins_do_not() -> Result {
    let shared = Shared::new("late-lun")?;
    shared.make_packages("", "1-1")?;
    fs::write(shared.path("fstab"), documented_fstab_line()? + "\n")?;
    let out = shared.run("late-lun.sh")?;
    let checks = shared.read("checks").unwrap_or_default();
    ensure!(checks.lines().any(|line| line == "passed"), "{}{}\n{checks}", out.out, out.err);
    Ok(())
}

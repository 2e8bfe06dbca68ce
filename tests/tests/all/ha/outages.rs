//! Outages that a VM must survive, and those after which it must move. A control leaves out one rule, and expects the opposite.

use super::{IS_RETIRED, IS_SUSPENDED};
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site, disk};
use std::thread::sleep;
use std::time::Duration;

/// Each thread declares itself unattended, and then waits for the silent host in another way. The files were opened before the outage.
/// It locks several files, because a lock that the surviving host masters is refused first, and then awaited on another thread.
const CAUGHT_ACCESSES: &str = r#"
import fcntl, glob, os, socket, threading, time
files = [os.open(f"/srv/vms/held/{n}", os.O_RDWR) for n in range(8)]
open("opened", "w")
while not os.path.exists("cut"): time.sleep(0.05)
def unattended(access):
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.connect(glob.glob("/run/luna/mounts/*.sock")[0])
        daemon.sendall(f"unattended {threading.get_native_id()}\n".encode())
        daemon.recv(100)
    access()
for access in [lambda: os.read(files[0], 9), lambda: (os.write(files[1], b"x"), os.fsync(files[1])),
               *[lambda file=file: fcntl.flock(file, fcntl.LOCK_EX) for file in files[2:]],
               lambda: os.stat("/srv/vms/held/8"), lambda: os.listdir("/srv/vms/held")]:
    threading.Thread(target=unattended, args=[access]).start()
    time.sleep(1)
"#;

fn with_web(layout: Layout, test: impl FnOnce(&Site) -> Result) -> Result {
    Site::run(layout, |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        ensure!(site.boots(0, "web")? == 1);
        test(site)
    })
}

fn isolate(site: &Site, hosts: &[usize], seconds: u64) -> Result {
    hosts.iter().try_for_each(|host| site.machines.net.cut(*host))?;
    sleep(Duration::from_secs(seconds));
    hosts.iter().try_for_each(|host| site.machines.net.heal(*host))
}

fn has_survived(site: &Site) -> Result {
    ensure!(site.boots(0, "web")? == 1 && !site.sh(1, "luna events /srv/vms")?.contains("the VM web"));
    Ok(())
}

#[test]
fn outages_within_the_limits_restart_no_vm() -> Result {
    with_web(Layout { failover: "75s", ..Layout::default() }, |site| {
        site.sh(0, "luna restart /srv/vms; sleep 5")?;
        isolate(site, &[0], 65)?;
        has_survived(site)?;
        site.sh(0, "grep 'suspended web' /run/luna/ha.log; grep 'continued web' /run/luna/ha.log")?;
        site.set_lun_link(0, 0, false)?;
        site.fails(0, &format!("sleep 20; {IS_SUSPENDED}"), "")?;
        site.set_lun_link(0, 0, true)?;
        has_survived(site)?;
        isolate(site, &[0, 1], 90)?;
        has_survived(site)
    })
}

#[test]
fn an_access_that_an_outage_catches_gets_no_host_evicted() -> Result {
    with_web(Layout { failover: "75s", ..Layout::default() }, |site| {
        // The script takes the place of the service.
        site.kill_service(1)?;
        std::fs::write(site.host(1).path("caught.py"), CAUGHT_ACCESSES)?;
        site.sh(1, "mkdir /srv/vms/held; touch /srv/vms/held/{0..7}; setsid -f python3 caught.py >/run/luna/caught.log 2>&1")?;
        site.until(1, "test -e opened")?;
        site.sh(0, "echo text | tee /srv/vms/held/{0..8}")?;
        site.sh(0, "for n in {2..7}; do setsid -f flock /srv/vms/held/$n sleep 30 >/dev/null 2>&1; done")?;
        site.until(0, "test $(pgrep -cxf 'sleep 30') = 6")?;
        site.machines.net.cut(0)?;
        ensure!(site.sh(1, "touch cut; sleep 25; ls /proc/$(pgrep -xf 'python3 caught.py')/task | wc -l")? == "11", "some did not wait");
        site.machines.net.heal(0)?;
        site.until(1, "! pgrep -xf 'python3 caught.py'")?;
        has_survived(site)
    })
}

#[test]
#[ignore = "a control: make test-release"]
fn a_service_that_polls_like_an_application_gets_the_host_evicted() -> Result {
    with_web(Layout { failover: "75s", omitted_rule: "Patience", ..Layout::default() }, |site| {
        // A service whose round was the last before the cut has all its locks cached, and would never wait.
        site.sh(1, "pkill -STOP -xf 'luna ha --serve'")?;
        site.sh(0, "cat /srv/vms/.luna-protect/ha/hosts/* >/dev/null")?;
        site.machines.net.cut(0)?;
        site.sh(1, "pkill -CONT -xf 'luna ha --serve'; sleep 30")?;
        site.machines.net.heal(0)?;
        ensure!(site.boots(1, "web")? == 2);
        site.until(0, IS_RETIRED)
    })
}

#[test]
#[ignore = "a control: make test-release"]
fn without_the_suspension_both_instances_run() -> Result {
    with_web(Layout { omitted_rule: "Suspend", ..Layout::default() }, |site| {
        site.machines.net.cut(0)?;
        ensure!(site.boots(1, "web")? == 2);
        site.sh(0, &IS_SUSPENDED.replace(") T", ") [RS]"))?;
        site.machines.net.heal(0)?;
        site.until(0, IS_RETIRED)
    })
}

/// The new daemon cannot join for 15 s.
fn crash_daemon(site: &Site) -> Result {
    site.set_lun_link(0, 0, false)?;
    site.sh(0, "pkill -KILL --full -- '--successor$'; sleep 15")?;
    site.set_lun_link(0, 0, true)
}

#[test]
fn a_vm_that_resume_saves_is_not_taken() -> Result {
    with_web(Layout { mount_options: "resume", ..Layout::default() }, |site| crash_daemon(site).and_then(|()| has_survived(site)))
}

#[test]
#[ignore = "a control: make test-release"]
fn without_the_resume_grace_the_vm_is_restarted() -> Result {
    with_web(Layout { mount_options: "resume", omitted_rule: "ResumeGrace", ..Layout::default() }, |site| {
        crash_daemon(site)?;
        ensure!(site.boots(1, "web")? == 2);
        site.until(0, IS_RETIRED)
    })
}

#[test]
fn a_host_that_loses_either_lun_of_a_vm_gives_it_up() -> Result {
    Site::run(Layout { volumes: &["vms", "data"], ..Layout::default() }, |site| {
        site.sh(0, "truncate -s 16M /srv/data/web.raw")?;
        site.define(0, "web", &disk("hdb", "/srv/data/web.raw"))?;
        site.sh(0, "virsh start web")?;
        ensure!(site.boots(0, "web")? == 1);
        for (host, volume, boots) in [(0, 0, 2), (1, 1, 3)] {
            site.set_lun_link(host, volume, false)?;
            ensure!(site.boots(1 - host, "web")? == boots);
            site.set_lun_link(host, volume, true)?;
            site.until(host, &format!("{IS_RETIRED} && luna ha /srv/vms | grep -E 'is a suspect|enough for'"))?;
        }
        // Three failed starts would have delayed the VM by a minute.
        site.sh(1, "test $(grep -c 'cannot start web' /run/luna/ha.log) -lt 3").map(drop)
    })
}

/// The host hears nothing of its eviction, and the volume that it keeps has no HA.
#[test]
fn a_vm_with_two_volumes_is_killed_only_for_a_host_that_has_both() -> Result {
    Site::run(Layout { volumes: &["vms", "data"], ..Layout::default() }, |site| {
        site.sh(0, "truncate -s 16M /srv/data/web.raw")?;
        site.define(0, "web", &disk("hdb", "/srv/data/web.raw"))?;
        site.sh(0, "virsh start web")?;
        ensure!(site.boots(0, "web")? == 1);
        site.sh(0, "ip rule add to 10.77.0.2 blackhole")?;
        (0..2).try_for_each(|host| site.set_lun_link(host, 0, false))?;
        site.sh(0, &format!("sleep 45; {IS_SUSPENDED}"))?;
        (0..2).try_for_each(|host| site.set_lun_link(host, 0, true))?;
        has_survived(site)?;
        site.set_lun_link(0, 0, false)?;
        ensure!(site.boots(1, "web")? == 2);
        site.sh(0, "grep 'killed web, because it has lost one volume' /run/luna/ha.log; ip rule del to 10.77.0.2 blackhole")?;
        site.set_lun_link(0, 0, true)?;
        site.until(0, IS_RETIRED)
    })
}

#[test]
fn with_quick_restarts_a_path_outage_and_an_outage_of_all_hosts_restart_no_vm() -> Result {
    with_web(Layout { failover: "default", ..Layout::default() }, |site| {
        site.sh(1, "luna ha /srv/vms | grep 'a dead host loses its VMs after 20 s'")?;
        site.set_lun_link(0, 0, false)?;
        site.fails(1, "sleep 30; luna ha /srv/vms", "unless it returns, it loses its VMs in about")?;
        site.sh(1, "sleep 20")?;
        site.set_lun_link(0, 0, true)?;
        has_survived(site)?;
        // The host without the VM returns first.
        site.machines.net.cut(0)?;
        isolate(site, &[1], 25)?;
        site.sh(1, "sleep 20")?;
        site.machines.net.heal(0)?;
        has_survived(site)
    })
}

#[test]
fn the_neighbors_of_a_vm_that_is_restarted_quickly_come_back_or_are_reported() -> Result {
    with_web(Layout { failover: "default", ..Layout::default() }, |site| {
        site.define(0, "build", &disk("hdb", "/var/lib/libvirt/scratch.raw"))?;
        site.define(0, "excluded", "")?;
        site.sh(
            0,
            "truncate -s 1M /var/lib/libvirt/scratch.raw; virsh start build; virsh start excluded; luna ha /srv/vms excluded --exclude",
        )?;
        site.until(1, "luna ha /srv/vms | grep '^build .* not covered'")?;
        site.until(0, "luna status /srv/vms | grep 'or 16 s .*limited by the quick restart of HA'")?;
        site.sh(0, r#"luna status /srv/vms --json | grep -E '"unneeded_ms": *16000'"#)?;
        site.sh(1, "luna status /srv/vms | grep 'or 71 s'")?;
        site.machines.net.cut(0)?;
        site.await_running(1, "web")?;
        site.until(1, "luna ha /srv/vms | grep 'only hosta can run it'")?;
        site.machines.net.heal(0)?;
        site.until(0, "luna ha /srv/vms && grep 'started build' /run/luna/ha.log")?;
        site.until(1, "luna ha /srv/vms | grep '^excluded .* off since it crashed or was killed on hosta'")?;
        site.sh(0, "virsh domstate build | grep running; virsh domstate excluded | grep 'shut off'").map(drop)
    })
}

#[test]
fn a_host_without_the_lun_keeps_no_crashed_vm_down() -> Result {
    with_web(Layout { hosts: 3, ..Layout::default() }, |site| {
        site.sh(2, "luna umount /srv/vms; sed -i 's/,on_evict=[^ ]*/,ro/' /etc/fstab; mount /srv/vms")?;
        site.sh(1, "luna ha /srv/vms --drain hostc")?;
        site.set_lun_link(2, 0, false)?;
        site.sh(0, &format!("sleep 25; {}", super::KILL_WEB))?;
        site.until(1, "test -e /run/libvirt/qemu/web.pid")?;
        site.power_off(2)
    })
}

#[test]
fn neither_a_host_without_the_lun_nor_one_whose_libvirt_hangs_holds_up_a_restart() -> Result {
    Site::run(Layout { hosts: 4, ..Layout::default() }, |site| {
        site.sh(3, "luna umount /srv/vms; sed -i 's/,on_evict=[^ ]*//' /etc/fstab; mount /srv/vms; luna ha /srv/vms --drain hostd")?;
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.await_running(0, "web")?;
        site.until(2, "luna ha /srv/vms")?;
        site.set_lun_link(3, 0, false)?;
        site.sh(1, "pkill -STOP -x libvirtd; sleep 5")?;
        site.power_off(0)?;
        site.until(2, "test -e /run/libvirt/qemu/web.pid")?;
        site.sh(1, "! grep 'starting web' /run/luna/ha.log; pkill -CONT -x libvirtd")?;
        site.power_off(3)
    })
}

#[test]
fn a_host_without_the_lun_keeps_no_stop_from_being_recorded() -> Result {
    with_web(Layout::default(), |site| {
        site.sh(1, "luna umount /srv/vms; sed -i 's/,on_evict=[^ ]*//' /etc/fstab; mount /srv/vms; luna ha /srv/vms --drain hostb")?;
        site.set_lun_link(1, 0, false)?;
        site.sh(0, "sleep 5; virsh destroy web")?;
        site.until(0, "luna ha /srv/vms | grep '^web .* stopped'")?;
        site.power_off(1)
    })
}

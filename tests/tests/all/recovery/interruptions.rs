//! With the mount option `resume`, the guest needs no recovery. Its host runs systemd, libvirt's own units and `luna@.service`.

use super::site::{SYSTEM_DISK, packages, running_guest, sh};
use anyhow::ensure;
use luna_tests::machine::Machines;
use luna_tests::{Result, judge, wait_until};
use std::time::Duration;

const UNIT: &str = include_str!("../../../../integrations/systemd/luna@.service");
const DAEMON: &str = "--full '^luna mount .* --successor$'";

#[test]
fn a_guest_survives_a_killed_daemon_and_an_eviction_under_systemd() -> Result {
    let Some(layer) = packages() else { return Ok(()) };
    let mut machines = Machines::start(2, &layer)?;
    machines.start_systemd(0)?;
    machines.start_libvirt()?;
    judge::install(&machines)?;
    let host = &machines.all[0];
    let other = &machines.all[1];
    let settings = "[Service]\nEnvironment=LUN=/dev/mapper/mpatha \"OPTIONS=-o resume\"\n";
    std::fs::write(host.path("/etc/systemd/system/luna@.service"), UNIT.replace("@SBIN@", "/usr/local/sbin") + settings)?;
    sh(host, "luna mkfs -f --label vms --slots 4 /dev/mapper/mpatha; systemctl daemon-reload; systemctl start luna@vms")?;
    sh(other, "mkdir -p /srv/vms; luna mount /dev/mapper/mpatha /srv/vms")?;
    let service = || sh(host, "systemctl show luna@vms --property=MainPID,NRestarts,ActiveState,OOMPolicy");
    let service_before = service()?;
    ensure!(service_before.contains("OOMPolicy=continue"));
    let wait_for_event = |event: &str| {
        wait_until(event, Duration::from_mins(3), || other.sh("luna events /srv/vms").is_ok_and(|events| events.out.contains(event)))
    };
    let web = running_guest(host)?;
    let first = web.verdict()?.approved()?;

    // After a snapshot, the writes of the guest change metadata, and so depend on the ring.
    sh(host, &format!("luna snapshot {SYSTEM_DISK} --name crash; sleep 0.5; pkill -KILL {DAEMON}"))?;
    wait_for_event("resumed after a crash")?;
    let second = web.verdict()?.continues(&first)?;

    sh(host, &format!("luna snapshot {SYSTEM_DISK} --name eviction; sleep 0.5; pkill -STOP {DAEMON}"))?;
    sh(other, &format!("head -c 4096 {SYSTEM_DISK} >/dev/null"))?;
    sh(host, &format!("pkill -CONT {DAEMON}"))?;
    wait_for_event("resumed after an eviction")?;
    let third = web.verdict()?.continues(&second)?;
    ensure!(third.boot_id == first.boot_id && third.counter > second.counter && second.counter > first.counter, "{first:?}, {third:?}");

    // Another executable replaces the supervisor too, which is the main process of the service.
    sh(host, "cp /usr/local/sbin/luna /opt/luna; /opt/luna restart /srv/vms")?;
    ensure!(service()? == service_before, "systemd has noticed an interruption");

    web.virsh("destroy")?;
    ensure!(web.start()?.continues(&third)?.boot_id != first.boot_id);
    web.virsh("destroy")?;
    machines.finish("/srv/vms")
}

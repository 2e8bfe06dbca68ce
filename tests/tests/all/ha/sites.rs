//! After a cold start, a VM waits if it may be running elsewhere. The runbooks run as `docs/disaster-recovery.md` prints them.

use anyhow::{Context, ensure};
use luna_tests::ha::{Layout, Site};
use luna_tests::{Result, recipe};

const A: usize = 0;
const B: usize = 1;
const IS_OFF: &str = "test ! -e /run/libvirt/qemu/web.pid";
const STATUS: &str = "{ luna status /srv/vms || true; }";
const WAITS: &str = "luna ha /srv/vms | grep 'all hosts were down, so it may have failed over'";

/// Runs the commands for libvirt of one step, and returns how many have failed.
fn follow(site: &Site, host: usize, heading: &str, words: &str) -> Result<usize> {
    let blocks = recipe::blocks("docs/disaster-recovery.md")?;
    let block = blocks.iter().find(|block| block.heading == heading && block.text.contains(words)).context(words.to_owned())?;
    let commands = block.text.lines().filter(|line| line.starts_with("virsh ") || line.starts_with("luna "));
    let mut failures = 0;
    for command in commands {
        // Here, site A has only one host.
        let command = command.replace(" --replicate luna-a2:/srv/vms/replica", "").replace("luna-a1", "hosta");
        if site.sh(host, &command).is_err() {
            failures += 1;
        }
    }
    Ok(failures)
}

/// Site B is the second host, with a volume of its own. The VM runs at site A, and has a recovery point.
fn with_two_sites(test: impl FnOnce(&mut Site) -> Result) -> Result {
    Site::run(Layout { volumes: &["vms", "far"], ..Layout::default() }, |site| {
        site.sh(B, "luna umount /srv/vms; luna umount /srv/far; sed -i '/ .srv.vms /d; s,/srv/far,/srv/vms,' /etc/fstab; mount -a")?;
        site.sh(B, "luna ha /srv/vms --enable")?;
        for host in [A, B] {
            site.sh(host, "mkdir -p /srv/vms/replica")?;
        }
        site.define(A, "web", "")?;
        site.sh(A, "virsh start web; virsh autostart web")?;
        site.sh(A, "luna protect /srv/vms --replicate hostb:/srv/vms/replica --every 1h --run")?;
        site.await_running(A, "web")?;
        site.power_off(A)?;
        test(site)
    })
}

fn boot_without_other_site(site: &mut Site) -> Result {
    site.sh(B, "luna umount /srv/vms")?;
    site.power_on(A)?;
    site.until(A, WAITS)?;
    site.until(A, "grep 'waiting for the other site' /run/luna/ha.log")?;
    site.sh(A, IS_OFF).map(drop)
}

#[test]
fn the_failback_runbook_never_runs_the_vm_at_both_sites() -> Result {
    with_two_sites(|site| {
        site.sh(B, "luna replica failover /srv/vms/replica --register; virsh start web")?;
        site.await_running(B, "web")?;
        // Site A boots before anybody could disable its autostart.
        site.power_on(A)?;
        site.until(A, "luna ha /srv/vms | grep 'it has failed over to the other site'")?;
        site.sh(A, &format!("{IS_OFF}; luna umount /srv/far; sed -i '/ .srv.far /d' /etc/fstab"))?;
        ensure!(follow(site, A, "When site A returns", "virsh autostart")? == 1, "only 'virsh destroy' has nothing to do");
        site.sh(A, "luna protect /srv/vms --run || true")?;
        site.fails(A, "virsh start web", "it has failed over to the other site")?;
        ensure!(follow(site, A, "When site A returns", "--stop")? + follow(site, B, "When site A returns", "--replicate")? == 0);
        site.sh(B, "luna protect /srv/vms --run")?;

        // The small guest ignores the request to shut down.
        ensure!(follow(site, B, "Planned failover", "virsh shutdown")? == 0);
        site.sh(B, "virsh destroy web; sha256sum /srv/vms/web.raw >sum")?;
        ensure!(follow(site, B, "Planned failover", "handover")? + follow(site, A, "Planned failover", "--replace")? == 0);
        ensure!(site.sh(A, &format!("sleep 5; {IS_OFF}; sha256sum /srv/vms/web.raw"))? == site.sh(B, "cat sum")?);
        site.sh(A, "! grep 'starting web' /run/luna/ha.log; virsh start web")?;
        site.await_running(A, "web")?;
        site.until(B, &format!("{STATUS} | grep 'another site has taken over'"))?;
        ensure!(follow(site, A, "Planned failover", "--now")? == 0);
        site.until(B, &format!("{STATUS} | grep 'web: replica, ' && ! {STATUS} | grep 'another site has taken over'"))?;
        site.fails(B, "luna ha /srv/vms web --start", "it has failed over to the other site")
    })
}

#[test]
fn a_site_that_is_still_primary_starts_its_vm_once_the_other_one_confirms_that() -> Result {
    with_two_sites(|site| {
        let points = "ls -R /srv/vms/replica";
        let before = site.sh(B, points)?;
        boot_without_other_site(site)?;
        // `libvirt-guests` waits too, even after the attempt of the autostart.
        site.sh(A, "uuid=$(virsh domuuid web); rm -f /run/luna/ha/$uuid.prepared; virsh autostart --disable web")?;
        site.fails(A, "echo default $(virsh domuuid web) >/var/lib/libvirt/libvirt-guests; virsh start web", "all hosts were down")?;
        site.sh(B, "mount /srv/vms")?;
        site.await_running(A, "web")?;
        ensure!(site.sh(B, points)? == before, "the VM has waited for a transfer");
        ensure!(
            site.sh(B, "luna replica list /srv/vms/replica/web --json; cat /srv/vms/replica/web/status.json")?.contains(r#""error": null"#)
        );
        Ok(())
    })
}

#[test]
fn without_the_other_site_one_command_or_the_end_of_the_replication_starts_the_vms() -> Result {
    with_two_sites(|site| {
        boot_without_other_site(site)?;
        site.sh(A, &format!("luna ha /srv/vms --start-waiting; ! {IS_OFF}"))?;
        site.power_off(A)?;
        site.power_on(A)?;
        site.until(A, WAITS)?;
        site.sh(A, "luna protect /srv/vms --snapshots daily=1 --replicate off")?;
        site.await_running(A, "web")?;
        site.power_off(A)?;
        site.power_on(A)?;
        site.await_running(A, "web")?;
        site.sh(B, "mount /srv/vms").map(drop)
    })
}

#[test]
fn a_vm_that_libvirt_would_start_once_waits_for_the_other_site_too() -> Result {
    with_two_sites(|site| {
        site.power_on(A)?;
        site.await_running(A, "web")?;
        site.sh(A, "virsh autostart --disable web; virsh autostart --once web")?;
        site.power_off(A)?;
        boot_without_other_site(site)?;
        site.sh(B, "mount /srv/vms")?;
        site.await_running(A, "web")
    })
}

#[test]
fn a_reverted_or_copied_lun_starts_no_vm_by_itself() -> Result {
    const STORAGE: usize = 1;
    Site::run(Layout { hosts: 1, ..Layout::default() }, |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.await_running(0, "web")?;
        site.sh(STORAGE, "pkill -STOP -f '^luna serve'; cp vms.img snapshot.img; pkill -CONT -f '^luna serve'")?;
        site.sh(0, "touch copied")?;
        site.until(0, "test /srv/vms/.luna-protect/ha/hosts/0 -nt copied && test /var/lib/luna/ha/* -nt copied")?;
        // The first time, only the host remembers what it has written. The second time, only the LUN says that it is a copy.
        for is_declared in [false, true] {
            site.sh(0, if is_declared { "pkill -KILL -xf 'luna ha --serve'; rm -r /var/lib/luna/ha" } else { "true" })?;
            site.power_off(0)?;
            site.sh(STORAGE, "pkill -KILL -f '^luna serve'; sleep 1; cp snapshot.img vms.img")?;
            site.serve(0)?;
            if is_declared {
                site.sh(STORAGE, "luna resignature --original --force --yes nbd://10.77.0.2:10809/lun")?;
            }
            site.power_on(0)?;
            site.until(0, "luna ha /srv/vms | grep 'the LUN was reverted or copied'")?;
            site.sh(0, "! grep 'starting web' /run/luna/ha.log; luna ha /srv/vms web --start")?;
        }
        Ok(())
    })
}

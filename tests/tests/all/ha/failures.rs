//! The judging guest comes back by itself, with every flushed write, its UEFI variables and its TPM.

use super::{IS_RETIRED, IS_SUSPENDED};
use anyhow::ensure;
use luna_tests::ha::{Layout, Site};
use luna_tests::judge::{self, Fault, Judge, Verdict};
use luna_tests::{Result, wait_until};
use std::time::Duration;

const STORE: &str = "/srv/vms/.luna-protect/guests";

fn web(site: &Site, host: usize) -> Judge<'_> {
    Judge { host: site.host(host), domain: "web" }
}

/// A power loss may cost the firmware changes of the last second, so this waits until the store has them.
fn change_secrets(site: &Site, host: usize, secret: &str) -> Result<Verdict> {
    web(site, host).change_secrets(secret)?;
    for file in ["nvram", "tpm2-00.permall"] {
        site.until(host, &format!("version=$(grep -l {secret} {STORE}/*/{file}.* | head -n 1) && grep \"${{version##*/}}\" {STORE}/*/index.json && test -n \"$version\""))?;
    }
    web(site, host).verdict()
}

fn start_web(site: &Site) -> Result<Verdict> {
    judge::install(&site.machines)?;
    web(site, 0).create(["/srv/vms/web/system.raw", "/srv/vms/web/data.raw"])?;
    web(site, 0).virsh("start")?;
    change_secrets(site, 0, "first-secret")
}

fn comes_back(site: &Site, host: usize, last: &Verdict) -> Result<Verdict> {
    site.await_running(host, "web")?;
    let verdict = web(site, host).verdict()?.continues(last)?;
    ensure!(verdict.boot_id != last.boot_id && verdict.uuid == last.uuid, "{verdict:?} after {last:?}");
    println!(
        "{} had flushed record {}, and finds {} and the secret {}",
        verdict.name, last.counter, verdict.counter_at_boot, verdict.secret
    );
    Ok(verdict)
}

fn power_loss(layout: Layout) -> Result {
    Site::run(layout, |site| {
        site.define(0, "off", "")?;
        site.sh(0, "virsh start off; virsh destroy off")?;
        start_web(site)?;
        site.sh(0, "virsh autostart web")?;
        let last = web(site, 0).verdict()?;
        site.power_off(0)?;
        let restarted = comes_back(site, 1, &last)?;
        site.until(1, "luna events /srv/vms | grep 'hostb restarted the VM web'")?;
        ensure!(site.sh(1, "luna ha /srv/vms || true")?.contains("hosta: failed at"));
        site.sh(1, "luna events /srv/vms | grep 'hosta failed .*others wait'")?;
        site.power_on(0)?;
        site.until(0, IS_RETIRED)?;
        ensure!(web(site, 1).verdict()?.continues(&restarted)?.boot_id == restarted.boot_id);
        site.until(0, "luna ha /srv/vms | grep 'enough for'")?;
        let report = site.sh(0, "luna ha /srv/vms || true")?;
        ensure!(report.contains("because hosta failed") && site.report(0)?["vms"][0]["state"] == "stopped");
        Ok(())
    })
}

#[test]
fn a_vm_comes_back_after_a_power_loss() -> Result {
    power_loss(Layout { hosts: 3, failover: "default", mount_options: "resume=auto", ..Layout::default() })
}

#[test]
#[ignore = "needs the older libvirt: make test-release"]
fn two_hosts_with_the_older_libvirt_and_default_settings_suffice() -> Result {
    power_loss(Layout { failover: "default", has_older_libvirt: true, ..Layout::default() })
}

/// With `resume`, the old instance ends while its host can use the volume again.
#[test]
fn an_isolated_vm_is_suspended_before_it_comes_back_elsewhere() -> Result {
    Site::run(Layout { mount_options: "resume", ..Layout::default() }, |site| {
        start_web(site)?;
        // The copies that this makes beside the disks must not displace the newer state.
        site.sh(0, "luna protect /srv/vms --snapshots daily=1 --run || true; ls /srv/vms/web/web.xml.nvram")?;
        let last = change_secrets(site, 0, "second-secret")?;
        site.sh(0, "grep -c second-secret /srv/vms/web/web.xml.nvram")?;
        site.machines.net.cut(0)?;
        site.until(1, "test -e /etc/libvirt/qemu/web.xml")?;
        site.sh(0, IS_SUSPENDED)?;
        let restarted = comes_back(site, 1, &last)?;
        site.machines.net.heal(0)?;
        site.until(0, IS_RETIRED)?;
        site.sh(0, "! grep continued /run/luna/ha.log")?;
        // The libvirt of the old host has given the image to root.
        site.until(1, "stat -c %U /srv/vms/web/system.raw | grep libvirt-qemu")?;
        site.sh(1, "luna ha /srv/vms --drain hostb")?;
        ensure!(web(site, 0).verdict()?.continues(&restarted)?.boot_id == restarted.boot_id);
        Ok(())
    })
}

#[test]
fn either_host_may_fail_during_a_live_migration_or_right_after_it() -> Result {
    Site::run(Layout { hosts: 3, ..Layout::default() }, |site| {
        let begin_migration = |site: &Site, destination: usize| {
            let name = &site.host(destination).name;
            site.sh(0, &format!("setsid -f virsh migrate --live --bandwidth 1 --persistent --undefinesource web qemu+ssh://{name}/system >/dev/null 2>&1"))?;
            site.until(0, "virsh domjobinfo web | grep 'Memory processed:.*MiB'")
        };
        let first = start_web(site)?;
        begin_migration(site, 2)?;
        site.power_off(2)?;
        site.until(1, "luna ha /srv/vms | grep 'hostc: failed'")?;
        site.until(0, "virsh domjobabort web; pkill virsh; virsh domjobinfo web | grep None")?;
        ensure!(web(site, 0).verdict()?.continues(&first)?.boot_id == first.boot_id);

        begin_migration(site, 1)?;
        let last = web(site, 0).verdict()?;
        site.power_off(0)?;
        site.until(1, "grep 'started web' /run/luna/ha.log")?;
        comes_back(site, 1, &last)?;

        site.power_on(2)?;
        let last = change_secrets(site, 1, "second-secret")?;
        site.sh(1, "virsh migrate --live --persistent --undefinesource web qemu+ssh://hostc/system")?;
        site.power_off(2)?;
        comes_back(site, 1, &last).map(drop)
    })
}

/// The second host boots first.
fn blackout(omitted_rule: &'static str, expected_host: usize) -> Result {
    Site::run(Layout { omitted_rule, ..Layout::default() }, |site| {
        let last = start_web(site)?;
        (0..2).try_for_each(|host| site.power_off(host))?;
        site.power_on(1)?;
        site.until(1, "luna ha /srv/vms | grep 'hostb: ready' && sleep 15")?;
        if expected_host == 0 {
            site.sh(1, "luna status /srv/vms >status; grep 'the VM web should be running' status")?;
        }
        site.power_on(0)?;
        comes_back(site, expected_host, &last).map(drop)
    })
}

#[test]
fn a_vm_returns_to_its_host_after_a_power_loss_of_the_site() -> Result {
    blackout("", 0)
}

#[test]
#[ignore = "a control: make test-release"]
fn without_the_boot_grace_the_first_host_takes_the_vm() -> Result {
    blackout("BootGrace", 1)
}

#[test]
#[ignore = "a control: make test-release"]
fn without_the_stored_firmware_the_guest_has_a_blank_tpm() -> Result {
    Site::run(Layout::default(), |site| {
        start_web(site)?;
        site.kill_service(0)?;
        site.sh(1, &format!(r#"sed -i 's/^  "tpm2-00.permall":/  "unused":/' {STORE}/*/index.json"#))?;
        site.power_off(0)?;
        site.await_running(1, "web")?;
        ensure!(web(site, 1).verdict()?.faults == [Fault::BlankTpm].into());
        Ok(())
    })
}

#[test]
fn a_clean_reboot_under_systemd_hands_the_vm_over() -> Result {
    Site::run(Layout { has_systemd: true, ..Layout::default() }, |site| {
        site.sh(0, "echo ON_SHUTDOWN=suspend >/etc/default/libvirt-guests; systemctl start libvirt-guests")?;
        let first = start_web(site)?;
        site.sh(0, "systemctl stop luna-ha")?;
        site.fails(1, "luna ha /srv/vms", "the service is not running")?;
        site.sh(0, "systemctl start luna-ha")?;
        site.until(1, "luna ha /srv/vms")?;
        let last = web(site, 0).change_secrets("last-second")?;
        ensure!(last.boot_id == first.boot_id);
        site.host(0).sh("systemctl reboot")?;
        comes_back(site, 1, &last)?;
        wait_until("the end of the shutdown", Duration::from_mins(4), || !site.host(0).is_running())?;
        site.power_on(0)?;
        site.until(0, IS_RETIRED)?;
        site.sh(0, "grep 'reason=shutdown' /var/log/libvirt/qemu/web.log")?;
        ensure!(site.sh(0, "luna ha /srv/vms")?.contains("because hosta was shut down"));
        ensure!(!site.sh(0, "luna events /srv/vms")?.contains("evicted"));
        web(site, 1).virsh("shutdown")?;
        site.until(0, "luna ha /srv/vms | grep '^web .* stopped'")
    })
}

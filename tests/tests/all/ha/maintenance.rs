//! Hosts are patched in turn as `docs/ha.md` prints it, and VMs start in the order of their priorities.

use anyhow::{Context, ensure};
use luna_tests::ha::{Layout, Site};
use luna_tests::{Result, recipe};

const HOMES: [(usize, &str); 4] = [(0, "db1"), (0, "web"), (1, "db2"), (1, "mail")];

fn start_all(site: &Site) -> Result {
    for (host, vm) in HOMES {
        site.define(host, vm, "")?;
        site.sh(host, &format!("virsh start {vm}"))?;
        ensure!(site.boots(host, vm)? == 1);
    }
    site.sh(0, "for vm in db1 db2; do luna ha /srv/vms $vm --apart db --priority high; done").map(drop)
}

#[test]
fn a_rolling_update_ends_with_each_vm_where_it_began() -> Result {
    Site::run(Layout::default(), |site| {
        start_all(site)?;
        let blocks = recipe::blocks("docs/ha.md")?;
        let guide = blocks.iter().find(|block| block.heading == "Update the hosts in turn").context("the guide has no rolling update")?;
        let mut reboots = 0;
        for line in guide.text.lines().filter(|line| !line.is_empty()) {
            let (command, place) = line.split_once('#').with_context(|| format!("'{line}' names no host"))?;
            let host = usize::from(place.contains("hostb"));
            if command.trim_end().ends_with("reboot") {
                site.kill_service(host)?;
                site.sh(host, "test -z \"$(virsh list --uuid)\"; luna umount /srv/vms")?;
                site.power_off(host)?;
                site.power_on(host)?;
                reboots += 1;
            } else {
                site.sh(host, command)?;
            }
        }
        ensure!(reboots == 2);
        for (host, vm) in HOMES {
            ensure!(site.boots(host, vm)? == 1, "{vm} was restarted");
        }
        site.until(0, "luna ha /srv/vms")
    })
}

#[test]
fn only_return_moves_vms_back_and_it_respects_later_moves() -> Result {
    Site::run(Layout::default(), |site| {
        start_all(site)?;
        site.sh(0, "luna ha /srv/vms --drain hosta")?;
        ensure!(site.sh(1, "luna ha /srv/vms --undrain hosta 2>&1")?.contains("run: luna ha /srv/vms --undrain hosta --return"));
        site.sh(0, "test -z \"$(virsh list --uuid)\"")?;
        for vm in ["db1", "web"] {
            for (source, destination) in [(1, 0), (0, 1)] {
                let uri = format!("qemu+ssh://{}/system", site.host(destination).name);
                site.sh(source, &format!("virsh migrate --live --persistent --undefinesource {vm} {uri}"))?;
                site.await_running(destination, vm)?;
            }
        }
        // Only the group is separated.
        site.sh(1, "luna ha /srv/vms --undrain hosta --return")?;
        ensure!(["db1", "db2"].contains(&site.sh(0, "virsh list --name")?.as_str()));
        Ok(())
    })
}

#[test]
fn a_delay_gives_the_higher_priority_a_head_start() -> Result {
    Site::run(Layout::default(), |site| {
        start_all(site)?;
        ensure!(site.sh(0, "luna ha /srv/vms --priority-delay 1h")?.contains("each priority starts 1h after the one above"));
        site.power_off(0)?;
        ensure!(site.boots(1, "db1")? == 2);
        site.sh(1, "sleep 5; ! grep 'starting web' /run/luna/ha.log; luna ha /srv/vms --priority-delay off")?;
        site.await_running(1, "web")
    })
}

/// With `auto_shutdown_*`, libvirt stops the VMs as soon as logind has announced the shutdown. A script answers in place of logind.
#[test]
fn a_vm_that_stops_after_the_announcement_of_a_shutdown_restarts_on_another_host() -> Result {
    const BUSCTL: &str = "/usr/local/sbin/busctl";
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.await_running(0, "web")?;
        site.sh(0, &format!("printf '#!/bin/sh\\necho b true\\n' >{BUSCTL}; chmod +x {BUSCTL}; virsh destroy web"))?;
        site.await_running(1, "web")?;
        // The shutdown has failed.
        site.sh(0, &format!("rm {BUSCTL}"))?;
        site.until(0, "luna ha /srv/vms | grep 'hosta: ready'")
    })
}

//! The check before each start: what the reserve promises, and what it guards without HA.

use super::KILL_WEB;
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site};

const TPM: &str = "<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>";

fn expect_shortfall(site: &Site, cause: &str) -> Result {
    site.until(0, &format!("luna ha /srv/vms | grep 'if hosta failed, web would stay down, because {cause}'"))
}

#[test]
fn the_reserve_counts_only_hosts_that_can_start_the_vm() -> Result {
    Site::run(Layout::default(), |site| {
        site.sh(0, "truncate -s 1M /tmp/install.iso; mkdir -m 777 /tmp/share")?;
        let devices = "<disk type='file' device='cdrom'><source file='/tmp/install.iso'/><target dev='hdc'/><readonly/></disk>
                       <filesystem type='mount' accessmode='mapped'><source dir='/tmp/share'/><target dir='share'/></filesystem>";
        site.define(0, "web", devices)?;
        site.sh(0, "virsh start web")?;
        expect_shortfall(site, "hostb lacks /tmp/share")?;
        site.sh(1, "mkdir -m 777 /tmp/share")?;
        expect_shortfall(site, "hostb lacks /tmp/install.iso")?;
        site.sh(1, "truncate -s 1M /tmp/install.iso")?;
        site.until(0, "luna ha /srv/vms")?;

        site.sh(1, "sed '/<uuid>/d' /srv/vms/web.def >namesake.xml; virsh define namesake.xml")?;
        expect_shortfall(site, "hostb has another VM with its name")?;
        site.sh(1, "virsh undefine web")?;
        site.until(0, "luna ha /srv/vms")?;

        for (kind, name) in [("bridge", "br7"), ("network", "lab")] {
            site.sh(0, &format!("virsh attach-interface web {kind} {name} --config"))?;
            expect_shortfall(site, &format!("hostb lacks the network {name}"))?;
            site.sh(0, &format!("virsh detach-interface web {kind} --config"))?;
        }

        site.sh(
            0,
            "echo \"<serial type='pipe'><source path='/tmp/console'/></serial>\" >pipe.xml; virsh attach-device web pipe.xml --config",
        )?;
        expect_shortfall(site, "hostb lacks /tmp/console")?;
        site.sh(
            1,
            "printf '#!/bin/sh\\nmkfifo /tmp/console || true\\n' >/etc/libvirt/hooks/qemu.d/own; chmod +x /etc/libvirt/hooks/qemu.d/own",
        )?;
        site.until(0, "! luna ha /srv/vms | grep 'hostb lacks'")?;

        // An edit for the next boot is no image that the VM has left.
        site.sh(0, "cp /srv/vms/web.raw /srv/vms/next.raw; sed s/web.raw/next.raw/ /srv/vms/web.def >next.xml; virsh define next.xml")?;
        site.until(0, "grep -q next.raw /srv/vms/.luna-protect/guests/*/definition.* && luna ha /srv/vms")?;
        site.power_off(0)?;
        site.await_running(1, "web")?;
        site.sh(1, "virsh domblklist web | grep next.raw").map(drop)
    })
}

#[test]
fn a_local_backing_file_and_a_shared_nvram_file_keep_a_vm_from_other_hosts() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "cd /srv/vms; mv web.raw /tmp/cloud.raw; qemu-img create -q -f qcow2 -F raw -b /tmp/cloud.raw web.raw")?;
        site.sh(0, "sed \"s/'raw'/'qcow2'/\" /srv/vms/web.def >overlay.xml; virsh define overlay.xml; virsh start web")?;
        site.until(1, "luna ha /srv/vms | grep 'not covered: its backing file /tmp/cloud.raw is local'")?;
        site.sh(1, "truncate -s 48M /tmp/cloud.raw")?;
        site.sh(0, KILL_WEB)?;
        site.until(0, "grep 'started web' /run/luna/ha.log")?;
        site.sh(1, "! grep 'starting web' /run/luna/ha.log; rm /tmp/cloud.raw; luna ha /srv/vms web --hosts hosta,hostb")?;
        expect_shortfall(site, "hostb lacks /tmp/cloud.raw")?;
        site.sh(1, "truncate -s 48M /tmp/cloud.raw")?;
        site.until(0, "luna ha /srv/vms")?;

        let firmware = "s|</os>|<loader readonly='yes' type='pflash'>/tmp/cloud.raw</loader><nvram>/tmp/web_VARS.fd</nvram>&|";
        site.sh(1, &format!("sed \"{firmware}; /<uuid>/d; s/>web</>new</\" /srv/vms/web.def >new.xml; virsh define new.xml"))?;
        site.sh(0, &format!("sed -i \"{firmware}\" overlay.xml; virsh define overlay.xml"))?;
        expect_shortfall(site, "hostb has another VM with its name, or with the same file")
    })
}

#[test]
fn memory_is_overcommitted_by_the_policy_or_by_force() -> Result {
    Site::run(Layout { hosts: 1, ..Layout::default() }, |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web; virsh destroy web")?;
        let all_bytes = site.report(0)?["hosts"][0]["free_bytes"].as_u64().unwrap_or(0);
        site.sh(0, "luna ha /srv/vms --overcommit 0.1")?;
        site.until(0, &format!("luna ha /srv/vms --json | grep '\"free_bytes\": *{}'", all_bytes / 10))?;
        // The record now belongs to a host that is gone, because a home always has room for its own VM.
        site.sh(0, &format!("virsh setmaxmem web {}K --config", all_bytes / 8 / 1024))?;
        site.until(0, "luna ha /srv/vms --json | grep -E '\"memory_bytes\": *[0-9]{9}'")?;
        site.kill_service(0)?;
        site.sh(0, "virsh undefine web; luna umount /srv/vms; sed -i 's/_netdev/&,name=other/' /etc/fstab; mount /srv/vms")?;
        site.start_service(0)?;
        site.until(0, "luna ha /srv/vms | grep 'other: ready'")?;
        site.fails(0, "cd /; luna ha web --start", "see --overcommit")?;
        site.sh(0, "cd /; luna ha web --start --force").map(drop)
    })
}

#[test]
fn without_ha_a_protected_vm_starts_from_nothing_outdated() -> Result {
    Site::run(Layout::default(), |site| {
        site.sh(0, "luna ha /srv/vms --disable")?;
        site.define(0, "web", TPM)?;
        site.sh(0, "virsh start web; luna protect /srv/vms --snapshots daily=1 --run || true")?;
        site.sh(0, "virsh managedsave web; virsh start web; virsh managedsave web")?;

        // It runs on the other host, which gets the TPM state instead of a blank one.
        site.sh(1, "virsh define /srv/vms/web.def; virsh start web; ! grep manufacturing /var/log/swtpm/libvirt/qemu/web-swtpm.log")?;
        site.until(1, "test /srv/vms/web.raw -nt /run/libvirt/qemu/web.pid")?;
        site.sh(1, "virsh destroy web")?;
        site.fails(0, "virsh start web", "its saved memory on hosta is older than /srv/vms/web.raw")?;
        site.sh(0, "luna protect /srv/vms --run || true")?;
        site.until(1, "luna protect /srv/vms | grep 'hosta must not start it'")?;

        // A migration brings its own memory along.
        site.sh(1, "virsh start web; virsh migrate --live web qemu+ssh://hosta/system")?;
        site.sh(0, "virsh managedsave web; virsh start web; virsh managedsave web; sleep 1")?;
        site.sh(1, "qemu-io -f raw -c 'write 1M 4k' /srv/vms/web.raw")?;
        site.fails(0, "virsh start web", "virsh managedsave-remove web")?;

        site.sh(0, "virsh managedsave-remove web; virsh start web; virsh snapshot-create-as web overlay --disk-only --no-metadata")?;
        site.sh(0, &format!("virsh define /srv/vms/web.def; {KILL_WEB}"))?;
        site.until(0, "test ! -e /run/libvirt/qemu/web.xml && grep overlay /srv/vms/.luna-protect/images/*")?;
        for host in [0, 1, 1] {
            site.fails(host, "virsh start web", "that drive changed to /srv/vms/web.overlay")?;
        }
        ensure!(site.sh(1, "shred -n 1 /srv/vms/.luna-protect/images/*; virsh start web")?.contains("started"));
        Ok(())
    })
}

#[test]
fn a_disk_in_a_storage_pool_needs_neither_a_refresh_nor_an_active_pool() -> Result {
    const DEFINE_POOL: &str = "virsh pool-define-as vms dir --target /srv/vms; virsh pool-start vms; virsh pool-autostart vms";
    const OPTIONAL_MEDIUM: &str =
        "<disk type='volume' device='cdrom'><source pool='iso' volume='a.iso' startupPolicy='optional'/><target dev='hdc'/></disk>";
    Site::run(Layout::default(), |site| {
        site.sh(1, DEFINE_POOL)?;
        site.define(0, "web", "")?;
        site.sh(0, DEFINE_POOL)?;
        let by_pool = "s|disk type='file'|disk type='volume'|; s|source file=.*|source pool='vms' volume='web.raw'/>|";
        site.sh(
            0,
            &format!(
                "sed \"{by_pool}; s|</devices>|{OPTIONAL_MEDIUM}&|\" /srv/vms/web.def >pooled.xml; virsh define pooled.xml; virsh start web"
            ),
        )?;
        site.await_running(0, "web")?;
        site.until(0, "luna ha /srv/vms")?;
        site.sh(0, "luna ha /srv/vms --drain hosta; luna ha /srv/vms --undrain hosta")?;
        site.await_running(1, "web")?;

        // libvirt does this to a pool whose refresh has failed.
        site.sh(0, "virsh pool-destroy vms")?;
        site.power_off(1)?;
        site.await_running(0, "web")
    })
}

//! What administrators do with virsh and `luna ha`, and what the report then says.

use super::{IS_RETIRED, KILL_WEB};
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site, disk};

const RECORDS: &str = "/srv/vms/.luna-protect/ha/vms";
const HOOK: &str = "/etc/libvirt/hooks/qemu.d/luna";

fn plain_virsh(layout: Layout) -> Result {
    Site::run(layout, |site| {
        let migrate = if layout.has_older_libvirt { "virsh migrate --live --unsafe" } else { "virsh migrate --live" };
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.fails(1, "virsh define /srv/vms/web.def; virsh start web", "it is running or starting on hosta")?;
        ensure!(site.sh(0, "stat -c %U /srv/vms/web.raw")? == "libvirt-qemu" || layout.has_older_libvirt);
        site.sh(0, "virsh desc web --config edited; virsh destroy web")?;
        site.fails(1, "virsh start web", "this definition predates its last run on hosta")?;

        // The destination has an old definition, and the migration brings none.
        site.sh(0, &format!("virsh start web; {migrate} web qemu+ssh://hostb/system"))?;
        site.until(0, IS_RETIRED)?;
        site.until(1, "virsh desc web --config | grep edited")?;
        let boots = site.boots(1, "web")?;
        site.sh(1, "virsh managedsave web; luna ha /srv/vms web --start")?;
        ensure!(site.boots(1, "web")? == boots, "the saved memory was not used");

        // The hook alone keeps the record right.
        site.kill_service(1)?;
        site.sh(1, "virsh managedsave web; virsh dumpxml web >/srv/vms/web.def")?;
        site.sh(0, "virsh define /srv/vms/web.def; virsh start web; virsh destroy web")?;
        site.fails(1, "virsh start web", "predates its last run on hosta")?;
        site.start_service(1)?;
        site.until(1, &format!("{IS_RETIRED} && test ! -e /var/lib/libvirt/qemu/save/web.save"))?;

        site.sh(0, &format!("virsh domrename web new; virsh domrename new web; virsh start web; systemctl restart libvirtd; {KILL_WEB}"))?;
        site.await_running(1, "web")?;
        site.sh(1, "virsh destroy web; virsh undefine web")?;
        site.until(0, &format!("test -z \"$(ls {RECORDS})\""))
    })
}

#[test]
fn plain_virsh_keeps_working_but_starts_nothing_outdated() -> Result {
    plain_virsh(Layout::default())
}

#[test]
#[ignore = "needs the older libvirt: make test-release"]
fn plain_virsh_of_the_older_libvirt_keeps_working() -> Result {
    plain_virsh(Layout { has_older_libvirt: true, ..Layout::default() })
}

#[test]
fn a_cold_move_keeps_the_settings_and_the_tpm_and_an_unsaved_overlay_is_not_bypassed() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>")?;
        site.sh(1, "virsh define /srv/vms/web.def")?;
        site.sh(0, "virsh desc web --config edited; virsh start web; luna ha /srv/vms web --priority high; virsh destroy web")?;
        // The policy first meets the VM on a host with an old definition.
        site.sh(1, "luna protect /srv/vms --snapshots daily=1 --run || true")?;
        site.sh(
            0,
            "virsh start web; virsh destroy web; virsh migrate --offline --persistent --undefinesource web qemu+ssh://hostb/system",
        )?;
        site.until(0, "luna ha /srv/vms | grep 'No VM'")?;
        site.sh(1, "virsh start web; luna ha /srv/vms | grep high; ! grep manufacturing /var/log/swtpm/libvirt/qemu/web-swtpm.log")?;

        site.sh(1, "setsid -f flock /srv/vms/.luna-protect/guests.lock sleep 600 >/dev/null 2>&1; sleep 1")?;
        let drives = format!(r#"grep -om 1 '"drives":[^}}]*' {RECORDS}/*"#);
        site.sh(0, &format!("{drives} >drives"))?;
        site.sh(1, "virsh snapshot-create-as web overlay --disk-only --no-metadata")?;
        site.until(0, "luna ha /srv/vms | grep 'cannot save its definition'")?;
        // That message may be about the TPM state, from before the snapshot.
        site.until(0, &format!("{drives} | grep -vFf drives"))?;
        site.power_off(1)?;
        site.until(0, "luna ha /srv/vms | grep 'that drive changed to /srv/vms/web.overlay'")?;
        site.sh(
            0,
            "sed \"s/web.raw/web.overlay/; s/'raw'/'qcow2'/\" /srv/vms/web.def >right.xml; virsh define right.xml; virsh start web",
        )?;

        site.sh(0, &format!("rm /srv/vms/web.overlay; {KILL_WEB}"))?;
        site.until(0, "luna ha /srv/vms | grep 'hosta lacks /srv/vms/web.overlay'")?;
        site.sh(0, "virsh undefine web")?;
        site.until(0, "luna ha /srv/vms | grep '^web .* stopped'")
    })
}

#[test]
fn a_vm_can_return_to_the_host_that_has_its_libvirt_snapshots() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, &format!("virsh start web; virsh snapshot-create-as web first --disk-only; {KILL_WEB}"))?;
        site.await_running(1, "web")?;
        site.sh(1, "virsh snapshot-create-as web second --disk-only; virsh destroy web; virsh dumpxml web >/srv/vms/web.def")?;
        site.fails(0, "virsh start web", "predates its last run on hostb")?;
        site.until(0, &format!(r#"grep '"stale":\[\]' {RECORDS}/*"#))?;
        site.fails(0, "virsh desc web --config edited; virsh start web", "that drive changed to /srv/vms/web.second")?;
        site.kill_service(1)?;
        site.sh(0, "virsh define /srv/vms/web.def; virsh start web; virsh snapshot-info web first")?;
        ensure!(site.sh(0, "luna ha /srv/vms web --exclude 2>&1")?.contains("hostb may have an outdated definition of web"));
        Ok(())
    })
}

#[test]
fn a_hook_that_an_upgrade_replaces_stays_loaded_on_a_standby_host() -> Result {
    Site::run(Layout::default(), |site| {
        site.kill_service(1)?;
        site.sh(1, &format!("cp {HOOK} hook; install hook {HOOK}; touch upgraded"))?;
        site.start_service(1)?;
        site.until(1, "test /srv/vms/.luna-protect/ha/hosts/1 -nt upgraded && sleep 1")?;
        site.sh(1, "luna ha /srv/vms").map(drop)
    })
}

#[test]
fn an_unmount_waits_until_the_service_has_closed_its_files() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web; virsh destroy web")?;
        site.sh(1, &format!("setsid -f flock {RECORDS}/* sleep 7 >/dev/null 2>&1; sleep 1"))?;
        site.sh(0, "virsh desc web --config edited; sleep 2; luna umount /srv/vms; mount /srv/vms").map(drop)
    })
}

#[test]
fn one_of_two_simultaneous_starts_wins() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        let site = &*site;
        for _ in 0..6 {
            (0..2).try_for_each(|host| site.sh(host, "virsh define /srv/vms/web.def").map(drop))?;
            let outputs = std::thread::scope(|scope| {
                [0, 1].map(|host| scope.spawn(move || site.host(host).sh("virsh start web"))).map(|start| start.join().expect("no panic"))
            });
            let outputs = outputs.into_iter().collect::<Result<Vec<_>>>()?;
            let winner = usize::from(outputs[1].code == 0);
            ensure!(outputs[winner].code == 0 && outputs[1 - winner].err.contains("is running or starting on"), "{outputs:?}");
            site.sh(winner, "virsh destroy web")?;
            site.until(0, &format!(r#"grep '"stale":\[\]' {RECORDS}/*"#))?;
        }
        Ok(())
    })
}

#[test]
fn a_start_that_waits_for_the_record_sees_an_edit_that_is_saved_meanwhile() -> Result {
    const PREPARE: &str = "-f '^[^ ]*luna ha-hook prepare'";
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.sh(0, &format!("setsid -f flock -F {RECORDS}/* sleep 601 >/dev/null 2>&1"))?;
        site.until(0, "pgrep -xf 'sleep 601'")?;
        site.sh(1, "virsh define /srv/vms/web.def; setsid -f sh -c 'virsh start web; echo status $?' >outcome 2>&1")?;
        // Between its attempts, the hook sleeps with the record open.
        site.until(1, &format!("cd /proc/$(pgrep {PREPARE}) && grep nanosleep wchan && ls -l fd | grep {RECORDS}"))?;
        site.sh(1, &format!("pkill -STOP {PREPARE}"))?;
        site.sh(0, "pkill -xf 'sleep 601'; virsh desc web --config edited; virsh destroy web")?;
        site.until(0, "luna ha /srv/vms | grep '^web .* stopped'")?;
        site.sh(1, &format!("pkill -CONT {PREPARE}"))?;
        site.until(1, "grep ^status outcome")?;
        ensure!(site.sh(1, "cat outcome")?.contains("this definition predates its last run on hosta"));
        Ok(())
    })
}

#[test]
fn a_host_that_cannot_write_its_presence_still_restarts_vms() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.kill_service(1)?;
        site.sh(1, "cd /srv/vms/.luna-protect/ha/hosts; rm 1; mkdir 1")?;
        site.start_service(1)?;
        site.until(1, "grep 'cannot open .*/hosts/1' /run/luna/ha.log")?;
        site.sh(0, "virsh start web")?;
        site.await_running(0, "web")?;
        site.power_off(0)?;
        site.await_running(1, "web")
    })
}

#[test]
fn neither_a_damaged_record_nor_a_full_volume_keeps_a_vm_from_starting() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.define(1, "new", "")?;
        for start in ["virsh start web", "luna ha /srv/vms web --start"] {
            site.sh(0, &format!("virsh start web || true; virsh destroy web; sleep 2; shred -n 1 {RECORDS}/*"))?;
            site.fails(1, "luna ha /srv/vms web", "its record is damaged")?;
            site.sh(0, start)?;
            site.await_running(0, "web")?;
        }
        let boots = site.boots(0, "web")?;
        for host in 0..2 {
            let fill = format!("dd if=/dev/urandom of=/srv/vms/fill{host} oflag=direct,append conv=notrunc status=none");
            site.fails(host, &format!("{fill} bs=1M || {fill} bs=4k"), "No space left")?;
        }
        site.sh(1, "virsh start new")?;
        site.until(0, "luna ha /srv/vms | grep 'new: .*No space left'")?;
        site.power_off(0)?;
        ensure!(site.boots(1, "web")? == boots + 1);
        site.sh(1, "rm /srv/vms/fill?")?;
        site.await_running(1, "new")
    })
}

#[test]
fn a_drain_follows_the_settings_and_a_crash_loop_is_reported() -> Result {
    Site::run(Layout { hosts: 3, ..Layout::default() }, |site| {
        for (host, vm) in [(0, "db1"), (0, "web"), (1, "db2")] {
            site.define(host, vm, "")?;
        }
        site.define(2, "local", &disk("hdb", "/tmp/local.raw"))?;
        site.sh(2, "truncate -s 1M /tmp/local.raw; virsh start local")?;
        site.until(0, "luna ha /srv/vms | grep 'not covered: its disk /tmp/local.raw is not on a Luna volume'")?;
        site.sh(1, "luna ha /srv/vms db2 --apart db --start")?;
        site.sh(0, "luna ha /srv/vms db1 --apart db --priority high --start; luna ha /srv/vms web --hosts hosta --start")?;
        site.fails(1, "luna ha /srv/vms", "if hosta failed, web would stay down")?;
        ensure!(site.boots(0, "web")? == 1 && site.boots(0, "db1")? == 1);
        site.fails(1, "luna ha /srv/vms --drain hosta", "still runs web")?;
        site.sh(1, "luna ha /srv/vms web --hosts all; luna ha /srv/vms --drain hosta")?;
        ensure!(site.boots(2, "db1")? == 1 && site.boots(1, "web")? == 1);

        site.sh(1, &format!("mv /srv/vms/web.raw /srv/vms/moved; mkdir /srv/vms/web.raw; {KILL_WEB}"))?;
        site.until(0, "luna status /srv/vms | grep 'the VM web should be running.*web.raw.*failed 3 times'")?;
        site.until(0, r#"luna status /srv/vms --metrics | grep '^luna_vm_down{vm="web".* 1'"#)?;
        site.sh(0, "! grep 'cannot start' /run/luna/ha.log")?;
        site.sh(0, "luna ha /srv/vms web --stop; rmdir /srv/vms/web.raw; mv /srv/vms/moved /srv/vms/web.raw; luna ha /srv/vms --undrain hosta; luna ha /srv/vms")?;
        site.sh(0, "printf 'backup\\n[\"web.raw\"]\\n' >/srv/vms/.luna-restore")?;
        site.fails(0, "luna ha /srv/vms web --start", "its restore has not finished")?;
        site.sh(0, "rm /srv/vms/.luna-restore; luna ha /srv/vms web --start").map(drop)
    })
}

#[test]
fn enabling_adopts_running_vms_and_names_what_a_host_lacks() -> Result {
    Site::run(Layout::default(), |site| {
        site.sh(0, "luna ha /srv/vms --disable")?;
        (0..2).try_for_each(|host| site.kill_service(host))?;
        site.sh(0, &format!("rm {HOOK}; systemctl restart libvirtd"))?;
        site.sh(0, "luna umount /srv/vms; sed -i 's/,on_evict=[^ ]*//' /etc/fstab; mount /srv/vms")?;
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.start_service(0)?;
        let report = site.sh(1, "luna ha /srv/vms --enable")?;
        for text in ["is missing or outdated", "lacks the option on_evict", "the service is not running", "web would stay down"] {
            ensure!(report.contains(text), "the report lacks '{text}'");
        }
        site.sh(0, KILL_WEB)?;
        site.until(0, "luna ha /srv/vms | grep 'restarted at .*, because it crashed'")?;
        site.sh(0, "virsh destroy web")?;
        site.until(0, "luna ha /srv/vms | grep '^web .* stopped'")?;

        std::fs::copy(site.host(1).path(HOOK), site.host(0).path(HOOK))?;
        site.until(0, "luna ha /srv/vms | grep 'libvirt was started before'")?;
        site.sh(0, "systemctl restart libvirtd")?;
        site.until(0, "luna ha /srv/vms | grep -A 1 'hosta: ready' | grep 'lacks the option'")?;
        site.sh(0, &format!("virsh start web; luna ha /srv/vms web --exclude; {KILL_WEB}"))?;
        site.until(0, &format!(r#"grep '"instances":{{}}' {RECORDS}/*"#))?;
        let report = site.sh(0, "luna ha /srv/vms web --include")?;
        ensure!(report.ends_with("stopped") && report.contains("reserve  unknown"));

        site.sh(0, "luna ha /srv/vms web --start; sleep 10; touch idle; sleep 35")?;
        ensure!(site.sh(0, "cd /srv/vms/.luna-protect; find . -cnewer ~/idle -printf '%h\\n'")? == "./ha/hosts");
        Ok(())
    })
}

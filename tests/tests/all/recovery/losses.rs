//! One test for each row of "what did you lose?" in `docs/restore.md`. In each, the site changes between the copy and the loss.

use super::manual::{self, Step};
use super::site::{DATA_DISK, SYSTEM_DISK, running_guest, sh, with_sites};
use anyhow::{Context, ensure};
use luna_tests::Result;
use luna_tests::judge::{Judge, Verdict};
use luna_tests::machine::Machine;

const SNAPSHOTS: &str = "--snapshots hourly=24,daily=7";
const BACKUPS: &str = "--backup /mnt/backup";
const EXTERNAL_SNAPSHOT: &str = "snapshot-create-as --name overlay --disk-only --no-metadata";

/// A copy of a running guest.
struct Copy {
    /// What the guest has said just before.
    verdict: Verdict,
    /// Selects it with `--at`.
    time: String,
}

/// Runs the jobs of this policy, and returns a time between their copies and any later ones.
fn protect(host: &Machine, policy: &str) -> Result<String> {
    sh(host, &format!("luna protect /srv/vms {policy} --now"))?;
    Ok(sh(host, "sleep 1; date '+%F %T'; sleep 1")?.trim().to_owned())
}

fn copy(guest: Judge<'_>, policy: &str) -> Result<Copy> {
    Ok(Copy { verdict: guest.verdict()?.approved()?, time: protect(guest.host, policy)? })
}

/// Starts the guest unless the manual has done so. It must boot, and have all that it had at the earlier verdict.
pub(super) fn boot(guest: Judge<'_>, earlier: &Verdict) -> Result<Verdict> {
    let verdict = if guest.virsh("domstate")? == "running" { guest.verdict()? } else { guest.start()? };
    ensure!(verdict.boot_id != earlier.boot_id, "the guest has not booted: {verdict:?}");
    ensure!((verdict.uuid == earlier.uuid) == (guest.domain == earlier.name), "only a copy gets a new UUID: {verdict:?} after {earlier:?}");
    verdict.continues(earlier)
}

/// Runs a step in place while the guest has saved memory, and again after following the advice.
fn recover_hibernated(guest: Judge<'_>, step: Step, good: &Copy) -> Result {
    guest.virsh("managedsave")?;
    step.is_refused(guest.host, &good.time, "managedsave-remove")?;
    guest.virsh("managedsave-remove")?;
    step.run(guest.host, &good.time)?;
    boot(guest, &good.verdict).map(drop)
}

/// Runs a step with `--as`. The new VM then changes its secrets, which would spoil any file that it shares with the original.
fn try_beside(host: &Machine, step: Step, good: &Copy) -> Result {
    step.run(host, &good.time)?;
    let trial = Judge { host, domain: &step.value_of("--as")? };
    ensure!(!trial.virsh("dumpxml")?.contains("<interface"), "the new VM has a network");
    boot(trial, &good.verdict)?;
    trial.change_secrets("trial")?;
    trial.virsh("destroy").map(drop)
}

#[test]
fn files_inside_a_guest() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let good = copy(web, BACKUPS)?;
        web.change_secrets("second")?;
        let latest = copy(web, BACKUPS)?;

        manual::MOUNT_BACKUP.run(web.host, &good.time)?;
        let found = web.secret_on_attached_disk()?;
        ensure!(found == good.verdict.secret, "the mounted backup has the secret '{found}'");
        let tpm_state = "/mnt/view/web.xml.tpm2-00.permall";
        sh(web.host, &format!("test -s {tpm_state}"))?;
        let keys = web.host.sh(&format!("setpriv --reuid nobody --regid nogroup --clear-groups cat {tpm_state}"))?;
        ensure!(keys.out.is_empty(), "every user can read the TPM state in the mounted backup");
        manual::UNMOUNT_BACKUP.run(web.host, &good.time)?;
        web.verdict()?.continues(&latest.verdict).map(drop)
    })
}

/// The rollback is then undone.
#[test]
fn the_content_of_a_disk_from_a_snapshot() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let good = copy(web, SNAPSHOTS)?;
        web.change_secrets("second")?;
        web.virsh(EXTERNAL_SNAPSHOT)?;
        let replaced = web.change_secrets("third")?;
        recover_hibernated(web, manual::ROLL_BACK, &good)?;

        let listing = sh(web.host, "virsh destroy web; luna vm list /srv/vms web")?;
        let kept = listing.split_whitespace().find(|word| word.starts_with("before-")).context("the replaced state is not listed")?;
        manual::ROLL_BACK.run(web.host, kept)?;
        boot(web, &replaced).map(drop)
    })
}

/// One disk matches the other only if the guest has been off since the backup.
#[test]
fn the_content_of_a_disk_from_a_backup() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        protect(web.host, BACKUPS)?;
        let last = web.change_secrets("second")?;
        web.virsh("destroy")?;
        let time = protect(web.host, BACKUPS)?;
        sh(web.host, &format!("dd if=/dev/urandom of={DATA_DISK} bs=1M count=8 conv=notrunc,fsync; virsh desc web --config edited"))?;
        protect(web.host, BACKUPS)?;

        manual::RESTORE_DISK.run(web.host, &time)?;
        ensure!(web.virsh("desc")? == "edited", "the restore of one disk has replaced the definition");
        boot(web, &last).map(drop)
    })
}

#[test]
fn a_deleted_image() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let time = protect(web.host, SNAPSHOTS)?;
        sh(web.host, &format!("luna tune /srv/vms undelete=24h; rm {DATA_DISK}"))?;
        web.change_secrets("second")?;
        manual::UNDELETE.run(web.host, &time)?;

        let last = web.change_secrets("third")?;
        sh(web.host, &format!("virsh destroy web; rm {DATA_DISK}; ! luna protect /srv/vms --run"))?;
        manual::UNDELETE.run(web.host, &time)?;
        boot(web, &last).map(drop)
    })
}

#[test]
fn a_vm() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let good = copy(web, BACKUPS)?;
        web.change_secrets("second")?;
        web.virsh(EXTERNAL_SNAPSHOT)?;
        protect(web.host, BACKUPS)?;
        recover_hibernated(web, manual::RESTORE_VM, &good)
    })
}

/// The overlays name their bases by absolute paths, which lead to the disks of the original.
#[test]
fn a_vm_beside_its_original() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        web.virsh(EXTERNAL_SNAPSHOT)?;
        let good = copy(web, BACKUPS)?;
        web.change_secrets("second")?;
        sh(web.host, "for disk in vda vdb; do virsh blockcommit web $disk --active --pivot; done")?;

        try_beside(web.host, manual::RESTORE_BESIDE, &good)?;
        let last = web.verdict()?;
        ensure!(last.secret == "second" && web.virsh("domblklist")?.contains(SYSTEM_DISK), "the original has changed: {last:?}");
        web.virsh("destroy")?;
        boot(web, &last).map(drop)
    })
}

/// The disks and the secrets are newer than any snapshot.
#[test]
fn a_host() -> Result {
    with_sites(&[2], |machines| {
        let web = running_guest(&machines.all[0])?;
        let time = protect(web.host, SNAPSHOTS)?;
        web.change_secrets("second")?;
        sh(web.host, "luna protect /srv/vms --run")?;
        let last = web.verdict()?;
        web.host.power_off()?;

        let web = Judge { host: &machines.all[1], ..web };
        manual::REGISTER.run(web.host, &time)?;
        boot(web, &last)?;
        sh(web.host, "luna protect /srv/vms --now").map(drop)
    })
}

/// The surviving host still has the definition and the firmware state from before the guest left it.
#[test]
fn a_host_after_a_migration() -> Result {
    with_sites(&[2], |machines| {
        for host in &machines.all {
            sh(host, r#"echo 'shared_filesystems = ["/srv/vms"]' >>/etc/libvirt/qemu.conf; systemctl restart libvirtd"#)?;
        }
        let web = running_guest(&machines.all[0])?;
        let before = copy(web, SNAPSHOTS)?;
        web.virsh("migrate --live --persistent --desturi qemu+ssh://hostb/system")?;
        let migrated = Judge { host: &machines.all[1], ..web };
        migrated.verdict()?.continues(&before.verdict)?;
        migrated.change_secrets("second")?;
        migrated.virsh(EXTERNAL_SNAPSHOT)?;
        sh(migrated.host, "luna protect /srv/vms --run")?;
        let last = migrated.verdict()?;
        migrated.host.power_off()?;

        // The service of the survivor comes before the administrator, and must not save the outdated state.
        sh(web.host, "luna protect /srv/vms --run || true")?;
        manual::REGISTER.run(web.host, &before.time)?;
        boot(web, &last).map(drop)
    })
}

/// The host outlives the volume, with a newer definition and newer firmware state than the backup has.
#[test]
fn the_volume() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let good = copy(web, BACKUPS)?;
        web.change_secrets("second")?;
        web.virsh(EXTERNAL_SNAPSHOT)?;
        sh(web.host, "virsh destroy web; luna umount /srv/vms; blkdiscard --force /dev/mapper/mpatha")?;
        sh(web.host, "luna mkfs -f --label vms --slots 4 /dev/mapper/mpatha; luna mount /dev/mapper/mpatha /srv/vms")?;

        manual::RESTORE_VOLUME.run(web.host, &good.time)?;
        boot(web, &good.verdict)?;
        ensure!(sh(web.host, "luna protect /srv/vms --run")?.contains("1 protected"), "the policy has not come back");
        Ok(())
    })
}

/// A test, a failover and the way back, over ssh. The guest changes its secrets at each station.
#[test]
fn the_site() -> Result {
    with_sites(&[1, 1], |machines| {
        let replication_to = |host: &Machine| -> Result<String> {
            sh(host, "mkdir -p /srv/vms/replica")?;
            Ok(format!("--replicate {}:/srv/vms/replica", host.name))
        };
        let at_home = running_guest(&machines.all[0])?;
        let away = Judge { host: &machines.all[1], ..at_home };
        let tested = copy(at_home, &replication_to(away.host)?)?;
        try_beside(away.host, manual::TEST_FAILOVER, &tested)?;

        at_home.change_secrets("second")?;
        let good = copy(at_home, "")?;
        at_home.change_secrets("never-replicated")?;
        at_home.virsh("managedsave")?;
        manual::FAIL_OVER.run(away.host, &good.time)?;
        boot(away, &good.verdict)?;

        let time = protect(away.host, &replication_to(at_home.host)?)?;
        let last = away.change_secrets("away")?;
        away.virsh("destroy")?;
        sh(away.host, "luna replica handover /srv/vms")?;
        manual::FAIL_BACK.is_refused(at_home.host, &time, "managedsave-remove")?;
        at_home.virsh("managedsave-remove")?;
        manual::FAIL_BACK.run(at_home.host, &time)?;
        ensure!(sh(at_home.host, "virsh list --all --name")?.trim() == "web", "the test VM has come along");
        boot(at_home, &last).map(drop)
    })
}

//! The guest's approval means something: it names exactly the damage that was done to it.
//!
//! A boot is expensive, so each one combines damage to different parts. The damage is done with `cp`, which refuses nothing.

use super::site::{DATA_DISK, SYSTEM_DISK, running_guest, sh, with_sites};
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::judge::{Fault, Judge};

const VARIABLES: &str = "/var/lib/libvirt/qemu/nvram/web_VARS.fd";
const TPM: &str = "/var/lib/libvirt/swtpm/*/tpm2/tpm2-00.permall";

fn expect_faults(guest: Judge<'_>, expected: &[Fault]) -> Result {
    let verdict = guest.start()?;
    ensure!(verdict.faults.iter().eq(expected), "expected {expected:?}: {verdict:?}");
    guest.virsh("destroy").map(drop)
}

/// Copies all parts of the guest to the home directory, and lets it write some more records.
fn copy_and_continue(guest: Judge<'_>) -> Result {
    sh(guest.host, &format!("virsh suspend web; cp {SYSTEM_DISK} {DATA_DISK} {VARIABLES} {TPM} .; virsh resume web"))?;
    (0..3).try_for_each(|_| guest.verdict()?.approved().map(drop))
}

#[test]
fn the_guest_approves_of_a_crash_but_not_of_mixed_instants_or_blank_firmware() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        copy_and_continue(web)?;
        let before = web.verdict()?;
        web.virsh("destroy")?;
        let after = web.start()?.continues(&before)?;
        ensure!(after.name == "web" && after.uuid == web.virsh("domuuid")? && after.boot_id != before.boot_id, "{after:?}");

        sh(web.host, &format!("virsh destroy web; cp web-data.raw {DATA_DISK}; rm -r {VARIABLES} /var/lib/libvirt/swtpm/*"))?;
        expect_faults(web, &[Fault::MixedInstants, Fault::BlankTpm, Fault::BlankVariables])
    })
}

#[test]
fn the_guest_disapproves_of_a_changed_base_and_of_outdated_firmware() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        copy_and_continue(web)?;
        web.virsh("snapshot-create-as --name overlay --disk-only --no-metadata")?;
        web.change_secrets("second")?;
        sh(web.host, &format!("virsh destroy web; cp web.raw web-data.raw /srv/vms; cp web_VARS.fd {VARIABLES}; cp tpm2-* {TPM}"))?;
        expect_faults(web, &[Fault::LostRecord, Fault::WrongTpm, Fault::WrongVariables])
    })
}

#[test]
fn the_guest_disapproves_of_newer_memory_and_of_a_damaged_file_system() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        copy_and_continue(web)?;
        sh(web.host, "virsh managedsave web; cp web.raw web-data.raw /srv/vms")?;
        expect_faults(web, &[Fault::DiskDiffersFromMemory])?;

        sh(web.host, &format!("e2fsck -p -E journal_only {DATA_DISK}; debugfs -w -R 'set_inode_field name links_count 5' {DATA_DISK}"))?;
        expect_faults(web, &[Fault::DamagedFileSystem])
    })
}

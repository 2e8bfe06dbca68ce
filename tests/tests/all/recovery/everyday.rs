//! The commands of `docs/vms.md` on a VM with two disks, UEFI variables and a TPM.

use super::site::{running_guest, sh, with_sites};
use anyhow::{Context, ensure};
use luna_tests::judge::Judge;
use luna_tests::machine::Machine;
use luna_tests::{Result, recipe};

fn follow(host: &Machine, heading: &str, words: &str) -> Result<String> {
    let blocks = recipe::blocks("docs/vms.md")?;
    let block = blocks.iter().find(|block| block.heading == heading && block.text.contains(words)).context(words.to_owned())?;
    sh(host, &block.text)
}

#[test]
fn a_vm_returns_to_its_snapshot_and_its_clone_runs_beside_it_with_another_tpm() -> Result {
    with_sites(&[1], |machines| {
        let host = &machines.all[0];
        let web = running_guest(host)?;
        let before = web.verdict()?.approved()?;
        follow(host, "Take a snapshot before a patch", "--name")?;
        web.change_secrets("second")?;
        follow(host, "Take a snapshot before a patch", "rollback")?;
        web.verdict()?.continues(&before)?;
        follow(host, "Take a snapshot before a patch", "--delete")?;

        follow(host, "Create VMs from a template", "web-test")?;
        let clone = Judge { host, domain: "web-test" };
        ensure!(clone.start()?.approved().is_err(), "the clone has the TPM of its original");
        clone.change_secrets("third")?.approved()?;
        web.verdict()?.continues(&before)?;

        sh(host, "! luna vm delete /srv/vms web-test --yes")?;
        clone.virsh("destroy")?;
        sh(host, "luna vm delete /srv/vms web-test --yes; test ! -e /srv/vms/web-test")?;
        ensure!(sh(host, "ls /var/lib/libvirt/swtpm /var/lib/libvirt/qemu/nvram -1 | grep -c '^[0-9a-z]'")? == "2\n");
        web.verdict()?.continues(&before).map(drop)
    })
}

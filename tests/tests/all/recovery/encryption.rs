//! The encryption of a disk in `docs/images.md`, command by command.

use super::site::{DELETE_GUEST, running_guest, sh, with_sites};
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::recipe::Recipe;

const SECRET: &str = "only-the-guest-may-read-this";

#[test]
fn an_encrypted_disk_is_restored_but_needs_its_secret() -> Result {
    with_sites(&[1], |machines| {
        let web = running_guest(&machines.all[0])?;
        let before = web.change_secrets(SECRET)?;
        web.virsh("destroy")?;
        let mut page = Recipe::new("docs/images.md", machines)?;
        for heading in ["Create a passphrase", "Define the secret", "Encrypt a disk"] {
            page.run(heading)?;
        }
        let encrypted = web.verdict()?.continues(&before)?;
        sh(web.host, "rm /srv/vms/web-data.raw; luna protect /srv/vms --backup /mnt/backup --run")?;
        let readable = sh(web.host, &format!("grep -rlF -e {SECRET} -f web.key /srv/vms /mnt/backup"))?;
        ensure!(readable.contains("web.raw") && !readable.contains("data-luks"), "these files have a secret:\n{readable}");

        sh(web.host, DELETE_GUEST)?;
        sh(web.host, "virsh -q secret-list | while read -r uuid _; do virsh secret-undefine $uuid; done")?;
        sh(web.host, "luna backup restore /mnt/backup web --register")?;
        ensure!(web.virsh("start").is_err(), "the guest has started without its passphrase");
        page.run("Define the secret")?;
        web.start()?.continues(&encrypted)?;
        page.finish()
    })
}

//! The pages in `docs/use`: what cloud platforms do with the files of a volume, on two simulated hosts. `libvirt.rs` runs `libvirt.md`.

use anyhow::ensure;
use luna_tests::{
    Result,
    machine::{Machines, layers},
    recipe::{self, Kind, Recipe},
};
use std::fs;

/// Runs the sections `parts` of a page, after `prepare` on each host, and then `check` on the first host. The volume is then mounted at
/// `mount`.
fn run(page: &str, prepare: &str, parts: &[&str], mount: &str, check: &str) -> Result {
    let Some((_, layer)) = layers().pop() else {
        luna_prerequisite::missing("libvirt in target/hosts", luna_prerequisite::RUN_SETUP);
        return Ok(());
    };
    let machines = Machines::start(2, &layer)?;
    machines.start_libvirt()?;
    for machine in &machines.all {
        machine.sh(prepare)?.ok("preparing the host")?;
    }
    let mut recipe = Recipe::new(page, &machines)?;
    for part in parts {
        recipe.run(part)?;
    }
    recipe.finish()?;
    machines.all[0].sh(check)?.ok(page)?;
    machines.finish(mount)
}

/// Commands that mount a new volume on both hosts, as the README says.
const MOUNT: &str = "[ $(hostname) != hosta ] || luna mkfs --label vms /dev/mapper/mpatha
mkdir -p /srv/vms
luna mount /dev/mapper/mpatha /srv/vms";

#[test]
fn cloudstack() -> Result {
    run("cloudstack.md", MOUNT, &["Prepare the hosts", "What CloudStack does with the files"], "/srv/vms", "")
}

#[test]
fn opennebula() -> Result {
    let prepare = "echo oneadmin:x:9869:9869::/var/lib/one:/bin/bash >>/etc/passwd
echo oneadmin:x:9869: >>/etc/group
[ $(hostname) != hosta ] || luna mkfs --label vms /dev/mapper/mpatha";
    run("opennebula.md", prepare, &["Prepare the hosts", "What OpenNebula does with the files"], "/var/lib/one/datastores", "")
}

#[test]
fn ovirt() -> Result {
    run("ovirt.md", "", &["Prepare the hosts", "What VDSM does with the files"], "/rhev/data-center/mnt/_dev_mapper_mpatha", "")
}

#[test]
fn kubevirt() -> Result {
    let prepare = format!("{MOUNT}\nqemu-img create -q -f qcow2 debian.qcow2 64M");
    run("kubevirt.md", &prepare, &["Prepare the nodes", "Create the volume and the virtual machine"], "/srv/vms", FITS)
}

/// The parts of the YAML file must refer to each other, and to the directory that the page has made.
const FITS: &str = r#"python3 - <<END
import os, yaml
volume, claim, machine = yaml.safe_load_all(open("vm1.yaml"))
name = claim["metadata"]["name"]
assert volume["metadata"]["name"] == claim["spec"]["volumeName"], "the claim names another volume"
assert volume["spec"]["claimRef"] == {"namespace": claim["metadata"]["namespace"], "name": name}, "the volume names another claim"
for key in "accessModes", "volumeMode", "storageClassName":
    assert volume["spec"][key] == claim["spec"][key], key
assert volume["spec"]["accessModes"] == ["ReadWriteMany"], "no live migration"
assert os.path.isfile(volume["spec"]["hostPath"]["path"] + "/disk.img"), "no disk"
guest = machine["spec"]["template"]["spec"]
assert [v["persistentVolumeClaim"]["claimName"] for v in guest["volumes"]] == [name], "the guest names another claim"
assert [d["name"] for d in guest["domain"]["devices"]["disks"]] == [v["name"] for v in guest["volumes"]], "disks and volumes"
END"#;

#[test]
fn what_is_not_run_says_so() -> Result {
    for entry in fs::read_dir(recipe::pages())?.flatten() {
        let page = entry.file_name().to_string_lossy().into_owned();
        if page == "README.md" {
            continue;
        }
        for block in recipe::blocks(&page)? {
            let is_marked = block.before.to_lowercase().contains("not run");
            ensure!(
                block.kind() != Kind::NotRun || is_marked,
                "docs/use/{page}:{}: no test runs this, and the text does not say so",
                block.line
            );
        }
    }
    Ok(())
}

//! The pages in `docs/use`, each followed by the file operations of its platform from `tests/recipes`, on two simulated hosts.
//! `libvirt.rs` runs `libvirt.md`.

use anyhow::{Context, ensure};
use luna_tests::{
    Result,
    copied_machine::tree,
    machine::{Machines, layers},
    recipe::{self, Kind, Recipe},
};
use std::fs;

/// A Markdown file, and the headings of its sections to run.
struct Page {
    path: &'static str,
    sections: &'static [&'static str],
}

/// Runs `prepare` on each host, then `pages`, and then `check` on the first host. The volume is then mounted at `mount`.
fn run(pages: &[Page], prepare: &str, mount: &str, check: &str) -> Result {
    let Some((_, layer)) = layers().pop() else {
        luna_prerequisite::missing("libvirt in target/hosts", luna_prerequisite::RUN_SETUP);
        return Ok(());
    };
    let machines = Machines::start(2, &layer)?;
    machines.start_libvirt()?;
    for machine in &machines.all {
        machine.sh(prepare)?.ok("preparing the host")?;
    }
    for page in pages {
        let mut recipe = Recipe::new(page.path, &machines)?;
        for section in page.sections {
            recipe.run(section)?;
        }
        recipe.finish()?;
    }
    machines.all[0].sh(check)?.ok("checking the result")?;
    machines.finish(mount)
}

/// Commands that mount a new volume on both hosts.
const MOUNT: &str = "[ $(hostname) != hosta ] || luna mkfs -f --label vms /dev/mapper/mpatha
mkdir -p /srv/vms
luna mount /dev/mapper/mpatha /srv/vms";

#[test]
fn cloudstack() -> Result {
    let guide = Page { path: "docs/use/cloudstack.md", sections: &["Prepare the hosts"] };
    let platform = Page { path: "tests/recipes/cloudstack.md", sections: &["What CloudStack does with the files"] };
    run(&[guide, platform], MOUNT, "/srv/vms", "")
}

#[test]
fn opennebula() -> Result {
    let prepare = "echo oneadmin:x:9869:9869::/var/lib/one:/bin/bash >>/etc/passwd
echo oneadmin:x:9869: >>/etc/group
[ $(hostname) != hosta ] || luna mkfs -f --label vms /dev/mapper/mpatha";
    let guide = Page { path: "docs/use/opennebula.md", sections: &["Prepare the hosts"] };
    let platform = Page { path: "tests/recipes/opennebula.md", sections: &["What OpenNebula does with the files"] };
    run(&[guide, platform], prepare, "/var/lib/one/datastores", "")
}

#[test]
fn ovirt() -> Result {
    let guide = Page { path: "docs/use/ovirt.md", sections: &["Prepare the hosts"] };
    let platform = Page { path: "tests/recipes/ovirt.md", sections: &["What VDSM does with the files"] };
    run(&[guide, platform], "", "/rhev/data-center/mnt/_dev_mapper_mpatha", "")
}

#[test]
fn kubevirt() -> Result {
    let prepare = format!("{MOUNT}\nqemu-img create -q -f qcow2 debian.qcow2 64M");
    let guide = Page {
        path: "docs/reference/kubernetes.md",
        sections: &["Create a directory for each disk", "Create the volume and the virtual machine"],
    };
    run(&[guide], &prepare, "/srv/vms", FITS)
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
    for entry in fs::read_dir(tree().join("docs/use"))?.flatten() {
        let page = format!("docs/use/{}", entry.file_name().to_string_lossy());
        let text = recipe::read(&page)?;
        let status = text.lines().find(|line| line.starts_with("**Status:**")).with_context(|| format!("{page} has no status line"))?;
        for block in recipe::blocks(&page)?.iter().filter(|block| block.kind() == Kind::NotRun) {
            let is_marked = block.words.last().is_some_and(|word| word == recipe::UNTESTED);
            ensure!(is_marked, "{page}:{}: no test runs this block, and it is not marked as untested", block.line);
            ensure!(status.contains("not run"), "{page}:{}: no test runs this block, and the status line does not say so", block.line);
        }
    }
    Ok(())
}

//! Simulated hosts with libvirt, a volume on `/srv/vms`, and a backup share of their own on `/mnt/backup`.

use luna_tests::Result;
use luna_tests::judge::{self, Judge};
use luna_tests::machine::{Machine, Machines, layers};
use std::path::PathBuf;

pub(super) const SYSTEM_DISK: &str = "/srv/vms/web.raw";
pub(super) const DATA_DISK: &str = "/srv/vms/web-data.raw";
/// Removes the guest `web` with its images, their snapshots and its saved definition.
pub(super) const DELETE_GUEST: &str = "virsh destroy web; virsh undefine web --nvram; rm /srv/vms/web.* /srv/vms/web-data*";

/// Runs a script that must succeed, and returns its output.
pub(super) fn sh(host: &Machine, script: &str) -> Result<String> {
    let output = host.sh(script)?;
    println!("{}$ {script}\n{}{}", host.name, output.out, output.err);
    Ok(output.ok(&format!("{}: {script}", host.name))?.out)
}

/// `None` if the test must be skipped.
pub(super) fn packages() -> Option<PathBuf> {
    let layer = layers().pop().map(|(_, layer)| layer).filter(|layer| layer.join("usr/bin/swtpm").exists());
    if layer.is_none() {
        luna_prerequisite::missing("libvirt, OVMF and swtpm in target/hosts", "run 'tests/setup.sh test-all' as root");
    }
    layer
}

/// Runs a test on sites with these numbers of hosts, and then checks their volumes.
pub(super) fn with_sites(host_counts: &[usize], test: impl FnOnce(&Machines) -> Result) -> Result {
    let Some(layer) = packages() else { return Ok(()) };
    let machines = Machines::start_sites(host_counts, &layer)?;
    for host in &machines.all {
        // As under systemd. Otherwise a running QEMU, which has a mount namespace of its own, would not see a new mount.
        host.sh("mount --make-rshared /")?.ok("sharing the mounts")?;
    }
    machines.start_libvirt()?;
    judge::install(&machines)?;
    let mut first_host = 0;
    for count in host_counts {
        machines.all[first_host].sh("luna mkfs -f --label vms --slots 4 /dev/mapper/mpatha")?.ok("luna mkfs")?;
        first_host += count;
    }
    for host in &machines.all {
        sh(
            host,
            "mkdir -p /srv/vms /mnt/{backup,view}; mount -t tmpfs -o mode=755 share /mnt/backup; luna mount /dev/mapper/mpatha /srv/vms",
        )?;
    }
    test(&machines)?;
    for host in machines.all.iter().filter(|host| host.is_running()) {
        sh(host, "for vm in $(virsh list --name); do virsh destroy $vm; done")?;
    }
    machines.finish("/srv/vms")
}

/// Creates and boots the guest `web`, which then has the secret `first`.
pub(super) fn running_guest(host: &Machine) -> Result<Judge<'_>> {
    let web = Judge { host, domain: "web" };
    web.create([SYSTEM_DISK, DATA_DISK])?;
    web.virsh("start")?;
    web.change_secrets("first")?;
    Ok(web)
}

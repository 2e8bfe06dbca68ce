//! `docs/use/libvirt.md`, command by command, on two simulated hosts: a guest moves between them, and never loses a write. The hosts are
//! prepared by hand, as `docs/reference/libvirt.md` says; `first_day.rs` covers `luna setup`. Also the refusals of `luna attach` on which
//! the hook relies; those that need device-mapper are in `tests/san/cases/attach-libvirt.sh`.
//!
//! `tests/hosts/setup.sh` has unpacked the libvirt of this Debian release, and that of its backports if it is another one.

use anyhow::{Context, ensure};
use luna_tests::machine::build_guest;
use luna_tests::{
    Cluster, Result,
    machine::{Machines, layers},
    posix::{Mode, file_lock, flock},
    recipe::{self, Recipe},
    wait_until,
};
use rustix::fs::FlockOperation;
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// The first version that knows `shared_filesystems`, as far as Debian is concerned.
const KNOWS_SHARED: u32 = 11;
const NEWER: &str = "Live migration";
const OLDER: &str = "Older versions";
const DECLARE_SHARED: &str = "Declare the volume as shared";
const BLOCK: usize = 4096;
const DISK: &str = "/srv/vms/vm1.raw";

/// What the guest of `tests/hosts/guest.S` has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Records {
    boots: u32,
    /// Number of its last block.
    last: u32,
}

/// Reads the disk of the guest, and checks that no record is missing or torn.
fn records(disk: &Path) -> Result<Records> {
    let file = File::open(disk).with_context(|| format!("cannot open {}", disk.display()))?;
    let mut numbers: Vec<u32> = Vec::new();
    let mut chunk = vec![0_u8; 256 * BLOCK];
    while numbers.is_empty() || numbers.iter().rev().take(128).any(|n| *n != 0) {
        file.read_exact_at(&mut chunk, (numbers.len() * BLOCK) as u64)?;
        numbers.extend(chunk.chunks(BLOCK).map(number));
    }
    let last = numbers.iter().rposition(|n| *n != 0).unwrap_or(0);
    // The guest writes meanwhile: an earlier block may have been read before it was written, and a later one after that.
    let lost = (2..=last).find(|n| numbers[*n] != *n as u32 && !has(disk, *n as u32));
    ensure!(lost.is_none(), "record {lost:?} of {last} is missing or torn");
    Ok(Records { boots: numbers[1], last: last as u32 })
}

/// The number of which a block is full; 0 if it is empty or torn.
fn number(block: &[u8]) -> u32 {
    let first = &block[..4];
    if block.chunks(4).all(|word| word == first) { u32::from_le_bytes([first[0], first[1], first[2], first[3]]) } else { 0 }
}

/// Whether the guest has written record `n`.
fn has(disk: &Path, n: u32) -> bool {
    let mut block = [0_u8; BLOCK];
    File::open(disk).and_then(|f| f.read_exact_at(&mut block, u64::from(n) * BLOCK as u64)).is_ok() && number(&block) == n
}

/// Two libvirt hosts.
struct Hosts<'a> {
    machines: &'a Machines,
}

impl Hosts<'_> {
    /// Runs a part of a page. Then the guest must still write, without another boot, and its disk must have the same owner and mode.
    fn run_and_check(&self, page: &mut Recipe<'_>, part: &str, is_same_boot: bool) -> Result {
        let (before, owner) = (records(&self.disk(0))?, self.owner(0)?);
        page.run(part)?;
        let after = self.guest_writes().context(part.to_owned())?;
        ensure!(!is_same_boot || after.boots == before.boots, "{part}: the guest was started again: {before:?}, {after:?}");
        for n in 0..2 {
            ensure!(self.owner(n)?.0 == owner.0 && self.owner(n)?.2 == owner.2, "{part}: {owner:?} is now {:?}", self.owner(n)?);
        }
        Ok(())
    }

    fn disk(&self, host: usize) -> PathBuf {
        self.machines.all[host].path(DISK)
    }

    /// User, group and mode of the disk, as `host` sees them.
    fn owner(&self, host: usize) -> Result<(u32, u32, u32)> {
        let meta = fs::metadata(self.disk(host))?;
        Ok((meta.uid(), meta.gid(), meta.mode()))
    }

    /// Waits until both hosts see new records.
    fn guest_writes(&self) -> Result<Records> {
        let start = records(&self.disk(0))?;
        for host in 0..2 {
            wait_until("new records of the guest", Duration::from_mins(1), || has(&self.disk(host), start.last + 3))?;
        }
        records(&self.disk(1))
    }
}

/// Runs the page with the libvirt in `layer`. `way` is the section about live migration for this version, `other` that for others.
fn run_page(layer: &Path, way: &str, other: &str) -> Result {
    let machines = Machines::start(2, layer)?;
    machines.start_libvirt()?;
    let image = machines.all[0].path("installed.raw");
    build_guest(&image)?;
    let mut guide = Recipe::new("docs/use/libvirt.md", &machines)?;
    let mut by_hand = Recipe::new("docs/reference/libvirt.md", &machines)?;
    let hosts = Hosts { machines: &machines };
    by_hand.run("Mount the volume")?;
    by_hand.run("Create a storage pool")?;
    create_first_vm(&machines)?;
    guide.run("Create a virtual machine")?;
    hosts.guest_writes()?;
    hosts.run_and_check(&mut by_hand, "Why a migration is refused", true)?;
    if way == NEWER {
        hosts.run_and_check(&mut by_hand, DECLARE_SHARED, true)?;
    } else {
        by_hand.skip(DECLARE_SHARED);
    }
    by_hand.finish()?;
    hosts.run_and_check(&mut guide, way, way == NEWER)?;
    guide.skip(other);
    hosts.run_and_check(&mut guide, "Only one host can use a disk", true)?;
    lock_ends_with_qemu(&hosts)?;
    guide.run("Snapshots and clones")?;
    hosts.guest_writes()?;
    let clone = machines.all[1].path("/srv/vms/vm2/vm1.raw");
    let start = records(&clone)?;
    wait_until("records of the clone", Duration::from_mins(1), || has(&clone, start.last + 3))?;
    guide.run("Protect the VMs")?;
    hosts.guest_writes().context("after the rollback")?;
    guest_is_restored_by_its_name(&machines)?;
    hot_plugged_disks_are_noticed(&machines)?;
    guide.finish()?;
    for machine in &machines.all {
        machine.sh("for vm in $(virsh list --name); do virsh destroy $vm; done; virsh pool-destroy vms")?.ok("switching off")?;
    }
    machines.finish("/srv/vms")
}

fn create_first_vm(machines: &Machines) -> Result {
    const PAGE: &str = "docs/first-cluster.md";
    const HEADING: &str = "Create a VM";
    // This only saves the definition, because the commands of that section name no host.
    Recipe::new(PAGE, machines)?.run(HEADING)?;
    let commands = recipe::blocks(PAGE)?.into_iter().find(|block| block.heading == HEADING && block.words == ["sh"]);
    machines.all[0].sh(&commands.context("the section has no commands")?.text)?.ok(HEADING).map(drop)
}

/// The running clone is backed up, and then loses its disk and its definition. Its neighbor in the pool keeps running.
fn guest_is_restored_by_its_name(machines: &Machines) -> Result {
    let host =
        machines.all.iter().find(|host| host.sh("virsh domstate vm2").is_ok_and(|state| state.code == 0)).context("no host has vm2")?;
    let script = "mkdir /tmp/backups
luna backup init /tmp/backups
luna backup run /srv/vms --to /tmp/backups
virsh destroy vm2
virsh undefine vm2
rm -r /srv/vms/vm2
luna backup restore /tmp/backups vm2 --register";
    host.sh(script)?.ok("the restore")?;
    let disk = host.path("/srv/vms/vm2/vm1.raw");
    let restored = records(&disk)?;
    host.sh("virsh start vm2")?.ok("starting the restored guest")?;
    wait_until("records of the restored guest", Duration::from_mins(1), || has(&disk, restored.last + 3))?;
    ensure!(records(&disk)?.boots == restored.boots + 1, "the guest has not booted from its restored disk");
    Ok(())
}

/// Only the live XML has such a disk, and only one host knows the domain.
fn hot_plugged_disks_are_noticed(machines: &Machines) -> Result {
    let script = "truncate -s 1M /srv/vms/vm3.raw /tmp/local.raw
sed 's/vm1/vm3/g; s/q35/pc/' vm1.xml >vm3.xml
virsh define vm3.xml
virsh start --paused vm3
virsh attach-disk vm3 /tmp/local.raw vdb
luna protect /srv/vms --run || true";
    machines.all[0].sh(script)?.ok("hot-plugging a disk")?;
    let report = machines.all[1].sh("luna protect /srv/vms")?;
    ensure!(report.out.contains("the disk vdb of guest vm3 (/tmp/local.raw) is not on this volume"), "{report:?}");
    Ok(())
}

/// QEMU is killed on one host. The guest must start on the other one at once, with all its records.
fn lock_ends_with_qemu(hosts: &Hosts<'_>) -> Result {
    let [a, b] = &hosts.machines.all[..] else { unreachable!("two hosts") };
    let before = records(&hosts.disk(1))?;
    let crash = "virsh dumpxml --inactive vm1 >moved.xml
pkill -KILL -f '[g]uest=vm1'
while virsh list --name | grep -qx vm1; do sleep 0.1; done
virsh undefine vm1";
    a.sh(crash)?.ok("killing QEMU")?;
    fs::copy(a.path("moved.xml"), b.path("moved.xml"))?;
    b.sh("virsh define moved.xml; virsh start vm1")?.ok("starting the guest on the other host")?;
    let after = hosts.guest_writes()?;
    ensure!(after.last > before.last && after.boots == before.boots + 1, "after a crash of QEMU: {before:?}, {after:?}");
    // back to where the page expects it
    b.sh("virsh destroy vm1; virsh undefine vm1")?.ok("destroy")?;
    a.sh("virsh define moved.xml; virsh start vm1")?.ok("start").map(drop)
}

fn run_with(is_wanted: impl Fn(u32) -> bool, way: &str, other: &str) -> Result {
    match layers().into_iter().find(|(version, _)| is_wanted(*version)) {
        Some((_, layer)) => run_page(&layer, way, other),
        None => {
            luna_prerequisite::missing("this version of libvirt in target/hosts", "run 'make setup-older-libvirt' as root");
            Ok(())
        }
    }
}

#[test]
fn libvirt_that_knows_shared_filesystems() -> Result {
    run_with(|version| version >= KNOWS_SHARED, NEWER, OLDER)
}

#[test]
#[ignore = "repeats a test in CI with another libvirt: make test-release"]
fn older_libvirt() -> Result {
    run_with(|version| version < KNOWS_SHARED, OLDER, NEWER)
}

#[test]
fn attach_refuses_a_snapshot_and_an_image_that_another_host_has_locked() -> Result {
    let cluster = Cluster::new("attach-lock")?;
    let refuses = |name: &str, reason: &str| -> Result {
        let output = cluster.luna(&["attach", "--lock", "exclusive", &cluster.path(1, name).display().to_string()])?;
        ensure!(output.out.is_empty() && output.err.contains(reason), "expected '{reason}': {output:?}");
        Ok(())
    };
    let image = cluster.path(0, "vm.raw");
    File::create(&image)?.set_len(1 << 20)?;
    cluster.luna(&["snapshot", &image.display().to_string(), "--name", "old"])?.ok("snapshot")?;
    refuses("vm.raw@old", "snapshots cannot be attached")?;

    // A QEMU that only reads the image, but allows no writer. The refused request has locked the other byte by then.
    let holder = File::options().read(true).write(true).open(&image)?;
    ensure!(file_lock(&holder, Mode::Shared, (201, 1))?, "the byte is already locked");
    refuses("vm.raw", "the image is in use on host-")?;
    wait_until("the release of the refused lock", Duration::from_secs(20), || {
        file_lock(&holder, Mode::Exclusive, (0, 0)).unwrap_or(false)
    })?;

    // The hook of the previous release.
    ensure!(file_lock(&holder, Mode::Unlock, (0, 0))? && flock(&holder, FlockOperation::NonBlockingLockShared)?, "flock is refused");
    refuses("vm.raw", "the image is in use on host-")?;
    drop(holder);
    cluster.finish()
}

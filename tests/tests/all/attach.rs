//! `luna attach` on this host's kernel, with or without device-mapper. FUSE bypass needs the guests of `tests/san`.

use crate::on_evict::Process;
use crate::restart::kit::{LIMIT, expect_failure, restart, two_hosts};
use anyhow::ensure;
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::{Cluster, Output, Result, Setup, have, luna_bin, wait_until};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::process::Command;

const IMAGE: &str = "disk.raw";
const FOR_WEB: [&str; 5] = ["attach", "--lock", "exclusive", "--holder", "VM web, disk 1"];

fn cluster_with_image(name: &str, setup: Setup) -> Result<Cluster> {
    let cluster = Cluster::with(name, setup)?;
    let image = File::create(cluster.path(0, IMAGE))?;
    image.set_len(1 << 20)?;
    image.sync_all()?;
    Ok(cluster)
}

fn on_image(cluster: &Cluster, host: usize, args: &[&str]) -> Result<Output> {
    cluster.luna(&[args, &[&cluster.path(host, IMAGE).to_string_lossy()]].concat())
}

fn attach(cluster: &Cluster, host: usize, args: &[&str]) -> Result<PathBuf> {
    Ok(on_image(cluster, host, args)?.ok("attach")?.out.trim().into())
}

fn write(file: &File, seed: u64) -> Result {
    file.write_all_at(Aligned::pattern(4096, seed).bytes(), 0)?;
    Ok(file.sync_data()?)
}

#[test]
fn only_the_holder_can_repeat_its_request_even_after_a_restart() -> Result {
    let cluster = cluster_with_image("holder", two_hosts())?;
    let device = attach(&cluster, 0, &FOR_WEB)?;
    let open = direct(&device)?;
    restart(&cluster, 0)?;
    write(&open, 1)?;
    ensure!(attach(&cluster, 0, &FOR_WEB)? == device);
    ensure!(cluster.status(0)?["disks"][0]["holder"] == "VM web, disk 1");
    let refusal = "in use on host-a, by VM web, disk 1";
    expect_failure(&on_image(&cluster, 0, &["attach", "--lock", "exclusive", "--holder", "VM db"])?, refusal)?;
    expect_failure(&on_image(&cluster, 1, &FOR_WEB)?, refusal)?;
    expect_failure(&on_image(&cluster, 0, &["detach"])?, "is in use")?;
    drop(open);
    expect(&direct(&device)?, 0, 4096, 1, "after a refused detach and the last close")?;
    on_image(&cluster, 0, &["detach"])?.ok("detach")?;
    ensure!(device.symlink_metadata().is_err());
    // A holder that has only read must not become a writer beside other readers.
    attach(&cluster, 0, &["attach", "--lock", "read"])?;
    attach(&cluster, 1, &["attach", "--lock", "read", "--holder", FOR_WEB[4]])?;
    expect_failure(&on_image(&cluster, 1, &FOR_WEB)?, "in use")?;
    cluster.finish()
}

#[test]
fn a_plain_attach_locks_the_image_and_a_second_one_only_resizes() -> Result {
    let cluster = cluster_with_image("plain-attach", two_hosts())?;
    let device = attach(&cluster, 0, &["attach"])?;
    expect_failure(&on_image(&cluster, 1, &["attach"])?, "use --lock shared")?;
    let mut open = File::open(&device)?;
    File::options().write(true).open(cluster.path(0, IMAGE))?.set_len(2 << 20)?;
    ensure!(attach(&cluster, 0, &["attach"])? == device && open.seek(SeekFrom::End(0))? == 2 << 20);
    drop(open);
    expect_failure(&on_image(&cluster, 1, &["attach", "--holder", "VM db"])?, "in use on host-a")?;
    attach(&cluster, 1, &["attach", "--lock", "shared"])?;
    cluster.finish()
}

#[test]
fn a_new_user_of_an_open_device_sees_the_current_data_and_size() -> Result {
    let cluster = cluster_with_image("stale-cache", two_hosts())?;
    let image = direct(&cluster.path(1, IMAGE))?;
    write(&image, 1)?;
    let mut buffered = File::open(attach(&cluster, 0, &["attach", "--lock", "none"])?)?;
    expect(&buffered, 0, 4096, 1, "the first read")?;
    write(&image, 2)?;
    expect_failure(&on_image(&cluster, 0, &FOR_WEB)?, "is in use")?;
    attach(&cluster, 0, &["attach", "--lock", "shared"])?;
    expect(&buffered, 0, 4096, 2, "after the write of another host")?;
    image.set_len(3 << 20)?;
    attach(&cluster, 0, &["attach"])?;
    ensure!(buffered.seek(SeekFrom::End(0))? == 3 << 20);
    expect_failure(&cluster.luna(&["umount", &cluster.hosts[0].dir.to_string_lossy()])?, "in use")?;
    drop((buffered, image));
    cluster.finish()
}

#[test]
fn a_crash_stops_the_vm_and_its_open_device_blocks_nothing() -> Result {
    if !have("qemu-system-x86_64") {
        luna_prerequisite::missing("qemu-system-x86_64", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let mut cluster = cluster_with_image("dead-device", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let program = cluster.dir.join("stop-vms");
    symlink(luna_bin().canonicalize()?, &program)?;
    crate::on_evict::mount(&cluster, host, &program)?.ok("mount")?;
    let device = attach(&cluster, host, &FOR_WEB)?;
    let dead = direct(&device)?;
    write(&dead, 1)?;
    let mut vm = Process::vm_on("host_device", &device.canonicalize()?)?;
    cluster.kill(host)?;
    wait_until("stop-vms has killed the VM and exited", LIMIT, || vm.has_exited() && !crate::on_evict::has_runner(&program))?;
    cluster.mount(host)?;
    ensure!(attach(&cluster, host, &FOR_WEB)? == device);
    ensure!(write(&dead, 2).is_err(), "the old device still writes");
    drop(dead);
    expect(&direct(&device)?, 0, 4096, 1, "the new device")?;
    cluster.finish()
}

#[test]
fn a_container_does_not_take_the_daemon_for_dead() -> Result {
    let cluster = cluster_with_image("pid-namespace", Setup { hosts: 1, ..Setup::default() })?;
    let in_container = |command: &str, path: PathBuf| {
        cluster.command(Command::new("unshare").args(["--pid", "--fork", "--mount-proc"]).arg(luna_bin()).arg(command).arg(path))
    };
    let device = PathBuf::from(in_container("attach", cluster.path(0, IMAGE))?.ok("attach")?.out.trim());
    let unmounted = in_container("umount", cluster.hosts[0].dir.clone())?.ok("umount")?;
    ensure!(unmounted.err.contains("still running on the host"), "{}", unmounted.err);
    write(&direct(&device)?, 1)?;
    cluster.finish()
}

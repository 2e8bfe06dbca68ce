//! Volumes with several mounts: bind mounts, and private copies in containers.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, DROP_MOUNT_COPIES, Output, Result, Setup, luna_bin, run, tool, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

fn one_host(name: &str) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })
}

/// Runs the helper of umount(8).
fn umount_helper(c: &Cluster, args: &[&str]) -> Result<Output> {
    let link = c.dir.join("umount.fuse.luna");
    if !link.exists() {
        std::os::unix::fs::symlink(luna_bin().canonicalize()?, &link)?;
    }
    run(&link.display().to_string(), args)
}

/// A process with a private copy of the mount on `dir`. It runs until its input is closed.
fn start_container(dir: &str) -> Result<Child> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", &format!("{DROP_MOUNT_COPIES}; echo; exec cat")]).env("KEEP", dir);
    let mut container = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    BufReader::new(container.stdout.as_mut().context("a pipe")?).read_line(&mut String::new())?;
    Ok(container)
}

#[test]
fn a_bind_mount_is_neither_a_volume_of_its_own_nor_a_way_to_unmount_it() -> Result {
    let c = one_host("bind-mount")?;
    let dir = c.hosts[0].dir.display().to_string();
    let bound = c.dir.join("bound").display().to_string();
    fs::create_dir(&bound)?;
    fs::create_dir(c.path(0, "images"))?;
    let mut file = File::create(c.path(0, "images/file"))?;
    for source in [&dir, &format!("{dir}/images")] {
        tool("mount", &["--bind", source, &bound])?;
        let status = c.luna(&["status", "--json"])?.out;
        let user = File::open(&bound)?;
        let refused = umount_helper(&c, &[&bound, "-f"])?;
        drop(user);
        umount_helper(&c, &[&bound, "-l", "-f"])?.ok("umount -l -f of a bind mount")?;
        ensure!(!status.contains(&bound), "the volume is listed twice: {status}");
        ensure!(refused.code == 32 && refused.err.contains(&format!("process {} ", std::process::id())), "{}", refused.err);
        file.write_all(b"data").and_then(|()| file.sync_all()).context("a write to the main mount")?;
    }
    drop(file);

    tool("mount", &["--bind", &format!("{dir}/images"), &bound])?;
    let main = c.luna(&["umount", &dir])?;
    let content = fs::read_to_string(format!("{bound}/file"));
    // The last mount takes the volume with it.
    c.luna(&["umount", &bound])?.ok("unmounting the last bind mount")?;
    ensure!(main.code == 1 && main.err.contains(&format!("still mounted on {bound}")), "{}", main.err);
    ensure!(content? == "datadata", "wrong content");
    c.finish()
}

#[test]
fn a_bind_mount_neither_defeats_force_nor_hides_a_dead_daemon() -> Result {
    let c = one_host("mount-bind-force")?;
    let dir = c.hosts[0].dir.display().to_string();
    let bound = format!("{dir}-bound");
    fs::create_dir(&bound)?;
    tool("mount", &["--bind", &dir, &bound])?;
    let forced = c.luna(&["umount", "--force", "--lazy", &dir])?;
    let is_readable = fs::read_dir(&bound).is_ok();
    tool("umount", &["-i", "-l", &bound])?;
    ensure!(forced.code == 0 && !is_readable, "{}", forced.err);

    c.mount(0)?;
    tool("mount", &["--bind", &dir, &bound])?;
    c.signal(0, rustix::process::Signal::KILL)?;
    luna_tests::wait_until("the daemon is dead", std::time::Duration::from_mins(1), || c.ask_status(0).is_err())?;
    let dead = c.luna(&["umount", &dir])?;
    tool("umount", &["-i", "-l", &bound])?;
    ensure!(dead.code == 3 && dead.err.contains("could not leave the cluster"), "{}", dead.err);
    c.discard();
    Ok(())
}

#[test]
fn umount_mount_and_doctor_name_the_container_that_holds_a_volume() -> Result {
    let c = one_host("mount-copy")?;
    let dir = c.hosts[0].dir.display().to_string();
    let mut first = start_container(&dir)?;
    let mut second = start_container(&dir)?;
    umount_helper(&c, &[&dir, "-l", "-f", "-N", &first.id().to_string()])?.ok("unmounting a container's copy")?;
    fs::write(c.path(0, "file"), "data").context("a write to the main mount")?;

    let unmounted = c.luna(&["umount", &dir])?;
    let mounted = c.try_mount(0)?;
    let findings = c.luna(&["doctor", &dir])?.out;
    ensure!(unmounted.code == 1 && mounted.code == 1, "{}{}", unmounted.err, mounted.err);
    for message in [&unmounted.err, &mounted.err, &findings] {
        ensure!(message.contains(&format!("process {} (cat)", second.id())) && message.contains("run: umount -N "), "{message}");
        ensure!(!message.contains(&format!("process {} ", first.id())), "{message}");
    }
    tool("umount", &["-N", &second.id().to_string(), "-i", &dir])?;
    c.mount(0)?;
    for container in [&mut first, &mut second] {
        drop(container.stdin.take());
        container.wait()?;
    }
    c.finish()
}

#[test]
fn a_mount_waits_for_its_predecessor_to_leave() -> Result {
    let mut c = Cluster::with("predecessor", Setup { hosts: 0, bytes: 1 << 30, ..Setup::default() })?;
    let n = c.add_host()?;
    let cable = c.own_cable(n)?;
    c.mount(n)?;
    let dir = c.hosts[n].dir.display().to_string();
    let device = tool("findmnt", &["-no", "MAJ:MIN", &dir])?;
    let socket = format!("/run/luna/mounts/{}.sock", device.trim());
    let old_socket = fs::metadata(&socket)?.modified()?;
    // The old daemon is held up after it has noticed the unmount, and before it can leave.
    cable.cut();
    tool("umount", &["-i", "-c", &dir])?;
    let is_gone = || !fs::metadata(&socket).and_then(|meta| meta.modified()).is_ok_and(|time| time == old_socket);
    wait_until("the daemon notices the unmount", Duration::from_mins(1), is_gone)?;
    c.signal(n, Signal::STOP)?;
    cable.heal();
    let mut mount = c.mount_command(n, &c.hosts[n].name).stderr(Stdio::piped()).spawn()?;
    let mut messages = BufReader::new(mount.stderr.take().context("a pipe")?);
    let mut message = String::new();
    messages.read_line(&mut message)?;
    c.signal(n, Signal::CONT)?;
    let status = mount.wait()?;
    ensure!(message.contains("waiting for the previous mount") && status.success(), "{status}: {message}");
    c.finish()
}

/// generic/604 of fstests starts both commands at almost the same time.
#[test]
fn a_mount_waits_for_an_unmount_that_has_just_begun() -> Result {
    let c = one_host("unmounting")?;
    let file = c.hosts[0].dir.join("file");
    fs::write(&file, "content")?;
    let refused = c.mount_command(0, &c.hosts[0].name).output()?;
    let message = String::from_utf8_lossy(&refused.stderr);
    ensure!(!refused.status.success() && message.contains("is already a Luna mount"), "{}: {message}", refused.status);
    let mount = c.mount_command(0, &c.hosts[0].name).stderr(Stdio::piped()).spawn()?;
    std::thread::sleep(Duration::from_millis(300));
    rustix::mount::unmount(&c.hosts[0].dir, rustix::mount::UnmountFlags::DETACH)?;
    let mounted = mount.wait_with_output()?;
    ensure!(mounted.status.success(), "{}: {}", mounted.status, String::from_utf8_lossy(&mounted.stderr));
    ensure!(fs::read(&file)? == b"content", "the file has changed");
    c.finish()
}

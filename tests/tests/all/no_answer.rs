//! A daemon that has lost its control socket, or does not reply, is not taken for dead or for idle.

use crate::on_evict::Process;
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, have, luna_bin, tool};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const IMAGE: &str = "web/disk.raw";

fn one_host(name: &str) -> Result<(Cluster, String)> {
    let cluster = Cluster::with(name, Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    let dir = cluster.hosts[0].dir.display().to_string();
    Ok((cluster, dir))
}

fn device_of(dir: &str) -> Result<String> {
    Ok(tool("findmnt", &["-no", "MAJ:MIN", dir])?.trim().to_owned())
}

pub(crate) fn socket_of(dir: &str) -> Result<PathBuf> {
    Ok(luna_control::names::socket_path(&device_of(dir)?))
}

/// Runs this executable under the name of one of its helpers.
fn helper(cluster: &Cluster, name: &str) -> Result<Command> {
    let link = cluster.dir.join(name);
    if !link.exists() {
        symlink(luna_bin().canonicalize()?, &link)?;
    }
    Ok(Command::new(link))
}

/// Runs the helper of umount(8) on a host that is shutting down.
fn unmount_at_shutdown(cluster: &Cluster, dir: &str) -> Result<Output> {
    let systemctl = cluster.dir.join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\necho stopping\n")?;
    fs::set_permissions(&systemctl, Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", cluster.dir.display(), std::env::var("PATH")?);
    cluster.command(helper(cluster, "umount.fuse.luna")?.arg(dir).env("PATH", path))
}

/// Checks that the host had left when the unmount returned, and that the file `kept` is intact.
fn check_left_cleanly(cluster: &Cluster) -> Result {
    let status = cluster.luna(&["status", "--json", &cluster.lun()])?.ok("status of the LUN")?.out;
    ensure!(serde_json::from_str::<Value>(&status)?["members"] == json!([]), "the host has not left: {status}");
    cluster.mount(0)?;
    ensure!(fs::read(cluster.path(0, "kept"))? == b"data", "data was lost");
    cluster.umount(0)
}

#[test]
fn a_daemon_without_its_socket_is_not_called_dead() -> Result {
    let (cluster, dir) = one_host("lost-socket")?;
    let socket = socket_of(&dir)?;
    let moved = socket.with_extension("moved");
    fs::rename(&socket, &moved)?;
    let status = cluster.luna(&["status", "--json", &dir])?;
    let report: Value = serde_json::from_str(&status.out)?;
    ensure!(status.code == 1 && report["health"] == "DEGRADED" && report["problems"][0]["kind"] == "socket-lost", "{status:?}");
    let metrics = cluster.luna(&["status", "--metrics", &dir])?.ok("metrics")?.out;
    ensure!(metrics.lines().any(|line| line.starts_with("luna_health{") && line.ends_with(" 2.0")), "{metrics}");
    let doctor = cluster.luna(&["doctor", &dir])?.out;
    let findings: Vec<&str> = doctor.lines().filter(|line| line.contains(&dir)).collect();
    ensure!(findings.iter().any(|line| line.contains("its control socket is missing")), "{doctor}");
    ensure!(findings.iter().all(|line| !line.contains("has exited")), "{doctor}");
    let detach = cluster.luna(&["detach", "/dev/mapper/luna-00000000-1"])?;
    ensure!(detach.code == 1 && detach.err.contains("cannot tell whether"), "{detach:?}");

    // A socket that nobody listens on proves nothing either.
    drop(UnixListener::bind(&socket)?);
    let refused = cluster.luna(&["status", &dir])?;
    ensure!(refused.err.contains("the daemon is still running"), "{refused:?}");
    fs::rename(&moved, &socket)?;
    cluster.finish()
}

/// This is the advice of `luna status`.
#[test]
fn a_mount_without_its_socket_is_unmounted_without_loss() -> Result {
    let (cluster, dir) = one_host("lost-umount")?;
    cluster.umount(0)?;
    let mut mounts = vec![(luna_bin(), "rw"), (luna_bin(), "resume")];
    mounts.extend(previous_release().map(|luna| (luna, "rw")));
    for (luna, option) in mounts {
        let template = cluster.mount_command(0, &cluster.hosts[0].name);
        cluster.command(Command::new(&luna).args(template.get_args()).args(["-o", option]))?.ok("mount")?;
        cluster.record_serving_pid(0)?;
        fs::remove_file(socket_of(&dir)?)?;
        let _ = fs::remove_file(cluster.path(0, "kept"));
        fs::write(cluster.path(0, "kept"), "data")?;

        let file = File::open(cluster.path(0, "kept"))?;
        let forced = cluster.luna(&["umount", "--force", &dir])?;
        ensure!(forced.code == 1 && file.sync_all().is_ok(), "--force alone has failed the I/O of a process: {forced:?}");
        drop(file);

        let unmounted = cluster.luna(&["umount", &dir])?;
        ensure!(unmounted.code == 3 && unmounted.err.contains("could not confirm"), "{option}: {unmounted:?}");
        check_left_cleanly(&cluster)?;
    }
    cluster.finish()
}

#[test]
fn a_shutdown_without_the_socket_waits_for_the_daemon_and_its_attached_images() -> Result {
    let (cluster, dir) = one_host("lost-shutdown")?;
    let image = cluster.path(0, "disk.raw");
    File::create(&image)?.set_len(16 << 20)?;
    cluster.luna(&["attach", &image.display().to_string()])?.ok("attach")?;
    fs::remove_file(socket_of(&dir)?)?;
    fs::write(cluster.path(0, "kept"), "data")?;
    unmount_at_shutdown(&cluster, &dir)?.ok("umount")?;
    check_left_cleanly(&cluster)?;
    cluster.finish()
}

#[test]
fn a_daemon_that_does_not_reply_keeps_its_mount_and_its_users() -> Result {
    let (cluster, dir) = one_host("silent-umount")?;
    cluster.luna(&["tune", &dir, "lease=5m"])?.ok("tune")?;
    let socket = socket_of(&dir)?;
    let moved = socket.with_extension("moved");
    cluster.signal(0, Signal::STOP)?;
    let with_socket = cluster.luna(&["umount", "--lazy", &dir]);
    fs::rename(&socket, &moved)?;
    let without_socket = cluster.luna(&["umount", "--lazy", &dir]);
    fs::rename(&moved, &socket)?;
    cluster.signal(0, Signal::CONT)?;
    for refused in [with_socket?, without_socket?] {
        ensure!(refused.code == 1 && refused.err.contains("kill -CONT") && cluster.is_mounted(0), "{refused:?}");
    }

    // An open file would not do, because each new process closes its copy, which waits for the daemon.
    let mut user = Command::new("cat").current_dir(&dir).stdin(Stdio::piped()).spawn()?;
    cluster.signal(0, Signal::STOP)?;
    let forced = cluster.luna(&["umount", "--force", &dir]);
    cluster.signal(0, Signal::CONT)?;
    user.wait()?;
    ensure!(forced?.code == 1 && cluster.is_mounted(0), "a mount that was in use is gone");
    fs::write(cluster.path(0, "file"), "data").context("--force alone has failed the I/O of a process")?;
    cluster.finish()
}

/// A new mount may get the device number of the lost one.
#[test]
fn stop_vms_spares_the_guests_of_another_daemon_that_cannot_be_asked() -> Result {
    if !have("qemu-system-x86_64") {
        luna_prerequisite::missing("qemu-system-x86_64", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let (cluster, dir) = one_host("lost-stop-vms")?;
    let mut vm = Process::vm(&cluster.path(0, "vm.raw"))?;
    let socket = socket_of(&dir)?;
    let moved = socket.with_extension("moved");
    fs::rename(&socket, &moved)?;
    let report_loss = |pid: u32| {
        let (start_time, pid) = luna_sys::mapper::stale::owner_of_process(pid);
        let mut command = helper(&cluster, "stop-vms")?;
        command.args([&dir, "evicted"]).env("LIBMOUNT_FSTAB", "/dev/null");
        cluster.command(command.env("LUNA_MOUNT_DEVICE", device_of(&dir)?).env("LUNA_DEVICE_OWNER", format!("{start_time}:{pid}")))
    };
    let of_another = report_loss(std::process::id())?;
    ensure!(of_another.code == 1 && !vm.has_exited(), "{of_another:?}");
    let of_this = report_loss(cluster.recorded_pid(0)?.cast_unsigned())?;
    ensure!(of_this.code == 0 && vm.has_exited(), "{of_this:?}");
    fs::rename(&moved, &socket)?;
    cluster.finish()
}

/// Runs `work` while the daemon seems to give this reply to `image-users`.
fn with_users_reply<T>(dir: &str, reply: &Value, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let socket = socket_of(dir)?;
    let real = socket.with_extension("real");
    fs::rename(&socket, &real)?;
    let listener = UnixListener::bind(&socket)?;
    let relay = |mut client: UnixStream, daemon: &Path, reply: &str| -> Result {
        let mut line = String::new();
        BufReader::new(&client).read_line(&mut line)?;
        if line.starts_with("image-users") {
            return Ok(client.write_all(reply.as_bytes())?);
        }
        let mut daemon = UnixStream::connect(daemon)?;
        daemon.write_all(line.as_bytes())?;
        Ok(std::io::copy(&mut daemon, &mut client).map(drop)?)
    };
    let daemon = real.clone();
    let reply = reply.to_string();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(relay(client, &daemon, &reply))));
    let result = work();
    fs::rename(&real, &socket)?;
    result
}

/// A host with the image `web/disk.raw`, which has changed since its backup. Also returns the mount point and the repository.
fn with_backup(name: &str) -> Result<(Cluster, String, String)> {
    let (cluster, dir) = one_host(name)?;
    let repository = cluster.dir.join("repository").display().to_string();
    fs::create_dir(&repository)?;
    cluster.luna(&["backup", "init", &repository])?.ok("backup init")?;
    fs::create_dir(cluster.path(0, "web"))?;
    File::create(cluster.path(0, IMAGE))?.set_len(16 << 20)?;
    cluster.luna(&["backup", "run", &format!("{dir}/web"), "--to", &repository])?.ok("backup")?;
    File::options().write(true).open(cluster.path(0, IMAGE))?.write_all_at(b"newer", 0)?;
    Ok((cluster, dir, repository))
}

fn check_keeps_image(cluster: &Cluster, dir: &str, command: &[&str]) -> Result {
    for (reply, cause) in [(json!({ "unknown_hosts": ["host-b"] }), "is in use"), (json!({ "is_open_elsewhere": "maybe" }), "cannot parse")]
    {
        let refused = with_users_reply(dir, &reply, || cluster.luna(command))?;
        ensure!(refused.err.contains(cause) && fs::read(cluster.path(0, IMAGE))?.starts_with(b"newer"), "{reply}: {refused:?}");
    }
    Ok(())
}

#[test]
fn a_restore_keeps_an_image_that_a_silent_host_may_be_using() -> Result {
    let (cluster, dir, repository) = with_backup("unknown-restore")?;
    check_keeps_image(&cluster, &dir, &["backup", "restore", &repository, &format!("{dir}/{IMAGE}"), "--replace"])?;
    cluster.finish()
}

#[test]
fn an_import_keeps_an_image_that_a_silent_host_may_be_using() -> Result {
    let (cluster, dir, _) = with_backup("unknown-import")?;
    let source = cluster.dir.join("new.raw").display().to_string();
    File::create(&source)?.set_len(16 << 20)?;
    check_keeps_image(&cluster, &dir, &["import", "--force", &source, &format!("{dir}/{IMAGE}")])?;
    cluster.finish()
}

/// The volume may have marks that say which of the backups are damaged.
#[test]
fn no_backup_is_pruned_while_its_volume_cannot_be_asked() -> Result {
    let (cluster, dir, repository) = with_backup("unknown-prune")?;
    let socket = socket_of(&dir)?;
    let moved = socket.with_extension("moved");
    fs::rename(&socket, &moved)?;
    let pruned = cluster.luna(&["backup", "prune", &repository])?;
    fs::rename(&moved, &socket)?;
    ensure!(pruned.code == 1 && pruned.err.contains("cannot look on the volume for known damage"), "{pruned:?}");
    cluster.finish()
}

/// Backups are needed most when a volume has failed.
#[test]
fn a_backup_is_found_by_name_without_asking_any_daemon() -> Result {
    let (cluster, _, repository) = with_backup("silent-list")?;
    let trace = cluster.dir.join("trace");
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=connect", "-o"]).arg(&trace).arg(luna_bin()).args(["backup", "list", &repository, "web"]);
    cluster.command(&mut command)?.ok("list")?;
    ensure!(!fs::read_to_string(&trace)?.contains("/run/luna"), "it has asked a daemon");
    cluster.finish()
}

/// Two volumes with the same policies would write to the same backup sets and replicas.
#[test]
fn a_volume_that_cannot_be_asked_is_not_taken_for_lost() -> Result {
    let (original, dir, repository) = with_backup("unknown-original")?;
    original.luna(&["protect", &dir, "--backup", &repository, "--now"])?.ok("protect")?;
    let (copy, copy_dir) = one_host("unknown-copy")?;
    let socket = socket_of(&dir)?;
    let moved = socket.with_extension("moved");
    fs::rename(&socket, &moved)?;
    let restored = copy.luna(&["backup", "restore", &repository, "--into", &copy_dir]);
    fs::rename(&moved, &socket)?;
    let restored = restored?.ok("restore")?;
    ensure!(restored.err.contains("cannot tell whether the original volume still exists"), "{restored:?}");
    ensure!(copy.path(0, IMAGE).exists() && !copy.path(0, ".luna-protect/policies.json").exists());
    ensure!(original.path(0, ".luna-protect/policies.json").exists());
    copy.finish()?;
    original.finish()
}

#[test]
fn a_forced_unmount_does_not_wait_for_a_stopped_daemon() -> Result {
    let (cluster, dir) = one_host("stopped-force")?;
    cluster.luna(&["tune", &dir, "lease=5m"])?.ok("tune")?;
    cluster.signal(0, Signal::STOP)?;
    let forced = cluster.luna(&["umount", "--force", &dir]);
    let doctor = cluster.luna(&["doctor"]);
    cluster.signal(0, Signal::CONT)?;
    let forced = forced?;
    ensure!(forced.code == 1 && forced.err.contains("because it is stopped") && !cluster.is_mounted(0), "{forced:?}");
    ensure!(doctor?.out.contains("held by a stopped daemon"));
    cluster.mount(0)?;
    cluster.finish()
}

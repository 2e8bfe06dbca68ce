//! A command reaches the daemon of the mount that it names, whatever the path is like, and whatever other mounts are called.

use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Kind, Result, Server, Setup, luna_bin, run, tool};
use serde_json::Value;
use std::{
    ffi::{OsStr, OsString},
    fs::{self, File},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

fn small() -> Setup {
    Setup { bytes: 1 << 30, slots: 2, hosts: 0, ..Setup::default() }
}

/// Volumes of one host each, with the mount points that they have. Unmounts them when it is dropped.
struct Volumes<'c> {
    c: &'c Cluster,
    servers: Vec<Server>,
    dirs: Vec<PathBuf>,
}

impl<'c> Volumes<'c> {
    fn new(c: &'c Cluster) -> Self {
        Self { c, servers: Vec::new(), dirs: Vec::new() }
    }

    /// Makes a volume and mounts it on `below`. Returns its mount point and its LUN.
    fn mount(&mut self, below: &OsStr, luna: &Path) -> Result<(PathBuf, String)> {
        let (n, dir) = (self.servers.len(), self.c.dir.join(below));
        fs::create_dir_all(&dir)?;
        let file = |end: &str| self.c.dir.join(format!("v{n}.{end}"));
        File::create(file("img"))?.set_len(1 << 30)?;
        let server = Server::start(Kind::Luna, &file("img"), &file("sock"), &file("log"), "")?;
        let lun = server.lun.clone();
        self.servers.push(server);
        self.c.luna(&["mkfs", "--yes", "--slots", "2", &lun])?.ok("mkfs")?;
        let log = file("mount").into_os_string();
        let words = ["mount", &lun].map(OsString::from).into_iter().chain([dir.clone().into()]);
        let options = ["--listen", "127.0.0.1:0", "--log"].map(OsString::from).into_iter().chain([log]);
        run(&luna.display().to_string(), &words.chain(options).collect::<Vec<_>>())?.ok("mount")?;
        self.dirs.push(dir.clone());
        Ok((dir, lun))
    }
}

impl Drop for Volumes<'_> {
    fn drop(&mut self) {
        // only a test that failed has left something
        for dir in self.dirs.iter().rev() {
            let _ = run(&luna_bin().display().to_string(), &[OsStr::new("umount"), dir.as_os_str()]);
            let _ = run("umount", &[OsStr::new("-l"), dir.as_os_str()]);
        }
    }
}

/// The LUN of the volume whose daemon answers for this path.
fn lun_at(luna: &Path, dir: &Path) -> Result<String> {
    let words = [OsStr::new("volume"), OsStr::new("status"), OsStr::new("--json"), dir.as_os_str()];
    let out = run(&luna.display().to_string(), &words)?.ok("luna volume status")?.out;
    let status: Value = serde_json::from_str(&out).with_context(|| format!("no JSON: {out}"))?;
    Ok(status["luns"][0]["lun"].as_str().context("a LUN")?.to_owned())
}

#[test]
fn similar_and_unusual_mount_points_are_not_mistaken_for_each_other() -> Result {
    let c = Cluster::with("paths", small())?;
    let (mut all, luna) = (Volumes::new(&c), luna_bin());
    let long = format!("long/{}", "x".repeat(200));
    let below = [&b"vms-a"[..], b"vms/a", b"with space", b"new\nline", b"caf\xe9", b"caf\xe8", long.as_bytes()];
    let mounts = below.map(|name| all.mount(OsStr::from_bytes(name), &luna)).into_iter().collect::<Result<Vec<_>>>()?;
    for (dir, lun) in &mounts {
        ensure!(lun_at(&luna, dir)? == *lun, "{}", dir.display());
    }
    std::os::unix::fs::symlink("vms/a", c.dir.join("link"))?;
    ensure!(lun_at(&luna, &c.dir.join("link"))? == mounts[1].1, "by a symbolic link");
    // one of the two ends
    run(&luna.display().to_string(), &[OsStr::new("umount"), mounts[1].0.as_os_str()])?.ok("umount")?;
    ensure!(lun_at(&luna, &mounts[0].0)? == mounts[0].1, "the other volume cannot be reached any more");
    let error = lun_at(&luna, &mounts[1].0).err().context("a volume that is not mounted answers")?;
    ensure!(format!("{error:#}").contains("is not a Luna mount"), "{error:#}");
    for (dir, _) in mounts.iter().skip(2).chain(&mounts[..1]) {
        run(&luna.display().to_string(), &[OsStr::new("umount"), dir.as_os_str()])?.ok("umount")?;
    }
    drop(all);
    c.discard();
    Ok(())
}

#[test]
fn a_mount_is_reached_by_each_of_its_paths() -> Result {
    let c = Cluster::with("moved", small())?;
    let (mut all, luna) = (Volumes::new(&c), luna_bin());
    let text = |below: &str| c.dir.join(below).display().to_string();
    // a mount can be moved only if the mount above it is private
    for below in ["top", "top/bound", "top/moved"] {
        fs::create_dir(c.dir.join(below))?;
        if below == "top" {
            tool("mount", &["-t", "tmpfs", "none", &text("top")])?;
            tool("mount", &["--make-private", &text("top")])?;
        }
        all.dirs.push(c.dir.join(below));
    }
    let (_, lun) = all.mount(OsStr::new("top/vms"), &luna)?;
    tool("mount", &["--bind", &text("top/vms"), &text("top/bound")])?;
    ensure!(lun_at(&luna, &c.dir.join("top/bound"))? == lun, "by the bind mount");
    tool("umount", &[&text("top/bound")])?;
    tool("mount", &["--move", &text("top/vms"), &text("top/moved")])?;
    // another volume on the old path
    let (old, second) = all.mount(OsStr::new("top/vms"), &luna)?;
    ensure!(lun_at(&luna, &c.dir.join("top/moved"))? == lun, "after it was moved");
    ensure!(lun_at(&luna, &old)? == second, "the newer mount on the old path");
    c.luna(&["umount", &text("top/moved")])?.ok("umount")?;
    c.luna(&["umount", &text("top/vms")])?.ok("umount")?;
    drop(all);
    c.discard();
    Ok(())
}

/// Two containers have different volumes on the same path, and share `/run`.
#[test]
fn containers_with_the_same_path_have_their_own_daemons() -> Result {
    let mut c = Cluster::with("containers", Setup { bytes: 1 << 30, slots: 2, hosts: 0, ..Setup::default() })?;
    c.add_host()?;
    let (luna, dir) = (luna_bin(), c.hosts[0].dir.clone());
    let mount = c.mount_command(0, "inner");
    let mut contained = std::process::Command::new("unshare");
    contained.args(["--mount", "--propagation", "private", "sh", "-c", &format!("{}; exec \"$0\" \"$@\"", luna_tests::DROP_MOUNT_COPIES)]);
    contained.arg(mount.get_program()).args(mount.get_args());
    c.command(&mut contained)?.ok("mount in a container")?;
    let (inner, namespace) = (c.lun(), format!("--mount=/proc/{}/ns/mnt", c.daemon_pid(0)?));
    let inside =
        |words: &[&str]| tool("nsenter", &[&[&namespace, &*luna.display().to_string()], words, &[&*dir.display().to_string()]].concat());
    let mut all = Volumes::new(&c);
    let checked = all.mount(OsStr::new("m0"), &luna).and_then(|(_, outer)| {
        ensure!(lun_at(&luna, &dir)? == outer, "outside of the container");
        ensure!(inside(&["volume", "status"])?.contains(&inner), "in the container");
        c.luna(&["umount", &dir.display().to_string()])?.ok("umount")?;
        ensure!(inside(&["volume", "status"])?.contains(&inner), "in the container, after the other one is unmounted");
        Ok(())
    });
    inside(&["umount"])?;
    checked?;
    drop(all);
    c.finish()
}

/// The LUN of the volume whose daemon answers for this path. Unlike [`lun_at`], it uses a command that every release has.
fn lun_in_status(luna: &Path, dir: &Path) -> Result<String> {
    let out = run(&luna.display().to_string(), &[OsStr::new("status"), OsStr::new("--json"), dir.as_os_str()])?.ok("luna status")?.out;
    let status: Value = serde_json::from_str(&out).with_context(|| format!("no JSON: {out}"))?;
    Ok(status["volume"]["lun"].as_str().context("a LUN")?.to_owned())
}

/// After an upgrade, the daemons of the previous release keep running. Both releases tell `vms-a` from `vms/a`.
#[test]
fn commands_and_daemons_of_two_versions_find_each_other() -> Result {
    let Some(old) = previous_release() else { return Ok(()) };
    let new = luna_bin();
    let c = Cluster::with("versions", small())?;
    let mut all = Volumes::new(&c);
    let mounts = [all.mount(OsStr::new("vms-a"), &old)?, all.mount(OsStr::new("vms/a"), &new)?];
    for command in [&old, &new] {
        for (dir, lun) in &mounts {
            ensure!(lun_in_status(command, dir)? == *lun, "{} reached another daemon than that of {}", command.display(), dir.display());
        }
    }
    // Each release unmounts the volume of the other one.
    for (command, (dir, _)) in [&new, &old].into_iter().zip(&mounts) {
        run(&command.display().to_string(), &[OsStr::new("umount"), dir.as_os_str()])?.ok("luna umount")?;
    }
    drop(all);
    c.discard();
    Ok(())
}

//! `luna umount` while a container has a private copy of the mount.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, tool};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// Drops the copies of all other Luna mounts, which would delay other tests, and then runs until its input is closed.
const CONTAINER: &str =
    r#"findmnt -nl -t fuse.luna,fuse.luna.standalone -o TARGET | grep -vxF "$0" | xargs -r -d '\n' umount -ilc; echo; exec cat"#;

#[test]
fn umount_names_the_process_with_a_copy_and_ends_when_the_copy_is_gone() -> Result {
    let c = Cluster::with("mount-copy", Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    let dir = c.hosts[0].dir.display().to_string();
    let mut container = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-c", CONTAINER, &dir])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    BufReader::new(container.stdout.as_mut().context("a pipe")?).read_line(&mut String::new())?;
    let mut umount = Command::new(luna_bin()).args(["umount", &dir]).stderr(Stdio::piped()).spawn()?;
    let mut message = String::new();
    BufReader::new(umount.stderr.as_mut().context("a pipe")?).read_line(&mut message)?;
    ensure!(message.contains("waiting") && message.contains(&format!("process {} (cat)", container.id())), "{message}");
    let (_, remedy) = message.split_once("run: ").context("a remedy")?;
    ensure!(remedy.starts_with("umount -N ") && remedy.contains(&dir), "{message}");
    // The remedy may name the container of another test.
    tool("umount", &["-N", &container.id().to_string(), "-i", &dir])?;
    ensure!(umount.wait()?.success(), "the unmount has failed although the copy is gone");
    drop(container.stdin.take());
    container.wait()?;
    c.finish()
}

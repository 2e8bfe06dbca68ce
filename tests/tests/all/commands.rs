//! What people type, and what goes wrong with it: each command does what they mean, or says the next step.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, io, luna_bin, run, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    process::{Command, Stdio},
    time::Duration,
};

fn small(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts, bytes: 4 << 30, ..Setup::default() })
}

/// The command fails with one line that has these words.
fn says(out: &Output, words: &[&str]) -> Result {
    let is_right = out.code == 1 && out.err.lines().count() == 1 && words.iter().all(|word| out.err.contains(word));
    ensure!(is_right, "status {}, not {words:?}: {}{}", out.code, out.err, out.out);
    Ok(())
}

/// The lines that `luna disks` prints for a shell.
fn commands(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.trim().strip_prefix("luna ")).collect()
}

#[test]
fn snapshots_by_name_and_the_way_back() -> Result {
    let c = small("names", 1)?;
    let (disk, dir) = (c.path(0, "web.raw").display().to_string(), c.hosts[0].dir.display().to_string());
    fs::write(&disk, vec![1; 8192])?;
    c.luna(&["snapshot", &disk, "--name", "before"])?.ok("snapshot")?;
    says(&c.luna(&["snapshot", &disk, "--name", "before"])?, &["web.raw@before", "choose another name"])?;
    says(&c.luna(&["snapshot", &disk, "--name", "before", "upgrade"])?, &["needs quotes", "--name 'before upgrade'"])?;
    fs::write(&disk, vec![2; 8192])?;
    let changed = c.luna(&["diff", &format!("{disk}@before"), &disk])?.ok("diff")?.out;
    for words in [["diff", disk.as_str(), "before"], ["diff", "before", disk.as_str()]] {
        ensure!(c.luna(&words)?.ok("diff by name")?.out == changed && !changed.is_empty(), "{words:?}");
    }
    fs::create_dir(c.dir.join("before"))?;
    let beside = luna_tests::run_in(&c.dir, &luna_tests::luna_bin().display().to_string(), &["diff", &disk, "before"])?;
    ensure!(beside == changed, "a directory with the name of the snapshot matters");
    says(&c.luna(&["diff", &disk, &format!("{disk}@before")])?, &["the snapshot comes first"])?;
    says(&c.luna(&["rollback", &format!("{disk}@before"), &disk])?, &["the image comes first"])?;
    says(&c.luna(&["rollback", &disk, "after"])?, &["web.raw@after", "its snapshots are: before"])?;
    fs::remove_file(&disk)?;
    let out = c.luna(&["rollback", &disk, "before"])?;
    says(&out, &["does not exist", "luna clone"])?;
    let (_, advice) = out.err.trim().rsplit_once("luna clone ").context("a command")?;
    c.luna(&[&["clone"][..], &advice.split(' ').collect::<Vec<_>>()].concat())?.ok("the command in the message")?;
    ensure!(fs::read(&disk)? == vec![1; 8192], "the disk does not have the content of its snapshot");
    c.luna(&["fsck", "-n", &dir])?.ok("fsck by the mount point")?;
    c.finish()
}

#[test]
fn a_label_can_be_given_later() -> Result {
    let c = small("label", 2)?;
    let dir = |n: usize| c.hosts[n].dir.display().to_string();
    let label = |n: usize| c.status(n).map(|status| status["volume"]["label"].clone());
    says(&c.luna(&["tune", &dir(0), &format!("label={}", "x".repeat(64))])?, &["at most 63"])?;
    let shown = c.luna(&["tune", &dir(0), "label=vm disks", "lease=20s"])?.ok("tune")?.out;
    ensure!(shown.contains("label=vm disks") && shown.contains("lease=20s"), "{shown}");
    wait_until("the other host knows the label", Duration::from_secs(10), || label(1).is_ok_and(|label| label == "vm disks"))?;
    let superblock = c.luna(&["dump", &dir(1), "superblock"])?.ok("dump by the mount point")?.out;
    ensure!(superblock.contains("vm disks"), "{superblock}");
    c.luna(&["tune", &dir(1), "label="])?.ok("no label")?;
    wait_until("the label is gone", Duration::from_secs(10), || label(0).is_ok_and(|label| label == ""))?;
    c.finish()
}

/// A program of one host writes a disk that another host deletes by mistake.
#[test]
fn a_deleted_disk_is_shown_and_can_be_kept() -> Result {
    const SIZE: u64 = 32 << 20;
    let c = small("rescue", 2)?;
    let (disk, dir) = (io::direct(&c.path(0, "web.raw"))?, |n: usize| c.hosts[n].dir.display().to_string());
    disk.write_all_at(io::Aligned::pattern(SIZE as usize, 5).bytes(), 0)?;
    let shown = |n: usize| -> Result<Value> {
        let all: Value = serde_json::from_str(&c.luna(&["disks", "--json", &dir(n)])?.ok("disks")?.out)?;
        Ok(all["disks"].as_array().and_then(|all| all.first().cloned()).unwrap_or_default())
    };
    wait_until("both hosts know the disk", Duration::from_secs(20), || {
        (0..2).all(|n| shown(n).is_ok_and(|disk| disk["open_on"][0] == "host-a" && disk["deleted"] == false))
    })?;
    fs::remove_file(c.path(1, "web.raw"))?;
    let own = std::process::id();
    wait_until("it is shown as deleted", Duration::from_secs(20), || {
        let is_deleted = |disk: &Value| disk["deleted"] == true && disk["open_on"][0] == "host-a";
        shown(0).is_ok_and(|disk| is_deleted(&disk) && disk["programs"][0]["pid"] == own) && shown(1).is_ok_and(|disk| is_deleted(&disk))
    })?;
    let text = c.luna(&["disks", &dir(1)])?.ok("disks")?.out;
    ensure!(text.contains("(deleted)") && text.contains("'luna disks' on host-a"), "{text}");
    let text = c.luna(&["disks", &dir(0)])?.ok("disks")?.out;
    let [rescue] = commands(&text)[..] else { anyhow::bail!("no command for the rescue: {text}") };
    run("sh", &["-c", &format!("{} {rescue}", luna_bin().display())])?.ok("the command for the rescue")?;
    drop(disk);
    let kept = File::open(c.path(1, "web.raw"))?;
    io::expect(&kept, 0, SIZE as usize, 5, "the disk that was kept")?;
    ensure!(kept.metadata()?.len() == SIZE, "the disk that was kept has {} bytes", kept.metadata()?.len());
    drop(kept);
    c.finish()
}

/// Commands that were interrupted at any moment leave no hidden snapshot, or one that the next command removes.
#[test]
fn interrupted_snapshots_leave_nothing() -> Result {
    let c = small("interrupt", 1)?;
    let disk = c.path(0, "web.raw");
    fs::write(&disk, vec![1; 1 << 20])?;
    let hidden = || -> Result<usize> {
        let names = fs::read_dir(&c.hosts[0].dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().starts_with('.')));
        Ok(names.collect::<Result<Vec<bool>>>()?.into_iter().filter(|is_hidden| *is_hidden).count())
    };
    for n in 0..60 {
        let mut command = Command::new(luna_bin());
        let mut child =
            command.args(["snapshot", "--name", &n.to_string()]).arg(&disk).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        std::thread::sleep(Duration::from_micros(500 * n));
        let signal = [Signal::TERM, Signal::INT, Signal::KILL][n as usize % 3];
        kill_process(Pid::from_child(&child), signal)?;
        child.wait()?;
        ensure!(signal == Signal::KILL || hidden()? == 0, "{signal:?} has left a hidden file");
        if signal == Signal::KILL {
            c.luna(&["snapshot", "--name", &format!("after{n}"), &disk.display().to_string()])?.ok("snapshot")?;
            ensure!(hidden()? == 0, "a hidden file of a killed command is left");
        }
    }
    c.finish()
}

/// A daemon that was stopped with Ctrl-Z or a debugger answers no program.
#[test]
fn commands_end_if_the_daemon_hangs() -> Result {
    let c = small("stopped", 1)?;
    let disk = c.path(0, "web.raw").display().to_string();
    fs::write(&disk, "disk")?;
    c.signal(0, Signal::STOP)?;
    let out = c.luna(&["snapshot", &disk, "--name", "never"]);
    c.signal(0, Signal::CONT)?;
    says(&out?, &["does not reply", "kill -CONT"])?;
    ensure!(!c.path(0, "web.raw@never").exists(), "a command that has failed has an effect");
    c.finish()
}

#[test]
fn a_server_that_fails_leaves_no_file() -> Result {
    let c = Cluster::with("serve", Setup { hosts: 0, bytes: 1 << 30, ..Setup::default() })?;
    let (lun, socket) = (c.dir.join("new.img").display().to_string(), c.dir.join("new.sock").display().to_string());
    let missing = c.dir.join("missing/new.sock").display().to_string();
    says(&c.luna(&["serve", &lun, "--create", "100", "--socket", &socket])?, &["too small for a LUN"])?;
    says(&c.luna(&["serve", &lun, "--create", "1gb", "--socket", &missing])?, &["cannot listen"])?;
    let names = fs::read_dir(&c.dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect::<Result<Vec<_>>>()?;
    ensure!(!names.iter().any(|name| name.starts_with("new")), "left: {names:?}");
    c.discard();
    Ok(())
}

//! `luna fsck -y` as an administrator uses it: damage is found and repaired, and everything else is unchanged.

use crate::write_errors::lost_write_problems;
use anyhow::ensure;
use luna_format::{Block, superblock};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run, wait_until, wreck};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::{FileExt, symlink},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// Creates a volume with all kinds of objects, and unmounts it.
fn filled(name: &str) -> Result<Cluster> {
    let mut c = Cluster::without_volume(name, Setup { bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    c.mkfs()?;
    let n = c.add_host()?;
    c.mount(n)?;
    let at = |p: &str| c.path(n, p);
    fs::create_dir_all(at("vms/alice"))?;
    fs::create_dir(at("many"))?;
    fs::create_dir(at("vms/empty"))?;
    for k in 0..6u8 {
        fs::write(at(&format!("vms/alice/disk{k}")), vec![k + 1; 300_000 + usize::from(k) * 5000])?;
        fs::write(at(&format!("small{k}")), [k; 50])?;
    }
    (0..200).try_for_each(|k| fs::write(at(&format!("many/entry with a long name, number {k}")), format!("{k}")))?;
    // enough names for a tree in the root directory, which a repair writes again to add lost+found
    (0..100).try_for_each(|k| fs::write(at(&format!("a name in the root that fills a leaf, number {k}")), format!("{k}")))?;
    for name in ["one", "two"] {
        let disk = at("vms/alice/disk5");
        c.luna(&["snapshot", &disk.display().to_string(), "--name", name])?.ok("snapshot")?;
        File::options().write(true).open(disk)?.write_all_at(name.as_bytes(), 50_000)?;
    }
    symlink("vms/alice", at("link"))?;
    fs::hard_link(at("vms/alice/disk0"), at("vms/disk zero"))?;
    c.umount(n)?;
    Ok(c)
}

fn fsck(c: &Cluster, how: &str) -> Result<Output> {
    c.luna(&["fsck", how, &c.lun()])
}

/// Paths and contents of all files, except those in lost+found.
fn content(dir: &Path) -> Result<Vec<String>> {
    let script = "find . -path ./lost+found -prune -o -printf '%p %y %s %l\\n' -type f -exec cksum {} + | sort";
    let out = run("sh", &["-c", &format!("cd '{}' && {script}", dir.display())])?.ok("find")?;
    Ok(out.out.lines().filter(|l| !l.starts_with(". ") && !l.starts_with("./many d")).map(str::to_owned).collect())
}

/// Accepts each file that the status names as damaged, until it names none. Returns their number.
fn remove_marks(c: &Cluster) -> Result<usize> {
    let mut count = 0;
    wait_until("no file is damaged", Duration::from_mins(1), || {
        let Ok(problems) = lost_write_problems(c, 0) else { return false };
        for path in problems.iter().filter_map(|why| why.split_once(" is incomplete")).map(|(path, _)| path.trim_matches('\'')) {
            count += usize::from(File::open(path).is_err() && rustix::fs::removexattr(path, "user.luna.lost_writes").is_ok());
        }
        problems.is_empty()
    })?;
    Ok(count)
}

#[test]
fn damage_is_found_repaired_and_gone() -> Result {
    let c = filled("repair")?;
    c.mount(0)?;
    let mut before = content(&c.hosts[0].dir)?;
    c.umount(0)?;
    // The damage, the exit status of -p (which checks only superblock, slots and journals), and the number of lines that may change.
    for (code, safe, differ) in [
        ("G02", 0, 0),
        ("S01", 1, 0),
        ("B01", 0, 0),
        ("D07", 0, 4),
        ("U07", 0, 4),
        ("J01", 4, 0),
        ("C02", 4, 0),
        ("U01", 0, 4),
        ("I06", 0, 4),
        ("V01", 0, 0),
        ("V04", 0, 0),
    ] {
        wreck(&c.lun(), code)?;
        let found = fsck(&c, "-n")?;
        ensure!(
            found.code == 4 && found.out.contains(&format!("{code} ")),
            "{code}: -n ended with {}: {}{}",
            found.code,
            found.out,
            found.err
        );
        let preen = fsck(&c, "-p")?;
        ensure!(preen.code == safe, "{code}: -p ended with {}: {}{}", preen.code, preen.out, preen.err);
        if safe != 1 {
            let out = fsck(&c, "-y")?;
            ensure!(out.code == 1 && out.out.contains(" repaired "), "{code}: -y ended with {}: {}{}", out.code, out.out, out.err);
        }
        let clean = fsck(&c, "-n")?;
        ensure!(clean.code == 0, "{code}: -n afterwards: {}{}", clean.out, clean.err);
        c.mount(0)?;
        let marked = remove_marks(&c)?;
        ensure!(code != "U01" || marked >= 2, "{marked} owners of a block are marked");
        ensure!(differ > 0 || marked == 0, "{code}: {marked} files are marked");
        let after = content(&c.hosts[0].dir)?;
        c.umount(0)?;
        let changed = before.iter().filter(|l| !after.contains(l)).count();
        ensure!(changed <= differ, "{code}: {changed} lines of {} changed", before.len());
        before = after;
    }
    let out = c.luna(&["fsck", "-y", "--json", &c.lun()])?;
    let json: serde_json::Value = serde_json::from_str(&out.out)?;
    ensure!(out.code == 0 && json["clean"] == true && json["repairs"].as_array().is_some_and(Vec::is_empty), "{}", out.out);
    c.finish()
}

#[test]
fn repair_and_mount_exclude_each_other() -> Result {
    let mut c = filled("alone")?;
    c.mount(0)?;
    for how in ["-y", "-p"] {
        let out = fsck(&c, how)?;
        // At boot, a volume that other hosts use is not an error. An explicit repair is refused.
        ensure!(out.code == if how == "-y" { 8 } else { 0 }, "{how} on a mounted volume: {} {}{}", out.code, out.out, out.err);
    }
    // The host is killed. The repair waits until its lease has expired, replays its journal, and removes it from the cluster.
    let mut words = File::create(c.path(0, "last words"))?;
    words.write_all(b"x")?;
    words.sync_all()?;
    drop(words);
    c.kill(0)?;
    let out = wait_for(&c)?;
    ensure!(out.code == 1 && out.out.contains("J05 repaired"), "-y after a crash: {} {}{}", out.code, out.out, out.err);
    ensure!(out.err.contains("15.4 s"), "fsck must print its waiting time: {}", out.err);
    ensure!(fsck(&c, "-p")?.out.contains("clean"), "the short check afterwards");
    // An interrupted repair.
    let file = File::options().read(true).write(true).open(c.lun_file())?;
    let mut block = Block::zeroed();
    file.read_exact_at(&mut block.0, 0)?;
    let (volume, version, mut sb) = superblock::read(&block, 0)?;
    sb.incompat |= superblock::INCOMPAT_REPAIR;
    file.write_all_at(&sb.seal(volume, 0, version + 1).0, 0)?;
    let out = c.try_mount(0)?;
    ensure!(out.code == 1 && out.err.contains("luna fsck -y"), "mounting under a repair: {} {}", out.code, out.err);
    let out = fsck(&c, "-y")?;
    // The mark is only in one copy of the superblock, and is copied to the others.
    ensure!(out.code <= 1, "the next repair must continue: {} {}{}", out.code, out.out, out.err);
    c.mount(0)?;
    ensure!(fs::read_to_string(c.path(0, "last words"))? == "x", "what was synced before the crash");
    c.finish()
}

/// Runs `fsck -y` until the last heartbeat of the failed host is old enough.
fn wait_for(c: &Cluster) -> Result<Output> {
    let mut last = None;
    wait_until("the last heartbeat of the failed host is old enough", Duration::from_secs(20), || {
        last = fsck(c, "-y").ok();
        last.as_ref().is_some_and(|o| o.code != 8)
    })?;
    last.ok_or_else(|| anyhow::anyhow!("fsck did not run"))
}

/// Starts a repair without waiting for its end.
fn start_repair(c: &Cluster, how: &str) -> Result<Child> {
    let mut luna = Command::new(luna_bin());
    Ok(luna.args(["fsck", how, &c.lun()]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Waits for a repair. Returns its exit status and output.
fn ended(child: Child) -> Result<(i32, String)> {
    let out = child.wait_with_output()?;
    let said = format!("{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
    Ok((out.status.code().unwrap_or(-1), said))
}

fn signal(child: &Child, signal: Signal) -> Result {
    Ok(kill_process(Pid::from_child(child), signal)?)
}

#[test]
fn only_one_of_several_repairs_runs() -> Result {
    let c = filled("several")?;
    // All hosts boot at the same time: one repairs the volume, the others wait.
    wreck(&c.lun(), "S01")?;
    let all = (0..4).map(|_| start_repair(&c, "-p")).collect::<Result<Vec<_>>>()?;
    let all = all.into_iter().map(ended).collect::<Result<Vec<_>>>()?;
    ensure!(all.iter().all(|(code, _)| *code <= 1), "-p on four hosts: {all:?}");
    ensure!(all.iter().filter(|(code, _)| *code == 1).count() == 1, "exactly one must repair: {all:?}");
    ensure!(all.iter().any(|(_, said)| said.contains("waiting until that is done")), "the others must print what they wait for: {all:?}");
    // Explicit repairs: one repairs the volume, the others get an error.
    wreck(&c.lun(), "U01")?;
    let all = (0..3).map(|_| start_repair(&c, "-y")).collect::<Result<Vec<_>>>()?;
    let all = all.into_iter().map(ended).collect::<Result<Vec<_>>>()?;
    let repaired = |x: &&(i32, String)| x.0 == 1;
    let told = |x: &&(i32, String)| x.0 == 8 && x.1.contains("being repaired right now by");
    // The third repair may start after the end of the first one.
    ensure!(all.iter().filter(repaired).count() == 1, "exactly one must repair: {all:?}");
    ensure!(
        all.iter().all(|x| x.0 == 0 || repaired(&x) || told(&x)) && all.iter().any(|x| told(&x)),
        "the others must get an error: {all:?}"
    );
    ensure!(fsck(&c, "-n")?.code == 0, "clean afterwards");
    c.finish()
}

#[test]
fn a_repair_that_was_stopped_writes_no_more() -> Result {
    let mut c = filled("stood")?;
    c.mount(0)?;
    c.kill(0)?;
    // The first repair has reserved the volume, and waits for the lease of the failed host. Then it is stopped.
    let first = start_repair(&c, "-y")?;
    std::thread::sleep(Duration::from_secs(8));
    let out = fsck(&c, "-y")?;
    ensure!(
        out.code == 8 && out.err.contains("being repaired right now by"),
        "while the first repair writes heartbeats: {} {}{}",
        out.code,
        out.out,
        out.err
    );
    let out = c.luna(&["mkfs", &c.lun(), "--yes", "--force"])?;
    ensure!(out.code == 1 && out.err.contains("being repaired right now by"), "mkfs under a repair: {}", out.err);
    signal(&first, Signal::STOP)?;
    let out = wait_for(&c)?;
    ensure!(out.code == 1 && out.out.contains("J05 repaired"), "the next repair must take over: {} {}{}", out.code, out.out, out.err);
    signal(&first, Signal::CONT)?;
    let (code, said) = ended(first)?;
    ensure!(code == 8 && said.contains("was stopped for too long"), "the first repair must end with an error: {code} {said}");
    ensure!(!said.contains(" repaired "), "the first repair must not change anything: {said}");
    ensure!(fsck(&c, "-n")?.code == 0, "clean afterwards");
    c.mount(0)?;
    ensure!(fs::read(c.path(0, "small3"))? == [3; 50], "content after the repair");
    c.finish()
}

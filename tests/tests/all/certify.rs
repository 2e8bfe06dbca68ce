//! `luna certify` on files and NBD servers, honest ones and liars. The cases `certify` and `certify-lies` of `tests/san` have those with
//! reservations.

use anyhow::{Context, ensure};
use luna_tests::liar::{Liar, Lie};
use luna_tests::{Cluster, Kind, Output, Result, Setup, luna_bin, run, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The results that depend on the speed of the machine.
const TIMED: [&str; 5] = ["fence", "discard", "latency", "flush", "heartbeat"];

fn empty_lun(name: &str, kind: Kind) -> Result<Cluster> {
    Cluster::without_volume(name, Setup { bytes: 128 << 20, kind, slots: 2, ..Setup::default() })
}

fn luna(args: &[&str]) -> Result<Output> {
    run(&luna_bin().display().to_string(), args)
}

/// Runs the command on so many hosts at once.
fn certify(lun: &str, hosts: usize, options: &[&str]) -> Result<Vec<Output>> {
    let one = |n: usize| {
        luna(&[&["certify", lun, "--hosts", &hosts.to_string(), "--time", "2s", "--name", &format!("kvm{n}")], options].concat())
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = (1..=hosts).map(|n| scope.spawn(move || one(n))).collect();
        all.into_iter().map(|host| host.join().ok().context("a host has ended")?).collect()
    })
}

/// The report of a run, which all hosts must agree on.
fn report(lun: &str, hosts: usize, options: &[&str], code: i32) -> Result<Value> {
    let mut reports = Vec::new();
    for out in certify(lun, hosts, &[&["--json"], options].concat())? {
        ensure!(out.code == code, "status {}: {}{}", out.code, out.err, out.out);
        ensure!(!out.out.contains("kvm") && !out.out.contains(".sock") && !out.out.contains("lt-"), "a name in the report: {}", out.out);
        reports.push(serde_json::from_str::<Value>(&out.out)?);
    }
    ensure!(reports.iter().all(|report| report["checks"] == reports[0]["checks"]), "the hosts differ: {reports:#?}");
    Ok(reports.remove(0))
}

fn with_result<'a>(report: &'a Value, result: &str) -> Vec<&'a str> {
    let checks = report["checks"].as_array().into_iter().flatten();
    checks.filter(|one| one["result"] == result).filter_map(|one| one["check"].as_str()).collect()
}

fn line<'a>(report: &'a Value, check: &str) -> &'a Value {
    report["checks"].as_array().into_iter().flatten().find(|one| one["check"] == check).unwrap_or(&Value::Null)
}

fn require_honest(report: &Value, ok: &[&str]) -> Result {
    let hurts = with_result(report, "hurts");
    ensure!(with_result(report, "unsafe").is_empty() && hurts.iter().all(|check| TIMED.contains(check)), "{report:#}");
    ensure!(ok.iter().all(|check| line(report, check)["result"] == "ok"), "not all of {ok:?} are ok: {report:#}");
    Ok(())
}

/// A program for `--step-cmd` that restarts a liar.
fn restarter(dir: &Path, liar: &Liar) -> Result<String> {
    let (program, file) = (dir.join("steps"), liar.restart_file.display());
    fs::write(&program, format!("#!/bin/sh\n[ \"$1\" = restart ] || exit 3\ntouch {file}\nwhile [ -e {file} ]; do sleep 0.1; done\n"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(program.display().to_string())
}

fn liar_report(lie: Lie, code: i32) -> Result<Value> {
    let c = empty_lun("liar", Kind::Luna)?;
    let liar = Liar::start(&c.dir, lie)?;
    let report = report(&liar.lun, 2, &["--step-cmd", &restarter(&c.dir, &liar)?], code)?;
    c.discard();
    Ok(report)
}

/// The lie is found by `check`, with these words. Only the checks `also` may fail beside it.
fn is_found(lie: Lie, (check, result): (&str, &str), words: &str, also: &[&str]) -> Result {
    let report = liar_report(lie, if result == "unsafe" { 3 } else { 0 })?;
    let found = line(&report, check);
    ensure!(found["result"] == result && found["found"].as_str().is_some_and(|text| text.contains(words)), "{report:#}");
    ensure!(with_result(&report, "unsafe").iter().all(|other| *other == check || also.contains(other)), "{report:#}");
    Ok(())
}

#[test]
fn luna_serve_is_certified_by_three_hosts_and_left_empty() -> Result {
    let mut c = empty_lun("certify", Kind::Luna)?;
    let report = report(&c.lun(), 3, &[], 0)?;
    require_honest(
        &report,
        &["same-lun", "addresses", "late-writes", "stays-out", "errors", "visibility", "neighbours", "zeroes", "busy"],
    )?;
    ensure!(line(&report, "restart-data")["result"] == "skipped" && report["hosts"].as_array().is_some_and(|hosts| hosts.len() == 3));
    ensure!(line(&report, "late-writes")["figures"]["fences"].as_f64().is_some_and(|fences| fences > 3.0), "{report:#}");
    ensure!(line(&report, "cut-off")["found"] == "only for SCSI and NVMe disks", "a terminal would not help: {report:#}");
    let content = fs::read(c.lun_file())?;
    ensure!(content[..128 << 10].iter().chain(&content[132 << 10..]).all(|byte| *byte == 0), "test data is left");
    let table = certify(&c.lun(), 1, &[])?.remove(0).ok("a second run, alone")?.out;
    ensure!(table.contains("Not tested: same-lun, ") && table.contains("\nluna mkfs --label NAME nbd"), "{table}");
    let discards = table.contains("Mount options: discard.");
    c.mkfs()?;
    let host = c.add_host()?;
    c.mount(host)?;
    ensure!(c.status(host)?["discard"] == discards, "{table}");
    c.finish()
}

#[test]
fn other_servers_and_files_are_honest_but_cannot_fence() -> Result {
    let c = empty_lun("certify-other", Kind::Nbdkit)?;
    let served = report(&c.lun(), 2, &[], 0)?;
    require_honest(&served, &["same-lun", "visibility", "torn-blocks", "neighbours", "zeroes"])?;
    ensure!(line(&served, "fence")["found"] == "this NBD server cannot fence a host", "{served:#}");
    let file = c.dir.join("plain.img");
    File::create(&file)?.set_len(128 << 20)?;
    let local = report(&file.display().to_string(), 2, &[], 0)?;
    require_honest(&local, &["same-lun", "visibility", "torn-blocks", "neighbours", "zeroes"])?;
    ensure!(line(&local, "discard")["figures"]["freed_mib"].as_f64().is_some_and(|mib| mib >= 7.0), "{local:#}");
    c.discard();
    Ok(())
}

#[test]
fn a_server_that_restarts_with_its_data_is_no_liar() -> Result {
    require_honest(&liar_report(Lie::None, 0)?, &["restart-data", "visibility", "torn-blocks", "neighbours", "zeroes", "addresses", "busy"])
}

#[test]
fn dropped_flushed_data_is_found() -> Result {
    is_found(Lie::DropsFlushedData, ("restart-data", "unsafe"), "flushed writes were lost", &[])
}

#[test]
fn torn_blocks_are_found() -> Result {
    is_found(Lie::TearsBlocks, ("torn-blocks", "unsafe"), "stored only in part", &["addresses", "discard", "restart-data"])?;
    is_found(Lie::WritesInHalves, ("torn-blocks", "hurts"), "were torn", &[])
}

#[test]
fn lost_neighbours_and_old_reads_are_found() -> Result {
    is_found(Lie::LosesNeighbours, ("neighbours", "unsafe"), "were undone", &[])?;
    is_found(Lie::MirrorsLate, ("visibility", "unsafe"), "returned stale data", &[])?;
    is_found(Lie::CachesReads, ("visibility", "unsafe"), "returned stale data", &["neighbours", "addresses", "restart-data"])
}

#[test]
fn wrong_zeroes_discards_and_addresses_are_found() -> Result {
    is_found(Lie::KeepsOldData, ("zeroes", "unsafe"), "still has old data", &[])?;
    is_found(Lie::DiscardsTooMuch, ("discard", "unsafe"), "outside its range", &[])?;
    is_found(Lie::DiscardsLate, ("discard", "unsafe"), "written after it completed", &[])?;
    is_found(Lie::RepeatsAddresses, ("addresses", "unsafe"), "does not keep", &[])
}

#[test]
fn errors_under_load_are_found() -> Result {
    is_found(Lie::FailsWhenBusy, ("busy", "hurts"), "failed under load", &[])
}

#[test]
fn the_volume_gets_the_lease_that_a_stalling_server_needs() -> Result {
    let c = empty_lun("certify-lease", Kind::Luna)?;
    let (liar, dir) = (Liar::start(&c.dir, Lie::Stalls)?, c.dir.join("mount").display().to_string());
    let report = report(&liar.lun, 2, &[], 0)?;
    let lease = report["settings"][0].as_str().filter(|setting| setting.starts_with("lease=")).with_context(|| format!("{report:#}"))?;
    let made = luna(&["mkfs", &liar.lun, "--slots", "2"])?.ok("mkfs")?.out;
    ensure!(made.contains(&format!("from luna certify: {lease}")), "{made}");
    luna(&["fsck", "-n", &liar.lun])?.ok("fsck")?;
    fs::create_dir(&dir)?;
    luna(&["mount", &liar.lun, &dir, "--listen", "127.0.0.1:0", "-o", "nodiscard,fence=lease"])?.ok("mount")?;
    let (settings, status) = (luna(&["tune", &dir]), luna(&["status", &dir, "--json"]));
    luna(&["umount", &dir])?.ok("umount")?;
    let (settings, status) = (settings?.out, serde_json::from_str::<Value>(&status?.out)?);
    ensure!(settings.contains(lease) && settings.contains(&format!("level={}", luna_format::cluster::FEATURE_LEVEL)), "{settings}");
    ensure!(status["discard"] == false, "{status:#}");
    luna(&["fsck", "-n", &liar.lun])?.ok("fsck")?;
    let again = luna(&["mkfs", &liar.lun, "--slots", "2", "--force"])?.ok("mkfs")?.out;
    ensure!(!again.contains("luna certify"), "a LUN that was used has no verdict: {again}");
    c.discard();
    Ok(())
}

#[test]
fn content_is_refused_and_unchanged() -> Result {
    let mut c = empty_lun("certify-content", Kind::Luna)?;
    let refused = |c: &Cluster, options: &[&str], words: &str| {
        let out = certify(&c.lun(), 1, options)?.remove(0);
        ensure!(out.code != 0 && out.err.lines().next().is_some_and(|line| line.contains(words)), "{options:?}: {out:?}");
        Ok(())
    };
    let file = File::options().write(true).open(c.lun_file())?;
    file.write_all_at(&[7], (100 << 20) + 5)?;
    refused(&c, &[], "unknown data at byte 104857605")?;
    luna(&["mkfs", &c.lun(), "--slots", "4", "--label", "test", "--force"])?.ok("mkfs")?;
    let before = fs::read(c.lun_file())?;
    refused(&c, &[], "holds the Luna volume 'test'")?;
    refused(&c, &["--force"], "confirm --force with --yes")?;
    refused(&c, &["-fy", "--report", "/no/such/dir/r.json"], "cannot write /no/such/dir/r.json")?;
    refused(&c, &["-fy", "--report", &c.lun_file().display().to_string()], "is not an earlier report")?;
    refused(&c, &["-fy", "--step-cmd", "/no/such/program"], "give the path of a program")?;
    ensure!(fs::read(c.lun_file())? == before, "the LUN has changed");
    let host = c.add_host()?;
    c.mount(host)?;
    refused(&c, &["-fy"], "mounted right now by host-a")?;
    c.kill(host)?;
    refused(&c, &["-fy"], "host-a did not unmount it")?;
    c.mount(host)?;
    c.umount(host)?;
    report(&c.lun(), 2, &["-fy"], 0)?;
    // no copy of the superblock is left
    c.mkfs()?;
    c.finish()
}

fn is_refused(lun: &str, options: &[&str], words: &str) -> Result {
    let out = certify(lun, 1, options)?.remove(0);
    ensure!(out.code == 1 && out.err.contains(words) && out.err.contains("nothing was written"), "{options:?}: {out:?}");
    Ok(())
}

/// sfdisk keeps the first bytes of a disk as boot code, and with them the mark of an interrupted run.
#[test]
fn a_partition_table_written_after_an_interrupted_run_is_content() -> Result {
    let c = empty_lun("certify-marked", Kind::Luna)?;
    let lun = c.dir.join("plain.img");
    let file = File::create(&lun)?;
    file.set_len(64 << 20)?;
    file.write_all_at(b"luna certify has begun on this LUN\n", 0)?;
    let lun = lun.display().to_string();
    run("sh", &["-c", "echo start=4MiB | sfdisk -q \"$0\"", &lun])?.ok("sfdisk")?;
    is_refused(&lun, &[], "MBR partition table")?;
    c.discard();
    Ok(())
}

#[test]
fn force_does_not_overwrite_a_lun_that_somebody_uses() -> Result {
    let c = empty_lun("certify-used", Kind::Luna)?;
    let path = c.dir.join("plain.img");
    let file = File::create(&path)?;
    file.set_len(64 << 20)?;
    let lun = path.display().to_string();
    // The LUN once held a volume, and still has two copies of its superblock.
    luna(&["mkfs", "--slots", "1", &lun])?.ok("mkfs")?;
    file.write_all_at(b"XFSB", 0)?;

    let mut qemu = Command::new("qemu-io").args(["-f", "raw", &lun]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // The prompt appears once the image is open.
    std::io::Read::read_exact(qemu.stdout.as_mut().context("no pipe")?, &mut [0])?;
    is_refused(&lun, &["-fy"], "locked by another program")?;
    let mkfs = luna(&["mkfs", "--force", "--yes", &lun])?;
    ensure!(mkfs.code != 0 && mkfs.err.contains("locked by another program"), "{mkfs:?}");
    qemu.wait()?;

    // A heartbeat at the place where VMFS has it.
    std::thread::scope(|scope| {
        let refusal = scope.spawn(|| is_refused(&lun, &["-fy"], "its content has just changed"));
        for count in (1_u64..).take_while(|_| !refusal.is_finished()) {
            file.write_all_at(&count.to_le_bytes(), 21 << 20)?;
            std::thread::sleep(Duration::from_millis(200));
        }
        refusal.join().ok().context("the thread panicked")?
    })?;
    c.discard();
    Ok(())
}

/// Starts a long run on two hosts, and returns when they check.
fn long_run(c: &Cluster) -> Result<[Child; 2]> {
    let start = |name: &str| {
        let log = File::create(c.dir.join(name))?;
        let mut command = Command::new(luna_bin());
        command.args(["certify", &c.lun(), "--hosts", "2", "--time", "100s", "--name", name]).stdin(Stdio::null());
        Result::Ok(command.stdout(log.try_clone()?).stderr(log).spawn()?)
    };
    let hosts = [start("kvm1")?, start("kvm2")?];
    wait_until("the checks", Duration::from_mins(2), || said(c, "kvm2").contains("read-after-write consistency"))?;
    Ok(hosts)
}

fn said(c: &Cluster, host: &str) -> String {
    fs::read_to_string(c.dir.join(host)).unwrap_or_default()
}

#[test]
fn a_run_keeps_others_out_and_ends_on_all_hosts() -> Result {
    let c = empty_lun("certify-stop", Kind::Luna)?;
    let [mut first, mut second] = long_run(&c)?;
    let (mkfs, late) = (luna(&["mkfs", &c.lun(), "-ff"])?, certify(&c.lun(), 1, &[])?.remove(0));
    kill_process(Pid::from_child(&first), Signal::TERM)?;
    let codes = [first.wait()?.code(), second.wait()?.code()];
    ensure!(mkfs.code == 1 && mkfs.err.contains("luna certify is testing"), "{mkfs:?}");
    ensure!(late.code == 1 && late.err.contains("without this host"), "{late:?}");
    let text = said(&c, "kvm2");
    ensure!(codes == [Some(1); 2] && text.contains("Verdict: none") && text.contains("host 1 has stopped: it was interrupted"), "{text}");
    let mkfs = luna(&["mkfs", &c.lun()])?;
    ensure!(mkfs.code == 1 && mkfs.err.contains("an unfinished run of luna certify"), "{mkfs:?}");
    // a RAID leaves the mark alone
    let file = File::options().write(true).open(c.lun_file())?;
    file.write_all_at(&[0xfc, 0x4e, 0x2b, 0xa9], 4096)?;
    let refused = certify(&c.lun(), 1, &[])?.remove(0);
    ensure!(refused.code == 1 && refused.err.contains("unknown data at byte 4096"), "{refused:?}");
    file.write_all_at(&[0; 4], 4096)?;
    report(&c.lun(), 2, &[], 0)?;
    c.discard();
    Ok(())
}

#[test]
fn a_volume_does_not_take_an_unsafe_lun_unasked() -> Result {
    let c = Cluster::with("certify-add", Setup { bytes: 1 << 30, hosts: 1, slots: 2, options: "discard", ..Setup::default() })?;
    let (liar, dir) = (Liar::start(&c.dir, Lie::DiscardsTooMuch)?, c.hosts[0].dir.display().to_string());
    report(&liar.lun, 1, &[], 3)?;
    let added = luna(&["volume", "add", &dir, &liar.lun, "--force"])?;
    ensure!(added.code == 1 && added.err.contains("unsafe: discard; nothing was changed. Mount with -o nodiscard"), "{added:?}");
    c.umount(0)?;
    luna(&["mount", &c.lun(), &dir, "--listen", "127.0.0.1:0"])?.ok("mount")?;
    let replaced = luna(&["volume", "replace", &dir, "0", &liar.lun]);
    c.umount(0)?;
    ensure!(replaced.as_ref().is_ok_and(|out| out.code == 1 && out.err.contains("Use --force to accept it")), "{replaced:?}");
    c.finish()
}

/// Mounts a volume, deletes every other of some images, and trims it. Returns what the commands have said, and whether the rest is intact.
fn delete_images(c: &Cluster, lun: &str, options: &str) -> Result<(String, bool)> {
    let dir = c.dir.join("volume");
    fs::create_dir_all(&dir)?;
    let shown = dir.display().to_string();
    let mut said = luna(&["mount", lun, &shown, "--listen", "127.0.0.1:0", "-o", options, "-o", "fence=lease"])?.ok("mount")?.err;
    let content = vec![7; (3 << 19) + 4096];
    let images: Vec<_> = (0..8).map(|number| dir.join(format!("{number}.raw"))).collect();
    for image in &images {
        fs::write(image, &content)?;
        File::open(image)?.sync_all()?;
    }
    images.iter().step_by(2).try_for_each(fs::remove_file)?;
    for command in ["status", "doctor", "trim"] {
        let output = luna(&[command, &shown])?;
        said += &(output.out + &output.err);
    }
    luna(&["umount", "--force", &shown])?;
    let is_mounted = luna(&["mount", lun, &shown, "-o", "standalone"])?.code == 0;
    let is_intact = is_mounted && images.iter().skip(1).step_by(2).all(|image| fs::read(image).is_ok_and(|found| found == content));
    luna(&["umount", &shown])?;
    Ok((said, is_intact))
}

#[test]
fn a_volume_remembers_that_discards_destroy_its_data() -> Result {
    let c = empty_lun("certify-discards", Kind::Luna)?;
    let liar = Liar::start(&c.dir, Lie::DiscardsTooMuch)?;
    report(&liar.lun, 1, &[], 3)?;
    let refused = luna(&["mkfs", &liar.lun, "--slots", "2", "--yes"])?;
    ensure!(refused.code == 1 && refused.err.contains("unsafe: discard; nothing was written"), "{refused:?}");
    // The second time, only the volume knows the verdict.
    for _ in 0..2 {
        let made = luna(&["mkfs", &liar.lun, "--slots", "2", "--force"])?.ok("mkfs")?.out;
        ensure!(made.contains("from luna certify: no discards"), "{made}");
    }
    let (said, is_intact) = delete_images(&c, &liar.lun, "discard")?;
    ensure!(is_intact && !said.contains("luna discard,"), "{said}");
    for words in ["the option 'discard' has no effect", "the volume is not trimmed", "off: luna certify", "mount with discard=force"] {
        ensure!(said.contains(words), "'{words}' is missing: {said}");
    }
    let (said, is_intact) = delete_images(&c, &liar.lun, "discard=force")?;
    ensure!(!is_intact && said.contains("forced, although"), "{said}");
    c.discard();
    Ok(())
}

#[test]
fn a_volume_learns_the_verdict_of_an_added_lun() -> Result {
    let c = Cluster::with("certify-learn", Setup { bytes: 1 << 30, hosts: 2, slots: 2, ..Setup::default() })?;
    let liar = Liar::start(&c.dir, Lie::DiscardsTooMuch)?;
    let [first, second] = [0, 1].map(|host| c.hosts[host].dir.display().to_string());
    report(&liar.lun, 1, &[], 3)?;
    luna(&["tune", &first, "fence=lease"])?.ok("tune")?;
    luna(&["volume", "add", &first, &liar.lun, "--force"])?.ok("volume add")?;
    let trimmed = luna(&["trim", &second])?;
    ensure!(trimmed.code == 1 && trimmed.err.contains("the volume is not trimmed"), "{trimmed:?}");
    let restarted = luna(&["restart", &second, "-o", "discard"])?;
    ensure!(restarted.code == 1 && restarted.err.contains("the option 'discard' has no effect"), "{restarted:?}");
    c.umount(1)?;
    c.command(c.mount_command(1, &c.hosts[1].name).args(["-o", "discard"]))?.ok("mount")?;
    let status = c.ask_status(1)?;
    ensure!(status.discard_is_unsafe && status.discard == Some(false), "{}", status.json);
    c.finish()
}

/// Neither host can tell the other one anything.
#[test]
fn a_host_that_wakes_up_leaves_a_new_volume_alone() -> Result {
    let c = empty_lun("certify-wake", Kind::Luna)?;
    let [mut first, mut second] = long_run(&c)?;
    kill_process(Pid::from_child(&first), Signal::STOP)?;
    let code = second.wait()?.code();
    let made = luna(&["mkfs", &c.lun(), "--force", "--slots", "2"]);
    let before = fs::read(c.lun_file())?;
    kill_process(Pid::from_child(&first), Signal::CONT)?;
    ensure!(first.wait()?.code() == Some(1) && said(&c, "kvm1").contains("another program is using the LUN"), "{}", said(&c, "kvm1"));
    ensure!(code == Some(1) && said(&c, "kvm2").contains("host 1 has written no heartbeat"), "{}", said(&c, "kvm2"));
    made?.ok("mkfs")?;
    // a thread that was stopped between the check and its request sends this one request
    let now = fs::read(c.lun_file())?;
    let changed = before.chunks(4096).zip(now.chunks(4096)).filter(|(before, now)| before != now).count();
    ensure!(changed <= 2, "{changed} blocks have changed");
    c.discard();
    Ok(())
}

/// Its writes would look like damage to the new run.
#[test]
fn a_host_that_wakes_up_leaves_a_new_run_alone() -> Result {
    let c = empty_lun("certify-again", Kind::Luna)?;
    let [mut sleeper, mut second] = long_run(&c)?;
    // In the middle of the step, it does not look at the other host.
    std::thread::sleep(Duration::from_secs(2));
    kill_process(Pid::from_child(&sleeper), Signal::STOP)?;
    kill_process(Pid::from_child(&second), Signal::TERM)?;
    second.wait()?;
    // A host may write for 10 s after it has read the mark.
    std::thread::sleep(Duration::from_secs(10));
    let log = File::create(c.dir.join("again"))?;
    let mut command = Command::new(luna_bin());
    command.args(["certify", &c.lun(), "--hosts", "1", "--time", "20s", "--name", "kvm2", "--yes"]);
    let mut again = command.stdout(log.try_clone()?).stderr(log).spawn()?;
    let has_begun = wait_until("the new run", Duration::from_mins(2), || said(&c, "again").contains("read-after-write consistency"));
    kill_process(Pid::from_child(&sleeper), Signal::CONT)?;
    let codes = [sleeper.wait()?.code(), again.wait()?.code()];
    has_begun?;
    let text = said(&c, "kvm1");
    ensure!(codes == [Some(1), Some(0)] && text.contains("has started on kvm2 without this host"), "{text}{}", said(&c, "again"));
    c.discard();
    Ok(())
}

#[test]
fn the_manual_has_each_check() -> Result {
    let c = empty_lun("certify-docs", Kind::Luna)?;
    let (report, page) = (report(&c.lun(), 1, &[], 0)?, fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/fencing.md"))?);
    let checks: Vec<&str> = report["checks"].as_array().into_iter().flatten().filter_map(|one| one["check"].as_str()).collect();
    let section = page.split("\n## ").find(|section| section.starts_with("The checks")).context("no section about the checks")?;
    let described: Vec<&str> = section.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    ensure!(described == checks, "docs/fencing.md has {described:?}, the command has {checks:?}");
    c.discard();
    Ok(())
}

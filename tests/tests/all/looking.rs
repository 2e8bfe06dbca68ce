//! Whoever only looks at a volume gets no silent host evicted.

use crate::protect::lab::Lab;
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, tool, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Twice the lease, and far less than the failover time.
const SILENCE: Duration = Duration::from_secs(24);
const NOBODY: u32 = 65_534;

/// What a command line does while a host is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// It says that it has not examined the files, and names the host.
    Skips,
    /// It needs no file, or names the host in other words.
    Ends,
    /// It runs until it is stopped, or until the host is back.
    Stays,
}
use Outcome::{Ends, Skips, Stays};

/// Every way to look. IMAGE has the snapshot `night`.
const LOOKS: &[(&str, Outcome)] = &[
    ("attach --show IMAGE", Skips),
    ("backup list SHARE VOLUME/images/100", Skips),
    ("backup mount SHARE VOLUME/images/100 VOLUME/images --dry-run", Skips),
    ("backup prune SHARE --dry-run", Ends),
    ("backup restore SHARE 100 --into VOLUME/images --dry-run", Skips),
    ("clone IMAGE@night VOLUME/images/100/clone.raw --dry-run", Skips),
    ("defrag VOLUME --dry-run", Skips),
    ("diff IMAGE@night IMAGE", Skips),
    ("disks VOLUME", Skips),
    ("disks VOLUME --snapshots", Skips),
    ("disks IMAGE", Skips),
    ("disks VOLUME --wait", Stays),
    ("doctor VOLUME", Skips),
    ("du IMAGE", Skips),
    ("events VOLUME", Ends),
    ("ha VOLUME", Ends),
    ("limit IMAGE", Skips),
    ("protect VOLUME", Skips),
    ("protect VOLUME --serve", Stays),
    ("quota VOLUME/images", Skips),
    ("replica failover VOLUME/replica --dry-run", Skips),
    ("replica list VOLUME/replica", Skips),
    ("replica prune VOLUME/replica --before yesterday --dry-run", Skips),
    ("replica test VOLUME/replica --into VOLUME/test --dry-run", Skips),
    ("rollback IMAGE night --dry-run", Skips),
    ("setup LUN VOLUME -o on_evict=/bin/true --dry-run", Ends),
    ("snapshot IMAGE --name other --dry-run", Skips),
    ("status VOLUME", Ends),
    ("status VOLUME --metrics", Ends),
    ("top VOLUME", Ends),
    ("tune VOLUME", Ends),
    ("undelete VOLUME", Ends),
    ("undelete VOLUME/images", Stays),
    ("undelete VOLUME --purge --dry-run", Ends),
    ("vm clone VOLUME web copy --dry-run", Skips),
    ("vm delete VOLUME web --dry-run", Skips),
    ("vm list VOLUME", Skips),
    ("vm register VOLUME web --dry-run", Skips),
    ("vm restore SHARE 100 --into VOLUME/images --dry-run", Skips),
    ("vm rollback VOLUME 100 --dry-run", Skips),
    ("vm snapshot VOLUME web --dry-run", Skips),
    ("vm snapshot VOLUME 100 --list", Skips),
    ("volume remove VOLUME 0 --dry-run", Ends),
    ("volume status VOLUME", Ends),
    ("web VOLUME --listen 127.0.0.1:0 --token-file SHARE/web-token --scan-pause 1s", Stays),
];

/// The commands that always change something, copy data, or use no mount.
const OTHERS: &str = "backup hold, backup init, backup release, backup run, backup verify, certify, confirm-dead, demo, detach, dump, export, \
                      freeze, fsck, grow, import, mkfs, mount, notify, receive, replica handover, resignature, restart, send, serve, split, trim, \
                      umount, volume add, volume replace";

/// The commands at and below this one that have no subcommands, each with its help.
fn leaves(command: &str) -> Result<Vec<(String, String)>> {
    let words = if command.is_empty() { vec!["help", "--all"] } else { command.split(' ').chain(["-h"]).collect() };
    let help = tool(&luna_bin().to_string_lossy(), &words)?;
    let Some((_, rest)) = help.split_once("<COMMAND>\n") else { return Ok(vec![(command.to_owned(), help)]) };
    let rows = rest.lines().take_while(|line| *line != "Options:").filter_map(|line| line.strip_prefix("  "));
    let names = rows.filter_map(|row| row.split(' ').next()).filter(|name| !["", "help"].contains(name));
    Ok(names.map(|name| leaves(format!("{command} {name}").trim())).collect::<Result<Vec<_>>>()?.concat())
}

#[test]
fn each_command_and_each_dry_run_is_classified() -> Result {
    let commands = leaves("")?;
    ensure!(commands.iter().any(|(command, _)| command == "vm list"), "the help cannot be parsed: {commands:?}");
    for (command, help) in commands {
        let lines: Vec<&str> = LOOKS.iter().map(|(line, _)| *line).filter(|line| line.starts_with(&format!("{command} "))).collect();
        ensure!(lines.is_empty() == OTHERS.split(", ").any(|other| other == command), "add 'luna {command}' to either LOOKS or OTHERS");
        let has_dry_run = help.lines().any(|line| line.trim_start().trim_start_matches("-n, ").starts_with("--dry-run"));
        ensure!(!has_dry_run || lines.iter().any(|line| line.contains("--dry-run")), "add 'luna {command} --dry-run' to LOOKS");
    }
    Ok(())
}

struct Look {
    line: &'static str,
    outcome: Outcome,
    process: Child,
    output: PathBuf,
}

fn start_looks(lab: &Lab, round: &str, outcomes: &[Outcome]) -> Result<Vec<Look>> {
    let start = |(number, &(line, outcome)): (usize, &(&'static str, Outcome))| {
        let output = lab.cluster.dir.join(format!("{round}-{number}.out"));
        let file = File::create(&output)?;
        let mut command = Command::new(luna_bin());
        let expand = |word: &str| if word == "LUN" { lab.cluster.lun() } else { lab.expand(word) };
        command.args(line.replace("IMAGE", "VOLUME/images/100/disk.raw").split(' ').map(expand));
        let process = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Look { line, outcome, process, output })
    };
    LOOKS.iter().enumerate().filter(|(_, (_, outcome))| outcomes.contains(outcome)).map(start).collect()
}

/// Host 1 is the last to change each file and directory, so host 0 has none of their locks.
fn lab_with_busy_host(name: &str) -> Result<Lab> {
    let lab = Lab::new(name, 2)?;
    lab.host.set(1);
    lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name night")?;
    lab.ok("quota VOLUME/images --size 1G")?;
    lab.ok("protect VOLUME/images --backup SHARE --run")?;
    fs::create_dir(lab.path("replica"))?;
    tool("find", &[&lab.expand("VOLUME"), "!", "-name", "*@*", "-exec", "touch", "-c", "{}", "+"])?;
    lab.host.set(0);
    Ok(lab)
}

fn expect_no_eviction(lab: &Lab) -> Result {
    let events = lab.ok("events VOLUME")?.out;
    ensure!(!events.contains("evicted"), "{events}");
    Ok(())
}

/// The first round begins before anybody knows of the silence, so no check at the start of a command can save the host.
fn look_during_silence(name: &str, outcomes: &[Outcome]) -> Result {
    let lab = lab_with_busy_host(name)?;
    lab.cluster.signal(1, Signal::STOP)?;
    let stopped = Instant::now();
    let early = start_looks(&lab, "early", outcomes)?;
    let is_silent = || lab.cluster.ask_status(0).is_ok_and(|status| status.has_absent_member());
    wait_until("the host is silent", SILENCE, is_silent)?;
    let mut late = start_looks(&lab, "late", outcomes)?;
    fs::metadata(&lab.cluster.hosts[0].dir)?;
    rustix::fs::statvfs(&lab.cluster.hosts[0].dir)?;
    let mut waiting = Vec::new();
    let has_ended = wait_until("the commands have ended", Duration::from_secs(45), || {
        let is_waiting = |look: &mut Look| (look.outcome != Stays && matches!(look.process.try_wait(), Ok(None))).then_some(look.line);
        waiting = late.iter_mut().filter_map(is_waiting).collect();
        waiting.is_empty()
    });
    sleep(SILENCE.saturating_sub(stopped.elapsed()));
    lab.cluster.signal(1, Signal::CONT)?;
    let mut outputs = Vec::new();
    for look in &late {
        outputs.push((look.line, look.outcome, fs::read_to_string(&look.output)?));
    }
    for mut look in early.into_iter().chain(late) {
        look.process.kill()?;
        look.process.wait()?;
    }
    expect_no_eviction(&lab)?;
    has_ended.with_context(|| format!("{waiting:?}"))?;
    let is_wrong = |(_, outcome, output): &(_, Outcome, String)| {
        let names_the_gap = output.contains(&format!("{} is silent", lab.cluster.hosts[1].name)) && output.contains("not examined");
        let skips_silently = *outcome == Skips && !names_the_gap;
        output.contains("Usage:") || skips_silently
    };
    outputs.retain(is_wrong);
    ensure!(outputs.is_empty(), "{outputs:#?}");
    wait_until("the host is back", SILENCE, || !is_silent())?;
    lab.finish()
}

#[test]
fn no_reporting_command_evicts_a_silent_host() -> Result {
    look_during_silence("looking-commands", &[Skips, Ends])
}

/// These run apart, because the kernel would keep the others waiting behind them.
#[test]
fn no_command_that_stays_evicts_a_silent_host() -> Result {
    look_during_silence("looking-services", &[Stays])
}

/// A user cannot ask the daemon, and a monitoring script can declare itself with chrt(1). Both wait until the host is back.
#[test]
fn a_user_and_a_batch_script_wait_without_evicting_but_an_application_evicts() -> Result {
    let lab = lab_with_busy_host("looking-scripts")?;
    let image = lab.path("images/100/disk.raw");
    // The user may be unable to reach the build directory.
    let program = lab.cluster.dir.join("luna");
    fs::copy(luna_bin(), &program)?;
    tool("chmod", &["a+rx", &lab.cluster.dir.to_string_lossy()])?;
    lab.cluster.signal(1, Signal::STOP)?;
    let user = Command::new(&program).arg("du").arg(&image).uid(NOBODY).stdout(Stdio::piped()).spawn()?;
    let script = Command::new("chrt").args(["--batch", "0", "ls", "-lR", &lab.expand("VOLUME")]).stdout(Stdio::piped()).spawn()?;
    sleep(SILENCE);
    lab.cluster.signal(1, Signal::CONT)?;
    for mut process in [user, script] {
        let mut output = String::new();
        process.stdout.take().context("no pipe")?.read_to_string(&mut output)?;
        ensure!(process.wait()?.success() && output.contains("disk.raw"), "{output}");
    }
    expect_no_eviction(&lab)?;

    fs::write(lab.cluster.path(1, "images/100/log"), "written")?;
    lab.cluster.signal(1, Signal::STOP)?;
    fs::write(lab.path("images/100/log"), "waited")?;
    ensure!(lab.ok("events VOLUME")?.out.contains("others wait"));
    lab.cluster.signal(1, Signal::KILL)?;
    lab.cluster.remove_mount(1)?;
    lab.finish()
}

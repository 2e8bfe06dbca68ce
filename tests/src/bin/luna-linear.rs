//! Checks the linearizability of concurrent programs on several mounts.
//!
//! `luna-linear [--seeds N] [--seed FIRST] [--seconds S] [--hosts N] [--processes N] [--threads N] [--load NAME,...|all] [--files N]
//! [--bursts yes|no] [--faults yes|no] [--stall SECONDS] [--devices PATH,...]`: settings that are not given are drawn from each seed.
//! The exit status is 0 only if every history is linearizable and no operation hung. The program starts its workers as `luna-linear worker ...`.
//!
//! `--devices` names one block device per host. They lead to one LUN, which has a volume for tests that is not mounted. Without this option,
//! each seed has a LUN of its own.

use anyhow::{Context, Result, bail};
use luna_tests::attached::can_attach;
use luna_tests::lin::{Kind, Options, run, work};
use std::{process::ExitCode, time::Duration};

fn main() -> Result<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    if let ["worker", rest @ ..] = &words[..] {
        work(rest)?;
        return Ok(ExitCode::SUCCESS);
    }
    let program = std::env::current_exe().context("where this program is")?;
    let value = |name: &str| words.chunks(2).find(|p| p[0] == name).and_then(|p| p.get(1)).map(|v| v.parse::<u64>()).transpose();
    let (first, count) = (value("--seed")?.unwrap_or_else(|| fastrand::u64(..1_000_000)), value("--seeds")?.unwrap_or(1));
    if !can_attach() {
        println!("no attached disks: they need device-mapper and loop devices");
    }
    let mut failed = Vec::new();
    for seed in first..first + count {
        let mut options = Options::drawn(program.clone(), seed);
        given(&words, &mut options)?;
        let o = &options;
        let faults = if o.faults { ", with faults" } else { "" };
        println!(
            "seed {seed}: {} of {}; {} hosts with {} processes of {} threads{faults}",
            o.files, o.loads, o.hosts, o.processes, o.threads
        );
        let report = run(&options)?;
        report.wrong.iter().for_each(|wrong| println!("WRONG: {wrong}"));
        if report.traffic.bytes > 0 {
            let (blocks, direct) = (report.traffic.bytes / 4096, report.traffic.direct_percent());
            println!("seed {seed}: {blocks} blocks through attached disks, {direct}% of them past Luna");
        }
        if report.snapshots > 0 {
            println!("seed {seed}: {} snapshots, {} runs of luna defrag", report.snapshots, report.defrags);
        }
        println!("seed {seed}: {} operations, {}", report.operations, if report.wrong.is_empty() { "held" } else { "FAILED" });
        if !report.wrong.is_empty() {
            failed.push(seed);
        }
    }
    println!("linear: {}", if failed.is_empty() { format!("{count} seeds held") } else { format!("FAILED with seeds {failed:?}") });
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Settings from the command line replace those that were drawn from the seed.
fn given(words: &[&str], options: &mut Options) -> Result<()> {
    for pair in words.chunks(2) {
        match *pair {
            ["--seed" | "--seeds", _] => {}
            ["--seconds", v] => options.time = Duration::from_secs(v.parse()?),
            ["--hosts", v] => options.hosts = v.parse()?,
            ["--processes", v] => options.processes = v.parse()?,
            ["--threads", v] => options.threads = v.parse()?,
            ["--files", v] => options.files = v.parse()?,
            ["--load", "all"] => options.loads = Kind::usable().iter().map(|k| k.name).collect::<Vec<_>>().join(","),
            ["--load", v] => options.loads = v.into(),
            ["--devices", v] => options.devices = v.split(',').map(str::to_owned).collect(),
            ["--stall", v] => options.stall = Duration::from_secs(v.parse()?),
            ["--bursts", v] => options.bursts = v == "yes",
            ["--faults", v] => options.faults = v == "yes",
            _ => bail!("unknown option: {pair:?}; the first lines of the source list all options"),
        }
    }
    Ok(())
}

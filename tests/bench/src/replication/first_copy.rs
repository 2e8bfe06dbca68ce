//! The speed of the first copy, relative to the slowest of source, link and target.
//!
//! Invariant: all four are measured in turns in each round, with the same amount of data and on volumes at rest.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use luna_tests::aging::{MIB, wait_for_rest};

use super::images;
use super::plan::Plan;
use super::sender::{PIPE, Set};
use super::sites::Sites;
use super::table::{self, median, mib, row};

/// The idle time that a limited link can make up for, like the buffer of a socket.
const MAX_BURST: Duration = Duration::from_millis(10);
const THROTTLE_BUFFER_BYTES: usize = 64 << 10;

/// MiB per second in one round.
struct Rates {
    source: f64,
    link: f64,
    target: f64,
    copy: f64,
}

pub(super) fn run(plan: &Plan) -> anyhow::Result<()> {
    let sites = Sites::start(plan, 3 * plan.copy_bytes())?;
    images::write(&sites.source.dir().join("vm.raw"), plan.copy_bytes())?;
    let limited = format!(r#""$LUNA_BENCH" throttle {} | "#, plan.link_mib);
    for (title, link) in [("a pipe".to_owned(), ""), (format!("a link of {} MiB/s", plan.link_mib), limited.as_str())] {
        let rounds = (0..plan.rounds).map(|_| round(plan, &sites, link)).collect::<anyhow::Result<Vec<_>>>()?;
        table::header(&format!("First copy of {} over {title}", mib(plan.copy_bytes())));
        let rate_row = |measure: &str, rate: fn(&Rates) -> f64| row(measure, format!("{:.0} MiB/s", median(&rounds, rate)), "");
        rate_row("reading the source", |rates| rates.source);
        rate_row("the link", |rates| rates.link);
        rate_row("allocating writes on the target", |rates| rates.target);
        rate_row("`luna send`, from its start to its exit", |rates| rates.copy);
        let ratio = median(&rounds, |rates| rates.copy / rates.source.min(rates.link).min(rates.target));
        row("that, relative to the slowest of the three", format!("{ratio:.2}"), "at least 0.8");
    }
    Ok(())
}

/// `link` is the start of a shell pipeline, which leads to the receiver.
fn round(plan: &Plan, sites: &Sites, link: &str) -> anyhow::Result<Rates> {
    let bytes = plan.copy_bytes();
    let rate_of = |action: &dyn Fn() -> anyhow::Result<()>| -> anyhow::Result<f64> {
        plan.ensure_not_interrupted()?;
        sites.both().iter().try_for_each(|site| wait_for_rest(site.dir()))?;
        let start = Instant::now();
        action()?;
        Ok((bytes / MIB) as f64 / start.elapsed().as_secs_f64())
    };
    let image = sites.source.dir().join("vm.raw");
    let thin = sites.target.dir().join("thin.raw");
    let set = Set::new(sites.source.dir(), sites.target.dir(), "replica", vec![image.clone()]);
    let source = rate_of(&|| images::read(&image))?;
    let target = rate_of(&|| images::write(&thin, bytes))?;
    std::fs::remove_file(&thin)?;
    let link_rate = rate_of(&|| fill_link(link, bytes))?;
    let copy = rate_of(&|| set.send(&format!("{link}{PIPE}")).map(drop))?;
    std::fs::remove_dir_all(&set.source_dir)?;
    std::fs::remove_dir_all(&set.target_dir)?;
    Ok(Rates { source, link: link_rate, target, copy })
}

/// Sends `bytes` through the link to a process that discards them.
fn fill_link(link: &str, bytes: u64) -> anyhow::Result<()> {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{link}cat")]).env("LUNA_BENCH", std::env::current_exe()?);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().context("cannot start the link")?;
    let mut input = child.stdin.take().context("the link has no standard input")?;
    let data = vec![1; MIB as usize];
    let written = (0..bytes / MIB).try_for_each(|_| input.write_all(&data));
    drop(input);
    let status = child.wait()?;
    ensure!(status.success(), "the link has ended with {status}");
    Ok(written?)
}

/// Copies standard input to standard output at `mib_per_second`, until the input ends.
pub fn throttle(mib_per_second: u64) -> anyhow::Result<()> {
    // The streams of the standard library are buffered, and would hold back the end of a frame.
    let mut input = File::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let mut buffer = vec![0; THROTTLE_BUFFER_BYTES];
    let mut due = Instant::now();
    loop {
        let bytes = input.read(&mut buffer)?;
        if bytes == 0 {
            return Ok(());
        }
        due += due.elapsed().saturating_sub(MAX_BURST) + Duration::from_secs_f64(bytes as f64 / MIB as f64 / mib_per_second as f64);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        output.write_all(&buffer[..bytes])?;
    }
}

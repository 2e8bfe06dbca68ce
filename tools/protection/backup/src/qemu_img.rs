//! Runs `qemu-img` to compare and check exports. All paths must be absolute.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress::Progress;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// `qemu-img` reports its progress in percent, with two decimals.
const PROGRESS_STEPS: u64 = 10_000;

fn run(activity: &str, options: &[&str], paths: &[&Path]) -> Result<Output> {
    let mut command = Command::new("qemu-img");
    command.args(options).args(paths).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run qemu-img; install the package qemu-utils or qemu-img")?;
    let reports = BufReader::new(child.stdout.take().context("qemu-img has no output")?);
    let progress = Progress::begin(activity, PROGRESS_STEPS);
    let percent = |line: Vec<u8>| String::from_utf8(line).ok()?.trim().strip_prefix('(')?.split_once('/')?.0.parse::<f64>().ok();
    let percentages = reports.split(b'\r').map_while(Result::ok).filter_map(percent);
    std::thread::scope(|scope| {
        scope.spawn(|| percentages.for_each(|percent| progress.set_position((percent * 100.0) as u64)));
        Ok(child.wait_with_output()?)
    })
}

fn require_success(output: &Output, export: &Path) -> Result<()> {
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "qemu-img has failed on {}: {}", escaped(export), message.lines().next().unwrap_or("it was killed"));
    Ok(())
}

/// A name for the top of a chain that makes `qemu-img` lock none of its files. Some shares have no locks, and exports never change.
fn without_locks(export: &Path, chain_files: usize) -> PathBuf {
    let backing_files = chain_files.saturating_sub(1);
    let below = r#","backing":{"file.locking":"off""#.repeat(backing_files) + &"}".repeat(backing_files);
    let name = serde_json::Value::from(export.to_string_lossy());
    format!(r#"json:{{"file.filename":{name},"file.locking":"off"{below}}}"#).into()
}

/// Whether a file has the content of an export. It has not if a VM is writing to it.
pub(crate) fn is_equal(export: &Path, chain_files: usize, file: &Path) -> Result<bool> {
    Ok(run("comparing", &["compare", "-p", "-f", "qcow2", "-F", "raw"], &[&without_locks(export, chain_files), file])?.status.success())
}

/// Checks the tables of an export.
pub(crate) fn check(export: &Path) -> Result<()> {
    require_success(&run("checking", &["check", "-q", "-f", "qcow2"], &[export])?, export)
}

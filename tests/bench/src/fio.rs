//! The load on one file or LUN: fio, the same program with the same settings for every subject.
//!
//! fio needs one to two seconds to start, so one process runs a list of jobs, one after the other. Jobs with depth use libaio, because
//! io_uring passes FUSE requests to worker threads and would measure those. Jobs of depth 1 use pread and pwrite. A bare NBD LUN is
//! measured with the NBD client of fio. Invariant: all jobs of a table use the same range, so the caches and mappings of all subjects are
//! equally warm.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

/// Length of the range of a LUN or file that the jobs use.
pub const SPAN_BYTES: u64 = 256 << 20;
/// Maximum time until a load in the background has started.
const START: Duration = Duration::from_secs(20);

/// A kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Job {
    /// Name on the command line, and key in the JSON.
    pub name: &'static str,
    /// Row title in the table.
    pub title: &'static str,
    /// Writes, not reads.
    pub write: bool,
    /// Request size.
    pub block_bytes: u32,
    /// Requests in flight.
    pub depth: u32,
}

pub(crate) const fn random(name: &'static str, title: &'static str, write: bool, depth: u32) -> Job {
    Job { name, title, write, block_bytes: 4096, depth }
}

/// Random jobs, compared with the bare LUN.
pub const RANDOM: [Job; 6] = [
    random("randread-1", "4 KiB random read, depth 1", false, 1),
    random("randwrite-1", "4 KiB random write, depth 1", true, 1),
    random("randread-32", "4 KiB random read, depth 32", false, 32),
    random("randwrite-32", "4 KiB random write, depth 32", true, 32),
    random("randread-128", "4 KiB random read, depth 128", false, 128),
    random("randwrite-128", "4 KiB random write, depth 128", true, 128),
];

/// Sequential jobs.
pub const SEQUENTIAL: [Job; 2] = [
    Job { name: "seqread", title: "1 MiB sequential read, depth 4", write: false, block_bytes: 1 << 20, depth: 4 },
    Job { name: "seqwrite", title: "1 MiB sequential write, depth 4", write: true, block_bytes: 1 << 20, depth: 4 },
];

impl Job {
    /// Whether the offsets are consecutive.
    pub fn is_sequential(&self) -> bool {
        self.block_bytes > 65536
    }
}

/// What fio reads and writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A file or a block device.
    Path(PathBuf),
    /// The address of an NBD export.
    Nbd(String),
}

/// One job on one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// The load.
    pub job: Job,
    /// What it uses.
    pub target: Target,
    /// Length of the range.
    pub span_bytes: u64,
}

impl Task {
    /// A job on the common range.
    pub fn new(job: Job, target: Target) -> Self {
        Self { job, target, span_bytes: SPAN_BYTES }
    }

    fn arguments(&self, index: usize) -> Vec<String> {
        let job = &self.job;
        let pattern = match (job.is_sequential(), job.write) {
            (false, false) => "randread",
            (false, true) => "randwrite",
            (true, false) => "read",
            (true, true) => "write",
        };
        let mut all = vec![format!("--name=job{index}"), "--stonewall".into(), format!("--size={}", self.span_bytes)];
        all.extend([format!("--rw={pattern}"), format!("--bs={}", job.block_bytes), format!("--iodepth={}", job.depth)]);
        match &self.target {
            Target::Nbd(uri) => all.extend(["--ioengine=nbd".into(), format!("--uri={uri}")]),
            Target::Path(path) => {
                let engine = if job.depth == 1 { "psync" } else { "libaio" };
                all.extend([format!("--ioengine={engine}"), format!("--filename={}", path.display())]);
            }
        }
        all
    }
}

fn command(time: Duration) -> Command {
    let mut command = Command::new("fio");
    command.args(["--name=global", "--direct=1", "--time_based", "--thread", "--gtod_reduce=1", "--randrepeat=0", "--norandommap"]);
    command.args(["--invalidate=0", "--allow_file_create=0", "--output-format=json"]).arg(format!("--runtime={}ms", time.as_millis()));
    command
}

/// Runs the tasks one after the other, each for `time`. Returns operations per second; `None`: this task failed.
pub fn run(tasks: &[Task], time: Duration) -> anyhow::Result<Vec<Option<f64>>> {
    let mut command = command(time);
    for (index, task) in tasks.iter().enumerate() {
        command.args(task.arguments(index));
    }
    let output = command.stdin(Stdio::null()).output().context("cannot start fio; install it")?;
    let said = String::from_utf8_lossy(&output.stderr);
    let rates = rates_of(&String::from_utf8_lossy(&output.stdout), tasks);
    rates.with_context(|| format!("fio printed no figures: {}", said.lines().next().unwrap_or("no output")))
}

/// Operations per second from fio's JSON, which may follow other lines.
fn rates_of(text: &str, tasks: &[Task]) -> Option<Vec<Option<f64>>> {
    let json: serde_json::Value = serde_json::from_str(text.get(text.find('{')?..)?).ok()?;
    let rate = |(index, task): (usize, &Task)| {
        let job = json["jobs"].as_array()?.iter().find(|job| job["jobname"] == format!("job{index}"))?;
        let rate = job[if task.job.write { "write" } else { "read" }]["iops"].as_f64()?;
        (job["error"] == 0 && rate > 0.0).then_some(rate)
    };
    Some(tasks.iter().enumerate().map(rate).collect())
}

/// A load in the background. Dropping it ends the load.
pub struct Load(Child);

impl Load {
    /// Starts a job on `path` and waits until its first request.
    pub fn start(job: Job, path: &Path, scratch: &Path) -> anyhow::Result<Self> {
        let started = scratch.join("load-started");
        let _ = std::fs::remove_file(&started);
        let mut command = command(Duration::from_mins(1));
        command.args(Task::new(job, Target::Path(path.into())).arguments(0)).arg(format!("--exec_prerun=touch {}", started.display()));
        let child = command.current_dir(scratch).stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let mut load = Self(child.context("cannot start fio; install it")?);
        let begin = Instant::now();
        while !started.exists() {
            if let Some(status) = load.0.try_wait()? {
                bail!("fio ended with {status}");
            }
            ensure!(begin.elapsed() < START, "fio did not start the load");
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(load)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_found_behind_other_lines_and_a_failed_job_gives_none() {
        let good = "note: x\n{\"jobs\":[{\"jobname\":\"job0\",\"error\":0,\"read\":{\"iops\":12.5},\"write\":{\"iops\":0.0}}]}";
        let task = |job| Task::new(job, Target::Nbd(String::new()));
        let (read, write) = (task(RANDOM[0]), task(RANDOM[1]));
        assert_eq!(rates_of(good, &[read.clone(), read.clone()]), Some(vec![Some(12.5), None]));
        assert_eq!(rates_of(good, &[write]), Some(vec![None]));
        assert_eq!(rates_of(&good.replace("\"error\":0", "\"error\":5"), &[read]), Some(vec![None]));
        assert_eq!(rates_of("nothing", &[]), None);
    }
}

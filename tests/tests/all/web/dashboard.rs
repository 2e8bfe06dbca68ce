//! A running dashboard, and the guests that give it something to show.

use anyhow::{Context, ensure};
use luna_tests::io::{Aligned, direct};
use luna_tests::{Cluster, Result, Setup, luna_bin, tool};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Makes the time until a change is shown independent of how long a scan takes on a busy machine.
pub(super) const QUICK_SCANS: &[&str] = &["--scan-pause", "2s"];
pub(super) const PATIENCE: Duration = Duration::from_mins(4);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(400);
pub(super) const IMAGE_BYTES: u64 = 32 << 20;

pub(super) fn cluster(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts, bytes: 1 << 30, slots: 4, time_limit: Duration::from_secs(700), ..Setup::default() })
}

pub(super) fn curl(args: &[&str]) -> Result<String> {
    tool("curl", &[&["--silent", "--show-error", "--globoff", "--noproxy", "*"], args].concat())
}

/// A server that is killed when this is dropped.
pub(super) struct Process(pub(super) Child);

impl Process {
    /// Returns when it has printed `marker`, with the rest of that line.
    pub(super) fn start(command: &mut Command, marker: &str) -> Result<(Self, String)> {
        Self::start_with(command, [marker]).map(|(process, [rest])| (process, rest))
    }

    /// Like [`Self::start`], for several markers in successive lines.
    fn start_with<const N: usize>(command: &mut Command, markers: [&str; N]) -> Result<(Self, [String; N])> {
        let mut process = Self(command.stdout(Stdio::piped()).spawn()?);
        let mut lines = BufReader::new(process.0.stdout.take().context("a pipe")?).lines().map_while(|line| line.ok());
        let mut rests = [const { String::new() }; N];
        for (rest, marker) in rests.iter_mut().zip(markers) {
            *rest =
                lines.find_map(|line| Some(line.split_once(marker)?.1.to_owned())).with_context(|| format!("{command:?} did not start"))?;
        }
        std::thread::spawn(move || lines.count());
        Ok((process, rests))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct Dashboard {
    pub(super) process: Process,
    pub(super) url: String,
    pub(super) token: String,
}

impl Dashboard {
    /// Starts it on the first host, from a working directory on the volume.
    pub(crate) fn start(cluster: &Cluster, options: &[&str]) -> Result<Self> {
        let mut command = Command::new(luna_bin());
        command
            .current_dir(&cluster.hosts[0].dir)
            .args(["web", ".", "--listen", "127.0.0.1:0", "--token-file"])
            .arg(cluster.dir.join("token"));
        Self::run(command.args(options))
    }

    pub(crate) fn run(command: &mut Command) -> Result<Self> {
        let (process, [url, login]) = Process::start_with(command, [" is at ", " the content of "])?;
        let token_file = login.strip_suffix(" as the password.").with_context(|| login.clone())?;
        Ok(Self { process, url, token: std::fs::read_to_string(token_file)?.trim().to_owned() })
    }

    /// The URL of a view, with the credentials.
    pub(super) fn link(&self, view: &str) -> String {
        format!("http://admin:{}@{}{view}", self.token, self.url.trim_start_matches("http://"))
    }

    pub(crate) fn json_when(&self, view: &str, is_ready: impl Fn(&Value) -> bool) -> Result<Value> {
        let mut last = Value::Null;
        let ready = luna_wait::poll(view, PATIENCE, POLL_INTERVAL, || {
            last = serde_json::from_str(&curl(&[&self.link(&format!("api/{view}"))]).ok()?).ok()?;
            is_ready(&last).then_some(())
        });
        ready.with_context(|| last.to_string())?;
        Ok(last)
    }

    /// The command lines of its child processes.
    pub(super) fn probes(&self) -> String {
        luna_tests::run("pgrep", &["-aP", &self.process.0.id().to_string()]).map_or_default(|found| found.out)
    }

    /// Presses Ctrl-C, after which the process must succeed.
    pub(crate) fn interrupt(mut self) -> Result {
        kill_process(Pid::from_child(&self.process.0), Signal::INT)?;
        ensure!(self.process.0.wait()?.success(), "it failed after Ctrl-C");
        Ok(())
    }
}

/// Creates a thin image with this much data.
pub(super) fn new_image(path: &Path, data_bytes: usize) -> Result {
    std::fs::create_dir_all(path.parent().context("a directory")?)?;
    let image = direct(path)?;
    image.set_len(IMAGE_BYTES)?;
    Ok(image.write_all_at(Aligned::pattern(data_bytes, 1).bytes(), 0)?)
}

/// A thread that keeps writing random blocks of an image.
pub(super) struct Guest {
    running: Sender<()>,
    thread: JoinHandle<Result<Vec<Duration>>>,
}

impl Guest {
    pub(super) fn start(path: &Path, blocks: u64, pause: Duration) -> Result<Self> {
        let image = direct(path)?;
        let (running, is_running) = channel();
        let thread = std::thread::spawn(move || {
            let block = Aligned::pattern(4096, 2);
            let mut rng = fastrand::Rng::with_seed(1);
            let mut latencies = Vec::new();
            while is_running.try_recv() == Err(TryRecvError::Empty) {
                let started = Instant::now();
                image.write_all_at(block.bytes(), 4096 * rng.u64(..blocks))?;
                latencies.push(started.elapsed());
                std::thread::sleep(pause);
            }
            Ok(latencies)
        });
        Ok(Self { running, thread })
    }

    /// Returns the latency of each write.
    pub(super) fn stop(self) -> Result<Vec<Duration>> {
        drop(self.running);
        self.thread.join().ok().context("the guest has panicked")?
    }
}

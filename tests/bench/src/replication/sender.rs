//! A replication set, and `luna send` for it: once, or in a loop whose output is collected.

use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use luna_tests::luna_bin;
use parking_lot::Mutex;
use serde::Deserialize;

use super::ages::Arrival;
use super::plan::Plan;
use super::{guest, images};
use crate::world;

/// The `--via` of a plain pipe. The paths of programs travel in the environment, so that they need no quoting.
pub(super) const PIPE: &str = r#"exec "$LUNA" receive"#;
/// Time limit for the first recovery point of a service, which only has changes to send.
const MAX_START_TIME: Duration = Duration::from_mins(2);

/// Runs its arguments every `$INTERVAL` seconds. Like the service of a policy, it starts a process and a connection for each round. It goes on
/// after a failure, unless a retry cannot cure that. On SIGTERM, it exits after the current round.
const LOOP: &str = r#"
trap 'kill $! 2>/dev/null; exit' TERM
while :; do
    sleep "$INTERVAL" >/dev/null &
    "$@" || [ $? = 1 ] || exit
    wait
done"#;

/// A line of `luna send --json`.
#[derive(Deserialize)]
pub(super) struct Round {
    pub(super) recovery_point: Option<String>,
    pub(super) changed_bytes: Option<u64>,
    pub(super) sent_bytes: Option<u64>,
    error: Option<String>,
}

/// The output of `luna replica list --json`.
#[derive(Deserialize)]
struct Listing {
    recovery_points: Vec<ListedPoint>,
}

#[derive(Deserialize)]
struct ListedPoint {
    name: String,
}

/// Images that are replicated together.
#[derive(Clone)]
pub(super) struct Set {
    pub(super) images: Vec<PathBuf>,
    pub(super) source_dir: PathBuf,
    pub(super) target_dir: PathBuf,
}

impl Set {
    /// Describes a set with the replica directory `name` below both mount points.
    pub(super) fn new(source: &Path, target: &Path, name: &str, images: Vec<PathBuf>) -> Self {
        Self { images, source_dir: source.join(name), target_dir: target.join(name) }
    }

    /// Appends the arguments of `luna send` to a command that runs `luna`.
    fn command(&self, mut command: Command, via: &str) -> anyhow::Result<Command> {
        command.arg("send").args(&self.images).arg("--dir").arg(&self.source_dir).arg("--to").arg(&self.target_dir);
        command.args(["--via", via, "--json"]).env("LUNA", luna_bin()).env("LUNA_BENCH", std::env::current_exe()?).process_group(0);
        Ok(command)
    }

    /// Sends one new recovery point.
    pub(super) fn send(&self, via: &str) -> anyhow::Result<Round> {
        let output = world::run(&mut self.command(Command::new(luna_bin()), via)?)?;
        serde_json::from_str(output.lines().last().unwrap_or_default()).with_context(|| format!("luna send printed '{output}'"))
    }

    /// The copy of `image` in a recovery point on the target.
    pub(super) fn replica_of(&self, image: &Path, recovery_point: &str) -> PathBuf {
        images::snapshot_path(&self.target_dir.join(image.file_name().unwrap_or_default()), recovery_point)
    }

    /// The names of the recovery points on the target, oldest first.
    pub(super) fn recovery_points(&self) -> anyhow::Result<Vec<String>> {
        let output = world::run(Command::new(luna_bin()).args(["replica", "list", "--json"]).arg(&self.target_dir).process_group(0))?;
        Ok(serde_json::from_str::<Listing>(&output)?.recovery_points.into_iter().map(|point| point.name).collect())
    }

    /// Deletes the oldest recovery point on the target, unless it is one of the newest two, which a transfer may need. Returns whether it did.
    pub(super) fn delete_oldest(&self) -> anyhow::Result<bool> {
        let points = self.recovery_points()?;
        let [oldest, _, _, ..] = points.as_slice() else { return Ok(false) };
        let manifest = self.target_dir.join(format!("{oldest}.json"));
        for path in std::iter::once(manifest).chain(self.images.iter().map(|image| self.replica_of(image, oldest))) {
            match std::fs::remove_file(&path) {
                // The receiver also deletes snapshots that have no manifest.
                Err(error) if error.kind() != ErrorKind::NotFound => bail!("cannot delete {}: {error}", path.display()),
                _ => {}
            }
        }
        Ok(true)
    }
}

/// What a service has reported so far.
#[derive(Clone, Default)]
pub(super) struct Log {
    pub(super) rounds: u64,
    pub(super) changed_bytes: u64,
    pub(super) sent_bytes: u64,
    pub(super) errors: Vec<String>,
    /// Empty unless the set has a clock.
    pub(super) arrivals: Vec<Arrival>,
}

/// A running [`LOOP`] of `luna send`. Dropping it stops the process.
pub(super) struct Service {
    child: Child,
    log: Arc<Mutex<Log>>,
}

impl Service {
    /// Starts the service. `clock` is the image of the set into which a clock writes, if there is one.
    pub(super) fn start(plan: &Plan, set: &Set, clock: Option<PathBuf>) -> anyhow::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", LOOP, "sh"]).arg(luna_bin()).env("INTERVAL", plan.interval.to_string());
        let mut command = set.command(shell, PIPE)?;
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().context("cannot start luna send")?;
        let output = child.stdout.take().context("luna send has no standard output")?;
        let log = Arc::new(Mutex::new(Log::default()));
        let service = Self { child, log: Arc::clone(&log) };
        let set = set.clone();
        // The thread ends with the output of the process.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Err(error) = record(&line, &set, clock.as_deref(), &log) {
                    log.lock().errors.push(format!("{error:#}"));
                }
            }
        });
        Ok(service)
    }

    /// Waits until the first recovery point is complete.
    pub(super) fn wait_for_first_round(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let start = Instant::now();
        loop {
            let log = self.log();
            ensure!(log.errors.is_empty(), "luna send cannot start: {}", log.errors.join("; "));
            if log.rounds > 0 {
                return Ok(());
            }
            self.ensure_running()?;
            ensure!(start.elapsed() < MAX_START_TIME, "luna send has completed no recovery point in {} s", MAX_START_TIME.as_secs());
            plan.sleep(Duration::from_millis(20))?;
        }
    }

    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("luna send has ended with {status}"),
            None => Ok(()),
        }
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn log(&self) -> Log {
        self.log.lock().clone()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        world::end(&mut self.child);
    }
}

fn record(line: &str, set: &Set, clock: Option<&Path>, log: &Mutex<Log>) -> anyhow::Result<()> {
    let complete = guest::now();
    let round: Round = serde_json::from_str(line).with_context(|| format!("luna send printed '{line}'"))?;
    let Some(name) = round.recovery_point else { bail!("{}", round.error.unwrap_or_default()) };
    let taken = clock.map(|image| guest::time_in(&set.replica_of(image, &name))).transpose()?;
    let mut log = log.lock();
    log.rounds += 1;
    log.changed_bytes += round.changed_bytes.unwrap_or(0);
    log.sent_bytes += round.sent_bytes.unwrap_or(0);
    log.arrivals.extend(taken.map(|taken| Arrival { taken, complete }));
    Ok(())
}

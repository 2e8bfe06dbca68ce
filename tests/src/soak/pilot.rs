//! The conductor's handle of a worker process: the commands to it, and its last output.

use super::{
    disk::image_name,
    worker::{Tally, read_tally},
};
use crate::Result;
use anyhow::Context;
use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    time::Instant,
};

/// The host that a worker uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WorkerState {
    /// No host. The worker was stopped.
    Paused,
    /// On the way to this host. It may still use the old one.
    Going(usize),
    /// Working on this host.
    At(usize),
    /// Its mount on this host returned an error.
    Lost(usize, String),
}

/// A worker process.
pub(super) struct WorkerHandle {
    /// Name in messages.
    pub(super) name: String,
    /// File name of its image, if it is a guest.
    pub(super) image: Option<String>,
    /// The host that it uses.
    pub(super) state: WorkerState,
    /// The host that it leaves, during a move.
    pub(super) from: Option<usize>,
    /// Number of its operations.
    pub(super) tally: Tally,
    /// Number of completed moves.
    pub(super) arrivals: u64,
    /// Time of the last progress.
    moved: Instant,
    child: Child,
    words: ChildStdin,
    said: Receiver<String>,
}

impl WorkerHandle {
    pub(super) fn start(program: &Path, kind: &str, id: u64, seed: u64) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(["worker", kind, &id.to_string(), &seed.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start a worker")?;
        let words = child.stdin.take().context("its stdin")?;
        let out = child.stdout.take().context("its stdout")?;
        let (send, said) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(std::result::Result::ok) {
                if send.send(line).is_err() {
                    return;
                }
            }
            let _ = send.send("bad the process has ended".to_owned());
        });
        let name = format!("{kind} {id}");
        Ok(Self {
            name,
            image: (kind != "churn").then(|| image_name(id)),
            state: WorkerState::Paused,
            from: None,
            tally: Tally::default(),
            arrivals: 0,
            moved: Instant::now(),
            child,
            words,
            said,
        })
    }

    /// Moves the worker to `host`, which is mounted at `dir`.
    pub(super) fn move_to(&mut self, host: usize, dir: &Path) -> Result {
        self.from = match self.state {
            WorkerState::At(n) => Some(n),
            _ => None,
        };
        self.state = WorkerState::Going(host);
        writeln!(self.words, "go {}", dir.display()).with_context(|| format!("{} has ended", self.name))
    }

    /// Tells the worker to sync and close all files.
    pub(super) fn pause(&mut self) -> Result {
        writeln!(self.words, "pause").with_context(|| format!("{} has ended", self.name))
    }

    /// Reads the new output. Lost or wrong data is an error.
    pub(super) fn read_output(&mut self) -> Result {
        while let Ok(line) = self.said.try_recv() {
            let (word, rest) = line.split_once(' ').unwrap_or((&line, ""));
            match (word, &self.state) {
                ("did", _) => {
                    let now = read_tally(rest)?;
                    if now.ops > self.tally.ops || now.verified > self.tally.verified {
                        self.moved = Instant::now();
                    }
                    self.tally = now;
                }
                ("at", WorkerState::Going(n)) => {
                    self.state = WorkerState::At(*n);
                    self.from = None;
                    self.arrivals += 1;
                }
                ("paused", _) => self.state = WorkerState::Paused,
                ("lost", WorkerState::At(n) | WorkerState::Going(n)) => self.state = WorkerState::Lost(*n, rest.to_owned()),
                _ => anyhow::bail!("{}: {line}", self.name),
            }
        }
        Ok(())
    }

    /// State and time since the last progress, for a message.
    pub(super) fn describe(&self) -> String {
        format!("{}: {:?}, {} s without progress", self.name, self.state, self.moved.elapsed().as_secs())
    }

    /// Whether the worker may have files of this host open.
    pub(super) fn uses(&self, host: usize) -> bool {
        matches!(self.state, WorkerState::At(n) | WorkerState::Going(n) if n == host) || self.from == Some(host)
    }
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! The demo's connection to the monitor of QEMU.
//!
//! Invariant: every wait has a time limit.

use anyhow::{Context, Result, anyhow};
use luna_control::qmp::{Client, QmpError};
use serde_json::Value;
use std::{
    os::unix::net::UnixStream,
    path::Path,
    time::{Duration, Instant},
};

/// Time limit for a reply of QEMU.
const REPLY: Duration = Duration::from_secs(20);

/// A connection in command mode.
#[derive(Debug)]
pub struct Qmp {
    client: Client,
}

impl Qmp {
    /// Connects to `path` and waits until QEMU has created the socket. `check_alive` fails if QEMU has ended.
    pub fn connect(path: &Path, mut check_alive: impl FnMut() -> Result<()>) -> Result<Self> {
        let start = Instant::now();
        let stream = loop {
            match UnixStream::connect(path) {
                Ok(s) => break s,
                Err(e) if start.elapsed() > REPLY => return Err(e).context("QEMU did not open its control socket"),
                Err(_) => check_alive()?,
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        Ok(Self { client: Client::negotiate(stream, REPLY).map_err(explain)? })
    }

    /// Runs `command`. Returns its result.
    pub fn call(&mut self, command: &str, arguments: Value) -> Result<Value> {
        self.client.execute(command, &arguments).map_err(|error| match error {
            QmpError::Send { .. } | QmpError::Rejected { .. } => explain(error),
            _ => explain(error).context(format!("QEMU did not reply to '{command}'")),
        })
    }
}

fn explain(error: QmpError) -> anyhow::Error {
    match error {
        QmpError::Io(error) | QmpError::Silent(error) => error.into(),
        QmpError::Closed => anyhow!("QEMU closed its control socket"),
        QmpError::NotJson(error) => anyhow!(error).context("QEMU's reply is not valid JSON"),
        QmpError::Send { command, error } => anyhow!(error).context(format!("cannot send '{command}' to QEMU")),
        QmpError::Rejected { command, description } => {
            anyhow!("QEMU rejected '{command}': {}", description.as_deref().unwrap_or("no reason given"))
        }
        other => other.into(),
    }
}

//! A small QMP client for the demo: sends one command at a time to QEMU over a Unix socket, and ignores events.
//!
//! Invariant: every wait has a time limit.

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::Path,
    time::{Duration, Instant},
};

/// Time limit for a reply of QEMU.
const REPLY: Duration = Duration::from_secs(20);

/// A connection in command mode.
#[derive(Debug)]
pub struct Qmp {
    stream: UnixStream,
    reader: BufReader<UnixStream>,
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
        stream.set_read_timeout(Some(REPLY))?;
        stream.set_write_timeout(Some(REPLY))?;
        let mut qmp = Self { reader: BufReader::new(stream.try_clone()?), stream };
        qmp.read()?;
        qmp.call("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Runs `command`. Returns its result.
    pub fn call(&mut self, command: &str, arguments: Value) -> Result<Value> {
        let mut line = json!({ "execute": command, "arguments": arguments }).to_string();
        line.push('\n');
        self.stream.write_all(line.as_bytes()).with_context(|| format!("cannot send '{command}' to QEMU"))?;
        loop {
            let mut reply = self.read().with_context(|| format!("QEMU did not reply to '{command}'"))?;
            if let Some(value) = reply.get_mut("return") {
                return Ok(value.take());
            }
            if let Some(error) = reply.get("error") {
                bail!("QEMU rejected '{command}': {}", error["desc"].as_str().unwrap_or("no reason given"));
            }
            // otherwise it is an event
        }
    }

    fn read(&mut self) -> Result<Value> {
        let mut line = String::new();
        if self.reader.read_line(&mut line)? == 0 {
            bail!("QEMU closed its control socket");
        }
        serde_json::from_str(&line).context("QEMU's reply is not valid JSON")
    }
}

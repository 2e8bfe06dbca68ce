//! A client of the QEMU Machine Protocol, for QEMU, `qemu-storage-daemon` and the guest agent. The caller connects the socket.
//!
//! Each message is one line of JSON. A reply has the `id` of its command, and events may come before it.
//!
//! Invariants: every wait has a time limit, and a late reply is never taken for that of a later command.

use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

const MAX_LINE_BYTES: u64 = 4 << 20;

/// Why a command has no result. The caller adds the name of the peer.
#[derive(Debug, thiserror::Error)]
pub enum QmpError {
    /// The socket has failed.
    #[error(transparent)]
    Io(io::Error),
    /// The peer has sent nothing within the time limit.
    #[error("no answer; it waits for a request, or another process uses this socket")]
    Silent(#[source] io::Error),
    /// The peer has exited.
    #[error("the daemon closed the connection")]
    Closed,
    /// The peer speaks another protocol, or its line is too long.
    #[error("invalid JSON: {0}")]
    NotJson(serde_json::Error),
    /// The first message is not the greeting of a monitor.
    #[error("not a QMP socket")]
    NoGreeting,
    /// The command was not sent.
    #[error("{command}: {error}")]
    Send {
        /// Its name.
        command: String,
        /// The error of the socket.
        error: io::Error,
    },
    /// The peer has replied with an error.
    #[error("{command}: {}", description.as_deref().unwrap_or("failed"))]
    Rejected {
        /// The name of the command.
        command: String,
        /// The peer's message.
        description: Option<String>,
    },
    /// Only other messages have arrived within the time limit.
    #[error("no reply to {command} within {} s", timeout.as_secs())]
    NoReply {
        /// The name of the command.
        command: String,
        /// The time limit.
        timeout: Duration,
    },
}

impl From<io::Error> for QmpError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::WouldBlock { Self::Silent(error) } else { Self::Io(error) }
    }
}

/// A connection that runs one command at a time.
#[derive(Debug)]
pub struct Client {
    reader: BufReader<UnixStream>,
    timeout: Duration,
    last_id: u64,
}

impl Client {
    /// Uses a socket without a handshake. The guest agent sends no greeting.
    pub fn new(stream: UnixStream, timeout: Duration) -> Result<Self, QmpError> {
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self { reader: BufReader::new(stream), timeout, last_id: 0 })
    }

    /// Reads the greeting of a monitor, and enters command mode.
    pub fn negotiate(stream: UnixStream, timeout: Duration) -> Result<Self, QmpError> {
        let mut client = Self::new(stream, timeout)?;
        if client.receive()?.get("QMP").is_none() {
            return Err(QmpError::NoGreeting);
        }
        client.execute("qmp_capabilities", &json!({}))?;
        Ok(client)
    }

    /// Runs a command and returns its result. Events are dropped.
    pub fn execute(&mut self, command: &str, arguments: &Value) -> Result<Value, QmpError> {
        self.execute_with_events(command, arguments, |_| {})
    }

    /// Like [`Self::execute`], but passes on each event that arrives before the reply.
    pub fn execute_with_events(&mut self, command: &str, arguments: &Value, mut on_event: impl FnMut(&Value)) -> Result<Value, QmpError> {
        self.last_id += 1;
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments, "id": self.last_id }));
        self.reader.get_mut().write_all(line.as_bytes()).map_err(|error| QmpError::Send { command: command.into(), error })?;
        let deadline = Instant::now() + self.timeout;
        while Instant::now() < deadline {
            let mut message = self.receive()?;
            if message.get("event").is_some() {
                on_event(&message);
            } else if message["id"] == self.last_id {
                let description = message["error"]["desc"].as_str().map(str::to_owned);
                return message
                    .get_mut("return")
                    .map(Value::take)
                    .ok_or_else(|| QmpError::Rejected { command: command.into(), description });
            }
        }
        Err(QmpError::NoReply { command: command.into(), timeout: self.timeout })
    }

    fn receive(&mut self) -> Result<Value, QmpError> {
        let mut line = String::new();
        if (&mut self.reader).take(MAX_LINE_BYTES).read_line(&mut line)? == 0 {
            return Err(QmpError::Closed);
        }
        serde_json::from_str(&line).map_err(QmpError::NotJson)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_found_among_events_and_late_replies() {
        let (mut peer, stream) = UnixStream::pair().expect("sockets");
        let mut client = Client::new(stream, Duration::from_millis(500)).expect("a client");
        std::assert_matches!(client.execute("slow", &json!({})), Err(QmpError::Silent(_)));
        for message in [
            json!({ "id": 1, "return": "late" }),
            json!({ "event": "STOP" }),
            json!({ "id": 2, "return": 7 }),
            json!({ "id": 3, "error": { "desc": "no" } }),
        ] {
            writeln!(peer, "{message}").expect("sent");
        }
        let mut events = Vec::new();
        let result = client.execute_with_events("stop", &json!({}), |event| events.push(event["event"].clone()));
        assert_eq!(result.expect("a result"), 7);
        assert_eq!(events, ["STOP"]);
        assert_eq!(client.execute("cont", &json!({})).expect_err("rejected").to_string(), "cont: no");
    }
}

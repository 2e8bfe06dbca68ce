//! Sends a command to a daemon, and reads its reply. The caller connects the socket and sets its time limits.

use crate::command::Command;
use crate::reply::Failure;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::ops::Deref;

/// Why there is no reply.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The command was not sent.
    #[error("cannot send a command to the daemon")]
    Send(#[source] io::Error),
    /// The time limit has expired, or the connection has failed.
    #[error("the daemon does not reply")]
    Receive(#[source] io::Error),
    /// The daemon has ended, or is another version.
    #[error("the daemon has closed the connection without a reply")]
    Empty,
    /// The daemon is another version.
    #[error("the reply of the daemon is not JSON: {0}")]
    NotJson(String),
    /// The daemon reports this error.
    #[error("{}", .0.error)]
    Failed(Failure),
}

/// A reply of the daemon. It dereferences to its fields.
#[derive(Clone, Debug, Default)]
pub struct Reply<T> {
    /// What this version knows of it.
    pub fields: T,
    /// The reply as it came, for `--json`: a daemon of another release has other keys.
    pub json: Value,
    /// Why some keys cannot be read. Their fields have the default.
    pub unreadable: Option<String>,
}

impl<T: DeserializeOwned + Default> Reply<T> {
    /// Reads the fields. A key with another type than this version expects does not hide the others.
    pub fn new(json: Value) -> Self {
        match T::deserialize(&json) {
            Ok(fields) => Self { fields, json, unreadable: None },
            Err(e) => {
                let mut readable = json.as_object().cloned().unwrap_or_default();
                readable.retain(|key, value| T::deserialize(json!({ key: value })).is_ok());
                Self { fields: T::deserialize(Value::Object(readable)).unwrap_or_default(), json, unreadable: Some(e.to_string()) }
            }
        }
    }

    /// Reads what a daemon has sent.
    pub fn parse(text: &str) -> Result<Self, AskError> {
        let json: Value = serde_json::from_str(text).unwrap_or_default();
        match Failure::deserialize(&json) {
            Ok(failure) => Err(AskError::Failed(failure)),
            Err(_) if text.is_empty() => Err(AskError::Empty),
            Err(_) if json.is_null() => Err(AskError::NotJson(text.into())),
            Err(_) => Ok(Self::new(json)),
        }
    }
}

impl<T> Deref for Reply<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fields
    }
}

/// Sends a command. For those with several replies: the caller reads each line.
pub fn send(mut stream: impl Write, command: &Command) -> io::Result<()> {
    stream.write_all(format!("{command}\n").as_bytes())
}

/// Sends a command and reads its reply, which ends with the stream.
pub fn ask<T: DeserializeOwned + Default>(mut stream: impl Read + Write, command: &Command) -> Result<Reply<T>, AskError> {
    send(&mut stream, command).map_err(AskError::Send)?;
    let mut text = String::new();
    stream.read_to_string(&mut text).map_err(AskError::Receive)?;
    Reply::parse(&text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Grown;
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;

    fn grow(reply: &str) -> Result<Reply<Grown>, AskError> {
        let (mut daemon, client) = UnixStream::pair().expect("sockets");
        daemon.write_all(reply.as_bytes()).expect("written");
        daemon.shutdown(Shutdown::Write).expect("closed");
        let (result, mut request) = (ask(client, &Command::Grow), String::new());
        daemon.read_to_string(&mut request).expect("a request");
        assert_eq!(request, "grow\n");
        result
    }

    #[test]
    fn replies_of_other_releases_are_read_and_passed_on_whole() {
        let reply = grow("{\"bytes\":7,\"new\":null}\n").expect("a reply");
        assert_eq!((reply.before_bytes, reply.bytes, &reply.unreadable), (0, 7, &None));
        assert_eq!(reply.json.to_string(), "{\"bytes\":7,\"new\":null}");
        let reply = grow("{\"before_bytes\":\"some\",\"bytes\":7}\n").expect("a reply");
        assert!(reply.bytes == 7 && reply.unreadable.is_some());
    }

    #[test]
    fn errors_are_told_apart() {
        std::assert_matches!(grow("{\"error\":\"no\"}\n"), Err(AskError::Failed(why)) if why.error == "no" && why.kind.is_none());
        std::assert_matches!(grow(r#"{"error":"no","kind":"later"}"#), Err(AskError::Failed(why)) if why.error == "no");
        std::assert_matches!(grow(""), Err(AskError::Empty));
        std::assert_matches!(grow("what?\n"), Err(AskError::NotJson(_)));
    }
}

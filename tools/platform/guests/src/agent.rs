//! A connection to the QEMU guest agent. The agent runs one command at a time, so any reply shows that all earlier commands have finished.

use crate::guest::GuestId;
use crate::host::{Host, QUERY_TIMEOUT, virsh_result};
use crate::proxmox::agent_socket;
use anyhow::{Context, Result, bail};
use luna_control::qmp::{Client, QmpError};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

const STATUS: &str = "guest-fsfreeze-status";
/// Resets the agent's parser, and precedes its reply to `guest-sync-delimited`.
const DELIMITER: u8 = 0xff;
/// virsh has one exit status for all errors. One that takes longer than this may be libvirt's own timeout.
const MAX_REFUSAL_TIME: Duration = Duration::from_secs(4);

pub(crate) enum Agent<'a> {
    /// QEMU serves one client at a time, so nobody else can freeze or thaw the guest while this exists.
    Socket(Client),
    Virsh {
        host: &'a Host,
        domain: &'a str,
    },
}

pub(crate) enum FreezeError {
    /// The agent has undone what it had begun. If the guest is frozen, somebody else has done that.
    Refused(anyhow::Error),
    /// The guest may be frozen, now or later.
    Unanswered(anyhow::Error),
}

impl<'a> Agent<'a> {
    pub(crate) fn connect(host: &'a Host, guest: &'a GuestId) -> Result<Self> {
        match guest {
            GuestId::Libvirt(domain) => Ok(Self::Virsh { host, domain }),
            GuestId::Proxmox(id) => {
                let stream = open(&agent_socket(host, *id), QUERY_TIMEOUT.min(host.agent_timeout));
                let stream = stream.context("its guest agent does not answer; enable it in the VM's options, and start it in the guest")?;
                Ok(Self::Socket(Client::new(stream, host.agent_timeout)?))
            }
        }
    }

    pub(crate) fn is_frozen(&mut self) -> Result<bool> {
        let status = match self {
            Self::Socket(client) => client.execute(STATUS, &json!({}))?,
            Self::Virsh { host, domain } => {
                let reply = host.ask_virsh(&["qemu-agent-command", "--domain", domain, &json!({ "execute": STATUS }).to_string()])?;
                serde_json::from_str::<Value>(&reply)?["return"].clone()
            }
        };
        Ok(status != "thawed")
    }

    pub(crate) fn freeze(&mut self) -> Result<(), FreezeError> {
        match self {
            Self::Socket(client) => client.execute("guest-fsfreeze-freeze", &json!({})).map(drop).map_err(|error| match error {
                QmpError::Rejected { .. } => FreezeError::Refused(error.into()),
                QmpError::Silent(_) => FreezeError::Unanswered(anyhow::anyhow!("its guest agent has not finished in time")),
                _ => FreezeError::Unanswered(error.into()),
            }),
            Self::Virsh { host, domain } => {
                let start = Instant::now();
                let output = host.run_virsh(&["domfsfreeze", "--domain", domain], host.agent_timeout).map_err(FreezeError::Unanswered)?;
                let is_prompt = output.status.code().is_some() && start.elapsed() < MAX_REFUSAL_TIME;
                let Err(error) = virsh_result(output) else { return Ok(()) };
                // virsh also fails promptly if libvirt exits during the freeze.
                Err(if is_prompt && self.is_frozen().is_ok_and(|is_frozen| !is_frozen) {
                    FreezeError::Refused(error)
                } else {
                    FreezeError::Unanswered(error)
                })
            }
        }
    }

    pub(crate) fn thaw(&mut self) -> Result<()> {
        match self {
            Self::Socket(client) => Ok(client.execute("guest-fsfreeze-thaw", &json!({})).map(drop)?),
            Self::Virsh { host, domain } => virsh_result(host.run_virsh(&["domfsthaw", "--domain", domain], host.agent_timeout)?).map(drop),
        }
    }
}

/// Connects, and skips what earlier clients have left in the channel: the agent does not notice that one has gone.
fn open(path: &Path, timeout: Duration) -> Result<UnixStream> {
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(timeout))?;
    net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    let mut stream = UnixStream::from(socket);
    stream.set_read_timeout(Some(timeout))?;
    let id = fastrand::i32(1..);
    let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": id } });
    stream.write_all(&[&[DELIMITER], request.to_string().as_bytes(), b"\n"].concat())?;
    let start = Instant::now();
    let mut line = Vec::new();
    while start.elapsed() < timeout {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        match byte {
            [b'\n'] if serde_json::from_slice::<Value>(&line).is_ok_and(|reply| reply["return"] == id) => return Ok(stream),
            [b'\n' | DELIMITER] => line.clear(),
            _ => line.extend(byte),
        }
    }
    bail!("it sends only other replies")
}

//! Starts `luna receive` on the other site, through ssh or the command of `--via`.

use super::link::{Broken, Link};
use crate::rules::error::Error;
use crate::rules::message::Refusal;
use anyhow::{Context, Result, anyhow};
use crossbeam_channel::{Receiver, bounded};
use luna_client::failure::one_line;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{
    io::Read,
    os::unix::process::CommandExt,
    process::{Child, ChildStderr, Command, Stdio},
    time::Duration,
};

/// Time for the command to exit after its input is closed.
const EXIT_TIME: Duration = Duration::from_secs(2);
const MAX_MESSAGE_BYTES: usize = 1000;
/// A usage error names its cause several lines before its end.
const MAX_MESSAGE_LINES: usize = 5;

/// The value of `--to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// `[USER@]HOST`. There is none with `--via`.
    pub host: Option<String>,
    /// The absolute path of the replica directory on that host.
    pub directory: String,
}

impl Target {
    /// Reads `[USER@]HOST[:PORT]:DIR`, `ssh://[USER@]HOST[:PORT]/DIR`, or an absolute directory alone.
    pub fn parse(text: &str) -> Result<Self> {
        if text.starts_with('/') {
            return Ok(Self { host: None, directory: text.to_owned() });
        }
        let is_host = |host: &str| !host.is_empty() && !host.starts_with('-') && !host.contains(|c: char| c == '/' || c <= ' ');
        let has_port = |host: &str| {
            host.rsplit_once(':').is_some_and(|(name, port)| port.parse::<u16>().is_ok() && (name.ends_with(']') || !name.contains(':')))
        };
        let parts = match text.strip_prefix("ssh://") {
            Some(url) => url.split_once('/').map(|(host, rest)| (host.trim_end_matches(':'), rest)),
            None => text.split_once(":/"),
        };
        match parts {
            // Only a URL gives ssh the port together with the host.
            Some((host, rest)) if is_host(host) && has_port(host) => {
                Ok(Self { host: Some(format!("ssh://{host}")), directory: format!("/{rest}") })
            }
            // ssh takes an IPv6 address without brackets.
            Some((host, rest)) if is_host(host) => Ok(Self { host: Some(host.replace(['[', ']'], "")), directory: format!("/{rest}") }),
            _ => Err(anyhow!("expected [USER@]HOST:DIR with an absolute DIR, such as root@kvm-b1:/srv/vms/replica/100")),
        }
    }

    /// The other site, for messages.
    pub fn site(&self) -> &str {
        self.host.as_deref().unwrap_or("the target")
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host {
            Some(host) => write!(f, "{host}:{}", self.directory),
            None => f.write_str(&self.directory),
        }
    }
}

/// A running receiver.
pub(crate) struct Connection {
    // Fields are dropped in this order, so the command sees the end of its input before it is waited for.
    pub link: Link,
    pub target: Target,
    process: Process,
}

struct Process {
    child: Option<Child>,
    /// Gets the last lines of the command's standard error when that is closed.
    last_lines: Receiver<String>,
}

impl Connection {
    pub(crate) fn open(target: &Target, via: Option<&str>, timeout: Duration) -> Result<Self> {
        let mut command = Command::new(if via.is_some() { "sh" } else { "ssh" });
        if let Some(via) = via {
            command.args(["-c", via]);
        } else {
            // Without -T, RequestTTY in the user's configuration would garble the stream.
            command.args(["-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=15"]);
            // A shared connection would lead the administrator's own logins into the forced command of this key.
            command.args(["-o", "ControlPath=none", "--"]);
            command.args(&target.host).arg("luna receive");
        }
        // A process group of its own lets a whole pipeline be killed.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn().with_context(|| format!("cannot run {}; is it installed?", command.get_program().display()))?;
        let input = child.stdout.take().context("no pipe")?;
        let output = child.stdin.take().context("no pipe")?;
        let stderr = child.stderr.take().context("no pipe")?;
        let (report, last_lines) = bounded(1);
        let process = Process { child: Some(child), last_lines };
        std::thread::Builder::new().name("link-stderr".into()).spawn(move || report.send(read_last_lines(stderr)))?;
        Ok(Self { link: Link::new(input.into(), output.into(), timeout)?, target: target.clone(), process })
    }

    /// Ends the connection after an error. If the error is about the other site, the result names it.
    pub(crate) fn explain(self, error: anyhow::Error) -> anyhow::Error {
        let Self { link, target, process } = self;
        let site = target.site();
        if error.is::<Refusal>() {
            return error.context(format!("{site} reports"));
        }
        if !error.is::<Broken>() {
            return error;
        }
        drop(link);
        let was_closed = matches!(error.downcast_ref(), Some(Broken(Error::Closed)));
        match process.last_lines.recv_timeout(EXIT_TIME).ok().filter(|line| !line.is_empty()) {
            Some(line) if was_closed => anyhow!("the connection to {site} has failed: {}", line.trim_end_matches('.')),
            Some(line) => anyhow!("the connection to {site} has failed: {} ({line})", one_line(&error)),
            None => error.context(format!("the connection to {site} has failed")),
        }
    }
}

fn read_last_lines(mut stderr: ChildStderr) -> String {
    let mut tail = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer) {
        tail.extend_from_slice(&buffer[..count]);
        tail.drain(..tail.len().saturating_sub(MAX_MESSAGE_BYTES));
    }
    let text = String::from_utf8_lossy(&tail);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(MAX_MESSAGE_LINES)..].join("; ")
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.last_lines.recv_timeout(EXIT_TIME);
        let Some(mut child) = self.child.take() else { return };
        // The child has not been waited for, so its ID cannot have been reused.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        // A receiver on this host cannot exit while its LUN is unreachable.
        let _ = std::thread::Builder::new().name("link-exit".into()).spawn(move || child.wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_written_as_for_scp() {
        for (text, host, directory) in [
            ("root@b:/srv/a b:/c", Some("root@b"), "/srv/a b:/c"),
            ("backup@[fd00::2]:/srv", Some("backup@fd00::2"), "/srv"),
            ("b:2222:/srv", Some("ssh://b:2222"), "/srv"),
            ("ssh://b:2222:/srv", Some("ssh://b:2222"), "/srv"),
            ("ssh://root@b/srv", Some("root@b"), "/srv"),
            ("fd00::2:/srv", Some("fd00::2"), "/srv"),
            ("/srv/x:/y", None, "/srv/x:/y"),
        ] {
            assert_eq!(Target::parse(text).ok(), Some(Target { host: host.map(String::from), directory: directory.into() }));
        }
        for text in ["", "b", "b:", "b:replica", ":/srv", "-oProxyCommand=x:/srv", "a b:/srv", "replica/100"] {
            assert!(Target::parse(text).is_err(), "{text}");
        }
    }
}

//! The messages between a supervisor and its daemons.
//!
//! Invariants:
//! - A supervisor may be of the previous or the next release, so both must speak this protocol. The saved state is opaque to it.
//! - Both sides ignore unknown messages.

use luna_node::Descriptors;
use luna_sys::mapper::Number;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::net::{self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// The names of descriptors. The supervisor keeps the first three, and passes on all others.
pub(super) const CLIENT: &str = "client";
pub(super) const OLD_PROGRAM: &str = "old program";
pub(super) const NEW_PROGRAM: &str = "new program";
pub(super) const STATE: &str = "state";
pub(super) const METRICS: &str = "metrics";
pub(super) const ON_EVICT: &str = "on_evict";
pub(super) const MIRROR: &str = "mirror";
/// The channel to the daemon that a new supervisor takes over.
pub(super) const DAEMON: &str = "daemon";

/// The exit status of a daemon that has lost the volume, and leaves its requests to the next one.
pub(super) const EXIT_EVICTED: i32 = 75;

/// A supervisor passes [`PROTOCOL_VERSION`] to its daemons in this environment variable.
pub(super) const PROTOCOL_VARIABLE: &str = "LUNA_SUPERVISOR_PROTOCOL";
pub(super) const PROTOCOL_VERSION: &str = "3";

/// Fails unless the supervisor of this daemon speaks protocol version 3 or a later one.
pub(super) fn require_current_supervisor() -> anyhow::Result<()> {
    let version = std::env::var(PROTOCOL_VARIABLE).ok().and_then(|version| version.parse::<u32>().ok());
    anyhow::ensure!(
        version >= Some(3),
        "the supervisor of this mount is too old; replace it with the 'luna restart -o on_evict' of 0.7.0 first, or migrate the VMs, \
         unmount the volume, and mount it again"
    );
    Ok(())
}

/// The kernel's `SCM_MAX_FD`.
const MAX_DESCRIPTORS: usize = 253;
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// How to start a successor.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Order {
    pub(super) arguments: Vec<OsString>,
    pub(super) previous_version: String,
    pub(super) paused_at_ms: u64,
}

/// How long a supervisor waits for a successor.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct TimeLimits {
    /// Between two messages.
    pub(super) silence_ms: u64,
    /// From its start until [`Message::Ready`].
    pub(super) total_ms: u64,
}

impl TimeLimits {
    /// The silence leaves half of the lease for a rollback. The total covers the eviction of another host. A successor extends both.
    pub(super) const UPGRADE: Self = Self { silence_ms: 4_000, total_ms: 120_000 };
    /// A rollback waits for the LUN as long as a mount waits for an NBD server.
    pub(super) const ROLLBACK: Self = Self { silence_ms: 600_000, total_ms: 600_000 };

    pub(super) fn extend_to(&mut self, needed: Self) {
        self.silence_ms = self.silence_ms.max(needed.silence_ms);
        self.total_ms = self.total_ms.max(needed.total_ms);
    }
}

/// Why a mount has no daemon. Times are those of `CLOCK_BOOTTIME`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Incident {
    pub(super) cause: String,
    pub(super) since_ms: u64,
    pub(super) crash_is_fatal_until_ms: u64,
    /// Without it, the supervisor owns the devices of attached images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) device_owner: Option<Number>,
}

/// What a supervisor knows about a mount that it would resume.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Rescue {
    pub(super) arguments: Vec<OsString>,
    pub(super) device_owner: Number,
    /// When the recent ones occurred, in milliseconds since boot.
    pub(super) crashes: Vec<u64>,
    pub(super) evictions: Vec<u64>,
}

/// What a process passes to the supervisor that it becomes, beside a running daemon.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Succession {
    pub(super) daemon: i32,
    pub(super) rescue: Option<Rescue>,
    /// Why there is no `rescue`.
    pub(super) obstacle: Option<String>,
    /// For the `luna restart` that waits on [`CLIENT`].
    pub(super) reply: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Message {
    /// The last message of a daemon, with its descriptors.
    HandOver(Order),
    /// To a successor, with the descriptors.
    Resume,
    /// A successor exits without having changed anything.
    Failed { reason: String, may_be_outage: bool },
    /// A successor asks for [`Self::Committed`].
    Ready,
    /// There will be no rollback.
    Committed,
    /// A successor accepts commands and signals.
    Serving { version: String },
    /// A successor is still working, and needs at least this much time.
    Needs(TimeLimits),
    /// To the first daemon of a mount with the option `resume`, instead of [`Self::Resume`].
    Mount,
    /// Why mounting takes long.
    Waits(String),
    /// The reply to [`Self::Mount`]. It asks for [`Self::Committed`].
    Mounted { device: String, lun: String },
    /// To the daemon after a crash, an eviction or a failed restart, instead of [`Self::Resume`].
    Reclaim(Incident),
    /// A daemon has a mirror, and sends the descriptors to keep.
    Resumable(Rescue),
    /// Why it has none.
    NotResumable(String),
    /// The executable of this daemon can replace the supervisor.
    CanSupervise,
    /// From a process to the supervisor that it becomes, which may be of a later release.
    Succeed(Succession),
    /// Stands for any message of a later release.
    #[serde(skip)]
    Unknown,
}

/// One end of a socket pair.
#[derive(Debug)]
pub struct Channel(pub(super) OwnedFd);

impl Channel {
    pub(super) fn pair() -> io::Result<(Self, Self)> {
        let (ours, theirs) = net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Self(ours), Self(theirs)))
    }

    /// Takes the channel away from stdin, so that no child inherits it.
    pub(super) fn from_stdin() -> io::Result<Self> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
        Ok(Self(socket))
    }

    pub(super) fn send(&self, message: &Message) -> io::Result<()> {
        self.send_with(message, &Descriptors::default())
    }

    pub(super) fn send_with(&self, message: &Message, descriptors: &Descriptors) -> io::Result<()> {
        let (names, files): (Vec<_>, Vec<_>) = descriptors.0.iter().map(|(name, file)| (name, file.as_fd())).unzip();
        let bytes = serde_json::to_vec(&(message, names))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if bytes.len() > MAX_MESSAGE_BYTES || !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&files)) {
            return Err(io::Error::other("the message for the supervisor is too large"));
        }
        retry_on_intr(|| net::sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Waits until [`Self::receive`] would not block. Returns `false` after `limit`.
    pub(super) fn wait(&self, limit: Duration) -> bool {
        let limit = Timespec::try_from(limit).ok();
        retry_on_intr(|| poll(&mut [PollFd::new(&self.0, PollFlags::IN)], limit.as_ref())) != Ok(0)
    }

    /// Waits for the next message that this release knows.
    pub(super) fn receive_known(&self) -> io::Result<(Message, Descriptors)> {
        loop {
            match self.receive()? {
                (Message::Unknown, _) => {}
                known => return Ok(known),
            }
        }
    }

    /// Fails if the other process has exited.
    pub(super) fn receive(&self) -> io::Result<(Message, Descriptors)> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC))?;
        let rights = control.drain().filter_map(|part| if let RecvAncillaryMessage::ScmRights(files) = part { Some(files) } else { None });
        let files: Vec<OwnedFd> = rights.flatten().collect();
        if received.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Ok((message, names)) = serde_json::from_slice::<(Message, Vec<String>)>(&bytes[..received.bytes]) else {
            return Ok((Message::Unknown, Descriptors::default()));
        };
        if files.len() != names.len() {
            return Err(io::Error::other("there are too many open files"));
        }
        Ok((message, Descriptors(names.into_iter().zip(files).collect())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::unchanged_messages;

    #[test]
    fn golden_messages_keep_their_bytes() {
        let messages: Vec<(Message, Vec<String>)> = unchanged_messages("supervisor.jsonl");
        let kinds: std::collections::HashSet<_> = messages.iter().map(|(message, _)| std::mem::discriminant(message)).collect();
        assert!(kinds.len() >= 12, "{messages:?}");
        for name in [CLIENT, OLD_PROGRAM, NEW_PROGRAM, STATE, METRICS, ON_EVICT, MIRROR] {
            assert!(messages.iter().flat_map(|(_, names)| names).any(|golden| golden == name), "the descriptor '{name}' was renamed");
        }
    }

    #[test]
    fn unknown_messages_are_skipped_but_an_exit_is_noticed() -> io::Result<()> {
        let (ours, theirs) = Channel::pair()?;
        for text in [r#"["Progress",[]]"#, r#"[{"Progress":{"step":1}},[],3]"#, r#"["Committed",[]]"#] {
            rustix::io::write(&theirs.0, text.as_bytes())?;
        }
        drop(theirs);
        std::assert_matches!(ours.receive_known()?, (Message::Committed, _));
        assert!(ours.receive_known().is_err());
        Ok(())
    }
}

//! The messages between a supervisor and its daemons.
//!
//! Invariant: a supervisor is never upgraded, so every later release must keep speaking this protocol. The saved state is opaque to it.

use luna_node::Descriptors;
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

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Message {
    /// The last message of a daemon, with its descriptors.
    HandOver(Order),
    /// To a successor, with the descriptors.
    Resume,
    /// A successor is still working.
    Alive,
    /// A successor exits without having changed anything.
    Failed { reason: String, may_be_outage: bool },
    /// A successor asks for [`Self::Committed`].
    Ready,
    /// There will be no rollback.
    Committed,
    /// A successor accepts commands and signals.
    Serving { version: String },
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

    /// Fails if the other process has exited.
    pub(super) fn receive(&self) -> io::Result<(Message, Descriptors)> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| net::recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC))?;
        let rights = control.drain().filter_map(|part| if let RecvAncillaryMessage::ScmRights(files) = part { Some(files) } else { None });
        let files: Vec<OwnedFd> = rights.flatten().collect();
        let (message, names): (Message, Vec<String>) = serde_json::from_slice(&bytes[..received.bytes])?;
        if files.len() != names.len() {
            return Err(io::Error::other("there are too many open files"));
        }
        Ok((message, Descriptors(names.into_iter().zip(files).collect())))
    }
}

//! The INIT handshake of a FUSE connection.
//!
//! The kernel sends INIT once per mount, but `fuser` insists on it for every session. So a session always gets it through a socket, whose
//! descriptor is then redirected to `/dev/fuse`. A successor of this process replays the saved request.
//!
//! Invariant: a resumed session has exactly the features that the kernel was told about, and accepts writes of at least the same size. SYNCFS
//! does not count: a session answers it whether or not it has asked for it, and the kernel stops sending it after ENOSYS.

use super::request::FuseHandler;
use fuser::{Config, Session, SessionACL};
use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;

/// More than `FUSE_MIN_READ_BUFFER`.
const BUFFER_BYTES: usize = 16 << 10;
/// The offsets of `flags` and `flags2` in the request (`fuse_in_header`, `fuse_init_in`) and in the reply (`fuse_out_header`, `fuse_init_out`).
const FLAG_OFFSETS: [(usize, usize); 2] = [(52, 28), (56, 48)];
const MAX_WRITE_OFFSET: usize = 36;
/// In `flags2`.
const FUSE_HAS_RESEND: u32 = 1 << 7;
const FUSE_HAS_SYNCFS: u32 = 1 << 12;

/// The two messages, as they were sent, except that the reply lacks [`FUSE_HAS_SYNCFS`].
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Handshake {
    request: Vec<u8>,
    reply: Vec<u8>,
    allow_other: bool,
}

fn receive(from: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut message = vec![0; BUFFER_BYTES];
    let len = retry_on_intr(|| rustix::io::read(from, &mut message[..]))?;
    message.truncate(len);
    Ok(message)
}

/// Old kernels send shorter messages, whose missing fields count as zero.
fn field(message: &[u8], offset: usize) -> u32 {
    message.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn set_field(message: &mut [u8], offset: usize, value: u32) {
    if let Some(bytes) = message.get_mut(offset..).and_then(<[u8]>::first_chunk_mut) {
        *bytes = value.to_ne_bytes();
    }
}

/// Returns a session on `connection` that has received `request`, and its reply.
fn initialize(
    handler: FuseHandler,
    request: &[u8],
    allow_other: bool,
    connection: &OwnedFd,
) -> io::Result<(Session<FuseHandler>, Vec<u8>)> {
    let mut config = Config::default();
    config.acl = if allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(handler.readers.lanes.thread_count());
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    rustix::io::write(&ours, request)?;
    rustix::net::shutdown(&ours, rustix::net::Shutdown::Write)?;
    let session = Session::from_fd(handler, theirs, config.acl, config)?;
    let reply = receive(&ours)?;
    luna_lun::syscall::redirect(&session, connection)?;
    Ok((session, reply))
}

impl Handshake {
    pub(super) fn offers_resend(&self) -> bool {
        let [_, (offered, _)] = FLAG_OFFSETS;
        field(&self.request, offered) & FUSE_HAS_RESEND != 0
    }

    /// Answers the INIT of a new connection.
    pub(super) fn perform(handler: FuseHandler, allow_other: bool, connection: &OwnedFd) -> io::Result<(Session<FuseHandler>, Self)> {
        let request = receive(connection)?;
        let (session, mut reply) = initialize(handler, &request, allow_other, connection)?;
        rustix::io::write(connection, &reply)?;
        let [_, (_, accepted)] = FLAG_OFFSETS;
        let required = field(&reply, accepted) & !FUSE_HAS_SYNCFS;
        set_field(&mut reply, accepted, required);
        Ok((session, Self { request, reply, allow_other }))
    }

    /// Creates another session on the same connection, without reading from it.
    pub(super) fn replay(&self, handler: FuseHandler, connection: &OwnedFd) -> io::Result<Session<FuseHandler>> {
        let mut request = self.request.clone();
        for (offered, accepted) in FLAG_OFFSETS {
            set_field(&mut request, offered, field(&self.reply, accepted));
        }
        let (session, reply) = initialize(handler, &request, self.allow_other, connection)?;
        let has_same_flags = FLAG_OFFSETS.iter().all(|(_, accepted)| field(&reply, *accepted) == field(&self.reply, *accepted));
        if !has_same_flags || field(&reply, MAX_WRITE_OFFSET) < field(&self.reply, MAX_WRITE_OFFSET) {
            return Err(io::Error::other("this version lacks a FUSE feature that the mount uses"));
        }
        Ok(session)
    }
}

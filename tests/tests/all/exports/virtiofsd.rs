//! virtiofsd with mandatory file handles, and a vhost-user front end that takes the place of QEMU and its guest.
//!
//! The guest's memory is a memfd with one split virtqueue. Invariant: only one FUSE request is in flight, in the descriptors 0 and 1.

use super::{Client, Daemon, MAX_READ_BYTES, SERVER_TIMEOUT};
use anyhow::{Context, bail, ensure};
use luna_tests::{Result, wait_until};
use rustix::{
    event::{EventfdFlags, eventfd},
    fs::{MemfdFlags, memfd_create},
    io::Errno,
    net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg},
};
use std::{
    fs::File,
    io::{IoSlice, Read, Write},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{fs::FileExt, net::UnixStream},
    },
    path::Path,
    process::Command,
};

const VHOST_USER_VERSION: u32 = 1;
const VHOST_USER_GET_FEATURES: u32 = 1;
const VHOST_USER_SET_FEATURES: u32 = 2;
const VHOST_USER_SET_OWNER: u32 = 3;
const VHOST_USER_SET_MEM_TABLE: u32 = 5;
const VHOST_USER_SET_VRING_NUM: u32 = 8;
const VHOST_USER_SET_VRING_ADDR: u32 = 9;
const VHOST_USER_SET_VRING_KICK: u32 = 12;
const VIRTIO_F_VERSION_1: u64 = 1 << 32;
const VRING_DESC_F_NEXT: u16 = 1;
const VRING_DESC_F_WRITE: u16 = 2;

const FUSE_ROOT_ID: u64 = 1;
const FUSE_LOOKUP: u32 = 1;
const FUSE_OPEN: u32 = 14;
const FUSE_READ: u32 = 15;
const FUSE_RELEASE: u32 = 18;
const FUSE_INIT: u32 = 26;
const FUSE_IN_HEADER_BYTES: u32 = 40;
const FUSE_OUT_HEADER_BYTES: u32 = 16;

/// Queue 0 is for requests with a high priority.
const REQUEST_QUEUE: u32 = 1;
const QUEUE_SIZE: u32 = 2;

// The layout of the guest's memory.
const DESCRIPTOR_TABLE: u64 = 0;
const AVAILABLE_RING: u64 = 0x1000;
const USED_RING: u64 = 0x2000;
const REQUEST_BUFFER: u64 = 0x3000;
const REPLY_BUFFER: u64 = 0x4000;
const MEMORY_BYTES: u64 = 0x10000;
/// Both rings begin with their flags, which the index follows.
const RING_INDEX_OFFSET: u64 = 2;

/// A running virtiofsd, and the device that it serves.
pub(super) struct Session {
    socket: UnixStream,
    memory: File,
    kick: File,
    request_count: u16,
    server: Daemon,
}

impl Session {
    /// Shares the directory `export`. The socket and the log are stored in `state`.
    pub(super) fn start(packages: &Path, export: &Path, state: &Path) -> Result<Self> {
        let socket_path = state.join("virtiofsd.sock");
        let libraries = packages.join("usr/lib/x86_64-linux-gnu");
        let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
        command.arg("--library-path").arg(libraries).arg(packages.join("usr/libexec/virtiofsd"));
        command.arg("--inode-file-handles=mandatory").arg("--shared-dir").arg(export).arg("--socket-path").arg(&socket_path);
        let server = Daemon::start(&mut command, &state.join("virtiofsd.log"))?;
        let mut socket = None;
        wait_until("the socket of virtiofsd", SERVER_TIMEOUT, || {
            socket = UnixStream::connect(&socket_path).ok();
            socket.is_some()
        })?;
        let mut session = Self {
            socket: socket.context("no connection to virtiofsd")?,
            memory: memfd_create("guest", MemfdFlags::CLOEXEC)?.into(),
            kick: eventfd(0, EventfdFlags::CLOEXEC)?.into(),
            request_count: 0,
            server,
        };
        session.set_up_queue()?;
        // Protocol version 7.31, without readahead or optional features.
        session.request(FUSE_INIT, 0, &u32s(&[7, 31, 0, 0]))?;
        Ok(session)
    }

    /// Disconnects, and waits until virtiofsd has exited, so that its sandbox no longer keeps the mount busy.
    pub(super) fn finish(self) -> Result {
        let Self { socket, mut server, .. } = self;
        drop(socket);
        wait_until("the exit of virtiofsd", SERVER_TIMEOUT, || server.0.try_wait().is_ok_and(|status| status.is_some()))
    }

    fn set_up_queue(&self) -> Result {
        self.memory.set_len(MEMORY_BYTES)?;
        self.configure(VHOST_USER_SET_OWNER, &[], &[])?;
        self.configure(VHOST_USER_SET_FEATURES, &u64s(&[VIRTIO_F_VERSION_1]), &[])?;
        // One region, in which guest addresses, front-end addresses and file offsets are the same.
        let regions = [u32s(&[1, 0]), u64s(&[0, MEMORY_BYTES, 0, 0])].concat();
        self.configure(VHOST_USER_SET_MEM_TABLE, &regions, &[self.memory.as_fd()])?;
        self.configure(VHOST_USER_SET_VRING_NUM, &u32s(&[REQUEST_QUEUE, QUEUE_SIZE]), &[])?;
        let addresses = [u32s(&[REQUEST_QUEUE, 0]), u64s(&[DESCRIPTOR_TABLE, USED_RING, AVAILABLE_RING, 0])].concat();
        self.configure(VHOST_USER_SET_VRING_ADDR, &addresses, &[])?;
        self.configure(VHOST_USER_SET_VRING_KICK, &u64s(&[REQUEST_QUEUE.into()]), &[self.kick.as_fd()])?;
        // A kick may be lost while the queue is being started. The reply to this message shows that all earlier ones were handled.
        self.configure(VHOST_USER_GET_FEATURES, &[], &[])?;
        self.socket.set_read_timeout(Some(SERVER_TIMEOUT))?;
        (&self.socket).read_exact(&mut [0; 20]).context("virtiofsd has not accepted the queue")
    }

    /// Sends a vhost-user message, with `files` attached.
    fn configure(&self, request: u32, payload: &[u8], files: &[BorrowedFd<'_>]) -> Result {
        let header = u32s(&[request, VHOST_USER_VERSION, u32::try_from(payload.len())?]);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ensure!(files.is_empty() || ancillary.push(SendAncillaryMessage::ScmRights(files)), "too many files for one message");
        sendmsg(&self.socket, &[IoSlice::new(&header), IoSlice::new(payload)], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    fn load<const N: usize>(&self, address: u64) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.memory.read_exact_at(&mut bytes, address)?;
        Ok(bytes)
    }

    /// Sends a FUSE request as root, and returns the reply without its header.
    fn request(&mut self, opcode: u32, node: u64, arguments: &[u8]) -> Result<Vec<u8>> {
        self.request_count += 1;
        let length = FUSE_IN_HEADER_BYTES + u32::try_from(arguments.len())?;
        let header = [u32s(&[length, opcode]), u64s(&[self.request_count.into(), node]), u32s(&[0; 4])].concat();
        self.memory.write_all_at(&[&header, arguments].concat(), REQUEST_BUFFER)?;
        let chain = [
            descriptor(REQUEST_BUFFER, length, VRING_DESC_F_NEXT, 1),
            descriptor(REPLY_BUFFER, FUSE_OUT_HEADER_BYTES + MAX_READ_BYTES, VRING_DESC_F_WRITE, 0),
        ];
        self.memory.write_all_at(&chain.concat(), DESCRIPTOR_TABLE)?;
        // All entries of the available ring are zero, so they already name descriptor 0.
        let index = self.request_count.to_le_bytes();
        self.memory.write_all_at(&index, AVAILABLE_RING + RING_INDEX_OFFSET)?;
        self.kick.write_all(&1u64.to_ne_bytes())?;
        wait_until("a reply of virtiofsd", SERVER_TIMEOUT, || self.load(USED_RING + RING_INDEX_OFFSET).is_ok_and(|used| used == index))?;

        let reply_length = u32::from_le_bytes(self.load(REPLY_BUFFER)?);
        let error = i32::from_le_bytes(self.load(REPLY_BUFFER + 4)?);
        if error != 0 {
            bail!(Errno::from_raw_os_error(-error));
        }
        let mut reply = vec![0; usize::try_from(reply_length - FUSE_OUT_HEADER_BYTES)?];
        self.memory.read_exact_at(&mut reply, REPLY_BUFFER + u64::from(FUSE_OUT_HEADER_BYTES))?;
        Ok(reply)
    }
}

impl Client for Session {
    /// The FUSE node ID, for which virtiofsd stores a file handle.
    type Handle = u64;

    fn root(&mut self) -> Result<u64> {
        Ok(FUSE_ROOT_ID)
    }

    fn lookup(&mut self, directory: &u64, name: &str) -> Result<u64> {
        first_u64(&self.request(FUSE_LOOKUP, *directory, format!("{name}\0").as_bytes())?)
    }

    fn read(&mut self, file: &u64) -> Result<Vec<u8>> {
        let open_file = first_u64(&self.request(FUSE_OPEN, *file, &u32s(&[0, 0]))?)?;
        let data = self.request(FUSE_READ, *file, &[u64s(&[open_file, 0]), u32s(&[MAX_READ_BYTES, 0, 0, 0, 0, 0])].concat())?;
        self.request(FUSE_RELEASE, *file, &u64s(&[open_file, 0, 0]))?;
        Ok(data)
    }
}

fn descriptor(address: u64, length: u32, flags: u16, next: u16) -> Vec<u8> {
    [address.to_le_bytes().as_slice(), &length.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()].concat()
}

fn u32s(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn u64s(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn first_u64(reply: &[u8]) -> Result<u64> {
    Ok(u64::from_le_bytes(*reply.first_chunk().context("the reply of virtiofsd is incomplete")?))
}

//! What Luna's workarounds rely on in `fuser` (decision 14). A socket pair takes the place of `/dev/fuse`, so these tests need no mount.

use fuser::{
    BackgroundSession, Config, FileHandle, Filesystem, INodeNo, LockOwner, OpenFlags, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use luna_sys::request_buffers::AlignedPayloads;
use parking_lot::RwLock;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: AlignedPayloads<std::alloc::System> = AlignedPayloads(std::alloc::System);

const FUSE_WRITE: u32 = 16;
const FUSE_INIT: u32 = 26;
const FUSE_INTERRUPT: u32 = 36;
const THREADS: usize = 3;
const LIMIT: Duration = Duration::from_mins(1);

/// What the handler of a WRITE has seen.
struct Call {
    thread_name: String,
    data_address: usize,
}

struct Probe {
    calls: mpsc::Sender<Call>,
    /// A handler returns only while nobody has this for writing.
    gate: Arc<RwLock<()>>,
}

impl Filesystem for Probe {
    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let thread_name = std::fs::read_to_string("/proc/thread-self/comm").expect("the name of the thread");
        self.calls.send(Call { thread_name, data_address: data.as_ptr().addr() }).expect("the test listens");
        drop(self.gate.read());
        reply.written(data.len() as u32);
    }
}

struct Connection {
    kernel: OwnedFd,
    daemon: OwnedFd,
}

impl Connection {
    fn new() -> Self {
        let (kernel, daemon) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).expect("socket pair");
        set_socket_timeout(&kernel, Timeout::Recv, Some(LIMIT)).expect("timeout");
        Self { kernel, daemon }
    }

    /// Sends a `fuse_in_header` and `body` for the root inode. Returns the length of the message.
    fn send(&self, opcode: u32, body: &[u8]) -> u64 {
        let len = 40 + body.len() as u32;
        let message = [&len.to_ne_bytes()[..], &opcode.to_ne_bytes(), &2_u64.to_ne_bytes(), &1_u64.to_ne_bytes(), &[0; 16], body].concat();
        rustix::io::write(&self.kernel, &message).expect("send") as u64
    }

    fn send_write(&self) -> u64 {
        // `size` follows `fh` and `offset` in `fuse_write_in`.
        self.send(FUSE_WRITE, &[&[0; 16][..], &512_u32.to_ne_bytes(), &[0; 20], &[7; 512]].concat())
    }

    /// The errno of the next reply.
    fn receive(&self) -> i32 {
        let mut reply = [0; 256];
        rustix::io::read(&self.kernel, &mut reply).expect("a reply");
        -i32::from_ne_bytes(*reply[4..].first_chunk().expect("a header"))
    }
}

/// A session that was initialized over one connection and then redirected to another, as in `fs/src/fuse/handshake.rs`.
struct Served {
    connection: Connection,
    calls: mpsc::Receiver<Call>,
    gate: Arc<RwLock<()>>,
    /// Dropped last, when the end of the connection has stopped its threads.
    _session: BackgroundSession,
}

fn serve() -> Served {
    let (sender, calls) = mpsc::channel();
    let gate = Arc::<RwLock<()>>::default();
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    let handshake = Connection::new();
    handshake.send(FUSE_INIT, &[&7_u32.to_ne_bytes()[..], &39_u32.to_ne_bytes(), &[0; 56]].concat());
    let probe = Probe { calls: sender, gate: Arc::clone(&gate) };
    let session = Session::from_fd(probe, handshake.daemon.try_clone().expect("dup"), SessionACL::All, config).expect("INIT is accepted");
    assert_eq!(handshake.receive(), 0);
    let connection = Connection::new();
    luna_lun::syscall::redirect(&session, &connection.daemon).expect("redirect");
    Served { connection, calls, gate, _session: session.spawn().expect("threads") }
}

#[test]
fn a_session_follows_its_redirected_descriptor() {
    let served = serve();
    served.connection.send_write();
    assert_eq!(served.connection.receive(), 0);
}

#[test]
fn the_allocator_can_align_the_data_of_a_write() {
    let served = serve();
    served.connection.send_write();
    assert_eq!(served.calls.recv_timeout(LIMIT).expect("a call").data_address % 4096, 0);
}

/// If other threads read the requests, or more of them than configured, a request would leave the socket while all handlers wait.
#[test]
fn each_of_the_named_threads_handles_the_request_that_it_has_read() {
    let served = serve();
    let closed_gate = served.gate.write();
    let mut names = BTreeSet::new();
    for _ in 0..THREADS {
        served.connection.send_write();
        names.insert(served.calls.recv_timeout(LIMIT).expect("a call").thread_name);
    }
    assert_eq!(names.iter().filter(|name| name.starts_with("fuser-")).count(), THREADS, "{names:?}");
    let unread = served.connection.send_write();
    assert!(served.calls.recv_timeout(Duration::from_millis(300)).is_err(), "there is a further thread");
    assert_eq!(rustix::io::ioctl_fionread(&served.connection.daemon), Ok(unread));
    drop(closed_gate);
    assert!(names.contains(&served.calls.recv_timeout(LIMIT).expect("a call").thread_name));
}

/// After ENOSYS, the kernel sends no more interrupts. `fuser` replies only if the interrupted request is still unanswered.
#[test]
fn an_interrupt_is_refused_without_a_handler() {
    let served = serve();
    let _closed_gate = served.gate.write();
    served.connection.send_write();
    served.calls.recv_timeout(LIMIT).expect("a call");
    served.connection.send(FUSE_INTERRUPT, &2_u64.to_ne_bytes());
    assert_eq!(served.connection.receive(), libc::ENOSYS);
}

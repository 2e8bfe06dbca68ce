//! `luna serve`: a small NBD server for one file or block device.
//!
//! One thread accepts connections, and each connection has its own thread. All use the page cache through the same descriptor. So
//! connections see each other's writes, and a flush on one covers the writes of all.
//!
//! Unlike other NBD servers, it can **fence a client permanently by name** (see [`luna_lun::client_fence`]). A client sends its name in the
//! handshake. After `fence NAME INCARNATION`, no request of this incarnation or an older one is executed. Their connections are closed,
//! and new ones are refused, also after a restart of the server.
//!
//! **Invariants.**
//! * A flush completes after `fdatasync`, a forced write when the data are on the medium.
//! * If the disk loses completed writes, every client with unflushed ones learns it (see `losses`).
//! * Lengths are checked before memory is allocated.
//! * The reply `ok fenced` is sent only when all running requests of the fenced client have ended.
//! * A file has only one server: it locks the file.
//!
//! There is no TLS. A TCP client is admitted by its address or its user (see `admission`), and a Unix socket has the mode 0600.
#![forbid(unsafe_code)]

use std::fs::{File, OpenOptions as FsOptions};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FlockOperation;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use luna_lun::wire::DRAIN_TIMEOUT;
use luna_lun::{LunError, LunSpec, Result, Shortage, Stream};

mod admission;
mod conn;
mod control;
mod fence;
mod greet;
mod late;
mod losses;
mod shared;
mod volatile;

use admission::Ends;
pub use admission::{Admission, Network};
pub use control::control_command;
use fence::Registry;
use shared::{Losses, STOP_CHECK, Shared, file_size};
use volatile::VolatileCache;

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    /// A TCP address. Port 0: the system chooses a free port.
    Tcp(SocketAddr),
    /// The path of a Unix socket. A socket that no server uses any more is replaced.
    Unix(PathBuf),
}

/// Options of [`start`].
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// The file or block device to export.
    pub file: PathBuf,
    /// Name of the export. Clients may also use the empty name.
    pub export: String,
    /// Address for NBD clients.
    pub listen: Listen,
    /// Who may connect over TCP.
    pub admission: Admission,
    /// If the file does not exist, create it as a private, sparse file of this size.
    pub create_bytes: Option<u64>,
    /// Refuse writes.
    pub read_only: bool,
    /// Path of a Unix socket (mode 0600) for the commands `ping`, `clients` and `fence NAME INCARNATION`.
    pub control: Option<PathBuf>,
    /// The file that stores the fences; by default `FILE.fence`. The default is refused if a reboot would lose that file but not the LUN.
    pub fence_file: Option<PathBuf>,
    /// Maximum number of connections at the same time.
    pub max_connections: usize,
    /// Time limit for a handshake.
    pub handshake_timeout: Duration,
    /// How long a fence waits for running requests of the fenced client. Then it replies that they still run.
    pub drain_timeout: Duration,
    /// For tests: keep up to so many MiB of plain writes in memory until a flush, so that `power-cut SEED` can lose them.
    pub power_cut_cache: Option<u64>,
    /// For tests: delays each reply. This adds latency, but does not limit the throughput: delays of different requests overlap.
    pub delay: Duration,
    /// For tests: delay for flushes and forced writes, instead of `delay`.
    pub flush_delay: Duration,
}

impl ServeOptions {
    /// The default options for exporting `file` at `listen`.
    pub fn new(file: impl Into<PathBuf>, listen: Listen) -> Self {
        Self {
            file: file.into(),
            export: String::new(),
            listen,
            admission: Admission::default(),
            create_bytes: None,
            read_only: false,
            control: None,
            fence_file: None,
            max_connections: 1024,
            handshake_timeout: Duration::from_secs(10),
            drain_timeout: DRAIN_TIMEOUT,
            power_cut_cache: None,
            delay: Duration::ZERO,
            flush_delay: Duration::ZERO,
        }
    }
}

/// A running server.
pub struct Server {
    shared: Arc<Shared>,
    spec: LunSpec,
    addr: Option<SocketAddr>,
    accepting: Mutex<Option<JoinHandle<()>>>,
    sockets: Vec<PathBuf>,
}

enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Starts a server in background threads. Returns when clients can connect.
pub fn start(options: ServeOptions) -> Result<Server> {
    let file = open_file(&options)?;
    let size = file_size(&file).map_err(|error| refused(&options.file, &format!("cannot be examined: {error}")))?;
    if size < luna_lun::BLOCK_BYTES {
        return Err(refused(&options.file, "is too small: less than 4096 bytes"));
    }
    let registry = Registry::load(&fence_file(&options, &file)?, options.drain_timeout)?;
    if !options.read_only
        && let Err(error) = registry.reserve_space()
    {
        tracing::warn!(%error, "cannot reserve space for the fences; on a full disk, failed hosts cannot be fenced");
    }
    let instance = instance_token(&file).map_err(|error| refused(&options.file, &format!("cannot be examined: {error}")))?;
    let losses =
        Losses::new(options.file.clone(), &file).map_err(|error| refused(&options.file, &format!("cannot be opened again: {error}")))?;
    // first: a script takes the socket of the LUN as the sign that the server is there
    let control = options.control.as_deref().map(bind_unix).transpose()?;
    let mut sockets = Vec::from_iter(options.control.clone());
    let (listener, addr) = bind(&options).inspect_err(|_| sockets.iter().for_each(|path| _ = std::fs::remove_file(path)))?;
    let spec = match (&options.listen, addr) {
        (Listen::Unix(path), _) => LunSpec::NbdUnix { socket: path.clone(), export: options.export.clone() },
        (Listen::Tcp(wanted), addr) => {
            let addr = addr.unwrap_or(*wanted);
            LunSpec::Nbd { host: addr.ip().to_string(), port: addr.port(), export: options.export.clone() }
        }
    };
    if let Listen::Unix(path) = &options.listen {
        sockets.push(path.clone());
    }
    let shared = Arc::new(Shared {
        file,
        size_bytes: AtomicU64::new(size),
        read_only: options.read_only,
        export: options.export,
        admission: options.admission,
        instance,
        registry,
        volatile: options.power_cut_cache.map(VolatileCache::new),
        losses,
        shortage: Shortage::default(),
        stop: AtomicBool::new(false),
        threads: Mutex::new(Vec::new()),
        open: AtomicUsize::new(0),
        handshake_timeout: options.handshake_timeout,
        delay: options.delay,
        flush_delay: options.flush_delay,
    });
    let max = options.max_connections;
    let inner = Arc::clone(&shared);
    let accepting = std::thread::Builder::new()
        .name("luna-serve".into())
        .spawn(move || accept_loop(&inner, &listener, control.as_ref(), max))
        .map_err(|error| LunError::io("start a thread", 0, error))?;
    Ok(Server { shared, spec, addr, accepting: Mutex::new(Some(accepting)), sockets })
}

impl Server {
    /// The TCP address with the real port. `None`: it listens on a Unix socket.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// The LUN string for clients.
    pub fn spec(&self) -> LunSpec {
        self.spec.clone()
    }

    /// Size of the export in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.shared.size()
    }

    /// Number of open connections, control connections included.
    pub fn connections(&self) -> usize {
        self.shared.open.load(Ordering::SeqCst)
    }

    /// Fences the client `name` permanently, up to and including `incarnation`. Returns when none of its requests runs any more.
    pub fn fence(&self, name: &str, incarnation: u64) -> Result<String> {
        self.shared.registry.fence(name, incarnation)
    }

    /// Simulates a power failure, see [`ServeOptions::power_cut_cache`].
    pub fn power_cut(&self, seed: u64) -> Result<String> {
        self.shared.power_cut(seed)
    }

    /// Starts to stop: accepts no new connections and closes the open ones. Running requests finish. See [`Server::join`].
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.shared.registry.cut_all();
    }

    /// Waits until the server has stopped. Any thread may call [`Server::stop`].
    pub fn join(&self) {
        if let Some(thread) = self.accepting.lock().take() {
            let _ = thread.join();
            // only a simulated power failure loses writes
            if let Some(Err(error)) = self.shared.volatile.as_ref().map(|v| v.flush(&self.shared.file, self.shared.size())) {
                tracing::error!(%error, "cannot write the volatile cache to the file; unflushed writes are lost");
            }
            for path in &self.sockets {
                let _ = std::fs::remove_file(path);
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
        self.join();
    }
}

fn refused(path: &Path, why: &str) -> LunError {
    LunError::Refused(format!("{}: {why}", path.display()))
}

fn open_file(options: &ServeOptions) -> Result<File> {
    let path = &options.file;
    if let (Some(size), false) = (options.create_bytes, path.exists()) {
        let made = FsOptions::new().write(true).create_new(true).mode(0o600).open(path).and_then(|file| {
            file.set_len(size)?;
            file.sync_all()
        });
        made.map_err(|error| refused(path, &format!("cannot be created with {size} bytes: {error}")))?;
    }
    // O_EXCL fails if this machine has the device mounted or uses it in another way
    let is_exclusive = !options.read_only && path.metadata().is_ok_and(|meta| meta.file_type().is_block_device());
    let file = FsOptions::new()
        .read(true)
        .write(!options.read_only)
        .custom_flags(if is_exclusive { libc::O_EXCL } else { 0 })
        .open(path)
        .map_err(|error| refused(path, &format!("cannot be opened: {error}")))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| refused(path, "is being served already, or mounted (it is locked by another process)"))?;
    Ok(file)
}

/// The path of the file that stores the fences. Refuses a file system in memory, for example `/dev`: a reboot would delete the fences,
/// and the late writes of a fenced host could reach the LUN. It is allowed if the LUN itself is in the same file system.
fn fence_file(options: &ServeOptions, lun: &File) -> Result<PathBuf> {
    if let Some(path) = &options.fence_file {
        return Ok(path.clone());
    }
    let mut name = options.file.clone().into_os_string();
    name.push(".fence");
    let path = PathBuf::from(name);
    let dir = path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."));
    let loses_only_fences = File::open(dir).and_then(|dir| {
        let lun = lun.metadata()?;
        let there = dir.metadata()?;
        Ok(is_in_memory(&dir)? && (!lun.is_file() || lun.dev() != there.dev()))
    });
    match loses_only_fences {
        Ok(false) => Ok(path),
        Ok(true) => {
            let text = format!("{} would be lost at a reboot, and fenced hosts could connect again", path.display());
            Err(refused(&options.file, &format!("{text}; specify a file on persistent storage with --fence-file FILE")))
        }
        Err(error) => Err(refused(dir, &format!("cannot be examined: {error}"))),
    }
}

/// Whether `file` is in a file system in memory: tmpfs, devtmpfs or ramfs.
fn is_in_memory(file: &File) -> io::Result<bool> {
    const MAGIC: [u32; 2] = [0x0102_1994, 0x8584_58f6];
    Ok(MAGIC.contains(&(rustix::fs::fstatfs(file)?.f_type as u32)))
}

/// A token that shows clients whether completed writes may be lost. These are in the page cache of this machine.
/// They survive a restart of this process, but not of the machine. So the token identifies the boot and the file. With the number of losses
/// ([`Shared::instance`]) it shows: if it is unchanged, no completed write was lost.
fn instance_token(file: &File) -> io::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let meta = file.metadata()?;
    // a file that was deleted and created again often has the same inode number; its creation time differs
    let born = meta.created().ok().and_then(|t| t.duration_since(std::time::UNIX_EPOCH).ok()).map_or(0, |d| d.as_nanos());
    Ok(format!("luna-serve boot={} dev={} ino={} rdev={} born={born}", boot.trim(), meta.dev(), meta.ino(), meta.rdev()))
}

fn bind(options: &ServeOptions) -> Result<(Listener, Option<SocketAddr>)> {
    match &options.listen {
        Listen::Tcp(addr) => {
            let made = TcpListener::bind(addr).and_then(|listener| {
                listener.set_nonblocking(true)?;
                let addr = listener.local_addr()?;
                Ok((Listener::Tcp(listener), Some(addr)))
            });
            let made = made.map_err(|error| LunError::Refused(format!("cannot listen on {addr}: {error}")))?;
            if !addr.ip().to_canonical().is_loopback() && options.admission.networks.is_empty() {
                return Err(LunError::Refused(format!(
                    "every client of {addr} could read and write the whole LUN; name the hosts with --allow ADDRESS, or their network \
                     as in --allow 192.0.2.0/24"
                )));
            }
            Ok(made)
        }
        Listen::Unix(path) => Ok((Listener::Unix(bind_unix(path)?), None)),
    }
}

/// Binds a Unix socket with mode 0600. Replaces an old socket if no server listens on it.
fn bind_unix(path: &Path) -> Result<UnixListener> {
    let failed = |error: io::Error| LunError::Refused(format!("cannot listen on {}: {error}", path.display()));
    if std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
        if UnixStream::connect(path).is_ok() {
            return Err(LunError::Refused(format!("cannot listen on {}: a server is running there", path.display())));
        }
        std::fs::remove_file(path).map_err(failed)?;
    }
    // Bind it under a temporary name, so that it appears only when it listens. It listens only once its mode is set.
    let mut hidden = path.as_os_str().to_owned();
    hidden.push(format!(".{}", std::process::id()));
    let hidden = PathBuf::from(hidden);
    let listener = bound_socket(&hidden).map_err(failed)?;
    let made = std::fs::set_permissions(&hidden, std::fs::Permissions::from_mode(0o600))
        .and_then(|()| Ok(rustix::net::listen(&listener, libc::SOMAXCONN)?))
        .and_then(|()| std::fs::rename(&hidden, path));
    if let Err(error) = made {
        let _ = std::fs::remove_file(&hidden);
        return Err(failed(error));
    }
    Ok(listener)
}

fn bound_socket(path: &Path) -> io::Result<UnixListener> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket.into())
}

/// Serves a client, unless it has come over TCP between these ends and is not admitted.
fn serve_admitted(shared: &Shared, stream: Stream, ends: Option<Ends>) {
    if let Some(ends) = ends
        && let Err(why) = shared.admission.check(&stream, ends)
    {
        tracing::warn!(client = %ends.client, "refused a client; {why}");
        return;
    }
    conn::serve(shared, stream);
}

fn accept_loop(shared: &Arc<Shared>, listener: &Listener, control: Option<&UnixListener>, max: usize) {
    while !shared.stop.load(Ordering::SeqCst) {
        let main = match listener {
            Listener::Tcp(socket) => socket.as_fd(),
            Listener::Unix(socket) => socket.as_fd(),
        };
        let mut fds = vec![PollFd::from_borrowed_fd(main, PollFlags::IN)];
        fds.extend(control.map(|socket| PollFd::new(socket, PollFlags::IN)));
        let timeout = Timespec { tv_sec: 0, tv_nsec: STOP_CHECK.as_nanos() as _ };
        if !matches!(poll(&mut fds, Some(&timeout)), Ok(1..)) {
            continue;
        }
        let accepted = match listener {
            Listener::Tcp(socket) => socket.accept().and_then(|(stream, client)| {
                let server = stream.local_addr()?;
                Ok((Stream::from(stream), Some(Ends { client, server })))
            }),
            Listener::Unix(socket) => socket.accept().map(|(stream, _)| (Stream::from(stream), None)),
        };
        match accepted {
            Ok((stream, ends)) if shared.open.load(Ordering::SeqCst) < max => {
                spawn(shared, move |shared| serve_admitted(shared, stream, ends))
            }
            Ok(_) => tracing::warn!(max, "too many connections; a new one was refused"),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(STOP_CHECK);
            }
        }
        if let Some((stream, _)) = control.and_then(|socket| socket.accept().ok()) {
            spawn(shared, move |shared| control::serve(shared, &stream));
        }
    }
    shared.registry.cut_all();
    loop {
        let threads = std::mem::take(&mut *shared.threads.lock());
        if threads.is_empty() {
            return;
        }
        for thread in threads {
            let _ = thread.join();
        }
    }
}

/// Serves a connection in a new thread.
fn spawn(shared: &Arc<Shared>, work: impl FnOnce(&Shared) + Send + 'static) {
    let inner = Arc::clone(shared);
    shared.open.fetch_add(1, Ordering::SeqCst);
    let spawned = std::thread::Builder::new().name("luna-serve-conn".into()).spawn(move || {
        work(&inner);
        inner.open.fetch_sub(1, Ordering::SeqCst);
    });
    let mut threads = shared.threads.lock();
    threads.retain(|thread| !thread.is_finished());
    match spawned {
        Ok(thread) => threads.push(thread),
        Err(error) => {
            shared.open.fetch_sub(1, Ordering::SeqCst);
            tracing::warn!(%error, "cannot start a thread for a connection; it was closed");
        }
    }
}

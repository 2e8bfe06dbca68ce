//! Mounts the file system through FUSE and translates its requests. Only this folder uses `fuser`.
//!
//! Invariants:
//! - The kernel caches nothing longer than the locks of this host allow. It does not cache names; the daemon answers each lookup from its
//!   own cache. Attributes and pages are invalidated before their lock is released.
//! - A thread that reads requests never waits for another host, and for the LUN only while its latency is low (`luna_sys::lane`).
//! - The kernel checks all permissions. Set-id bits and device nodes have no effect unless requested (T8).

mod attr_ttl;
mod caller;
mod convert;
mod creating;
mod dying;
mod failed_processes;
mod features;
mod file_flags;
mod flushing;
mod handler;
mod handshake;
mod kernel_gaps;
mod killable;
mod known;
mod locking;
mod locks;
mod look_ahead;
mod opening;
mod readers;
mod request;
pub mod resend;
pub mod restart;
mod root_attr;
mod shrink;
mod signals;
mod transfers;

use crate::mount::Fs;
use fuser::{BackgroundSession, INodeNo, Session};
use handshake::Handshake;
use parking_lot::{Mutex, RwLock};
use readers::Readers;
use request::{FuseHandler, SessionState};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Mount options.
#[derive(Clone, Debug)]
pub struct FuseOptions {
    /// Set-id bits have an effect.
    pub suid: bool,
    /// Device nodes have an effect.
    pub dev: bool,
    /// Files can be executed.
    pub exec: bool,
    /// Symbolic links are followed.
    pub follow: bool,
    /// Mount read-only.
    pub read_only: bool,
    /// Users other than the mounting one have access, subject to the permissions of each file.
    pub allow_other: bool,
    /// Source in the mount table.
    pub source: String,
    /// Type in the mount table. It must begin with `fuse.`.
    pub fs_type: &'static str,
    /// Options for the kernel's security module, such as `context="..."`.
    pub security_options: Vec<String>,
    /// The number of lanes, if it should not follow the cores.
    pub lanes: Option<usize>,
}

impl Default for FuseOptions {
    fn default() -> Self {
        Self {
            suid: false,
            dev: false,
            exec: true,
            follow: true,
            read_only: false,
            allow_other: true,
            source: "luna".to_owned(),
            fs_type: "fuse.luna",
            security_options: Vec::new(),
            lanes: None,
        }
    }
}

/// A mounted file system. Dropping it unmounts it.
pub struct FuseMount {
    dir: PathBuf,
    /// Device number as in `/proc/self/mountinfo`.
    device: String,
    /// `/dev/fuse`.
    connection: OwnedFd,
    session: Mutex<Option<BackgroundSession>>,
    /// `None` until the kernel has sent INIT.
    handshake: Option<Handshake>,
    state: Weak<SessionState>,
    /// Locked for reading while a thread tells the kernel to invalidate its caches.
    invalidations: Arc<RwLock<()>>,
}

impl std::fmt::Debug for FuseMount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FuseMount").field("dir", &self.dir).field("device", &self.device).finish_non_exhaustive()
    }
}

/// Mounts `fs` on `dir`. Call `fs.shutdown()` after the session has ended.
///
/// # Errors
/// Errors of mount(2) and of the FUSE handshake. `AlreadyExists`: `fs` can be mounted only once.
pub fn mount(fs: &Arc<Fs>, dir: &Path, opts: &FuseOptions) -> io::Result<FuseMount> {
    let connection = mount_kernel(dir, opts)?;
    // This must not send a request, because no thread would answer it yet.
    let root = rustix::fs::statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    let device = format!("{}:{}", root.stx_dev_major, root.stx_dev_minor);
    // From here on, an error unmounts it.
    let mut mount = FuseMount {
        dir: dir.to_path_buf(),
        device,
        connection,
        session: Mutex::default(),
        handshake: None,
        state: Weak::new(),
        invalidations: Arc::default(),
    };
    let state = Arc::new(SessionState::new(Readers::new(opts.lanes, &mount.connection)?));
    mount.state = Arc::downgrade(&state);
    let (session, handshake) = Handshake::perform(FuseHandler::new(fs, &state), opts.allow_other, &mount.connection)?;
    mount.handshake = Some(handshake);
    mount.invalidations = connect(fs, &session, &state);
    *mount.session.lock() = Some(serve(fs, session, &state)?);
    Ok(mount)
}

/// Starts to read requests. Until now, every thread has received its own completions.
fn serve(fs: &Fs, session: Session<FuseHandler>, state: &SessionState) -> io::Result<BackgroundSession> {
    // A second mount would use the descriptor of the first one, and nothing would invalidate what its kernel caches.
    let again = |_| io::Error::new(io::ErrorKind::AlreadyExists, "this file system was mounted before");
    fs.io.lanes.set(Arc::clone(&state.readers.lanes)).map_err(again)?;
    state.follow_mirror(fs);
    session.spawn()
}

/// Lets the file system invalidate the kernel's caches. Returns [`FuseMount::invalidations`].
fn connect(fs: &Fs, session: &Session<FuseHandler>, state: &SessionState) -> Arc<RwLock<()>> {
    luna_dlm::on_wait(luna_sys::lane::waits_for_host);
    let notifier = session.notifier();
    let root = fs.volume.sb().root_ino;
    let ttls = Arc::clone(&state.ttls);
    let invalidations = Arc::<RwLock<()>>::default();
    let running = Arc::clone(&invalidations);
    let invalidate = move |ino, offset, len| {
        let _running = running.read_recursive();
        ttls.lock_released(ino);
        notifier.inval_inode(INodeNo(convert::to_fuse(ino, root)), offset as i64, len as i64)
    };
    let _ = fs.kernel.invalidate.set(Box::new(invalidate));
    invalidations
}

/// Mounts `dir` and returns the connection to the kernel. `fuser` can do this too. But when its session ends, it unmounts whatever is mounted
/// on `dir` by then: after a lazy unmount, that can be a newer mount, with virtual machines on it.
fn mount_kernel(dir: &Path, opts: &FuseOptions) -> io::Result<OwnedFd> {
    use rustix::mount::MountFlags;
    let missing = |e: Errno| if e == Errno::NOENT { io::Error::other("no /dev/fuse; try 'modprobe fuse'") } else { e.into() };
    let connection = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(missing)?;
    let fd = connection.as_raw_fd();
    let mode = dir.metadata()?.mode();
    let user = rustix::process::getuid().as_raw();
    let group = rustix::process::getgid().as_raw();
    let others = if opts.allow_other { ",allow_other" } else { "" };
    let data = format!("fd={fd},rootmode={mode:o},user_id={user},group_id={group},default_permissions{others}");
    let data = opts.security_options.iter().fold(data, |data, option| format!("{data},{option}"));
    let flags = [
        (!opts.suid, MountFlags::NOSUID),
        (!opts.dev, MountFlags::NODEV),
        (!opts.exec, MountFlags::NOEXEC),
        (!opts.follow, MountFlags::NOSYMFOLLOW),
        (opts.read_only, MountFlags::RDONLY),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set).fold(MountFlags::empty(), |all, (_, flag)| all | flag);
    rustix::mount::mount(opts.source.as_str(), dir, opts.fs_type, flags, CString::new(data)?.as_c_str())?;
    Ok(connection)
}

impl Drop for FuseMount {
    fn drop(&mut self) {
        self.end();
    }
}

/// Whether a file system with this device number (`MAJOR:MINOR`) is in the mount table. `true` if the table cannot be read.
pub fn is_in_mount_table(device: &str) -> bool {
    // Read bytes, because the path of any mount may be invalid UTF-8.
    let table = std::fs::read("/proc/self/mountinfo");
    let has_it = |mount: &[u8]| mount.split(|b| *b == b' ').nth(2) == Some(device.as_bytes());
    table.map_or(true, |all| all.split(|b| *b == b'\n').any(has_it))
}

impl FuseMount {
    /// Device number as in `/proc/self/mountinfo`. It belongs to this file system until it is unmounted.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// Waits until the file system is unmounted.
    ///
    /// # Errors
    /// The error that ended the session, if it was not an unmount.
    pub fn join(&self) -> io::Result<()> {
        let session = self.session.lock().take();
        let ended = session.map_or(Ok(()), BackgroundSession::join);
        // A thread gets this instead of ENODEV if it was receiving a request, for example a FORGET, at the moment of the unmount.
        ended.or_else(|e| if e.kind() == io::ErrorKind::ConnectionAborted { Ok(()) } else { Err(e) })
    }

    /// Whether the file system is in the mount table. After a lazy unmount it is not, but still serves the applications that use it.
    pub fn is_attached(&self) -> bool {
        is_in_mount_table(&self.device) && self.is_connected()
    }

    /// Whether the kernel has neither unmounted the file system nor aborted its connection. After an unmount, it gives the device number to the
    /// next mount, which can be on the same directory. So ask this last.
    fn is_connected(&self) -> bool {
        let mut fds = [PollFd::new(&self.connection, PollFlags::empty())];
        poll(&mut fds, Some(&Timespec::default())).is_ok() && !fds[0].revents().contains(PollFlags::ERR)
    }

    /// Unmounts the directory if this file system is on it. If it is in use, detaches it: the session ends when the last process closes its
    /// files.
    pub fn end(&self) {
        let device = |flags| {
            let root = rustix::fs::statx(CWD, &self.dir, flags, StatxFlags::empty())?;
            Ok::<_, Errno>(format!("{}:{}", root.stx_dev_major, root.stx_dev_minor))
        };
        let is_here = device(AtFlags::STATX_DONT_SYNC).as_ref() == Ok(&self.device);
        // `umount -f` aborts the connection of a file system that is in use, but leaves it mounted. Every request then fails.
        let is_ours = is_here && (self.is_connected() || device(AtFlags::STATX_FORCE_SYNC) == Err(Errno::NOTCONN));
        if is_ours && self.unmount(false).is_err() {
            let _ = self.unmount(true);
        }
    }

    /// Unmounts. `lazy`: removes the mount point immediately, and ends the session when no application uses the file system any more.
    ///
    /// # Errors
    /// Those of umount2(2), for example EBUSY.
    pub fn unmount(&self, lazy: bool) -> io::Result<()> {
        let flags = if lazy { rustix::mount::UnmountFlags::DETACH } else { rustix::mount::UnmountFlags::empty() };
        Ok(rustix::mount::unmount(&self.dir, flags)?)
    }
}

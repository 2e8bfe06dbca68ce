//! The smallest possible FUSE file system: one file, mapped 1:1 to a LUN (or answered from memory). It is the upper limit for our
//! mount. With a file below it and a delay, a loop device makes a slow block device of it.
//!
//! The thread that reads a request from `/dev/fuse` submits it to the LUN. If no other request waits in `/dev/fuse`, it sends the
//! batch, receives replies, and answers FUSE directly from the receive buffer. It waits for the LUN and for `/dev/fuse` at the same
//! time. So at depth 1 no other thread is involved, and at depth 32 one send and one receive serve many requests. More than one active
//! thread is slower: the threads take requests from each other, and the batches become small.
//!
//! **Invariant.** Every handler ends with `BareFuse::poll_completions`. Otherwise a request that other threads left to this one would
//! never be sent. A guard thread does the same for the rare case that a request vanished between the poll and the read.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Context;
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig, LockOwner,
    MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request, Session, SetAttr, WriteFlags,
};
use luna_lun::{DataQueue, Durability, Lun, LunError, LunSpec, OpenOptions};

/// Name of the only file in the mount.
pub const FILE: &str = "disk";
/// Largest request; also the kernel's limit without tuning.
const MAX_IO_BYTES: u32 = 1 << 20;
/// Requests that the kernel may have outstanding. The default of the library, 16, would limit the depth of direct I/O.
const BACKGROUND: u16 = 256;
/// Interval at which the guard thread checks for progress.
const GUARD: Duration = Duration::from_millis(20);
const TTL: Duration = Duration::from_hours(1);
const ROOT: u64 = 1;
const DISK: u64 = 2;

/// What serves the reads and writes.
pub enum Backend {
    /// A LUN.
    Lun(Lun),
    /// No storage: every read returns the same bytes, writes are discarded.
    Memory(Vec<u8>),
    /// A file; replies are delayed.
    Slow(SlowFile),
}

/// A file that answers after a fixed time, any number of requests at once.
pub struct SlowFile {
    file: File,
    delay: Duration,
    replies: Sender<(Instant, Box<dyn FnOnce() + Send>)>,
}

impl SlowFile {
    /// Opens the file.
    pub fn open(path: &Path, delay: Duration) -> anyhow::Result<Self> {
        let file = File::options().read(true).write(true).open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let (replies, waiting) = channel::<(Instant, Box<dyn FnOnce() + Send>)>();
        // All delays are equal, so replies are due in the order of their requests.
        std::thread::Builder::new().name("replies".into()).spawn(move || {
            for (due, reply) in waiting {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                reply();
            }
        })?;
        Ok(Self { file, delay, replies })
    }

    fn reply_late(&self, begin: Instant, reply: impl FnOnce() + Send + 'static) {
        // The thread ends only with the process.
        let _ = self.replies.send((begin + self.delay, Box::new(reply)));
    }
}

impl Backend {
    /// Opens a LUN.
    pub fn lun(spec: &LunSpec) -> anyhow::Result<Self> {
        Ok(Self::Lun(luna_lun::open(spec, &OpenOptions::default())?))
    }

    /// A backend without storage.
    pub fn memory() -> Self {
        Self::Memory(vec![7; MAX_IO_BYTES as usize])
    }
}

struct BareFuse {
    backend: Backend,
    size: u64,
    fuse: Arc<OnceLock<OwnedFd>>,
    /// Counts calls of `poll_completions`. The guard thread acts only when the count stands still.
    polls: Arc<AtomicU64>,
}

fn poll_queue(queue: &dyn DataQueue, fuse: &OwnedFd) {
    queue.poll_completions_until(fuse.as_fd());
}

fn errno(error: &LunError) -> Errno {
    Errno::from_i32(error.errno())
}

impl BareFuse {
    fn poll_completions(&self) {
        let Some(fuse) = self.fuse.get() else { return };
        match &self.backend {
            // Polling would take the CPU from the subject.
            Backend::Slow(_) => return,
            Backend::Memory(_) => {}
            Backend::Lun(lun) => {
                self.polls.fetch_add(1, Ordering::Relaxed);
                poll_queue(&*lun.queue, fuse);
            }
        }
        luna_sys::poll_briefly(fuse.as_fd());
    }

    fn attr(&self, ino: u64) -> FileAttr {
        let (kind, perm, size) = if ino == ROOT { (FileType::Directory, 0o755, 0) } else { (FileType::RegularFile, 0o600, self.size) };
        FileAttr {
            ino: INodeNo(ino),
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for BareFuse {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Each setter returns the nearest allowed value if the kernel has a lower limit.
        let _ = config.set_max_write(MAX_IO_BYTES).or_else(|most| config.set_max_write(most));
        let _ = config.set_max_readahead(MAX_IO_BYTES).or_else(|most| config.set_max_readahead(most));
        let _ = config.set_max_background(BACKGROUND);
        let _ = config.set_congestion_threshold(BACKGROUND / 4 * 3);
        for flag in [InitFlags::FUSE_ASYNC_READ, InitFlags::FUSE_ASYNC_DIO, InitFlags::FUSE_BIG_WRITES, InitFlags::FUSE_MAX_PAGES] {
            // An old kernel without one of these flags is slower, but correct.
            let _ = config.add_capabilities(flag);
        }
        Ok(())
    }

    fn lookup(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if parent.0 == ROOT && name == FILE {
            reply.entry(&TTL, &self.attr(DISK), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
        self.poll_completions();
    }

    fn getattr(&self, _request: &Request, ino: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &self.attr(ino.0));
        self.poll_completions();
    }

    fn setattr(
        &self,
        _request: &Request,
        ino: INodeNo,
        _changes: SetAttr,
        _handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        reply.attr(&TTL, &self.attr(ino.0));
        self.poll_completions();
    }

    fn open(&self, _request: &Request, _ino: INodeNo, _flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES | FopenFlags::FOPEN_NOFLUSH;
        reply.opened(FileHandle(1), flags);
        self.poll_completions();
    }

    fn release(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        reply.ok();
        self.poll_completions();
    }

    fn fsync(&self, _request: &Request, _ino: INodeNo, _handle: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        match &self.backend {
            Backend::Memory(_) => reply.ok(),
            Backend::Slow(slow) => slow.reply_late(Instant::now(), || reply.ok()),
            Backend::Lun(lun) => lun.queue.flush(Box::new(move |result| match result {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno(&error)),
            })),
        }
        self.poll_completions();
    }

    fn read(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let size = size.min(self.size.saturating_sub(offset).min(u64::from(MAX_IO_BYTES)) as u32);
        match &self.backend {
            Backend::Memory(bytes) => reply.data(&bytes[..size as usize]),
            Backend::Slow(slow) => {
                let (begin, mut bytes) = (Instant::now(), vec![0; size as usize]);
                match slow.file.read_exact_at(&mut bytes, offset) {
                    Ok(()) => slow.reply_late(begin, move || reply.data(&bytes)),
                    Err(error) => reply.error(error.into()),
                }
            }
            Backend::Lun(lun) => {
                let done = move |result: luna_lun::Result<&[u8]>| match result {
                    Ok(bytes) => reply.data(bytes),
                    Err(error) => reply.error(errno(&error)),
                };
                lun.queue.read(offset, size, Box::new(done));
            }
        }
        self.poll_completions();
    }

    fn write(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let count = data.len() as u32;
        match &self.backend {
            Backend::Memory(_) => reply.written(count),
            Backend::Slow(slow) => {
                let begin = Instant::now();
                match slow.file.write_all_at(data, offset) {
                    Ok(()) => slow.reply_late(begin, move || reply.written(count)),
                    Err(error) => reply.error(error.into()),
                }
            }
            Backend::Lun(lun) => {
                let done = move |result: luna_lun::Result<()>| match result {
                    Ok(()) => reply.written(count),
                    Err(error) => reply.error(errno(&error)),
                };
                lun.queue.write(offset, data, Durability::Plain, Box::new(done));
            }
        }
        self.poll_completions();
    }
}

/// Mounts the file system on `dir` and serves it until it is unmounted.
pub fn serve(dir: &Path, backend: Backend) -> anyhow::Result<()> {
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("luna-bench-door".into())];
    let fuse = Arc::new(OnceLock::new());
    let polls = Arc::new(AtomicU64::new(0));
    let (size, queue) = match &backend {
        Backend::Lun(lun) => (lun.disk.geometry().size_bytes, Some(Arc::clone(&lun.queue))),
        Backend::Memory(_) => (8 << 30, None),
        Backend::Slow(slow) => (slow.file.metadata()?.len(), None),
    };
    let door = BareFuse { backend, size, fuse: Arc::clone(&fuse), polls: Arc::clone(&polls) };
    let session = Session::new(door, dir, &config).with_context(|| format!("cannot mount on {}", dir.display()))?;
    // Clones of the descriptor read from the same request queue.
    let descriptor = Arc::new(session.as_fd().try_clone_to_owned()?);
    let _ = fuse.set(descriptor.try_clone()?);
    if let Some(queue) = queue {
        std::thread::Builder::new().name("guard".into()).spawn(move || {
            // Only when no FUSE thread polled for a whole interval. Under load, a guard that becomes the receiver would stay the
            // receiver, and every request would pass through two threads.
            let mut seen = u64::MAX;
            loop {
                std::thread::sleep(GUARD);
                let now = polls.load(Ordering::Relaxed);
                if now == seen {
                    poll_queue(&*queue, &descriptor);
                }
                seen = now;
            }
        })?;
    }
    session.run()?;
    Ok(())
}

//! Sends and receives messages over two pipes, with keepalives and time limits.
//!
//! Invariant: within a round, no call waits forever. A link that is silent for the timeout is broken. So is one whose other side sends keepalives,
//! but makes no progress for much longer, because it would hold its locks and snapshots for as long.

use crate::rules::error::Error;
use crate::rules::frame::{FrameReader, FrameWriter};
use crate::rules::message::Message;
use anyhow::Result;
use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::{
    io::{self, BufReader, BufWriter, ErrorKind, Read, Write},
    os::fd::OwnedFd,
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_STALL_LIMIT: Duration = Duration::from_mins(5);
const KEEPALIVES_PER_TIMEOUT: u32 = 6;
/// How soon a waiting thread notices that the link is closed, or that the timeout has changed.
const TICK: Duration = Duration::from_millis(150);
const BUFFER_BYTES: usize = 128 << 10;
const PIPE_BYTES: i32 = 1 << 20;
const MAX_QUEUED_MESSAGES: usize = 16;

/// The link has failed, rather than the work on either side.
#[derive(Debug)]
pub(crate) struct Broken(pub Error);

impl std::fmt::Display for Broken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Broken {}

#[derive(Default)]
struct Shared {
    timeout_ms: AtomicU64,
    /// The [`Link`] was dropped.
    is_dropped: AtomicBool,
    /// Nothing more will arrive.
    is_input_over: AtomicBool,
}

impl Shared {
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed))
    }

    fn stall_limit(&self) -> Duration {
        self.timeout().max(MIN_STALL_LIMIT)
    }

    fn stalled(&self) -> io::Error {
        io::Error::new(ErrorKind::TimedOut, format!("the other site has made no progress for {} s", self.stall_limit().as_secs()))
    }
}

/// One end of a pipe or socket, in nonblocking mode.
struct Pipe {
    fd: OwnedFd,
    shared: Arc<Shared>,
}

impl Pipe {
    fn new(fd: OwnedFd, shared: &Arc<Shared>) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&fd, true)?;
        // This only saves context switches, and fails for sockets.
        let _ = nix::fcntl::fcntl(&fd, nix::fcntl::FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
        Ok(Self { fd, shared: Arc::clone(shared) })
    }

    /// Repeats `attempt` until it does not block, or until `give_up` returns an error for the time that it has waited.
    fn retry(
        &self,
        event: PollFlags,
        mut attempt: impl FnMut() -> rustix::io::Result<usize>,
        give_up: impl Fn(Duration) -> Option<io::Error>,
    ) -> io::Result<usize> {
        let began = Instant::now();
        loop {
            match attempt() {
                Err(Errno::AGAIN | Errno::INTR) => {}
                result => return Ok(result?),
            }
            if self.shared.is_dropped.load(Ordering::Acquire) {
                return Err(ErrorKind::BrokenPipe.into());
            }
            if let Some(error) = give_up(began.elapsed()) {
                return Err(error);
            }
            let tick = Timespec { tv_sec: 0, tv_nsec: TICK.subsec_nanos().into() };
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.fd, event)], Some(&tick)))?;
        }
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let silence = |waited: Duration| io::Error::new(ErrorKind::TimedOut, format!("nothing has arrived for {} s", waited.as_secs()));
        self.retry(
            PollFlags::IN,
            || rustix::io::read(&self.fd, &mut *buffer),
            |waited| (waited > self.shared.timeout()).then(|| silence(waited)),
        )
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let give_up = |waited: Duration| {
            if self.shared.is_input_over.load(Ordering::Acquire) {
                return Some(ErrorKind::BrokenPipe.into());
            }
            (waited > self.shared.stall_limit()).then(|| self.shared.stalled())
        };
        self.retry(PollFlags::OUT, || rustix::io::write(&self.fd, bytes), give_up)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A connection to the other site. A refusal from there, like [`Broken`], becomes the error of the next call.
pub(crate) struct Link {
    writer: Arc<Mutex<FrameWriter<BufWriter<Pipe>>>>,
    incoming: Receiver<Result<Message, Error>>,
    shared: Arc<Shared>,
}

impl Link {
    pub(crate) fn new(input: OwnedFd, output: OwnedFd, timeout: Duration) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let (queue, incoming) = bounded(MAX_QUEUED_MESSAGES);
        let input = Pipe::new(input, &shared)?;
        let writer = FrameWriter::new(BufWriter::with_capacity(BUFFER_BYTES, Pipe::new(output, &shared)?))?;
        let link = Self { writer: Arc::new(Mutex::new(writer)), incoming, shared: Arc::clone(&shared) };
        link.set_timeout(timeout);
        // The greeting must go out even if the input ends immediately. The next call reports a broken link, with its cause.
        let _ = link.writer.lock().flush();
        std::thread::Builder::new().name("link-reader".into()).spawn(move || {
            let forward = || -> Result<(), Error> {
                let mut reader = FrameReader::new(BufReader::with_capacity(BUFFER_BYTES, input))?;
                loop {
                    let message = Message::decode(reader.read()?)?;
                    if message != Message::Keepalive && queue.send(Ok(message)).is_err() {
                        return Ok(());
                    }
                }
            };
            let ended = forward();
            shared.is_input_over.store(true, Ordering::Release);
            if let Err(error) = ended {
                // The link may have been dropped.
                let _ = queue.send(Err(error));
            }
        })?;
        link.start_keepalives()?;
        Ok(link)
    }

    fn start_keepalives(&self) -> io::Result<()> {
        let writer = Arc::downgrade(&self.writer);
        let shared = Arc::clone(&self.shared);
        let keep_alive = move || -> Option<()> {
            let mut last_sent: Option<Instant> = None;
            loop {
                if last_sent.is_none_or(|sent| sent.elapsed() >= shared.timeout() / KEEPALIVES_PER_TIMEOUT) {
                    let writer = writer.upgrade()?;
                    let mut writer = writer.lock();
                    Message::<Vec<u8>>::Keepalive.write(&mut writer).and_then(|()| writer.flush()).ok()?;
                    last_sent = Some(Instant::now());
                }
                if shared.is_dropped.load(Ordering::Acquire) {
                    return None;
                }
                std::thread::sleep(TICK);
            }
        };
        std::thread::Builder::new().name("link-keepalive".into()).spawn(keep_alive).map(drop)
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.shared.timeout_ms.store(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.shared.is_input_over.load(Ordering::Acquire)
    }

    pub(crate) fn sent_bytes(&self) -> u64 {
        self.writer.lock().written_bytes()
    }

    /// Sends a message. Writes to an image may wait in the buffer until another kind of message follows.
    pub(crate) fn send(&self, message: &Message<&[u8]>) -> Result<()> {
        let is_write = matches!(message, Message::Data { .. } | Message::Compressed { .. } | Message::Zero { .. });
        let mut writer = self.writer.lock();
        let sent = message.write(&mut writer).and_then(|()| if is_write { Ok(()) } else { writer.flush() });
        drop(writer);
        // The other side has usually said why it has stopped reading.
        sent.map_err(|error| self.last_words().unwrap_or_else(|| Broken(error.into()).into()))
    }

    fn last_words(&self) -> Option<anyhow::Error> {
        let deadline = Instant::now() + Duration::from_secs(2);
        std::iter::from_fn(|| self.incoming.recv_deadline(deadline).ok()).find_map(|received| unpack(received).err())
    }

    /// The next message of a round.
    pub(crate) fn receive(&self) -> Result<Message> {
        match self.incoming.recv_timeout(self.shared.stall_limit()) {
            Ok(received) => unpack(received),
            Err(RecvTimeoutError::Timeout) => Err(Broken(self.shared.stalled().into()).into()),
            Err(RecvTimeoutError::Disconnected) => Err(Broken(Error::Closed).into()),
        }
    }

    /// `None` if the other side closes the connection instead.
    pub(crate) fn receive_unless_closed(&self) -> Result<Option<Message>> {
        match self.receive() {
            Err(error) if matches!(error.downcast_ref(), Some(Broken(Error::Closed))) => Ok(None),
            received => received.map(Some),
        }
    }

    /// The first message of the next round. `None` if the other side closes the connection instead.
    pub(crate) fn receive_when_idle(&self) -> Result<Option<Message>> {
        match self.incoming.recv() {
            Ok(Err(Error::Closed)) | Err(_) => Ok(None),
            Ok(received) => unpack(received).map(Some),
        }
    }
}

fn unpack(received: Result<Message, Error>) -> Result<Message> {
    match received.map_err(Broken)? {
        Message::Refusal(refusal) => Err(refusal.into()),
        message => Ok(message),
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Ordering::Release);
    }
}

//! A connection between one host and its target that a test can interrupt: a Unix socket that forwards all bytes.
//!
//! Invariant: after [`Proxy::cut`], no byte is forwarded until [`Proxy::heal`]. Data in transit is lost, as with a pulled cable.

use crate::Result;
use luna_lun::wire;
use std::{
    io::{self, Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

#[derive(Default)]
struct State {
    is_cut: bool,
    is_stalled: bool,
    request_delay: Duration,
    /// The next NBD write to this byte offset breaks its connection.
    breaks_at: Option<u64>,
    pairs: Vec<(UnixStream, UnixStream)>,
}

/// The forwarding socket.
pub struct Proxy {
    state: Arc<Mutex<State>>,
    /// Path of the socket for the host.
    pub socket: PathBuf,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Proxy {
    /// Forwards connections from `socket` to `target` until the process ends.
    pub fn start(socket: &Path, target: &Path) -> Result<Self> {
        let listener = UnixListener::bind(socket)?;
        let state = Arc::<Mutex<State>>::default();
        let (theirs, target) = (Arc::clone(&state), target.to_owned());
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                // While the proxy is cut, new connections are closed at once.
                let _ = pass(&theirs, near, &target);
            }
        });
        Ok(Self { state, socket: socket.to_owned() })
    }

    /// Interrupts all connections, and refuses new ones.
    pub fn cut(&self) {
        let mut s = lock(&self.state);
        s.is_cut = true;
        for (near, far) in s.pairs.drain(..) {
            let _ = near.shutdown(Shutdown::Both);
            let _ = far.shutdown(Shutdown::Both);
        }
    }

    /// Breaks the one connection that carries the next write to `offset`, before that write reaches the target.
    pub fn break_at_write(&self, offset: u64) {
        lock(&self.state).breaks_at = Some(offset);
    }

    /// Whether the write that [`Self::break_at_write`] waits for is still to come.
    pub fn waits_for_write(&self) -> bool {
        lock(&self.state).breaks_at.is_some()
    }

    /// Holds back each NBD request for this long. A new value also applies to those that are waiting.
    pub fn delay_requests(&self, delay: Duration) {
        lock(&self.state).request_delay = delay;
    }

    /// Holds back all bytes, including those of handshakes.
    pub fn stall(&self) {
        lock(&self.state).is_stalled = true;
    }

    /// Ends a cut or a stall.
    pub fn heal(&self) {
        let mut state = lock(&self.state);
        state.is_cut = false;
        state.is_stalled = false;
    }
}

fn pass(state: &Arc<Mutex<State>>, near: UnixStream, target: &Path) -> io::Result<()> {
    let mut s = lock(state);
    if s.is_cut {
        return Ok(());
    }
    let far = UnixStream::connect(target)?;
    s.pairs.push((near.try_clone()?, far.try_clone()?));
    for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        let state = Arc::clone(state);
        std::thread::spawn(move || {
            let _ = forward(&state, &mut from, &mut to);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        });
    }
    Ok(())
}

/// Copies bytes until the connection ends or must break. A client with one request in flight starts each read with a request header.
fn forward(state: &Mutex<State>, from: &mut UnixStream, to: &mut UnixStream) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer)?;
        let bytes = &buffer[..count];
        let request = bytes.first_chunk().and_then(wire::Request::decode);
        let arrived = Instant::now();
        let is_held = |state: &State| state.is_stalled || request.is_some() && arrived.elapsed() < state.request_delay;
        while is_held(&lock(state)) {
            std::thread::sleep(Duration::from_millis(2));
        }
        let write = request.filter(|request| request.command == wire::cmd::WRITE);
        if count == 0 || write.is_some_and(|write| lock(state).breaks_at.take_if(|offset| *offset == write.offset).is_some()) {
            return Ok(());
        }
        to.write_all(bytes)?;
    }
}

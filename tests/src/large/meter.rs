//! An NBD proxy that counts the requests to a LUN, and gives them a latency that can change.
//!
//! A request lies one *round trip* after the latest one whose reply it may have waited for. So requests in parallel count once, and the number
//! of round trips times the latency of a real LUN predicts how long a job waits for it. Heartbeats are neither counted nor delayed.

use crate::Result;
use anyhow::Context;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, Kind};
use luna_lun::wire::{self, REPLY_BYTES, REQUEST_BYTES, Reply, Request, cmd};
use std::collections::HashMap;
use std::io::{BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const GREETING_BYTES: usize = 18;
const CLIENT_FLAGS_BYTES: usize = 4;
/// The headers of the handshake, which end with the length of their payload.
const OPTION_BYTES: usize = 16;
const OPTION_REPLY_BYTES: usize = 20;

/// The requests that a LUN has completed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Requests of all kinds.
    pub requests: u64,
    /// The longest chain of requests in sequence.
    pub round_trips: u64,
    /// The data of all reads.
    pub read_bytes: u64,
    /// The longest chain of reads alone.
    pub read_round_trips: u64,
    /// Reads that begin with a node of an extent tree.
    pub node_reads: u64,
    /// Reads that begin with an allocation bitmap.
    pub bitmap_reads: u64,
    /// Reads that begin with a block of zeros, as all generated data does.
    pub data_reads: u64,
}

struct Pending {
    read_bytes: usize,
    /// `None` for a request that is not counted.
    round_trip: Option<u64>,
    read_round_trip: u64,
    due: Instant,
}

#[derive(Default)]
struct State {
    traffic: Traffic,
    latency: Duration,
    /// The byte offset of the first journal. Membership uses the blocks before it.
    counted_from: u64,
    /// By connection and handle.
    pending: HashMap<(usize, u64), Pending>,
}

/// The proxy, which runs until the process ends.
#[derive(Clone)]
pub struct Meter {
    state: Arc<Mutex<State>>,
    /// The address of the LUN through this proxy.
    pub lun: String,
}

/// Reads until `message` has `len` bytes.
fn fill(message: &mut Vec<u8>, from: &mut impl Read, len: usize) -> Result {
    let mut rest = vec![0; len - message.len()];
    from.read_exact(&mut rest)?;
    message.append(&mut rest);
    Ok(())
}

fn fill_option(message: &mut Vec<u8>, from: &mut impl Read, header_bytes: usize) -> Result {
    fill(message, from, header_bytes)?;
    fill(message, from, header_bytes + wire::be32(message, header_bytes - 4) as usize)
}

/// Forwards the first `greeting_bytes`, and then each message that `receive` reads, until either side closes the connection.
fn forward(
    from: &UnixStream,
    mut to: &UnixStream,
    greeting_bytes: usize,
    receive: impl Fn(&mut BufReader<&UnixStream>) -> Result<Vec<u8>>,
) {
    let mut reader = BufReader::new(from);
    let mut greeting = Vec::new();
    let mut message = fill(&mut greeting, &mut reader, greeting_bytes).map(|()| greeting);
    while message.is_ok_and(|bytes| to.write_all(&bytes).is_ok()) {
        message = receive(&mut reader);
    }
    let _ = to.shutdown(Shutdown::Both);
}

impl Meter {
    pub(super) fn start(socket: &Path, target: &Path, superblock: &Superblock) -> Result<Self> {
        let listener = UnixListener::bind(socket)?;
        let (first_journal, _) = superblock.journal_region(0);
        let state = State { counted_from: first_journal * BLOCK_U64, ..State::default() };
        let meter = Self { state: Arc::new(Mutex::new(state)), lun: format!("nbd+unix:///lun?socket={}", socket.display()) };
        let theirs = meter.clone();
        let target = target.to_owned();
        std::thread::spawn(move || {
            for (connection, client) in listener.incoming().flatten().enumerate() {
                let Ok(server) = UnixStream::connect(&target) else { continue };
                let meter = theirs.clone();
                std::thread::spawn(move || meter.serve(connection, &client, &server));
            }
        });
        Ok(meter)
    }

    /// Sets the least time from each later request to its reply.
    pub fn set_latency(&self, latency: Duration) {
        self.state().latency = latency;
    }

    /// The traffic since the last [`Self::reset`].
    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    /// Starts a new count.
    pub fn reset(&self) {
        let mut state = self.state();
        state.traffic = Traffic::default();
        state.pending.values_mut().for_each(|pending| pending.round_trip = None);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, connection: usize, client: &UnixStream, server: &UnixStream) {
        std::thread::scope(|scope| {
            scope.spawn(|| forward(client, server, CLIENT_FLAGS_BYTES, |from| self.receive_request(connection, from)));
            forward(server, client, GREETING_BYTES, |from| self.receive_reply(connection, from));
        });
    }

    fn receive_request(&self, connection: usize, from: &mut impl Read) -> Result<Vec<u8>> {
        let mut message = Vec::new();
        fill(&mut message, from, OPTION_BYTES)?;
        if wire::be64(&message, 0) == wire::MAGIC_OPTION {
            return fill_option(&mut message, from, OPTION_BYTES).map(|()| message);
        }
        fill(&mut message, from, REQUEST_BYTES)?;
        let request = message.first_chunk().and_then(Request::decode).context("not an NBD request")?;
        let bytes_of = |command| if request.command == command { request.len as usize } else { 0 };
        fill(&mut message, from, REQUEST_BYTES + bytes_of(cmd::WRITE))?;
        let mut state = self.state();
        let is_counted = request.command == cmd::FLUSH || request.offset >= state.counted_from;
        let round_trip = is_counted.then_some(state.traffic.round_trips + 1);
        let due = Instant::now() + if is_counted { state.latency } else { Duration::ZERO };
        let read_round_trip = if request.command == cmd::READ { state.traffic.read_round_trips + 1 } else { 0 };
        state.pending.insert((connection, request.handle), Pending { read_bytes: bytes_of(cmd::READ), round_trip, read_round_trip, due });
        Ok(message)
    }

    fn receive_reply(&self, connection: usize, from: &mut impl Read) -> Result<Vec<u8>> {
        let mut message = Vec::new();
        fill(&mut message, from, REPLY_BYTES)?;
        let Some(reply) = Reply::decode(&message) else { return fill_option(&mut message, from, OPTION_REPLY_BYTES).map(|()| message) };
        let key = (connection, reply.handle);
        let Pending { read_bytes, read_round_trip, due, .. } = *self.state().pending.get(&key).context("a reply without a request")?;
        fill(&mut message, from, REPLY_BYTES + if reply.error == 0 { read_bytes } else { 0 })?;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let kind = message[REPLY_BYTES..].get(..BLOCK_BYTES).and_then(Block::from_slice).map(|block| block.header().kind);
        let mut state = self.state();
        if let Some(round_trip) = state.pending.remove(&key).and_then(|pending| pending.round_trip) {
            let traffic = &mut state.traffic;
            traffic.requests += 1;
            traffic.read_bytes += read_bytes as u64;
            traffic.round_trips = traffic.round_trips.max(round_trip);
            traffic.read_round_trips = traffic.read_round_trips.max(read_round_trip);
            traffic.node_reads += u64::from(kind == Some(Kind::ExtentNode as u16));
            traffic.bitmap_reads += u64::from(kind == Some(Kind::AgBitmap as u16));
            traffic.data_reads += u64::from(kind == Some(0));
        }
        Ok(message)
    }
}

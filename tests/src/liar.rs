//! An NBD server in memory that breaks one promise, for the tests of `luna certify`.
//!
//! It shares no code with the server of the product. Each connection has a thread.

use crate::Result;
use rustix::process::Pid;
use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const BYTES: usize = 96 << 20;
/// Below this lie the blocks through which the hosts talk. Lies about writes leave them alone, so the hosts can agree on what they saw.
const TEST_DATA: usize = 8 << 20;
const BLOCK: usize = 4096;
const SECTOR: usize = 512;
/// Has flags, flush, FUA, discard, write zeroes, several connections.
const FLAGS: u16 = 0b1_0110_1101;
const MOMENT: Duration = Duration::from_micros(200);

/// What the server does wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Nothing.
    None,
    /// It answers flushes, and a restart loses the writes of the last second all the same.
    DropsFlushedData,
    /// Of every 50th write of a block, it stores only a half.
    TearsBlocks,
    /// It writes a block in two steps, between which it serves reads.
    WritesInHalves,
    /// It writes a sector by reading, changing and writing its block, without a lock.
    LosesNeighbours,
    /// Each connection keeps the blocks that it has read for some time.
    CachesReads,
    /// Each host has its own controller, which gets the blocks of the others in order, but 100 ms late.
    MirrorsLate,
    /// It confirms requests for zeroes that do not begin at a MiB, and does nothing.
    KeepsOldData,
    /// It discards whole MiBs.
    DiscardsTooMuch,
    /// It answers a discard at once, and repeats it 200 ms later.
    DiscardsLate,
    /// Its last block is the one at 8 MiB.
    RepeatsAddresses,
    /// It fails every 20th long read.
    FailsWhenBusy,
    /// Once, under load, it answers no request for 3 s.
    Stalls,
}

struct State {
    bytes: Vec<u8>,
    /// When and where it has written a block, what was there, and for which process.
    undo: Vec<(Instant, usize, Vec<u8>, Pid)>,
    count: u64,
    /// A discard that is repeated later, and when it came.
    discard: Option<(Instant, std::ops::Range<usize>)>,
    connections: Vec<UnixStream>,
}

/// A running server. It ends with the process.
pub struct Liar {
    /// The address of its LUN.
    pub lun: String,
    /// The server restarts when this file appears, and then removes it.
    pub restart_file: PathBuf,
}

struct Shared(Lie, Mutex<State>);

impl Liar {
    /// Starts a server with its socket in `dir`.
    pub fn start(dir: &Path, lie: Lie) -> Result<Self> {
        let (socket, restart_file) = (dir.join("liar.sock"), dir.join("restart"));
        let state = State { bytes: vec![0; BYTES], undo: Vec::new(), count: 0, discard: None, connections: Vec::new() };
        let (listener, shared) = (UnixListener::bind(&socket)?, Arc::new(Shared(lie, Mutex::new(state))));
        let (restarted, file) = (Arc::clone(&shared), restart_file.clone());
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(Duration::from_millis(50));
                if file.exists() {
                    restarted.restart();
                    let _ = std::fs::remove_file(&file);
                }
            }
        });
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    let _ = shared.serve(&stream);
                    stream.shutdown(Shutdown::Both)
                });
            }
        });
        Ok(Self { lun: format!("nbd+unix:///lun?socket={}", socket.display()), restart_file })
    }
}

fn number(mut stream: &UnixStream, bytes: usize) -> io::Result<u64> {
    let mut all = [0; 8];
    stream.read_exact(&mut all[8 - bytes..]).map(|()| u64::from_be_bytes(all))
}

fn bytes(mut stream: &UnixStream, len: usize) -> io::Result<Vec<u8>> {
    let mut data = vec![0; len];
    stream.read_exact(&mut data).map(|()| data)
}

/// Answers options until the client asks for the export.
fn greet(mut stream: &UnixStream) -> io::Result<()> {
    stream.write_all(b"NBDMAGICIHAVEOPT\0\x03")?;
    number(stream, 4)?;
    loop {
        let (_magic, option, len) = (number(stream, 8)?, number(stream, 4)? as u32, number(stream, 4)?);
        bytes(stream, len as usize)?;
        let mut reply = |kind: u32, data: &[u8]| {
            let words = [option, kind, data.len() as u32].map(u32::to_be_bytes).concat();
            stream.write_all(&[&0x0003_e889_0455_65a9_u64.to_be_bytes()[..], &words, data].concat())
        };
        if option == 7 {
            reply(3, &[&[0, 0][..], &(BYTES as u64).to_be_bytes(), &FLAGS.to_be_bytes()].concat())?;
            reply(3, &[&[0, 3][..], &[SECTOR as u32, BLOCK as u32, 32 << 20].map(u32::to_be_bytes).concat()].concat())?;
            return reply(1, &[]);
        }
        // not supported
        reply(1 << 31 | 1, &[])?;
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn restart(&self) {
        let state = &mut *self.state();
        state.connections.drain(..).for_each(|stream| _ = stream.shutdown(Shutdown::Both));
        if self.0 != Lie::DropsFlushedData {
            return;
        }
        let newest = state.undo.last().map_or_else(Instant::now, |last| last.0);
        for (_, at, old, _) in state.undo.drain(..).rev().take_while(|(when, ..)| newest - *when < Duration::from_secs(1)) {
            state.bytes[at..at + old.len()].copy_from_slice(&old);
        }
    }

    fn serve(&self, mut stream: &UnixStream) -> io::Result<()> {
        self.state().connections.push(stream.try_clone()?);
        greet(stream)?;
        let (mut cache, host) = (HashMap::new(), rustix::net::sockopt::socket_peercred(stream)?.pid);
        loop {
            let (_magic_and_flags, command, cookie) = (number(stream, 6)?, number(stream, 2)?, number(stream, 8)?);
            let (mut at, len) = (number(stream, 8)? as usize, number(stream, 4)? as usize);
            if self.0 == Lie::RepeatsAddresses && at >= BYTES - BLOCK {
                at = TEST_DATA;
            }
            let mut data = Some(Vec::new());
            match command {
                0 => data = self.read(host, (at, len), &mut cache),
                1 => {
                    cache.remove(&at);
                    self.write(host, at, &bytes(stream, len)?);
                }
                2 => return Ok(()),
                4 if self.0 == Lie::DiscardsTooMuch => self.state().bytes[at >> 20 << 20..(at + len).next_multiple_of(1 << 20)].fill(0),
                4 if self.0 == Lie::DiscardsLate => {
                    let mut state = self.state();
                    state.bytes[at..at + len].fill(0);
                    state.discard = Some((Instant::now(), at..at + len));
                }
                6 if self.0 == Lie::KeepsOldData && at % (1 << 20) != 0 => {}
                4 | 6 => self.state().bytes[at..at + len].fill(0),
                _ => {}
            }
            let error = if data.is_some() { 0 } else { libc::EIO as u32 };
            let head = [0x6744_6698, error].map(u32::to_be_bytes).concat();
            stream.write_all(&[&head[..], &cookie.to_be_bytes(), &data.unwrap_or_default()].concat())?;
        }
    }

    fn read(&self, host: Pid, (at, len): (usize, usize), cache: &mut HashMap<usize, (Instant, Vec<u8>)>) -> Option<Vec<u8>> {
        let mut state = self.state();
        if let Some((_, range)) = state.discard.take_if(|(when, _)| when.elapsed() > Duration::from_millis(200)) {
            state.bytes[range].fill(0);
        }
        // only the load reads so much data in the part of the second host
        let is_load = len == 1 << 20 && at > BYTES / 2 && state.bytes[at..at + 16] != [0; 16];
        state.count += u64::from(is_load);
        match self.0 {
            Lie::FailsWhenBusy if is_load && state.count % 20 == 1 => return None,
            Lie::Stalls if is_load && state.count == 1 => std::thread::sleep(Duration::from_secs(3)),
            Lie::MirrorsLate if len == BLOCK => {
                state.undo.retain(|(when, ..)| when.elapsed() < Duration::from_millis(100));
                if let Some((_, _, old, _)) = state.undo.iter().find(|(_, place, _, by)| *place == at && *by != host) {
                    return Some(old.clone());
                }
            }
            Lie::CachesReads if len == BLOCK => {
                if cache.get(&at).is_none_or(|(since, _)| since.elapsed() > Duration::from_millis(20 + (at / BLOCK % 7) as u64 * 10)) {
                    cache.insert(at, (Instant::now(), state.bytes[at..at + len].to_vec()));
                }
                return cache.get(&at).map(|(_, data)| data.clone());
            }
            _ => {}
        }
        Some(state.bytes[at..at + len].to_vec())
    }

    fn write(&self, host: Pid, at: usize, data: &[u8]) {
        let store = |at: usize, data: &[u8]| self.state().bytes[at..at + data.len()].copy_from_slice(data);
        let is_block = data.len() == BLOCK && at >= TEST_DATA;
        match self.0 {
            Lie::DropsFlushedData | Lie::MirrorsLate if is_block => {
                let state = &mut *self.state();
                state.undo.push((Instant::now(), at, state.bytes[at..at + BLOCK].to_vec(), host));
                state.bytes[at..at + BLOCK].copy_from_slice(data);
            }
            Lie::MirrorsLate if data.len() == SECTOR => {
                // A host sees its own write immediately, even in a block whose newest version has not reached its controller.
                let state = &mut *self.state();
                let block_start = at / BLOCK * BLOCK;
                for (_, _, old, _) in state.undo.iter_mut().filter(|(_, offset, _, writer)| *offset == block_start && *writer != host) {
                    old[at - block_start..][..SECTOR].copy_from_slice(data);
                }
                state.bytes[at..at + SECTOR].copy_from_slice(data);
            }
            Lie::TearsBlocks if is_block => {
                let mut state = self.state();
                state.count += 1;
                let len = if state.count.is_multiple_of(50) { BLOCK / 2 } else { BLOCK };
                state.bytes[at..at + len].copy_from_slice(&data[..len]);
            }
            Lie::WritesInHalves if is_block => {
                store(at, &data[..BLOCK / 2]);
                std::thread::sleep(MOMENT * 5);
                store(at + BLOCK / 2, &data[BLOCK / 2..]);
            }
            Lie::LosesNeighbours if data.len() == SECTOR => {
                let first = at / BLOCK * BLOCK;
                let mut block = self.state().bytes[first..first + BLOCK].to_vec();
                block[at - first..][..SECTOR].copy_from_slice(data);
                std::thread::sleep(MOMENT);
                store(first, &block);
            }
            _ => store(at, data),
        }
    }
}

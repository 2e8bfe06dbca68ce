//! A proxy between `luna send` and `luna receive`. It shows each frame to the test, which can act at that moment or damage the frame.
//!
//! The `--via` command only connects the sender to two named pipes. The proxy runs in the test, and starts the receiver itself.

use super::set::Set;
use super::sites::{PATIENCE, luna};
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, luna_bin, wait_until};
use rustix::fs::{CWD, Mode};
use std::{
    fs::{self, File},
    io::{Read, Write},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const GREETING_BYTES: usize = 16;
const HEADER_BYTES: usize = 32;

/// Kinds of frames, from docs/internals/replication.md. The greeting is not a frame, and has no kind on the link.
pub(super) const GREETING: u32 = 0;
pub(super) const HELLO: u32 = 1;
pub(super) const INVENTORY: u32 = 2;
pub(super) const BEGIN: u32 = 3;
pub(super) const READY: u32 = 4;
pub(super) const DATA: u32 = 5;
pub(super) const END: u32 = 10;
pub(super) const DONE: u32 = 11;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    ToReceiver,
    ToSender,
}

#[derive(Debug)]
pub(super) struct Frame {
    pub(super) direction: Direction,
    pub(super) kind: u32,
    /// The number of bytes that came before it in its direction.
    pub(super) offset: usize,
    pub(super) len: usize,
}

impl Frame {
    /// Whether this frame contains the byte at `offset` of the sender's stream.
    pub(super) fn carries(&self, offset: usize) -> bool {
        self.direction == Direction::ToReceiver && (self.offset..self.offset + self.len).contains(&offset)
    }
}

/// What happens to a frame. The numbers are offsets in it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The stream ends before this byte.
    Cut(usize),
    /// Nothing arrives from this byte on, and neither side learns that the other one has exited.
    Stall(usize),
    /// A bit of this byte is inverted.
    Flip(usize),
    /// The bytes before this one arrive twice.
    Repeat(usize),
}

pub(super) struct Transfer {
    pub(super) sender: Output,
    /// The bytes that the proxy has passed to the receiver, and to the sender.
    pub(super) forward_bytes: usize,
    pub(super) return_bytes: usize,
}

struct Proxy<F> {
    on_frame: F,
    is_stalled: AtomicBool,
    have_both_exited: AtomicBool,
}

impl<F: Fn(&Frame) -> Result<Option<Fault>>> Proxy<F> {
    /// Forwards one direction until it ends, and returns the number of bytes.
    fn relay(&self, direction: Direction, mut from: impl Read, mut to: impl Write) -> Result<usize> {
        let mut offset = 0;
        while let Ok((kind, mut bytes)) = read_frame(&mut from, offset == 0) {
            let fault = (self.on_frame)(&Frame { direction, kind, offset, len: bytes.len() })?;
            match fault {
                Some(Fault::Cut(at) | Fault::Stall(at)) => bytes.truncate(at),
                Some(Fault::Flip(at)) => bytes[at] ^= 0x10,
                Some(Fault::Repeat(at)) => bytes = [&bytes[..at], &bytes].concat(),
                None => {}
            }
            self.is_stalled.fetch_or(matches!(fault, Some(Fault::Stall(_))), Ordering::SeqCst);
            if to.write_all(&bytes).is_err() {
                break;
            }
            offset += bytes.len();
            if matches!(fault, Some(Fault::Cut(_) | Fault::Stall(_))) {
                break;
            }
        }
        while self.is_stalled.load(Ordering::SeqCst) && !self.have_both_exited.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(offset)
    }
}

/// Reads the kind and all bytes of the next frame.
fn read_frame(from: &mut impl Read, is_greeting: bool) -> Result<(u32, Vec<u8>)> {
    let mut header = vec![0; if is_greeting { GREETING_BYTES } else { HEADER_BYTES }];
    from.read_exact(&mut header)?;
    if is_greeting {
        return Ok((GREETING, header));
    }
    let mut payload = vec![0; u32::from_le_bytes(header[..4].try_into()?) as usize];
    from.read_exact(&mut payload)?;
    Ok((u32::from_le_bytes(header[4..8].try_into()?), [header, payload].concat()))
}

/// Runs `luna send` once through the proxy. The receiver must exit by itself, and without a panic.
pub(super) fn send_through(
    set: &Set,
    from: usize,
    options: &[&str],
    on_frame: impl Fn(&Frame) -> Result<Option<Fault>> + Sync,
) -> Result<Transfer> {
    let [forward, back, log] = ["forward", "back", "receiver.log"].map(|name| set.sites.scratch().join(name));
    for pipe in [&forward, &back] {
        let _ = fs::remove_file(pipe);
        rustix::fs::mkfifoat(CWD, pipe, Mode::RUSR | Mode::WUSR)?;
    }
    let via = format!("cat <'{}' & exec cat >'{}'", back.display(), forward.display());
    let mut receiver =
        Command::new(luna_bin()).arg("receive").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log)?).spawn()?;
    let input = receiver.stdin.take().context("no pipe")?;
    let output = receiver.stdout.take().context("no pipe")?;
    let proxy = Proxy { on_frame, is_stalled: AtomicBool::new(false), have_both_exited: AtomicBool::new(false) };
    std::thread::scope(|scope| {
        let forward_relay = scope.spawn(|| proxy.relay(Direction::ToReceiver, File::open(&forward)?, input));
        let return_relay = scope.spawn(|| proxy.relay(Direction::ToSender, output, File::options().write(true).open(&back)?));
        let sender = luna(&set.send_args(from, &via, options));
        let receiver_exit = wait_until("the receiver exits", PATIENCE, || {
            // If the sender has never run the command, the relays still wait for the pipes to be opened.
            drop([&forward, &back].map(|pipe| File::options().read(true).write(true).open(pipe)));
            receiver.try_wait().is_ok_and(|status| status.is_some())
        });
        proxy.have_both_exited.store(true, Ordering::SeqCst);
        let _ = receiver.kill();
        receiver.wait()?;
        let [forward_bytes, return_bytes] = [forward_relay, return_relay].map(|relay| relay.join().expect("the relay does not panic"));
        receiver_exit?;
        let complaints = fs::read_to_string(&log)?;
        ensure!(!complaints.contains("panicked"), "{complaints}");
        Ok(Transfer { sender: sender?, forward_bytes: forward_bytes?, return_bytes: return_bytes? })
    })
}

/// Runs `luna send` once, and cuts the link after `offset` bytes of its stream.
pub(super) fn send_and_cut(set: &Set, from: usize, offset: usize) -> Result<Transfer> {
    send_through(set, from, &[], |frame| Ok(frame.carries(offset).then(|| Fault::Cut(offset - frame.offset))))
}

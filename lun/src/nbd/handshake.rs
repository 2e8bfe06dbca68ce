//! The client side of the NBD handshake: fixed newstyle, GO, block sizes.
//!
//! The client first sends its name with the private option `LUNA`. `luna serve` stores the name, so that it can fence this host, and
//! replies with an instance token. The token changes when the server's page cache may have lost writes. A fenced name is refused here.
//! Other servers reply "unsupported", and the handshake continues. A client that gives up tells the server (`Drop`).
//!
//! Invariant: the length of each reply is checked before memory is allocated, and invalid data cause an error, never a panic. The stream
//! must be blocking and have a timeout.

use std::cell::Cell;
use std::io::{self, IoSlice, Read, Write};

use super::ending::{disconnect, shutting_down};
use super::wire::{self, be16, be32, be64, can, info, opt, rep};
use crate::stream::Stream;
use crate::{BLOCK_BYTES, Geometry, LunError, Result};

/// Maximum bytes of one reply to an option.
const REPLY_MAX: u32 = 64 << 10;
/// Maximum number of replies to one option.
const REPLIES_MAX: usize = 1024;

/// `luna serve` closes the connection of a client that it does not admit.
const NO_GREETING: &str =
    "the server closed the connection during the handshake; 'luna serve' does that unless its --allow or --allow-user names this client";

/// The properties of the export.
#[derive(Debug, Clone)]
pub(crate) struct Offer {
    pub(crate) geometry: Geometry,
    /// The instance token of `luna serve`. If it is unchanged after a reconnect, no completed write was lost. `None`: another server.
    pub(crate) instance: Option<String>,
}

/// A reply to an option.
struct OptionReply {
    kind: u32,
    data: Vec<u8>,
}

/// Kind of the error if the server does not know the export.
pub(super) const NO_EXPORT: io::ErrorKind = io::ErrorKind::AddrNotAvailable;

/// What the server expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing from this handshake: it has not begun, has failed, or is complete.
    Over,
    Option,
    Request,
}

/// A handshake in progress.
pub(crate) struct Handshake<'a> {
    stream: &'a Stream,
    what: &'a str,
    no_zeroes: bool,
    phase: Cell<Phase>,
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        match self.phase.get() {
            Phase::Over => {}
            // the server may close the connection without a reply
            Phase::Option => drop(self.stream.send(&[IoSlice::new(&option(opt::ABORT, &[]))], false)),
            Phase::Request => disconnect(self.stream),
        }
    }
}

impl<'a> Handshake<'a> {
    /// Exchanges greetings. `what` is the LUN string for error messages.
    pub(crate) fn start(stream: &'a Stream, what: &'a str) -> Result<Self> {
        let mut me = Self { stream, what, no_zeroes: false, phase: Cell::new(Phase::Over) };
        let mut hello = [0; 18];
        let mut reader = stream;
        reader.read_exact(&mut hello).map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => me.failed(io::Error::new(io::ErrorKind::ConnectionAborted, NO_GREETING)),
            _ => me.failed(source),
        })?;
        if be64(&hello, 0) != wire::MAGIC_HELLO {
            return Err(me.refused("this is not an NBD server"));
        }
        if be64(&hello, 8) != wire::MAGIC_OPTION || be16(&hello, 16) & wire::FLAG_FIXED == 0 {
            return Err(me.refused("the NBD server is too old: it does not support fixed newstyle negotiation"));
        }
        let flags = be16(&hello, 16) & (wire::FLAG_FIXED | wire::FLAG_NO_ZEROES);
        me.no_zeroes = flags & wire::FLAG_NO_ZEROES != 0;
        me.write(&u32::from(flags).to_be_bytes())?;
        me.phase.set(Phase::Option);
        Ok(me)
    }

    /// Sends a command line to `luna serve` and returns its reply. `Ok(None)`: another server. A
    /// refusal is an error with the server's text.
    pub(crate) fn luna(&mut self, line: &str) -> Result<Option<String>> {
        self.send_option(opt::LUNA, line.as_bytes())?;
        let reply = self.read_reply(opt::LUNA)?;
        let text = String::from_utf8_lossy(&reply.data).into_owned();
        match reply.kind {
            rep::ACK => Ok(Some(text)),
            rep::ERR_POLICY => Err(LunError::Refused(format!("{}: {text}", self.what))),
            kind if kind & rep::ERROR != 0 && kind != rep::ERR_UNSUP && !text.is_empty() && line.starts_with("fence ") => {
                Err(LunError::Refused(format!("{}: {text}", self.what)))
            }
            kind if kind & rep::ERROR != 0 => Ok(None),
            _ => Err(self.refused("unexpected reply to an option")),
        }
    }

    /// Selects the export and enters the transmission phase.
    pub(crate) fn go(mut self, export: &str) -> Result<Geometry> {
        let geometry = self.select(export)?;
        self.phase.set(Phase::Over);
        Ok(geometry)
    }

    fn select(&mut self, export: &str) -> Result<Geometry> {
        let mut data = Vec::with_capacity(export.len() + 8);
        data.extend_from_slice(&(export.len() as u32).to_be_bytes());
        data.extend_from_slice(export.as_bytes());
        data.extend_from_slice(&1u16.to_be_bytes());
        data.extend_from_slice(&info::BLOCK_SIZE.to_be_bytes());
        self.send_option(opt::GO, &data)?;
        let mut size_and_flags = None;
        let mut blocks = None;
        for _ in 0..REPLIES_MAX {
            let OptionReply { kind, data } = self.read_reply(opt::GO)?;
            match kind {
                rep::INFO if data.len() < 2 => return Err(self.refused("an information item is too short")),
                rep::INFO => match (be16(&data, 0), data.len()) {
                    (info::EXPORT, 12) => size_and_flags = Some((be64(&data, 2), be16(&data, 10))),
                    (info::BLOCK_SIZE, 14) => blocks = Some((be32(&data, 2), be32(&data, 10))),
                    (info::EXPORT | info::BLOCK_SIZE, _) => return Err(self.refused("an information item has the wrong size")),
                    _ => {}
                },
                rep::ACK => {
                    self.phase.set(Phase::Request);
                    let (size, flags) = size_and_flags.ok_or_else(|| self.refused("the server did not send the size of the export"))?;
                    return self.geometry(size, flags, blocks);
                }
                rep::ERR_UNSUP => return self.export_name(export),
                rep::ERR_UNKNOWN => {
                    let list = "list the exports with 'nbdinfo --list'";
                    let text = format!("{}: the server has no export of this name; {list}", self.what);
                    return Err(LunError::io("connect", 0, io::Error::new(NO_EXPORT, text)));
                }
                kind if kind & rep::ERROR != 0 => {
                    let text = String::from_utf8_lossy_owned(data);
                    return Err(LunError::Refused(format!("{}: the server refuses the export (error {kind:#x}) {text}", self.what)));
                }
                _ => return Err(self.refused("unexpected reply to GO")),
            }
        }
        Err(self.refused("too many replies to GO"))
    }

    /// Selects the export with EXPORT_NAME, for old servers without GO.
    fn export_name(&mut self, export: &str) -> Result<Geometry> {
        self.send_option(opt::EXPORT_NAME, export.as_bytes())?;
        let mut data = [0; 10];
        self.read(&mut data)?;
        if !self.no_zeroes {
            self.read(&mut [0; 124])?;
        }
        self.phase.set(Phase::Request);
        self.geometry(be64(&data, 0), be16(&data, 8), None)
    }

    fn geometry(&self, size: u64, flags: u16, blocks: Option<(u32, u32)>) -> Result<Geometry> {
        let (min, max) = blocks.unwrap_or((1, wire::MAX_REQUEST));
        if min == 0 || !min.is_power_of_two() || max < min {
            return Err(self.refused("the server sent invalid block sizes"));
        }
        if u64::from(min) > BLOCK_BYTES {
            return Err(LunError::Refused(format!("{}: the server needs blocks of {min} bytes; at most 4096 are supported", self.what)));
        }
        let size_bytes = size - size % BLOCK_BYTES;
        if size_bytes == 0 || i64::try_from(size).is_err() {
            return Err(LunError::Refused(format!("{}: unsupported size of the export: {size} bytes", self.what)));
        }
        let max = max.min(wire::MAX_REQUEST);
        if u64::from(max) < BLOCK_BYTES {
            return Err(LunError::Refused(format!("{}: the server accepts at most {max} bytes per request; 4096 are needed", self.what)));
        }
        let has = |flag: u16| flags & can::HAS_FLAGS != 0 && flags & flag != 0;
        Ok(Geometry {
            size_bytes,
            block_bytes: min.max(512),
            max_io_bytes: max - max % BLOCK_BYTES as u32,
            can_fua: has(can::FUA),
            can_flush: has(can::FLUSH),
            can_trim: has(can::TRIM),
            can_write_zeroes: has(can::WRITE_ZEROES),
            multi_conn: has(can::MULTI_CONN),
            read_only: has(can::READ_ONLY),
        })
    }

    fn send_option(&mut self, number: u32, data: &[u8]) -> Result<()> {
        self.write(&option(number, data))
    }

    fn read_reply(&mut self, number: u32) -> Result<OptionReply> {
        let mut head = [0; 20];
        self.read(&mut head)?;
        if be64(&head, 0) != wire::MAGIC_OPTION_REPLY || be32(&head, 8) != number {
            return Err(self.refused("malformed reply to an option"));
        }
        let len = be32(&head, 16);
        if len > REPLY_MAX {
            return Err(self.refused("the reply to an option is too long"));
        }
        let mut data = vec![0; len as usize];
        self.read(&mut data)?;
        match be32(&head, 12) {
            rep::ERR_SHUTDOWN => Err(LunError::io("connect", 0, shutting_down())),
            kind => Ok(OptionReply { kind, data }),
        }
    }

    fn read(&mut self, buf: &mut [u8]) -> Result<()> {
        let mut stream = self.stream;
        stream.read_exact(buf).map_err(|source| self.failed(source))
    }

    fn write(&mut self, buf: &[u8]) -> Result<()> {
        let mut stream = self.stream;
        stream.write_all(buf).map_err(|source| self.failed(source))
    }

    fn failed(&self, source: io::Error) -> LunError {
        self.phase.set(Phase::Over);
        let source = match source.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::new(source.kind(), "the server closed the connection during the handshake"),
            io::ErrorKind::WouldBlock => io::Error::new(
                io::ErrorKind::TimedOut,
                "the server did not answer the handshake in time; it may hang, or have too many clients: qemu-nbd serves only one \
                 without --persistent --shared=0, and qemu-storage-daemon 100 connections without max-connections=0",
            ),
            _ => source,
        };
        LunError::io("connect", 0, source)
    }

    fn refused(&self, why: &str) -> LunError {
        LunError::Refused(format!("{}: {why}", self.what))
    }
}

/// The bytes of an option.
fn option(number: u32, data: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(16 + data.len());
    out.extend_from_slice(&wire::MAGIC_OPTION.to_be_bytes());
    out.extend_from_slice(&number.to_be_bytes());
    out.extend_from_slice(&(data.len() as u32).to_be_bytes());
    out.extend_from_slice(data);
    out
}

//! The server side of the NBD handshake: fixed newstyle, the common options, and the private option `LUNA`.
//!
//! Invariants: an option longer than [`OPTION_MAX`] ends the connection before memory is allocated. The number of options and the time of
//! the handshake are limited, so that a faulty client cannot occupy a thread for long. A fenced client fails here.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Instant;

use crate::control;
use crate::fence::{ClientGuard, Identity};
use crate::shared::Shared;
use luna_lun::wire::{self, be16, be32, be64, can, info, opt, rep};
use luna_lun::{LunError, Stream};

/// Maximum bytes of an option.
const OPTION_MAX: u32 = 16 << 10;
/// Maximum number of options per connection.
const OPTIONS_MAX: usize = 64;

struct Handshake<'a> {
    shared: &'a Shared,
    stream: &'a Stream,
    until: Instant,
    no_zeroes: bool,
}

/// Runs the handshake. `Ok(true)`: the client may send requests now.
pub(crate) fn greet(shared: &Shared, stream: &Arc<Stream>, client: &ClientGuard<'_>) -> io::Result<bool> {
    let until = Instant::now() + shared.handshake_timeout;
    Handshake { shared, stream, until, no_zeroes: false }.run(client)
}

impl Handshake<'_> {
    fn run(&mut self, client: &ClientGuard<'_>) -> io::Result<bool> {
        let mut hello = Vec::with_capacity(18);
        hello.extend_from_slice(&wire::MAGIC_HELLO.to_be_bytes());
        hello.extend_from_slice(&wire::MAGIC_OPTION.to_be_bytes());
        hello.extend_from_slice(&(wire::FLAG_FIXED | wire::FLAG_NO_ZEROES).to_be_bytes());
        self.write(&hello)?;
        let mut flags = [0; 4];
        self.read(&mut flags)?;
        let flags = be32(&flags, 0);
        if flags & u32::from(wire::FLAG_FIXED) == 0 || flags & !u32::from(wire::FLAG_FIXED | wire::FLAG_NO_ZEROES) != 0 {
            return Ok(false);
        }
        self.no_zeroes = flags & u32::from(wire::FLAG_NO_ZEROES) != 0;
        for _ in 0..OPTIONS_MAX {
            let mut head = [0; 16];
            self.read(&mut head)?;
            let option = be32(&head, 8);
            let len = be32(&head, 12);
            if be64(&head, 0) != wire::MAGIC_OPTION || len > OPTION_MAX {
                return Ok(false);
            }
            let mut data = vec![0; len as usize];
            self.read(&mut data)?;
            match option {
                opt::EXPORT_NAME => return self.export_name(&data, client),
                opt::ABORT => {
                    self.reply(option, rep::ACK, &[])?;
                    return Ok(false);
                }
                opt::LIST => self.list(option, &data)?,
                opt::INFO | opt::GO => {
                    if self.select(option, &data, client)? {
                        return Ok(true);
                    }
                }
                opt::LUNA => self.luna(option, &data, client)?,
                _ => self.reply(option, rep::ERR_UNSUP, b"this option is not supported")?,
            }
        }
        Ok(false)
    }

    fn list(&mut self, option: u32, data: &[u8]) -> io::Result<()> {
        if !data.is_empty() {
            return self.reply(option, rep::ERR_INVALID, b"LIST takes no data");
        }
        let name = self.shared.export.as_bytes();
        let mut entry = Vec::with_capacity(4 + name.len());
        entry.extend_from_slice(&(name.len() as u32).to_be_bytes());
        entry.extend_from_slice(name);
        self.reply(option, rep::SERVER, &entry)?;
        self.reply(option, rep::ACK, &[])
    }

    /// Handles the option `LUNA`. The line is one of:
    ///
    /// * `hello [NAME[#INCARNATION]]`: the identity of the client,
    /// * `session NUMBER`: the client's number for this connection,
    /// * `end NUMBER`: end the broken connection with this number,
    /// * a control command.
    fn luna(&mut self, option: u32, data: &[u8], client: &ClientGuard<'_>) -> io::Result<()> {
        let line = match std::str::from_utf8(data) {
            Ok(line) if line.len() <= control::LINE_MAX => line.trim_end(),
            _ => return self.reply(option, rep::ERR_TOO_BIG, b"expected one short line of text"),
        };
        if let Some(rest) = line.strip_prefix("hello") {
            let answer = match rest.trim() {
                "" => Ok(()),
                text => match Identity::parse(text) {
                    Some(identity) => self.shared.registry.set_identity(client, identity),
                    None => return self.reply(option, rep::ERR_POLICY, format!("'{text}' is not NAME or NAME#INCARNATION").as_bytes()),
                },
            };
            return match answer {
                Ok(()) => self.reply(option, rep::ACK, self.shared.instance().as_bytes()),
                Err(why) => self.reply(option, rep::ERR_POLICY, why.as_bytes()),
            };
        }
        match line.split_once(' ').and_then(|(word, number)| Some((word, number.parse().ok()?))) {
            Some(("session", number)) => {
                self.shared.registry.set_session(client, number);
                return self.reply(option, rep::ACK, b"ok");
            }
            Some(("end", number)) => {
                if !self.shared.registry.end_session(number, self.shared.handshake_timeout) {
                    // The client gets no reply, so it tries again. It sends no request before that.
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "a request of the broken connection still runs"));
                }
                return self.reply(option, rep::ACK, b"ok");
            }
            _ => {}
        }
        let done = control::execute(self.shared, line, false);
        // a fence may take longer than a handshake; start the time again, so that the reply can be sent
        self.until = Instant::now() + self.shared.handshake_timeout;
        match done {
            Ok(text) => self.reply(option, rep::ACK, text.as_bytes()),
            Err(LunError::Busy(why)) => self.reply(option, rep::ACK, format!("{} {why}", control::BUSY).as_bytes()),
            Err(error) => self.reply(option, rep::ERR_INVALID, error.to_string().as_bytes()),
        }
    }

    /// Checks an export name: `EXPORT` or `EXPORT@NAME[#INCARNATION]`. An error has the type and text of the reply.
    fn resolve(&self, name: &[u8], client: &ClientGuard<'_>) -> Result<(), (u32, String)> {
        let unknown = || (rep::ERR_UNKNOWN, "unknown export".to_owned());
        let name = std::str::from_utf8(name).map_err(|_| unknown())?;
        if name == self.shared.export || name.is_empty() {
            return Ok(());
        }
        let (export, who) = name.rsplit_once('@').ok_or_else(unknown)?;
        if export != self.shared.export && !export.is_empty() {
            return Err(unknown());
        }
        let identity = Identity::parse(who).ok_or_else(unknown)?;
        self.shared.registry.set_identity(client, identity).map_err(|why| (rep::ERR_POLICY, why))
    }

    fn select(&mut self, option: u32, data: &[u8], client: &ClientGuard<'_>) -> io::Result<bool> {
        let parsed = (data.len() >= 6).then(|| be32(data, 0) as usize).filter(|len| len + 6 <= data.len());
        let Some(len) = parsed.filter(|len| data.len() == len + 6 + 2 * usize::from(be16(data, len + 4))) else {
            self.reply(option, rep::ERR_INVALID, b"malformed option")?;
            return Ok(false);
        };
        if let Err((kind, why)) = self.resolve(&data[4..4 + len], client) {
            self.reply(option, kind, why.as_bytes())?;
            return Ok(false);
        }
        let mut export = Vec::with_capacity(12);
        export.extend_from_slice(&info::EXPORT.to_be_bytes());
        export.extend_from_slice(&self.shared.refresh_size().to_be_bytes());
        export.extend_from_slice(&self.flags().to_be_bytes());
        self.reply(option, rep::INFO, &export)?;
        let mut sizes = Vec::with_capacity(14);
        sizes.extend_from_slice(&info::BLOCK_SIZE.to_be_bytes());
        for size in [1, 4096, wire::MAX_REQUEST] {
            sizes.extend_from_slice(&u32::to_be_bytes(size));
        }
        self.reply(option, rep::INFO, &sizes)?;
        self.reply(option, rep::ACK, &[])?;
        Ok(option == opt::GO)
    }

    fn export_name(&mut self, name: &[u8], client: &ClientGuard<'_>) -> io::Result<bool> {
        if self.resolve(name, client).is_err() {
            return Ok(false);
        }
        let mut out = Vec::with_capacity(134);
        out.extend_from_slice(&self.shared.refresh_size().to_be_bytes());
        out.extend_from_slice(&self.flags().to_be_bytes());
        if !self.no_zeroes {
            out.resize(134, 0);
        }
        self.write(&out)?;
        Ok(true)
    }

    fn flags(&self) -> u16 {
        let all = can::HAS_FLAGS | can::FLUSH | can::FUA | can::TRIM | can::WRITE_ZEROES | can::MULTI_CONN;
        if self.shared.read_only { can::HAS_FLAGS | can::FLUSH | can::MULTI_CONN | can::READ_ONLY } else { all }
    }

    fn reply(&mut self, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
        let mut out = Vec::with_capacity(20 + data.len());
        out.extend_from_slice(&wire::MAGIC_OPTION_REPLY.to_be_bytes());
        out.extend_from_slice(&option.to_be_bytes());
        out.extend_from_slice(&kind.to_be_bytes());
        out.extend_from_slice(&(data.len() as u32).to_be_bytes());
        out.extend_from_slice(data);
        self.write(&out)
    }

    /// Sets the socket timeout to the rest of the handshake time. Fails if no time is left.
    fn set_timeout(&self) -> io::Result<()> {
        let left = self.until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out"));
        }
        self.stream.set_timeout(Some(left))
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<()> {
        let mut got = 0;
        while got < buf.len() {
            self.set_timeout()?;
            match self.stream.recv(&mut buf[got..], true) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => got += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write(&mut self, buf: &[u8]) -> io::Result<()> {
        self.set_timeout()?;
        let mut stream = self.stream;
        stream.write_all(buf)
    }
}

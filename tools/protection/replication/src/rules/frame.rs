//! The greeting and the frames of the stream.
//!
//! Invariant: a payload is returned only if it is the next one that the other side wrote, unchanged.

use crate::rules::error::Error;
use std::io::{ErrorKind, Read, Write};

/// A position and 1 MiB of data.
pub const MAX_PAYLOAD_BYTES: usize = 16 + (1 << 20);
const MAGIC: &[u8] = b"luna-send";
const VERSION: u8 = 1;
const GREETING_BYTES: usize = 16;
const HEADER_BYTES: usize = 32;

fn frame_checksum(fields: &[u8], payload: &[&[u8]]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(fields);
    for part in payload {
        hasher.update(part);
    }
    let mut checksum = [0; 16];
    hasher.finalize_xof().fill(&mut checksum);
    checksum
}

/// Writes one direction of a connection.
pub struct FrameWriter<W> {
    output: W,
    next_number: u64,
    written_bytes: u64,
}

impl<W: Write> FrameWriter<W> {
    /// Writes the greeting.
    pub fn new(mut output: W) -> std::io::Result<Self> {
        output.write_all(&[MAGIC, &[VERSION, VERSION, 0, 0, 0, 0, 0]].concat())?;
        Ok(Self { output, next_number: 0, written_bytes: GREETING_BYTES as u64 })
    }

    /// Writes a frame whose payload consists of these parts.
    pub fn write(&mut self, kind: u32, payload: &[&[u8]]) -> std::io::Result<()> {
        let length: usize = payload.iter().map(|part| part.len()).sum();
        assert!(length <= MAX_PAYLOAD_BYTES, "a payload of {length} bytes");
        let fields = [&(length as u32).to_le_bytes()[..], &kind.to_le_bytes(), &self.next_number.to_le_bytes()].concat();
        self.next_number += 1;
        self.written_bytes += (HEADER_BYTES + length) as u64;
        self.output.write_all(&fields)?;
        self.output.write_all(&frame_checksum(&fields, payload))?;
        payload.iter().try_for_each(|part| self.output.write_all(part))
    }

    /// Flushes the output.
    pub fn flush(&mut self) -> std::io::Result<()> {
        self.output.flush()
    }

    /// The length of the stream so far.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }
}

/// A frame that has arrived intact.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// What the payload means.
    pub kind: u32,
    /// At most [`MAX_PAYLOAD_BYTES`].
    pub payload: Vec<u8>,
}

/// Reads one direction of a connection.
pub struct FrameReader<R> {
    input: R,
    next_number: u64,
}

impl<R: Read> FrameReader<R> {
    /// Reads and checks the greeting.
    pub fn new(mut input: R) -> Result<Self, Error> {
        let mut greeting = Vec::new();
        input.by_ref().take(GREETING_BYTES as u64).read_to_end(&mut greeting)?;
        match greeting.strip_prefix(MAGIC) {
            Some(&[lowest, highest, _, _, _, _, _]) if (lowest..=highest).contains(&VERSION) => Ok(Self { input, next_number: 0 }),
            Some(&[lowest, _, _, _, _, _, _]) => Err(Error::Version(lowest)),
            Some(_) => Err(Error::Closed),
            None if MAGIC.starts_with(&greeting) => Err(Error::Closed),
            None => {
                let end = greeting.iter().position(|byte| *byte == b'\n').unwrap_or(greeting.len());
                Err(Error::Greeting(String::from_utf8_lossy(&greeting[..end]).into_owned()))
            }
        }
    }

    /// Reads the next frame. After an error, the stream is useless.
    pub fn read(&mut self) -> Result<Frame, Error> {
        let length = u32::from_le_bytes(self.read_field().map_err(|error| replace_end(error, Error::Closed))?);
        if length as usize > MAX_PAYLOAD_BYTES {
            return Err(Error::Damaged("a frame is too long"));
        }
        self.read_rest(length).map_err(|error| replace_end(error, Error::Damaged("it ends in the middle of a frame")))
    }

    fn read_rest(&mut self, length: u32) -> Result<Frame, Error> {
        let kind = self.read_field::<4>()?;
        let number = self.read_field::<8>()?;
        let checksum = self.read_field::<16>()?;
        if u64::from_le_bytes(number) != self.next_number {
            return Err(Error::Damaged("a frame is missing or repeated"));
        }
        let mut payload = vec![0; length as usize];
        self.input.read_exact(&mut payload)?;
        if frame_checksum(&[&length.to_le_bytes()[..], &kind, &number].concat(), &[&payload]) != checksum {
            return Err(Error::Damaged("a frame has a wrong checksum"));
        }
        self.next_number += 1;
        Ok(Frame { kind: u32::from_le_bytes(kind), payload })
    }

    fn read_field<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut field = [0; N];
        self.input.read_exact(&mut field)?;
        Ok(field)
    }
}

fn replace_end(error: Error, at_end: Error) -> Error {
    if matches!(&error, Error::Io(cause) if cause.kind() == ErrorKind::UnexpectedEof) { at_end } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(stream: &[u8]) -> (Vec<Frame>, Error) {
        let mut frames = Vec::new();
        let mut read = || {
            let mut reader = FrameReader::new(stream)?;
            loop {
                frames.push(reader.read()?);
            }
        };
        let Err::<!, Error>(error) = read();
        (frames, error)
    }

    #[test]
    fn no_damaged_frame_is_returned() {
        let mut stream = Vec::new();
        let mut writer = FrameWriter::new(&mut stream).expect("greeting");
        for kind in 0..3 {
            writer.write(kind, &[b"two", b"parts"]).expect("frame");
        }
        let (intact, end) = read_all(&stream);
        assert!(intact.len() == 3 && intact[2].payload == b"twoparts" && matches!(end, Error::Closed));
        for bit in GREETING_BYTES * 8..stream.len() * 8 {
            let mut damaged = stream.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let (frames, error) = read_all(&damaged);
            assert!(frames.len() < 3 && intact.starts_with(&frames) && matches!(error, Error::Damaged(_)), "bit {bit}");
        }
        let repeated = [&stream[..], &stream[GREETING_BYTES..]].concat();
        std::assert_matches!(read_all(&repeated), (frames, Error::Damaged(_)) if frames == intact);
    }

    #[test]
    fn a_foreign_greeting_is_quoted() {
        std::assert_matches!(read_all(b"Welcome\nluna-send").1, Error::Greeting(text) if text == "Welcome");
        std::assert_matches!(read_all(b"luna-send\x02\x03\0\0\0\0\0").1, Error::Version(2));
        std::assert_matches!(read_all(b"").1, Error::Closed);
    }
}

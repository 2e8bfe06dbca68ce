//! The data that hosts send to each other: frames on TCP connections and in mailboxes, and the packets in them. Only this module uses a
//! serializer, and its data is never stored permanently.
//!
//! A frame is a little-endian length, a kind byte and a body. On TCP, frames are sent in encrypted records, and the [`Hello`] of each side
//! is sent in the handshake (`noise`).
//!
//! Invariant: the length is checked against [`MAX_FRAME`] before memory is allocated, and memory grows only with the bytes that really
//! arrive.

use luna_cluster::WireVersions;
use luna_format::{Incarnation, Slot, VolumeId};
use serde::{Deserialize, Serialize};
use std::io::{Error as IoError, ErrorKind, Result as IoResult};

/// Longest frame body that is accepted.
pub const MAX_FRAME: usize = 32 << 20;
/// Longest payload that fits into a frame.
pub const MAX_PAYLOAD: usize = MAX_FRAME - 64;
/// The wire version in which messages are written. All hosts of a volume can read it, because it belongs to the volume's feature level.
/// `docs/internals/format.md` says when it changes.
pub const WIRE_VERSION: u32 = 4;

/// The wire versions that this Luna can read. Heartbeats, handshakes and mail contain them. Hosts without a common version reject each
/// other. Increment `max` with every change that an older Luna would misread, and `min` only when no such host is left.
pub const WIRE: WireVersions = WireVersions { min: 4, max: 4 };

/// Encodes a range of versions for the handshake: the newest one in the low half, the number of older ones in the high half.
pub(crate) fn encode_versions(w: WireVersions) -> u32 {
    u32::from(w.max) | u32::from(w.max - w.min) << 16
}

/// Decodes the result of [`encode_versions`].
pub(crate) fn decode_versions(n: u32) -> WireVersions {
    let max = n as u16;
    WireVersions { min: max.saturating_sub((n >> 16) as u16), max }
}

/// What each side of a connection says about itself in the handshake.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct Hello {
    /// [`WIRE_VERSION`], only for debugging.
    pub version: u32,
    /// Must be equal on both sides.
    pub volume: VolumeId,
    /// Slot of the sender; `Slot::MAX` if it has none.
    pub slot: Slot,
    /// Incarnation of the sender.
    pub incarnation: Incarnation,
    /// The slot that the sender expects at the other end.
    pub to_slot: Slot,
    /// Number of the last message received from the other side. Only later ones are sent again. `question` has another use for it.
    pub received: u64,
}

/// A message, by receiver.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Packet {
    /// For the membership core.
    Cluster(luna_cluster::Msg),
    /// For the lock manager.
    Dlm(luna_dlm::Msg),
    /// For the file system: changes of the free space (`luna_fs::volume::apply_news`).
    Space(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Which disk files the sender reads and writes (`activity`), or a message of an `exchange`.
    Activity(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// A received frame.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Frame {
    /// Not used since the handshake carries the [`Hello`]; a connection that sends it is closed.
    Hello(Hello),
    /// A numbered message.
    Data {
        /// Number of the message; the first one has 1.
        seq: u64,
        /// Number of the last message that the sender has received.
        ack: u64,
        /// An encoded [`Packet`].
        #[serde(with = "serde_bytes")]
        payload: Vec<u8>,
    },
    /// Number of the last message that the sender has received. Also sent as a keepalive.
    Ack(u64),
    /// The last frame: the sender closes the connection, because it received nothing for too long. Without this frame, the receiver would
    /// conclude that the sender's process has ended.
    GivingUp,
}

/// A [`Frame`] to send, which borrows its content. Its encoding is the same.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum FrameRef<'a> {
    /// See [`Frame::Hello`].
    Hello(&'a Hello),
    /// See [`Frame::Data`].
    Data {
        /// Number of the message.
        seq: u64,
        /// Number of the last message received.
        ack: u64,
        /// An encoded [`Packet`].
        #[serde(serialize_with = "serde_bytes::serialize")]
        payload: &'a [u8],
    },
    /// See [`Frame::Ack`].
    Ack(u64),
    /// See [`Frame::GivingUp`].
    GivingUp,
}

/// Encodes a packet.
pub fn encode_packet(p: &Packet) -> Vec<u8> {
    postcard::to_vec(p).unwrap_or_default()
}

/// Decodes a packet; `None` if the bytes are invalid.
pub fn decode_packet(bytes: &[u8]) -> Option<Packet> {
    postcard::from_bytes(bytes).ok()
}

/// Encodes a frame, with its length before it.
pub fn encode_frame(f: &FrameRef<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    frame_into(f, &mut out);
    out
}

/// Appends an encoded frame to `out`, with its length before it.
pub fn frame_into(f: &FrameRef<'_>, out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    // writing to a vector cannot fail
    let _ = postcard::to_extend(f, out);
    let len = (out.len() - at - 4) as u32;
    out[at..at + 4].copy_from_slice(&len.to_le_bytes());
}

/// Reads one frame of a message that has arrived completely.
pub fn read_frame(bytes: &mut &[u8]) -> IoResult<Frame> {
    FrameReader::default().next(bytes, MAX_FRAME)?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

fn check_len(len: [u8; 4], max: usize) -> IoResult<usize> {
    let len = u32::from_le_bytes(len) as usize;
    if len <= max { Ok(len) } else { Err(IoError::new(ErrorKind::InvalidData, format!("frame too long: {len} bytes"))) }
}

fn decode_body(body: &[u8]) -> IoResult<Frame> {
    postcard::from_bytes(body).map_err(|e| IoError::new(ErrorKind::InvalidData, e))
}

/// Finds the frames in a stream of bytes that arrives in chunks.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// The beginning of a frame whose end has not arrived yet.
    partial: Vec<u8>,
}

impl FrameReader {
    /// Takes bytes from `bytes` up to the end of the next frame, and returns the frame. `None`: the frame continues in the next chunk.
    /// After an error, the connection must be closed.
    pub fn next(&mut self, bytes: &mut &[u8], max: usize) -> IoResult<Option<Frame>> {
        if self.partial.is_empty()
            && let Some((len, rest)) = bytes.split_first_chunk()
            && let Some((body, rest)) = rest.split_at_checked(check_len(*len, max)?)
        {
            *bytes = rest;
            return decode_body(body).map(Some);
        }
        // first the length, then the body: memory grows only with the bytes that arrive
        for _ in 0..2 {
            let n = self.missing(max)?.min(bytes.len());
            self.partial.extend_from_slice(&bytes[..n]);
            *bytes = &bytes[n..];
        }
        if self.missing(max)? > 0 {
            return Ok(None);
        }
        decode_body(&std::mem::take(&mut self.partial)[4..]).map(Some)
    }

    /// Number of missing bytes of the length, or after that, of the body.
    fn missing(&self, max: usize) -> IoResult<usize> {
        match self.partial.first_chunk() {
            Some(len) => Ok(4 + check_len(*len, max)? - self.partial.len()),
            None => Ok(4 - self.partial.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_encoded_and_decoded() {
        let hello = Hello { version: 2, volume: [9; 16], slot: 3, incarnation: 4, to_slot: 5, received: 600 };
        let frames = [
            (FrameRef::Hello(&hello), Frame::Hello(hello.clone())),
            (FrameRef::Data { seq: 1, ack: 2, payload: &[] }, Frame::Data { seq: 1, ack: 2, payload: vec![] }),
            (FrameRef::Data { seq: 300, ack: 2, payload: &[7; 300] }, Frame::Data { seq: 300, ack: 2, payload: vec![7; 300] }),
            (FrameRef::Ack(u64::MAX), Frame::Ack(u64::MAX)),
            (FrameRef::GivingUp, Frame::GivingUp),
        ];
        for (sent, whole) in frames {
            let bytes = encode_frame(&sent);
            assert_eq!(bytes[4..], postcard::to_vec(&whole).unwrap()[..]);
            assert_eq!(format!("{:?}", read_frame(&mut &bytes[..]).unwrap()), format!("{whole:?}"));
            for cut in 0..bytes.len() {
                assert!(read_frame(&mut &bytes[..cut]).is_err());
            }
        }
        // the encoding of `bytes` equals that of a vector of numbers
        assert_eq!(postcard::to_vec(&vec![5u8; 200]).unwrap(), encode_frame(&FrameRef::Data { seq: 1, ack: 1, payload: &[5; 200] })[7..]);
        assert!(read_frame(&mut &u32::MAX.to_le_bytes()[..]).is_err());
    }
    /// However a stream is cut into chunks, the same frames are found.
    #[test]
    fn frames_are_found_in_pieces_of_any_size() {
        let payloads: Vec<Vec<u8>> = (0..9).map(|n| vec![n; usize::from(n) * 40]).collect();
        let encode = |(i, p): (usize, &Vec<u8>)| encode_frame(&FrameRef::Data { seq: i as u64, ack: 0, payload: p });
        let stream: Vec<u8> = payloads.iter().enumerate().flat_map(encode).collect();
        for size in 1..stream.len() {
            let (mut reader, mut found) = (FrameReader::default(), Vec::new());
            for mut chunk in stream.chunks(size) {
                while !chunk.is_empty() {
                    if let Some(Frame::Data { payload, .. }) = reader.next(&mut chunk, 400).unwrap() {
                        found.push(payload);
                    }
                }
            }
            assert_eq!(found, payloads, "pieces of {size} bytes");
        }
        for size in [2, 40] {
            let mut reader = FrameReader::default();
            let errors = [401u32.to_le_bytes(), [0; 4]].concat().chunks(size).filter(|p| reader.next(&mut &**p, 400).is_err()).count();
            assert!(errors > 0, "a frame of 401 bytes was accepted");
        }
    }
}

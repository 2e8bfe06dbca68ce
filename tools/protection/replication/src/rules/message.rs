//! The messages of the stream, and their encoding as frames.

use crate::rules::error::{Error, from_json, require, shortened};
use crate::rules::frame::{Frame, FrameWriter, MAX_PAYLOAD_BYTES};
use crate::rules::manifest::{MAX_IMAGES, is_point_name};
use crate::rules::primary::{MAX_COUNTER, Primary, is_id};
use crate::rules::retention::MAX_KEEP_DAYS;
use serde::{Deserialize, Serialize};
use std::io::Write;

/// The most checksums in one message.
pub const MAX_CHECKSUMS: usize = 256;
/// The most recovery points in an [`Inventory`].
pub const MAX_POINTS: usize = 1200;
/// The limits of [`Hello::timeout_ms`].
pub const TIMEOUTS_MS: std::ops::RangeInclusive<u64> = 1000..=3_600_000;
const MAX_JSON_BYTES: usize = 256 << 10;
const MAX_TEXT_CHARACTERS: usize = 1000;
const POSITION_BYTES: usize = 16;

/// A byte of a recovery point. Positions sort in the order of the transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The index of the image in the manifest.
    pub image: usize,
    /// The offset in it.
    pub offset: u64,
}

/// One bit for each checksum of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bitmap([u8; MAX_CHECKSUMS / 8]);

impl Bitmap {
    /// The indexes of the bits that are set, in ascending order.
    pub fn ones(&self) -> impl Iterator<Item = usize> {
        (0..MAX_CHECKSUMS).filter(|index| self.0[index / 8] >> (index % 8) & 1 != 0)
    }
}

impl FromIterator<bool> for Bitmap {
    fn from_iter<I: IntoIterator<Item = bool>>(bits: I) -> Self {
        let mut bytes = [0; MAX_CHECKSUMS / 8];
        for (index, bit) in bits.into_iter().enumerate() {
            bytes[index / 8] |= u8::from(bit) << (index % 8);
        }
        Self(bytes)
    }
}

/// The sender begins a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The replica directory on the target.
    pub directory: String,
    /// The ID of the set.
    pub set: String,
    /// The sender's site.
    pub primary: Primary,
    /// The last sequence number that it has used.
    pub sequence: u64,
    /// The sending host, for messages.
    pub host: String,
    /// How long the target should keep recovery points, if that is to change.
    pub keep_days: Option<u32>,
    /// The time between rounds, if they repeat.
    pub interval_seconds: Option<u64>,
    /// The silence after which the link counts as broken.
    pub timeout_ms: u64,
    /// The sender's clock.
    pub time_ms: i64,
}

/// Identifies a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointId {
    /// Its name.
    pub name: String,
    /// The checksum of its manifest.
    pub checksum: String,
}

/// What the receiver has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Its recovery points, from old to new.
    pub points: Vec<PointId>,
    /// The recovery point of which it has a part.
    pub partial: Option<PointId>,
    /// The paths of the images in its newest recovery point.
    pub images: Vec<String>,
    /// Its condition.
    pub site: Site,
}

/// The condition of the receiving site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The UUID of its volume.
    pub volume: String,
    /// Its clock.
    pub time_ms: i64,
    /// Of its volume or of the replica directory's quota, whichever is less.
    pub free_percent: u64,
    /// One of the set's images is open for writing there.
    pub has_writer: bool,
}

/// A base that has another name than its image, or belongs to another set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// Its replica directory on the target.
    pub directory: String,
    /// Its recovery point. Only a sender that has the manifest knows the checksum.
    pub point: PointId,
    /// Its name in that recovery point.
    pub image: String,
}

/// The sender offers a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// The text of the manifest. It has not been checked.
    pub manifest: String,
    /// For each image, the recovery point against which the sender can tell the changes.
    pub bases: Vec<Option<String>>,
    /// For each image, what can take the place of a missing base.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Option<Ancestor>>,
}

/// How an image is transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// What differs from the base.
    Changes,
    /// What has another checksum on the target.
    Compare,
    /// All data, into an empty file.
    Full,
}

/// The receiver has prepared the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    /// For each image.
    pub methods: Vec<Method>,
    /// The receiver has everything before it.
    pub start: Position,
    /// Those of the manifest's needs that the receiving site does not have. A stored checkpoint has `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacking: Option<Vec<String>>,
    /// The receiver understands [`Message::Compressed`]. A stored checkpoint does not say.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_zstd: bool,
}

/// Why the receiver ends the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Its volume or quota is full.
    Full,
    /// The sender has missed a failover.
    Stale,
    /// Both sites consider themselves the primary one.
    BothRestored,
    /// The sender has forgotten recovery points that it has sent.
    Reverted,
    /// The directory belongs to another set, or is on the sender's volume.
    WrongTarget,
    /// Anything else. A later attempt may succeed.
    #[serde(other)]
    Failed,
}

/// The receiver's last message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// What the sender should do about it.
    pub code: Reason,
    /// For the administrator.
    pub text: String,
    /// The primary site, as far as the receiver knows.
    pub primary: Option<Primary>,
}

/// A message. `docs/internals/replication.md` has the table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the table explains the messages and their fields")]
pub enum Message<Bytes = Vec<u8>> {
    Hello(Hello),
    Inventory(Inventory),
    Begin(Begin),
    Ready(Ready),
    Data {
        at: Position,
        bytes: Bytes,
    },
    /// It is decoded as [`Self::Data`].
    Compressed {
        at: Position,
        frame: Bytes,
    },
    Zero {
        at: Position,
        length: u64,
    },
    Checksums {
        at: Position,
        checksums: Vec<[u8; 32]>,
    },
    Wanted {
        at: Position,
        bits: Bitmap,
    },
    Progress(Position),
    End {
        writes: u64,
    },
    Done,
    Keepalive,
    Refusal(Refusal),
}

impl<Bytes: AsRef<[u8]>> Message<Bytes> {
    /// Writes the message as one frame.
    pub fn write(&self, writer: &mut FrameWriter<impl Write>) -> std::io::Result<()> {
        let position = |at: &Position| [(at.image as u64).to_le_bytes(), at.offset.to_le_bytes()].concat();
        match self {
            Self::Hello(hello) => writer.write(1, &[&serde_json::to_vec(hello)?]),
            Self::Inventory(inventory) => writer.write(2, &[&serde_json::to_vec(inventory)?]),
            Self::Begin(begin) => writer.write(3, &[&serde_json::to_vec(begin)?]),
            Self::Ready(ready) => writer.write(4, &[&serde_json::to_vec(ready)?]),
            Self::Data { at, bytes } => writer.write(5, &[&position(at), bytes.as_ref()]),
            Self::Zero { at, length } => writer.write(6, &[&position(at), &length.to_le_bytes()]),
            Self::Checksums { at, checksums } => writer.write(7, &[&position(at), checksums.as_flattened()]),
            Self::Wanted { at, bits } => writer.write(8, &[&position(at), &bits.0]),
            Self::Progress(at) => writer.write(9, &[&position(at)]),
            Self::End { writes } => writer.write(10, &[&writes.to_le_bytes()]),
            Self::Done => writer.write(11, &[]),
            Self::Keepalive => writer.write(12, &[]),
            Self::Refusal(refusal) => writer.write(13, &[&serde_json::to_vec(refusal)?]),
            Self::Compressed { at, frame } => writer.write(14, &[&position(at), frame.as_ref()]),
        }
    }
}

impl Message {
    /// Checks all that does not depend on earlier messages.
    pub fn decode(frame: Frame) -> Result<Self, Error> {
        let Frame { kind, mut payload } = frame;
        let message = match kind {
            1 => Self::Hello(from_json(&payload, MAX_JSON_BYTES)?),
            2 => Self::Inventory(from_json(&payload, MAX_JSON_BYTES)?),
            3 => Self::Begin(from_json(&payload, MAX_JSON_BYTES)?),
            4 => Self::Ready(from_json(&payload, MAX_JSON_BYTES)?),
            5..=9 | 14 => {
                let image = u64::from_le_bytes(field(payload.get(..8))?);
                let offset = u64::from_le_bytes(field(payload.get(8..POSITION_BYTES))?);
                require(image < MAX_IMAGES as u64, "a position is in an image that does not exist")?;
                payload.drain(..POSITION_BYTES);
                Self::decode_positioned(kind, Position { image: image as usize, offset }, payload)?
            }
            10 => Self::End { writes: u64::from_le_bytes(field(Some(&payload))?) },
            11 => Self::Done,
            12 => Self::Keepalive,
            13 => {
                let refusal: Refusal = from_json(&payload, MAX_JSON_BYTES)?;
                Self::Refusal(Refusal { text: shortened(&refusal.text, MAX_TEXT_CHARACTERS), ..refusal })
            }
            _ => return Err(Error::Invalid(format!("frames of kind {kind} are unknown"))),
        };
        message.check()?;
        Ok(message)
    }

    fn decode_positioned(kind: u32, at: Position, rest: Vec<u8>) -> Result<Self, Error> {
        Ok(match kind {
            5 => Self::Data { at, bytes: rest },
            6 => Self::Zero { at, length: u64::from_le_bytes(field(Some(&rest))?) },
            7 => Self::Checksums { at, checksums: rest.chunks(32).map(|sum| field(Some(sum))).collect::<Result<_, _>>()? },
            8 => Self::Wanted { at, bits: Bitmap(field(Some(&rest))?) },
            14 => {
                let bytes = luna_client::compression::decompress(&rest, MAX_PAYLOAD_BYTES - POSITION_BYTES);
                Self::Data { at, bytes: bytes.map_err(|error| Error::Invalid(format!("compressed data cannot be read: {error}")))? }
            }
            _ => Self::Progress(at),
        })
    }

    fn check(&self) -> Result<(), Error> {
        match self {
            Self::Hello(hello) => {
                hello.primary.check()?;
                require(is_id(&hello.set) && hello.sequence <= MAX_COUNTER && hello.host.len() <= 255, "the sender's identity is invalid")?;
                require(hello.directory.starts_with('/') && hello.directory.len() < 4096, "the directory is not an absolute path")?;
                require(
                    hello.keep_days.is_none_or(|days| (1..=MAX_KEEP_DAYS).contains(&days)),
                    "the number of days to keep is out of range",
                )?;
                require(hello.interval_seconds.is_none_or(|seconds| (1..=86_400).contains(&seconds)), "the interval is out of range")?;
                require(TIMEOUTS_MS.contains(&hello.timeout_ms), "the timeout is out of range")
            }
            Self::Inventory(inventory) => {
                require(is_id(&inventory.site.volume), "the receiver's identity is invalid")?;
                require(inventory.points.len() <= MAX_POINTS && inventory.images.len() <= MAX_IMAGES, "the inventory is too long")
            }
            Self::Begin(begin) => require(begin.bases.iter().flatten().all(|base| is_point_name(base)), "the name of a base is invalid"),
            Self::Checksums { checksums, .. } => require((1..=MAX_CHECKSUMS).contains(&checksums.len()), "wrong number of checksums"),
            Self::Refusal(refusal) => refusal.primary.iter().try_for_each(Primary::check),
            _ => Ok(()),
        }
    }
}

/// The error for a message that is not allowed at this step.
pub fn unexpected() -> Error {
    Error::Invalid("the other site has sent a message out of turn".to_owned())
}

fn field<const N: usize>(bytes: Option<&[u8]>) -> Result<[u8; N], Error> {
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| Error::Invalid("a frame has the wrong length for its kind".to_owned()))
}

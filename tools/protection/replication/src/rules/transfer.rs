//! Checks the messages between `ready` and `end`.
//!
//! Invariant: the writes that are admitted lie within their images and never overlap, so the receiver may run them in any order.

use crate::rules::error::{Error, require};
use crate::rules::manifest::Manifest;
use crate::rules::message::{Message, Method, Position, Ready, unexpected};

/// The unit of writes.
pub const BLOCK_BYTES: u64 = 4096;
/// The data that one checksum covers.
pub const CHECKSUM_SPAN_BYTES: u64 = 1 << 20;

/// The receiver's view of a transfer.
pub struct Transfer {
    sizes: Vec<u64>,
    methods: Vec<Method>,
    next_write: Position,
    next_checksum: Position,
    writes: u64,
}

impl Transfer {
    /// Fails if `ready` does not fit the manifest.
    pub fn new(manifest: &Manifest, ready: &Ready) -> Result<Self, Error> {
        require(ready.methods.len() == manifest.images.len(), "wrong number of transfer methods")?;
        let sizes = manifest.images.iter().map(|image| image.size).collect();
        let transfer = Self { sizes, methods: ready.methods.clone(), next_write: ready.start, next_checksum: ready.start, writes: 0 };
        transfer.require_boundary(ready.start)?;
        let is_comparing = ready.methods[ready.start.image] == Method::Compare;
        require(!is_comparing || ready.start.offset.is_multiple_of(CHECKSUM_SPAN_BYTES), "a comparison must begin at a whole MiB")?;
        Ok(transfer)
    }

    /// Checks the next message of the sender.
    pub fn admit(&mut self, message: &Message) -> Result<(), Error> {
        match message {
            Message::Data { at, bytes } => self.admit_write(*at, bytes.len() as u64),
            Message::Zero { at, length } => self.admit_write(*at, *length),
            Message::Progress(at) => self.advance(*at),
            Message::Checksums { at, checksums } => {
                self.require_boundary(*at)?;
                require(self.methods[at.image] == Method::Compare, "checksums for an image that is not compared")?;
                require(*at >= self.next_checksum && at.offset.is_multiple_of(CHECKSUM_SPAN_BYTES), "checksums out of order")?;
                let end = at.offset + checksums.len() as u64 * CHECKSUM_SPAN_BYTES;
                require(end <= self.sizes[at.image].next_multiple_of(CHECKSUM_SPAN_BYTES), "checksums past the end of the image")?;
                self.next_checksum = Position { offset: end, ..*at };
                Ok(())
            }
            Message::End { writes } => require(*writes == self.writes, "the transfer is incomplete"),
            _ => Err(unexpected()),
        }
    }

    /// Everything before this position has been admitted.
    pub fn position(&self) -> Position {
        self.next_write
    }

    fn admit_write(&mut self, at: Position, length: u64) -> Result<(), Error> {
        require(length > 0, "an empty write")?;
        self.advance(at)?;
        self.writes += 1;
        self.advance(Position { offset: at.offset.saturating_add(length), ..at })
    }

    fn advance(&mut self, to: Position) -> Result<(), Error> {
        self.require_boundary(to)?;
        require(to >= self.next_write, "writes out of order")?;
        self.next_write = to;
        Ok(())
    }

    fn require_boundary(&self, at: Position) -> Result<(), Error> {
        let is_boundary = |size: &u64| at.offset == *size || at.offset < *size && at.offset.is_multiple_of(BLOCK_BYTES);
        require(self.sizes.get(at.image).is_some_and(is_boundary), "a position is outside of its image, or not aligned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_stay_in_bounds_and_in_order() {
        let at = |image, offset| Position { image, offset };
        let zero = |image, offset, length| Message::Zero { at: at(image, offset), length };
        let checksums = |image, offset, count| Message::Checksums { at: at(image, offset), checksums: vec![[0; 32]; count] };
        let is_admitted = |messages: &[Message]| {
            let methods = vec![Method::Changes, Method::Compare];
            let mut transfer = Transfer { sizes: vec![10_000, 2 << 20], methods, next_write: at(0, 0), next_checksum: at(0, 0), writes: 0 };
            messages.iter().all(|message| transfer.admit(message).is_ok())
        };
        assert!(is_admitted(&[zero(0, 0, 4096), zero(0, 8192, 1808), checksums(1, 0, 2), zero(1, 0, 4096), Message::End { writes: 3 }]));
        for messages in [
            &[zero(2, 0, 4096)][..],
            &[zero(0, 8192, 4096)],
            &[zero(0, 4096, u64::MAX)],
            &[zero(0, 512, 3584)],
            &[zero(0, 0, 512)],
            &[zero(0, 0, 0)],
            &[zero(0, 0, 8192), zero(0, 4096, 4096)],
            &[Message::Progress(at(1, 0)), zero(0, 0, 4096)],
            &[checksums(0, 0, 1)],
            &[checksums(1, 0, 3)],
            &[checksums(1, 0, 1), checksums(1, 0, 1)],
            &[zero(0, 0, 4096), Message::End { writes: 2 }],
            &[Message::Done],
        ] {
            assert!(!is_admitted(messages), "{messages:?}");
        }
    }
}

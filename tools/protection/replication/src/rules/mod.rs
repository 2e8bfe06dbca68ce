//! The formats and rules of replication: the stream, the manifest of a recovery point, which site may send, and what the target keeps.
//! `docs/internals/replication.md` describes them.
//!
//! Invariant: all input may come from a hostile sender. A value that this module returns has been checked, and reading it took bounded memory.
//! Nothing here touches a file or a clock.

pub mod error;
pub mod frame;
pub mod manifest;
pub mod message;
pub mod primary;
pub mod retention;
pub mod transfer;

/// The BLAKE3 checksum of some bytes.
pub fn checksum(bytes: &[u8]) -> [u8; 32] {
    blake3::hash(bytes).into()
}

/// The same as 64 hexadecimal digits.
pub fn checksum_text(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_string()
}

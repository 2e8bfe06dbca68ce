//! The first word of the mirror, which keeps a release from reading what it would misunderstand.

use luna_sys::shared_memory::Record;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

const MAGIC: u64 = u64::from_le_bytes(*b"LUNAMIR2");
/// What 0.7.0 writes for the same layout while its ring has no buffered appends and no changes of attributes.
const PLAIN_RING_MAGIC: u64 = u64::from_le_bytes(*b"LUNAMIR1");

/// Accepts new memory, and a mirror with the layout of this release.
pub(super) fn stamp(header: &Record) -> io::Result<()> {
    let word = &header.words()[0];
    if !matches!(word.load(SeqCst), 0 | MAGIC | PLAIN_RING_MAGIC) {
        return Err(io::Error::other("another version of Luna has written the state of the option 'resume'"));
    }
    word.store(MAGIC, SeqCst);
    Ok(())
}

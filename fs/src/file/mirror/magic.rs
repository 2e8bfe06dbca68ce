//! The first word of the mirror, which keeps a release from reading what it would misunderstand.

use luna_sys::shared_memory::Record;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// The layout of release 0.4.0. The ring is empty during `luna restart`, so a downgrade always finds this one.
const BASIC: u64 = u64::from_le_bytes(*b"LUNAMIR1");
/// The ring may also have buffered appends and changes of attributes.
const EXTENDED: u64 = u64::from_le_bytes(*b"LUNAMIR2");

pub(super) struct Magic(Arc<Record>);

impl Magic {
    /// Accepts new memory, and both layouts.
    pub(super) fn open(header: Arc<Record>) -> io::Result<Self> {
        match header.words()[0].compare_exchange(0, BASIC, SeqCst, SeqCst) {
            Ok(_) | Err(BASIC | EXTENDED) => Ok(Self(header)),
            Err(_) => Err(io::Error::other("another version of Luna has written the state of the option 'resume'")),
        }
    }

    /// Call it before an entry of the extended layout becomes valid.
    pub(super) fn set_extended(&self) {
        self.0.words()[0].store(EXTENDED, SeqCst);
    }

    /// Call it when the ring has no valid entry.
    pub(super) fn set_basic(&self) {
        self.0.words()[0].store(BASIC, SeqCst);
    }
}

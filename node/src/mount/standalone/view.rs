//! The volume as the file system of a standalone mount reads it: the LUNs, with the journals replayed in memory.
//!
//! Invariants:
//! - No write, flush or discard is passed on. The LUNs are also open read-only.
//! - A read succeeds only if its LUNs were still unchanged after it. Once one has changed, no read succeeds any more.

use super::witness::{Doubt, Witness};
use luna_format::BLOCK_U64;
use luna_journal::Overlay;
use luna_lun::span::Span;
use luna_lun::{Disk, Durability, Geometry, LunError, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

/// Receives the description of the first change. It must not block.
type ChangeListener = Box<dyn Fn(&str) + Send + Sync>;

/// See the module.
pub(super) struct View {
    span: Arc<Span>,
    /// By the number of the LUN.
    witnesses: BTreeMap<usize, Witness>,
    overlay: Overlay,
    change: OnceLock<String>,
    listener: OnceLock<ChangeListener>,
}

impl View {
    pub(super) fn new(span: Arc<Span>, witnesses: BTreeMap<usize, Witness>, overlay: Overlay) -> Self {
        Self { span, witnesses, overlay, change: OnceLock::new(), listener: OnceLock::new() }
    }

    /// Sets the function that is called when a read finds that a LUN has changed.
    pub(super) fn on_change(&self, listener: ChangeListener) {
        let _ = self.listener.set(listener);
    }

    /// The LUNs that hold this range, and the one with the cluster area, because a repair announces itself only there.
    fn luns_to_verify(&self, offset: u64, bytes: usize) -> BTreeSet<usize> {
        let Some(map) = self.span.map() else { return BTreeSet::from([0]) };
        let parts = map.parts(offset / BLOCK_U64, bytes as u64 / BLOCK_U64).unwrap_or_default();
        parts.iter().map(|part| part.entry.first).chain([map.front.first]).map(|place| usize::from(place.lun)).collect()
    }

    fn note_change(&self, change: &str) -> LunError {
        let reason = format!("{change} after it had been mounted standalone");
        if self.change.set(reason.clone()).is_ok()
            && let Some(listener) = self.listener.get()
        {
            listener(&reason);
        }
        LunError::Gone(reason)
    }

    fn refuse(&self) -> Result<()> {
        Err(LunError::Refused(format!("{}: a standalone mount never writes", self.describe())))
    }
}

impl Disk for View {
    fn geometry(&self) -> Geometry {
        Geometry { read_only: true, can_trim: false, ..self.span.geometry() }
    }

    fn describe(&self) -> String {
        self.span.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        if let Some(error) = self.permanent_error() {
            return Err(error);
        }
        if !(offset | buf.len() as u64).is_multiple_of(BLOCK_U64) {
            return Err(LunError::Usage(format!("{} bytes at byte {offset} are not whole blocks", buf.len())));
        }
        self.span.read_at(buf, offset)?;
        for witness in self.luns_to_verify(offset, buf.len()).iter().filter_map(|number| self.witnesses.get(number)) {
            witness.verify().map_err(|doubt| match doubt {
                Doubt::Changed(change) => self.note_change(&change),
                Doubt::Unreadable(error) => error,
            })?;
        }
        self.overlay.apply(offset / BLOCK_U64, buf);
        Ok(())
    }

    fn permanent_error(&self) -> Option<LunError> {
        self.change.get().cloned().map(LunError::Gone)
    }

    /// A read may wait for the check of another thread, so a FUSE reader thread must not perform it.
    fn is_quick(&self, _durability: Durability) -> bool {
        false
    }

    fn write_at(&self, _buf: &[u8], _offset: u64, _durability: Durability) -> Result<()> {
        self.refuse()
    }

    /// fsync(2) of a file that is open for reading must succeed.
    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn discard(&self, _offset: u64, _len: u64) -> Result<()> {
        self.refuse()
    }

    fn write_zeroes(&self, _offset: u64, _len: u64) -> Result<()> {
        self.refuse()
    }
}

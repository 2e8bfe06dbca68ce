//! An on-disk structure, with accessors for its little-endian fields and errors that include its offset.

use crate::error::{Error, Result};

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const SECTOR: u64 = 512;

/// A LUN, or a partition of one. ESXi may be changing it, so reads must not come from a cache.
pub trait Lun {
    /// The name to use in messages.
    fn name(&self) -> String;

    /// The size of the LUN.
    fn bytes(&self) -> u64;

    /// Fills `buffer`. The range is inside the LUN, and need not be aligned.
    ///
    /// # Errors
    /// The read failed.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> std::io::Result<()>;
}

/// The bytes of one structure. Offsets of fields are constants of the format, and lie inside.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) structure: &'static str,
    pub(crate) at: u64,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) fn read(lun: &impl Lun, buffer: &mut [u8], at: u64) -> Result<()> {
    let failed = |error: std::io::Error| Error::Io { lun: lun.name(), at, cause: error.to_string(), errno: error.raw_os_error() };
    if at.checked_add(buffer.len() as u64).is_none_or(|end| end > lun.bytes()) {
        return Err(failed(std::io::Error::other(format!("it has only {} bytes", lun.bytes()))));
    }
    lun.read_at(buffer, at).map_err(failed)
}

impl Record {
    pub(crate) fn read(lun: &impl Lun, structure: &'static str, at: u64, len: usize) -> Result<Self> {
        let mut bytes = vec![0; len];
        read(lun, &mut bytes, at)?;
        Ok(Self { structure, at, bytes })
    }

    /// The field of `width` bytes at `offset`.
    pub(crate) fn number(&self, offset: usize, width: usize) -> u64 {
        self.bytes[offset..offset + width].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }

    /// Like [`Self::number`], if `is_known` accepts it.
    pub(crate) fn known(&self, what: &'static str, (offset, width): (usize, usize), is_known: impl FnOnce(u64) -> bool) -> Result<u64> {
        let found = self.number(offset, width);
        if is_known(found) { Ok(found) } else { Err(self.unknown(what, found)) }
    }

    /// Fails unless the field has this value.
    pub(crate) fn require(&self, what: &'static str, field: (usize, usize), wanted: u64) -> Result<()> {
        self.known(what, field, |found| found == wanted).map(drop)
    }

    pub(crate) fn unknown(&self, what: &'static str, found: u64) -> Error {
        Error::Unknown { structure: self.structure, at: self.at, what, found }
    }

    /// Reads a NUL-terminated string field.
    pub(crate) fn text(&self, offset: usize, width: usize) -> String {
        String::from_utf8_lossy(self.bytes[offset..offset + width].split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
    }

    /// A UUID as ESXi prints it.
    pub(crate) fn uuid(&self, offset: usize) -> String {
        let low = self.number(offset, 4);
        let high = self.number(offset + 4, 4);
        let random = self.number(offset + 8, 2);
        let mac = hex::encode(&self.bytes[offset + 10..offset + 16]);
        format!("{low:08x}-{high:08x}-{random:04x}-{mac}")
    }
}

//! Extended attributes of one inode: one block with packed records, from byte [`RECORDS_AT`] on.
//!
//! A record is an [`XattrHead`], the name and the value, padded to 8 bytes. Namespaces and permissions are checked in
//! the crate `fs`.

use crate::{BLOCK_BYTES, CheckError, HEADER_BYTES};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Byte offset of the number of used record bytes (`u64`).
pub const USED_AT: usize = HEADER_BYTES;
/// Byte offset of the first record.
pub const RECORDS_AT: usize = HEADER_BYTES + 8;
/// Space for records, in bytes.
pub const RECORDS_BYTES: usize = BLOCK_BYTES - RECORDS_AT;

/// Fixed fields of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct XattrHead {
    /// 0: size of the record in bytes, with padding.
    pub len: u16,
    /// 2: size of the value in bytes.
    pub value_len: u16,
    /// 4: size of the name in bytes.
    pub name_len: u8,
    /// 5: zero.
    pub zero: [u8; 3],
}
const _: () = assert!(size_of::<XattrHead>() == 8);

/// Size of a record in bytes, with padding.
pub fn record_bytes(name_len: usize, value_len: usize) -> usize {
    (8 + name_len + value_len).next_multiple_of(8)
}

/// Name and value of one attribute.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// Parses the used record bytes. `block` is the address, for the error.
pub fn entries(block: u64, bytes: &[u8]) -> Result<Vec<Pair<'_>>, CheckError> {
    let mut at = 0;
    let mut out = Vec::new();
    while at < bytes.len() {
        let bad = Err(CheckError::Field { block, what: "xattr record", found: at as u64 });
        let Ok((h, _)) = XattrHead::read_from_prefix(&bytes[at..]) else { return bad };
        let name_len = h.name_len as usize;
        let value_len = h.value_len as usize;
        let len = h.len as usize;
        if name_len == 0 || len != record_bytes(name_len, value_len) || at + len > bytes.len() {
            return bad;
        }
        out.push((&bytes[at + 8..at + 8 + name_len], &bytes[at + 8 + name_len..at + 8 + name_len + value_len]));
        at += len;
    }
    Ok(out)
}

/// Appends a record.
pub fn push(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    let len = record_bytes(name.len(), value.len());
    let h = XattrHead { len: len as u16, value_len: value.len() as u16, name_len: name.len() as u8, zero: [0; 3] };
    let start = out.len();
    out.extend_from_slice(h.as_bytes());
    out.extend_from_slice(name);
    out.extend_from_slice(value);
    out.resize(start + len, 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let pairs: [Pair<'_>; 3] = [(b"user.a", b"12"), (b"user.empty", b""), (b"user.long", &[7; 300])];
        let mut bytes = Vec::new();
        pairs.iter().for_each(|(name, value)| push(&mut bytes, name, value));
        assert_eq!(bytes.len(), 16 + 24 + 320);
        assert_eq!(entries(9, &bytes), Ok(pairs.to_vec()));
    }

    #[test]
    fn truncated_and_inconsistent_records_are_rejected() {
        let mut record = Vec::new();
        push(&mut record, b"user.a", b"a value");
        for len in 1..record.len() {
            assert!(entries(9, &record[..len]).is_err(), "truncated to {len} bytes");
        }
        let mut wrong_length = record.clone();
        wrong_length[std::mem::offset_of!(XattrHead, value_len)] += 8;
        assert!(entries(9, &wrong_length).is_err());
        let mut nameless = Vec::new();
        push(&mut nameless, b"", b"a value");
        assert!(entries(9, &nameless).is_err());
    }
}

//! Directory entries: packed records, sorted by (hash, name), in the body of an inode or in a directory leaf.
//!
//! A record is a [`DirentHead`] and the name, padded with zeroes to 8 bytes. The hash is SipHash-2-4 of the name with
//! the volume's key, so users without the key cannot construct collisions. It has 62 bits and is at least
//! [`FIRST_COOKIE`], so that it also serves as readdir cookie (a positive `i64`). The entries `.` and `..` are not
//! stored.

use crate::{CheckError, Ino};
use std::hash::Hasher;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Maximum length of a name in bytes.
pub const NAME_MAX: usize = 255;
/// Smallest hash. The cookies 0, 1 and 2 mean the start of the directory, `.` and `..`.
pub const FIRST_COOKIE: u64 = 16;

/// Fixed fields of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct DirentHead {
    /// 0: hash of the name.
    pub hash: u64,
    /// 8: inode number.
    pub ino: u64,
    /// 16: generation of the inode.
    pub generation: u64,
    /// 24: size of the record in bytes, with padding.
    pub len: u16,
    /// 26: length of the name in bytes.
    pub name_len: u8,
    /// 27: file type: `mode >> 12`.
    pub kind: u8,
    /// 28: zero.
    pub zero: u32,
}
/// Size of [`DirentHead`] in bytes.
pub const HEAD_BYTES: usize = 32;
const _: () = assert!(size_of::<DirentHead>() == HEAD_BYTES);

/// Hash of `name` with the volume's key.
pub fn hash(key: &[u8; 16], name: &[u8]) -> u64 {
    let mut h = siphasher::sip::SipHasher24::new_with_key(key);
    h.write(name);
    (h.finish() >> 2).max(FIRST_COOKIE)
}

/// Size in bytes of a record whose name has `name_len` bytes.
pub fn record_bytes(name_len: usize) -> usize {
    (HEAD_BYTES + name_len).next_multiple_of(8)
}

/// Whether `name` is valid: 1 to 255 bytes, no `/`, no NUL, not `.` or `..`.
pub fn name_ok(name: &[u8]) -> bool {
    !name.is_empty() && name.len() <= NAME_MAX && name != b"." && name != b".." && !name.iter().any(|b| matches!(b, 0 | b'/'))
}

/// Name of an inode in an orphan directory: its number as 16 hexadecimal digits.
pub fn orphan_entry_name(ino: Ino) -> [u8; 16] {
    let mut name = [0; 16];
    for (i, b) in name.iter_mut().enumerate() {
        *b = b"0123456789abcdef"[(ino >> (60 - 4 * i)) as usize & 15];
    }
    name
}

/// What precedes the inode number in the name of a retained image.
const RETAINED_PREFIX: &[u8] = b"retained-";

/// Name of a retained image in an orphan directory.
pub fn retained_entry_name(ino: Ino) -> Vec<u8> {
    [RETAINED_PREFIX, &orphan_entry_name(ino)].concat()
}

/// Whether this entry of an orphan directory is a retained image.
pub fn is_retained_entry(name: &[u8]) -> bool {
    name.starts_with(RETAINED_PREFIX)
}

/// One parsed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dirent<'a> {
    /// Byte offset of the record in the parsed bytes.
    pub at: usize,
    /// Fixed fields of the record.
    pub head: DirentHead,
    /// Name of the entry, without padding.
    pub name: &'a [u8],
}

/// Parses the records in `bytes`, which must be exactly the used part. Stops after the first error. `block` is the
/// address, for the error.
pub fn entries(block: u64, bytes: &[u8]) -> impl Iterator<Item = Result<Dirent<'_>, CheckError>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at >= bytes.len() {
            return None;
        }
        let r = parse_entry(block, bytes, at);
        at = r.as_ref().map_or(bytes.len(), |d| at + d.head.len as usize);
        Some(r)
    })
}

fn parse_entry(block: u64, bytes: &[u8], at: usize) -> Result<Dirent<'_>, CheckError> {
    let bad = |what, found| Err(CheckError::Field { block, what, found });
    let Ok((head, _)) = DirentHead::read_from_prefix(&bytes[at..]) else { return bad("directory record", at as u64) };
    let len = head.len as usize;
    let name_len = head.name_len as usize;
    if len != record_bytes(name_len) || at + len > bytes.len() {
        return bad("directory record length", u64::from(head.len));
    }
    let name = &bytes[at + HEAD_BYTES..at + HEAD_BYTES + name_len];
    if !name_ok(name) {
        return bad("directory name", at as u64);
    }
    Ok(Dirent { at, head, name })
}

/// Appends a record to `out`.
pub fn push(out: &mut Vec<u8>, hash: u64, ino: u64, generation: u64, kind: u8, name: &[u8]) {
    let len = record_bytes(name.len());
    let head = DirentHead { hash, ino, generation, len: len as u16, name_len: name.len() as u8, kind, zero: 0 };
    let start = out.len();
    out.extend_from_slice(head.as_bytes());
    out.extend_from_slice(name);
    out.resize(start + len, 0);
}

//! The encoding of values on the LUN: a magic number, a length, a checksum, and JSON.
//!
//! Invariant: torn or foreign bytes are never decoded as a value.

use luna_lun::{BLOCK_BYTES, Disk, Result};
use serde::{Serialize, de::DeserializeOwned};

const MAGIC: &[u8; 8] = b"lunacert";
const HEADER_BYTES: usize = 16;
pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;

/// Encodes `value`, padded to whole blocks.
pub(crate) fn seal(value: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_vec(value).unwrap_or_default();
    let mut bytes = [&MAGIC[..], &(json.len() as u32).to_le_bytes(), &crc32fast::hash(&json).to_le_bytes(), &json].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}

pub(crate) fn is_sealed(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Reads a value of at most `max_bytes`. Returns `None` if there is no value or it is being written.
pub(crate) fn read<T: DeserializeOwned>(disk: &dyn Disk, at: u64, max_bytes: usize) -> Result<Option<T>> {
    let mut bytes = vec![0; BLOCK];
    disk.read_at(&mut bytes, at)?;
    let word = |bytes: &[u8], at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let end = HEADER_BYTES.saturating_add(word(&bytes, 8) as usize);
    if !is_sealed(&bytes) || end > max_bytes {
        return Ok(None);
    }
    if end > BLOCK {
        bytes.resize(end.next_multiple_of(BLOCK), 0);
        disk.read_at(&mut bytes, at)?;
    }
    let json = &bytes[HEADER_BYTES..end];
    Ok((crc32fast::hash(json) == word(&bytes, 12)).then(|| serde_json::from_slice(json).ok()).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::{Durability, memory::MemoryDisk};

    #[test]
    fn a_changed_byte_gives_no_other_value() -> Result<()> {
        let disk = MemoryDisk::new(1 << 20);
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let value: String = (0..random.usize(..10_000)).map(|_| random.alphanumeric()).collect();
            let mut bytes = seal(&value);
            disk.write_at(&bytes, 0, Durability::Plain)?;
            assert_eq!(read(&disk, 0, 3 * BLOCK)?, Some(value.clone()));
            let at = if random.bool() { random.usize(..HEADER_BYTES) } else { random.usize(..HEADER_BYTES + value.len()) };
            bytes[at] ^= random.u8(1..);
            disk.write_at(&bytes, 0, Durability::Plain)?;
            assert_eq!(read::<String>(&disk, 0, 3 * BLOCK)?, None, "byte {at}");
        }
        Ok(())
    }
}

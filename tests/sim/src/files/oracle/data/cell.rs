//! The cells of a file, and the bytes by which a cell names the write that filled it.

use luna_format::Ino;

/// Bytes per cell.
pub(crate) const CELL: usize = 512;
/// Cells of the longest file.
pub(crate) const CELLS: usize = 128;

/// An inode number with its generation.
pub(crate) type File = (Ino, u64);

/// Bytes of a cell that write `id` has written.
pub(crate) fn encode(id: u64, ino: Ino, cell: usize) -> [u8; CELL] {
    let mut out = [0; CELL];
    let words = [id, ino, cell as u64, id ^ ino.rotate_left(20) ^ (cell as u64).rotate_left(40) ^ 0x5a5a_a5a5];
    for (n, w) in out.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        w.copy_from_slice(&words[n % 4].to_le_bytes());
    }
    out
}

/// The n-th number of a cell from [`encode`].
pub(super) fn word(bytes: &[u8], n: usize) -> u64 {
    bytes.get(n * 8..n * 8 + 8).and_then(|w| w.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// The write that produced a cell; 0: zeroes. The file that it wrote is another one if this is a copy.
pub(super) fn decode(bytes: &[u8], cell: usize) -> Result<u64, String> {
    if bytes.iter().all(|b| *b == 0) {
        return Ok(0);
    }
    let id = word(bytes, 0);
    if bytes.len() == CELL && encode(id, word(bytes, 1), cell)[..] == *bytes {
        return Ok(id);
    }
    Err(format!("foreign bytes (write {id} of inode {} cell {}, {} bytes)", word(bytes, 1), word(bytes, 2), bytes.len()))
}

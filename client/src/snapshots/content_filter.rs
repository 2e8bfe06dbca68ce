//! Tells changed blocks from those that were only moved, or rewritten with the same data. `luna diff` compares addresses and lists both kinds.
//! `luna export`, `luna send` and `luna receive` store only the first.
//!
//! Invariant: a block is left out only if all of its 4 KiB were read from the base and are equal. A partial block at the end of an image always
//! counts as changed, because the base may have other data behind it.

use super::chunks::Chunk;
use crate::failure::one_line;
use crate::progress;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use std::{fs::File, ops::Range, sync::Once};

/// The content that the destination of a copy has already.
#[derive(Clone, Copy)]
pub struct BaseContent<'a> {
    /// Read only where the new version may differ.
    pub file: &'a File,
    /// Whatever lies beyond this counts as changed.
    pub size: u64,
}

/// The parts of `bytes` that differ from the base, in ascending order; all of it if there is no base. `offset` is the position of `bytes` in
/// the image, a multiple of the block size.
pub fn changed_runs(bytes: &[u8], offset: u64, base: Option<BaseContent<'_>>) -> Vec<Range<usize>> {
    let old = base.and_then(|base| read_whole_blocks(base, offset, bytes.len() as u64));
    let mut old_blocks = old.iter().flat_map(|old| old.bytes().chunks(BLOCK_BYTES));
    let mut runs = Vec::<Range<usize>>::new();
    for (block, start) in bytes.chunks(BLOCK_BYTES).zip((0..).step_by(BLOCK_BYTES)) {
        if old_blocks.next() == Some(block) {
            continue;
        }
        match runs.last_mut() {
            Some(last) if last.end == start => last.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}

/// A bad sector in an old snapshot must not prevent the backup of the data that has replaced it, so an error is only a warning.
fn read_whole_blocks(base: BaseContent<'_>, offset: u64, length: u64) -> Option<Chunk> {
    static WARNING: Once = Once::new();
    let length = length.min(base.size.saturating_sub(offset)) / BLOCK_U64 * BLOCK_U64;
    let warn = |error: &anyhow::Error| {
        WARNING.call_once(|| {
            progress::warn(format!("cannot read the base at offset {offset}, so those blocks count as changed: {}", one_line(error)));
        });
    };
    (length > 0).then(|| Chunk::read(base.file, offset, length))?.inspect_err(warn).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_that_were_read_from_the_base_are_left_out() {
        let changed = |path: &str, size: u64| {
            let file = File::open(path).expect("open");
            let mut bytes = vec![0; 5 * 4096 + 100];
            bytes[4096] = 1;
            bytes[3 * 4096 - 1] = 1;
            changed_runs(&bytes, 8192, Some(BaseContent { file: &file, size })).iter().map(|run| (run.start, run.end)).collect::<Vec<_>>()
        };
        assert_eq!(changed("/dev/zero", 1 << 20), [(4096, 12_288), (20_480, 20_580)]);
        assert_eq!(changed("/dev/zero", 8192 + 16_385), [(4096, 12_288), (16_384, 20_580)]);
        assert_eq!(changed("/dev/zero", 4096), [(0, 20_580)]);
        assert_eq!(changed("/dev/null", 1 << 20), [(0, 20_580)], "the base is unreadable");
    }
}

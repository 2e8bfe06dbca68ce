//! Names the data at the beginning of a LUN by the signatures of other formats.

use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK};
use luna_format::{BLOCK_U64, Block, VolumeId, peek};
use luna_lun::{Disk, LunError};

/// Names the data in the first 68 KiB, without the blocks of the volume `except`. `None` if they are zeroes, or the LUN is smaller.
pub(crate) fn signature(disk: &dyn Disk, except: Option<&VolumeId>) -> Result<Option<&'static str>, LunError> {
    const HEAD_BYTES: usize = 68 << 10;
    let known: [(usize, &[u8], &'static str); 10] = [
        (512, b"EFI PART", "a GPT partition table"),
        (0, b"XFSB", "an XFS file system"),
        (1080, &[0x53, 0xef], "an ext2/3/4 file system"),
        (0x1_0040, b"_BHRfS_M", "a btrfs file system"),
        (0, b"LUKS\xba\xbe", "an encrypted (LUKS) device"),
        (512, b"LABELONE", "an LVM physical volume"),
        (0x1_0000, &[0x01, 0x16, 0x19, 0x70], "a GFS2 file system"),
        (0x1000, b"\xfc\x4e\x2b\xa9", "a Linux software RAID"),
        (3, b"NTFS    ", "an NTFS file system"),
        (510, &[0x55, 0xaa], "a partition table or boot sector"),
    ];
    if disk.geometry().size_bytes < HEAD_BYTES as u64 {
        return Ok(None);
    }
    let mut blocks = Block::zeroed_vec(HEAD_BYTES / luna_format::BLOCK_BYTES);
    for (n, b) in (0..).zip(&mut blocks) {
        disk.read_at(&mut b.0, n * BLOCK_U64)?;
        if except.is_some_and(|volume| [LABEL_COPY_BLOCK, LABEL_BLOCK].contains(&n) || peek(b, volume, n).is_ok()) {
            *b = Block::zeroed();
        }
    }
    let bytes: Vec<u8> = blocks.iter().flat_map(|b| b.0).collect();
    if let Some((.., name)) = known.iter().find(|(at, magic, _)| bytes[*at..].starts_with(magic)) {
        return Ok(Some(name));
    }
    Ok(bytes.iter().any(|b| *b != 0).then_some("unknown data"))
}

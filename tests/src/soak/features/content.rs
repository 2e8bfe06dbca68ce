//! The content of an image, as one stamp per sector, and its bytes in a file.

use crate::{Result, io::Aligned};
use anyhow::{Context, ensure};
use std::{
    fs::File,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

pub(super) const SECTOR_BYTES: usize = 512;
pub(super) const BLOCK_SECTORS: usize = 8;
pub(super) const MIB_SECTORS: usize = 2048;

/// Identifies the write that has filled a sector. A sector of zeros has the stamp 0.
pub(super) type Stamp = u32;

pub(super) fn offset_of(sector: usize) -> u64 {
    (sector * SECTOR_BYTES) as u64
}

/// A sector repeats this word, so that data of another write or another offset is recognized.
fn word(stamp: Stamp, sector: usize) -> [u8; 8] {
    if stamp == 0 { [0; 8] } else { ((sector as u64) << 32 | u64::from(stamp)).to_le_bytes() }
}

pub(super) fn write(file: &File, sectors: Range<usize>, stamp: Stamp) -> std::io::Result<()> {
    let mut data = Aligned::new(sectors.len() * SECTOR_BYTES);
    for (sector, bytes) in sectors.clone().zip(data.bytes_mut().chunks_mut(SECTOR_BYTES)) {
        bytes.copy_from_slice(&word(stamp, sector).repeat(SECTOR_BYTES / 8));
    }
    file.write_all_at(data.bytes(), offset_of(sectors.start))
}

pub(super) fn read(file: &File, sectors: Range<usize>) -> Result<Vec<Stamp>> {
    let mut data = Aligned::new(sectors.len() * SECTOR_BYTES);
    file.read_exact_at(data.bytes_mut(), offset_of(sectors.start))?;
    let decode = |(sector, bytes): (usize, &[u8])| {
        let stamp = Stamp::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
        let is_intact = bytes[..8] == word(stamp, sector) && bytes[8..] == bytes[..SECTOR_BYTES - 8];
        ensure!(is_intact, "sector {sector} is torn or misplaced; it begins with {:?}", &bytes[..8]);
        Ok(stamp)
    };
    sectors.zip(data.bytes().chunks(SECTOR_BYTES)).map(decode).collect()
}

/// Reads a whole image, past the page cache.
pub(super) fn load(path: &Path) -> Result<Vec<Stamp>> {
    let read_all = || {
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
        read(&file, 0..(file.metadata()?.len() as usize).div_ceil(SECTOR_BYTES))
    };
    read_all().with_context(|| format!("cannot read {}", path.display()))
}

pub(super) fn expect(path: &Path, expected: &[Stamp]) -> Result {
    let found = load(path)?;
    let first_difference = || found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
    ensure!(found == expected, "{} differs from the model, first in sector {}", path.display(), first_difference());
    Ok(())
}

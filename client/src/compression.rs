//! Compresses the data of backups and recovery points with zstd.

use std::cell::RefCell;
use std::io;
use zstd::bulk::{Compressor, Decompressor};

/// The default of zstd, and the level of QEMU and restic.
const LEVEL: i32 = 3;
/// The lowest priority of the fair scheduling class. In the idle class, a host that is always busy would never finish a backup.
const NICE: i32 = 19;

thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Whether a compressed form saves enough to be worth its decompression.
pub fn is_worthwhile(compressed: &[u8], data: &[u8]) -> bool {
    compressed.len() < data.len() - data.len() / 32
}

/// Gives the calling thread the lowest priority, permanently. Only a worker thread should call this.
pub fn yield_to_guests() {
    // On Linux, the nice value belongs to the thread. Raising it needs no privilege.
    let _ = rustix::process::setpriority_process(None, NICE);
}

/// One frame, or `None` if that is not [worthwhile](is_worthwhile). The calling thread [yields to the guests](yield_to_guests) from then on.
pub fn compress(data: &[u8]) -> io::Result<Option<Vec<u8>>> {
    COMPRESSOR.with_borrow_mut(|slot| {
        let compressor = match slot {
            Some(compressor) => compressor,
            None => {
                yield_to_guests();
                slot.insert(Compressor::new(LEVEL)?)
            }
        };
        Ok(Some(compressor.compress(data)?).filter(|frame| is_worthwhile(frame, data)))
    })
}

/// The content of the frame at the start of `bytes`. Fails if that has more than `max_bytes`.
pub fn decompress(bytes: &[u8], max_bytes: usize) -> io::Result<Vec<u8>> {
    let length =
        zstd::zstd_safe::find_frame_compressed_size(bytes).map_err(|code| io::Error::other(zstd::zstd_safe::get_error_name(code)))?;
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(&bytes[..length], max_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_read_back_within_its_limit_and_random_data_stays_as_it_is() -> io::Result<()> {
        let text = b"a line of a log\n".repeat(1000);
        let frame = [compress(&text)?.expect("text compresses"), vec![7; 100]].concat();
        assert_eq!(decompress(&frame, text.len())?, text);
        assert!(decompress(&frame, text.len() - 1).is_err() && decompress(&frame[..10], text.len()).is_err());
        assert_eq!(rustix::process::getpriority_process(None)?, NICE);
        let mut random = vec![0; 65_536];
        fastrand::Rng::with_seed(1).fill(&mut random);
        assert_eq!(compress(&random)?, None);
        Ok(())
    }
}

//! Compresses the clusters of an export in the ways that QEMU reads.

use anyhow::{Result, ensure};
use flate2::{Compress, Decompress, FlushCompress, FlushDecompress, Status};
use luna_client::compression;
use std::cell::RefCell;

/// QEMU inflates raw deflate streams with a window of 4 KiB.
const DEFLATE_WINDOW_BITS: u8 = 12;
/// The fastest level that still builds Huffman codes for the data.
const DEFLATE_LEVEL: u32 = 2;

thread_local! {
    static DEFLATE: RefCell<Compress> = {
        compression::yield_to_guests();
        RefCell::new(Compress::new_with_window_bits(flate2::Compression::new(DEFLATE_LEVEL), false, DEFLATE_WINDOW_BITS))
    };
}

/// The `compression_type` of a qcow2 file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// The only one that Luna 0.7.0 can restore.
    Deflate,
    /// It needs QEMU 5.1.
    Zstd,
}

impl Compression {
    /// `None` if the cluster is better stored as it is. Only a worker thread should call this, because it loses its priority.
    pub(super) fn compress(self, cluster: &[u8]) -> Result<Option<Vec<u8>>> {
        match self {
            Self::Zstd => Ok(compression::compress(cluster)?),
            Self::Deflate => DEFLATE.with_borrow_mut(|deflate| {
                deflate.reset();
                let mut packed = Vec::with_capacity(2 * cluster.len());
                let status = deflate.compress_vec(cluster, &mut packed, FlushCompress::Finish)?;
                Ok((status == Status::StreamEnd && compression::is_worthwhile(&packed, cluster)).then_some(packed))
            }),
        }
    }

    /// `packed` may continue after the end of the cluster.
    pub(super) fn decompress(self, packed: &[u8], cluster_bytes: usize) -> Result<Vec<u8>> {
        let cluster = match self {
            Self::Zstd => compression::decompress(packed, cluster_bytes)?,
            Self::Deflate => {
                let mut cluster = vec![0; cluster_bytes];
                let mut stream = Decompress::new(false);
                stream.decompress(packed, &mut cluster, FlushDecompress::Finish)?;
                cluster.truncate(stream.total_out() as usize);
                cluster
            }
        };
        ensure!(cluster.len() == cluster_bytes, "a compressed cluster is too short");
        Ok(cluster)
    }
}

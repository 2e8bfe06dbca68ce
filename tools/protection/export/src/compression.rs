//! Collects the blocks of one cluster, and compresses it the way QEMU expects by default.

use flate2::{Compress, Compression, FlushCompress, Status};
use std::io::Result;

/// QEMU inflates raw deflate streams with a window of 4 KiB.
const WINDOW_BITS: u8 = 12;
/// The fastest level that still builds Huffman codes for the data.
const LEVEL: u32 = 2;

pub(super) struct ClusterCompressor {
    /// The offset in the image of the cluster that is being collected.
    pub offset: Option<u64>,
    pub plain: Vec<u8>,
    packed: Vec<u8>,
    deflate: Compress,
}

impl ClusterCompressor {
    pub(super) fn new(cluster_bytes: usize) -> Self {
        let deflate = Compress::new_with_window_bits(Compression::new(LEVEL), false, WINDOW_BITS);
        Self { offset: None, plain: vec![0; cluster_bytes], packed: Vec::with_capacity(2 * cluster_bytes), deflate }
    }

    /// `None` if compression does not make the cluster smaller.
    pub(super) fn compress(&mut self) -> Result<Option<&[u8]>> {
        self.deflate.reset();
        self.packed.clear();
        let status = self.deflate.compress_vec(&self.plain, &mut self.packed, FlushCompress::Finish)?;
        Ok((status == Status::StreamEnd && self.packed.len() < self.plain.len()).then_some(&self.packed))
    }
}

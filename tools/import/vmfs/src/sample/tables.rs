//! What a sample datastore remembers about its files and system files while it is being written.

/// What is kept about a file.
#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    pub(super) address: u64,
    pub(super) at: u64,
    pub(super) kind: u64,
    pub(super) bytes: u64,
    /// The addresses and volume offsets of the blocks of a small file.
    pub(super) blocks: Vec<(u64, u64)>,
    /// Of a directory: name, type, address.
    pub(super) names: Vec<(String, u64, u64)>,
}

impl Node {
    pub(super) fn new((address, at): (u64, u64), kind: u64) -> Self {
        Self { address, at, kind, ..Self::default() }
    }
}

/// A system file with items.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) per_cluster: u64,
    pub(super) per_group: u64,
    pub(super) item_bytes: u64,
    pub(super) groups: u64,
    /// The MiB of the volume for each MiB of the file.
    pub(super) blocks: Vec<u64>,
    pub(super) taken: u64,
}

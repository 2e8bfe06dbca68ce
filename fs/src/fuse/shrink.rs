//! Shrinks the hash tables that have an entry for each inode in the kernel's cache. They would otherwise keep the size of the largest
//! directory walk for the life of the mount.

use luna_format::Ino;
use std::collections::HashMap;

/// Smaller tables are not worth a rehash.
const MIN_CAPACITY: usize = 1024;

/// Call this after a removal. The table keeps room for twice its entries, so rehashing takes amortized constant time.
pub(super) fn shrink_if_sparse<V>(table: &mut HashMap<Ino, V>) {
    if table.capacity() > MIN_CAPACITY && table.len() < table.capacity() / 8 {
        table.shrink_to(table.len() * 2);
    }
}

//! Loads the program and its libraries into memory in full, and locks them there.

use rustix::mm::{Advice, madvise, mlock};
use std::io;
use std::ops::Range;
use std::ptr::without_provenance_mut;

/// One `MADV_WILLNEED` reads no more than the read-ahead of the disk, which is at least this by default.
const CHUNK_BYTES: usize = 128 << 10;

/// Whether the pages of a range are in memory, mapped or not.
#[derive(PartialEq, Eq)]
enum Residency {
    Cached,
    PartlyEvicted,
}

/// Locks all readable private mappings of files. After a failure, it still tries the others.
pub fn lock() -> io::Result<()> {
    apply_to_mappings(lock_range)
}

/// Locks the pages that the kernel has unmapped since [`lock`]. For those that it has also evicted, this only starts a read, and the next call
/// locks them. mlock(2) would read them itself, but retries a failing read in a busy loop.
pub fn relock() -> io::Result<()> {
    apply_to_mappings(relock_range)
}

fn apply_to_mappings(action: fn(Range<usize>) -> io::Result<()>) -> io::Result<()> {
    let maps = std::fs::read("/proc/self/maps")?;
    let mut result = Ok(());
    for range in String::from_utf8_lossy(&maps).lines().filter_map(program_mapping) {
        result = result.and(action(range));
    }
    result
}

fn lock_range(range: Range<usize>) -> io::Result<()> {
    // SAFETY: mlock(2) changes the content of no memory, and fails if the range is not mapped any more.
    Ok(unsafe { mlock(without_provenance_mut(range.start), range.len()) }?)
}

fn relock_range(range: Range<usize>) -> io::Result<()> {
    if residency(&range)? == Residency::Cached {
        return lock_range(range);
    }
    for start in range.clone().step_by(CHUNK_BYTES) {
        let chunk = start..range.end.min(start + CHUNK_BYTES);
        match residency(&chunk)? {
            Residency::Cached => lock_range(chunk)?,
            // SAFETY: this advice changes the content of no memory, and fails if the range is not mapped any more.
            Residency::PartlyEvicted => unsafe { madvise(without_provenance_mut(chunk.start), chunk.len(), Advice::WillNeed) }?,
        }
    }
    Ok(())
}

/// The range must be page-aligned.
fn residency(range: &Range<usize>) -> io::Result<Residency> {
    let mut pages = vec![0_u8; range.len().div_ceil(rustix::param::page_size())];
    // SAFETY: mincore(2) reads none of the range, and writes one byte for each of its pages.
    if unsafe { libc::mincore(without_provenance_mut(range.start), range.len(), pages.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(if pages.iter().all(|page| page & 1 != 0) { Residency::Cached } else { Residency::PartlyEvicted })
}

/// The addresses in this line of `/proc/self/maps`, if it is a part of the program or of a library.
fn program_mapping(line: &str) -> Option<Range<usize>> {
    let mut fields = line.split_ascii_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let permissions = fields.next()?;
    let inode = fields.nth(2)?;
    let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
    (permissions.starts_with('r') && permissions.ends_with('p') && inode != "0").then_some(range)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};
    use rustix::mm::{MapFlags, ProtFlags, mmap};
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    fn is_mapped(address: usize) -> bool {
        let mut entry = [0; 8];
        let offset = address / rustix::param::page_size() * entry.len();
        File::open("/proc/self/pagemap").and_then(|map| map.read_exact_at(&mut entry, offset as u64)).expect("pagemap");
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn relocking_maps_cached_pages_and_faults_on_no_others() {
        // A hole is not in memory, as an evicted page is not.
        let file = File::from(memfd_create("program", MemfdFlags::CLOEXEC).expect("memfd"));
        file.write_all_at(&vec![1; CHUNK_BYTES], CHUNK_BYTES as u64).expect("write");
        // SAFETY: the kernel chooses the address, and nothing accesses the mapping.
        let mapping = unsafe { mmap(std::ptr::null_mut(), 2 * CHUNK_BYTES, ProtFlags::READ, MapFlags::PRIVATE, &file, 0) };
        let hole = mapping.expect("mmap").addr();
        relock_range(hole..hole + 2 * CHUNK_BYTES).expect("relock");
        assert_eq!([is_mapped(hole), is_mapped(hole + CHUNK_BYTES)], [false, true]);
    }
}

//! Loads the program and its libraries into memory in full, and locks them there.

use std::io;
use std::ops::Range;

/// Locks all readable private mappings of files. After a failure, it still tries the others.
pub fn lock() -> io::Result<()> {
    let maps = std::fs::read("/proc/self/maps")?;
    let mut result = Ok(());
    for range in String::from_utf8_lossy(&maps).lines().filter_map(program_mapping) {
        // SAFETY: mlock(2) changes the content of no memory, and fails if the range is not mapped any more.
        if unsafe { libc::mlock(std::ptr::without_provenance(range.start), range.len()) } != 0 {
            result = Err(io::Error::last_os_error());
        }
    }
    result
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

//! Finds the holes of a sparse LUN, so that a search for data need not read them.
//!
//! Invariant: a range counts as a hole only if the file system or `luna serve` has said so. Every failure means that data may be there.

use crate::LunSpec;
use crate::nbd::fence::command;
use crate::wire::REPLY_TIMEOUT;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::ops::Range;

/// The first range from `offset` on that may hold data. It starts at `u64::MAX` if there is none.
pub fn next_data(lun: &LunSpec, offset: u64) -> Range<u64> {
    let known = match lun {
        LunSpec::Path(path) if path.is_file() => File::open(path).ok().map(|file| next_data_in(&file, offset)),
        LunSpec::Path(_) => None,
        LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. } => ask_server(lun, offset),
    };
    known.unwrap_or(offset..u64::MAX)
}

fn ask_server(lun: &LunSpec, offset: u64) -> Option<Range<u64>> {
    let reply = command(lun, &format!("data {offset}"), REPLY_TIMEOUT).ok()??;
    let (start, end) = reply.strip_prefix("ok ")?.split_once(' ')?;
    Some(start.parse().ok()?..end.parse().ok()?)
}

/// Like [`next_data`], for an open file. It moves the position of the file.
pub fn next_data_in(file: &File, offset: u64) -> Range<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => start..seek(file, SeekFrom::Hole(start)).unwrap_or(u64::MAX),
        Err(Errno::NXIO) => u64::MAX..u64::MAX,
        Err(_) => offset..u64::MAX,
    }
}

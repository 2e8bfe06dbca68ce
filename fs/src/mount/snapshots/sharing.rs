//! What the versions of an image share: the answers for `luna diff` and `luna du`. The commands read extended attributes, so the kernel
//! checks the permissions of the caller.
//!
//! Other hosts may change the image between two transactions. The result is exact if none does.

use super::Snapshots;
use super::space::{INVALID_NAME, waiting_form};
use crate::error::FsError;
use crate::metadata::extent::{self, Change};
use crate::metadata::inode;
use crate::mount::file_identity::{File, require_same};
use crate::volume::Wait;
use luna_format::attribute::{self, ExtentReport, Fragmentation};
use luna_format::inode::FLAG_SNAPSHOT;
use luna_format::{BLOCK_U64, Ino};
use std::fmt::Write;
use std::time::{Duration, Instant};

const DATA: &[u8] = attribute::DATA.as_bytes();
const DIFF: &[u8] = attribute::DIFF.as_bytes();
const EXTENTS: &[u8] = attribute::EXTENTS.as_bytes();
const INHERITED: &[u8] = attribute::INHERITED.as_bytes();
const SPACE: &[u8] = attribute::SPACE.as_bytes();
/// See `space.rs`.
const RELATIVE: &[u8] = b"user.luna.space:";
/// These two values stand for errors between hosts.
const STILL_COUNTING: &[u8] = b"busy";
const STILL_FREEING: &[u8] = b"again";

/// An attribute has at most 64 KiB. One leaf adds up to 14 KiB.
const MAX_REPLY_BYTES: usize = 48 << 10;
/// After this time, the command gets a part of the answer, so that it can be interrupted.
const MAX_REPLY_TIME: Duration = Duration::from_millis(500);
/// A page of [`DATA`] takes at most this many transactions, so that a copy starts at once, and finds the tree nodes still cached.
const MAX_DATA_STEPS: usize = 16;

/// Whether [`Snapshots::report`] has the value of this extended attribute.
pub(crate) fn is_report(name: &[u8]) -> bool {
    name == SPACE || [DATA, DIFF, EXTENTS, INHERITED, RELATIVE].iter().any(|prefix| name.starts_with(prefix))
}

fn position(next: Option<u64>) -> String {
    next.map_or("end".to_owned(), |at| at.to_string())
}

/// Lists ranges from block `from` on, until the reply is full or has taken too long. `step` also returns where the next one continues.
fn page_of_ranges(
    from: u64,
    max_steps: usize,
    step: impl Fn(u64) -> Result<(Vec<Change>, Option<u64>), FsError>,
) -> Result<String, FsError> {
    let begun = Instant::now();
    let mut text = String::new();
    let mut next = Some(from);
    for _ in 0..max_steps {
        let Some(at) = next.filter(|_| text.len() < MAX_REPLY_BYTES && begun.elapsed() < MAX_REPLY_TIME) else { break };
        let (changes, then) = step(at)?;
        for change in changes {
            let kind = if change.has_data { "data" } else { "zero" };
            let _ = writeln!(text, "{} {} {kind}", change.start * BLOCK_U64, change.len * BLOCK_U64);
        }
        next = then;
    }
    Ok(text + &position(next))
}

impl Snapshots<'_> {
    /// The value of an attribute that describes the blocks of a file, such as [`attribute::DIFF`]. `caller`: the user ID.
    pub fn report(&self, ino: Ino, name: &[u8], caller: u32) -> Result<Vec<u8>, FsError> {
        // A count takes the image's lock once for each block that it reads. On another host than the writer's, the lock would move back and
        // forth as often, and stall the guest's copy-on-write each time.
        let remote = self.counted_image(ino, name).and_then(|image| self.fs.volume.cluster.report_at_writer(image, ino, name));
        match remote {
            Some(value) if value == STILL_COUNTING => Err(FsError::Busy),
            Some(value) if value == STILL_FREEING => Err(FsError::WouldBlock),
            Some(value) => Ok(value),
            None => self.report_here(ino, name, caller),
        }
    }

    /// Answers [`Cluster::report_at_writer`](crate::Cluster::report_at_writer) of another host, which has checked the caller's permissions.
    pub fn report_for_peer(&self, ino: Ino, name: &[u8]) -> Option<Vec<u8>> {
        self.counted_image(ino, name)?;
        let asks_again = waiting_form(str::from_utf8(name).ok()?).is_some();
        match self.report_here(ino, name, 0) {
            Err(FsError::Busy) if asks_again => Some(STILL_COUNTING.to_vec()),
            Err(FsError::WouldBlock) if asks_again => Some(STILL_FREEING.to_vec()),
            other => other.ok(),
        }
    }

    /// The version whose deadlist or extent tree a report walks. `None` if the report is cheap, or contains a token of this host.
    fn counted_image(&self, ino: Ino, name: &[u8]) -> Option<Ino> {
        if let Some(offset) = name.strip_prefix(EXTENTS) {
            return (offset != u64::MAX.to_string().as_bytes()).then_some(ino);
        }
        let is_count = name == SPACE || name.starts_with(RELATIVE) && !name.split(|byte| *byte == b':').any(|word| word == b"shape");
        let version = is_count.then(|| self.fs.run_reading([ino], |tx| inode::get(tx, ino)))?.ok()?;
        // The space of a snapshot is on the deadlist of its only child.
        if version.children == 1 { Some(version.successor) } else { (version.origin != 0).then_some(ino) }
    }

    fn report_here(&self, ino: Ino, name: &[u8], caller: u32) -> Result<Vec<u8>, FsError> {
        let number = |text: &str| text.parse::<u64>().map_err(|_| INVALID_NAME);
        let after = |prefix| name.strip_prefix(prefix).and_then(|rest| std::str::from_utf8(rest).ok());
        let text = if let Some(since) = after(DIFF) {
            let (token, from) = since.rsplit_once(':').ok_or(INVALID_NAME)?;
            let (old, _expiry) = self.verify_token(token, caller)?;
            self.changes(old, ino, number(from)?)?
        } else if let Some(from) = after(DATA) {
            self.data_ranges(ino, number(from)?)?
        } else if let Some(offset) = after(EXTENTS) {
            self.extent_report(ino, number(offset)?)?.to_string()
        } else if let Some(from) = after(INHERITED) {
            match number(from)? {
                0 => self.search_inherited(ino)?.map_or_else(|proof| format!("end {proof}"), |at| at.to_string()),
                from => position(self.next_inherited(ino, from)?),
            }
        } else {
            self.space_report(ino, after(SPACE).ok_or(INVALID_NAME)?, MAX_REPLY_TIME)?
        };
        Ok(text.into_bytes())
    }

    fn extent_report(&self, ino: Ino, offset: u64) -> Result<ExtentReport, FsError> {
        let is_snapshot = self.fs.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.flags & FLAG_SNAPSHOT != 0))?;
        let mut report = ExtentReport { is_snapshot, next: Some(offset), found: Fragmentation::default() };
        let begun = Instant::now();
        while let Some(offset) = report.next {
            let (found, next) = self.fs.defragmenter().fragmentation(ino, offset)?;
            report.found += found;
            report.next = next;
            if begun.elapsed() >= MAX_REPLY_TIME {
                break;
            }
        }
        Ok(report)
    }

    fn changes(&self, old: File, new: Ino, from: u64) -> Result<String, FsError> {
        if from == 0 {
            // Drain the file, so that the extents reflect all completed writes, including buffered appends and mapped pages.
            let inode = self.fs.inodes.get_or_insert(new, &self.fs.volume.locks);
            self.fs.io.with_ex(&inode, Wait::Yes, |_| Ok(Some(())))?;
        }
        page_of_ranges(from, usize::MAX, |at| {
            self.fs.run_reading([old.ino, new], |tx| {
                require_same(tx, &[old])?;
                extent::compare(tx, old.ino, new, at)
            })
        })
    }

    fn data_ranges(&self, ino: Ino, from: u64) -> Result<String, FsError> {
        // Any other file may have data that is not in its extents yet.
        if self.fs.run_reading([ino], |tx| inode::get(tx, ino))?.flags & FLAG_SNAPSHOT == 0 {
            return Err(FsError::NoAttribute);
        }
        page_of_ranges(from, MAX_DATA_STEPS, |at| self.fs.run_reading([ino], |tx| extent::list_data(tx, ino, at)))
    }
}

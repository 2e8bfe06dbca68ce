//! What the versions of an image share: the answers for `luna diff` and `luna du`. The commands read extended attributes, so the kernel
//! checks the permissions of the caller.
//!
//! Other hosts may change the image between two transactions. The result is exact if none does.

use super::Snapshots;
use crate::error::{FsError, Stop};
use crate::metadata::extent::{self, Change};
use crate::metadata::inode;
use crate::metadata::version::{self, SweepCount};
use crate::mount::file_identity::{File, require_same};
use crate::volume::Wait;
use luna_format::attribute::{self, ExtentReport, Fragmentation};
use luna_format::inode::{FLAG_REAPING, FLAG_SNAPSHOT, FLAG_SWEEP, Inode};
use luna_format::{BLOCK_U64, Ino};
use std::fmt::Write;
use std::time::{Duration, Instant};

const DATA: &[u8] = attribute::DATA.as_bytes();
const DIFF: &[u8] = attribute::DIFF.as_bytes();
const EXTENTS: &[u8] = attribute::EXTENTS.as_bytes();
const INHERITED: &[u8] = attribute::INHERITED.as_bytes();
const SPACE: &[u8] = attribute::SPACE.as_bytes();
/// Followed by `ANCESTORS:STEP:QUESTION`, it describes a relative of the file, so that a command can count the space of several files.
/// The caller names a route and not an inode number, which could be that of any block.
const RELATIVE: &[u8] = b"user.luna.space:";
const INVALID_NAME: FsError = FsError::Invalid("the name of an attribute");

/// An attribute has at most 64 KiB. One leaf adds up to 14 KiB.
const MAX_REPLY_BYTES: usize = 48 << 10;
/// After this time, the command gets a part of the answer, so that it can be interrupted.
const MAX_REPLY_TIME: Duration = Duration::from_millis(500);
/// A page of [`DATA`] takes at most this many transactions, so that a copy starts at once, and finds the tree nodes still cached.
const MAX_DATA_STEPS: usize = 16;
/// Time to wait until the blocks of a deleted snapshot are free.
const MAX_SWEEP_WAIT: Duration = Duration::from_secs(30);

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
        remote.map_or_else(|| self.report_here(ino, name, caller), Ok)
    }

    /// Answers [`Cluster::report_at_writer`](crate::Cluster::report_at_writer) of another host, which has checked the caller's permissions.
    pub fn report_for_peer(&self, ino: Ino, name: &[u8]) -> Option<Vec<u8>> {
        self.counted_image(ino, name).and_then(|_| self.report_here(ino, name, 0).ok())
    }

    /// The version whose deadlist or extent tree a report walks. `None` if the report is cheap, or contains a token of this host.
    fn counted_image(&self, ino: Ino, name: &[u8]) -> Option<Ino> {
        if let Some(offset) = name.strip_prefix(EXTENTS) {
            return (offset != u64::MAX.to_string().as_bytes()).then_some(ino);
        }
        let is_count = name == SPACE || name.starts_with(RELATIVE) && !name.ends_with(b":shape");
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
        } else if name == attribute::SPACE_NOW.as_bytes() {
            self.after_sweeps(Duration::ZERO, || self.describe_space(ino))?
        } else if let Some(request) = after(RELATIVE) {
            self.after_sweeps(MAX_SWEEP_WAIT, || self.describe_relative(ino, request))?
        } else {
            self.after_sweeps(MAX_SWEEP_WAIT, || self.describe_space(ino))?
        };
        Ok(text.into_bytes())
    }

    fn describe_space(&self, ino: Ino) -> Result<String, FsError> {
        let (freed, shared) = self.count_space(ino)?;
        Ok(attribute::Space { exclusive: freed * BLOCK_U64, shared: shared * BLOCK_U64 }.to_string())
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

    /// Repeats a count while the deletion of a snapshot is in its way.
    fn after_sweeps<T>(&self, max_wait: Duration, count: impl Fn() -> Result<T, FsError>) -> Result<T, FsError> {
        let begun = Instant::now();
        loop {
            match count() {
                // Nothing will ever finish the deletion of the snapshot.
                Err(FsError::WouldBlock) if self.fs.volume.is_read_only() => return Err(FsError::ReadOnly),
                Err(FsError::WouldBlock) if begun.elapsed() < max_wait => self.fs.volume.sleep(Duration::from_millis(50)),
                other => return other,
            }
        }
    }

    /// Goes to the origin `ancestors` times, and then to the only child or sibling if `step` says so.
    fn relative(&self, mut ino: Ino, ancestors: u32, step: &str) -> Result<Ino, FsError> {
        const NO_RELATIVE: FsError = FsError::Invalid("no such snapshot or clone");
        let origin = |ino| Some(self.version(ino)?.origin).filter(|origin| *origin != 0).ok_or(NO_RELATIVE);
        for _ in 0..ancestors {
            ino = origin(ino)?;
        }
        let parent = match step {
            "self" => return Ok(ino),
            "child" => ino,
            "sibling" => origin(ino)?,
            _ => return Err(INVALID_NAME),
        };
        // In one transaction, because the XOR is an inode number only while this version is one of the two children.
        self.fs.run_reading([parent, ino], |tx| {
            let own = inode::get(tx, ino)?;
            let above = inode::get(tx, parent)?;
            match above.children {
                1 if parent == ino => Ok(above.successor),
                2 if parent == own.origin => Ok(above.successor ^ ino),
                _ => Err(NO_RELATIVE.into()),
            }
        })
    }

    /// See [`RELATIVE`]. The question is `shape`, or the `own_from` for which a sweep is counted. `luna_client::disks` reads the JSON.
    fn describe_relative(&self, file: Ino, request: &str) -> Result<String, FsError> {
        let [ancestors, step, question] = request.split(':').collect::<Vec<_>>()[..] else { return Err(INVALID_NAME) };
        let ino = self.relative(file, ancestors.parse().map_err(|_| INVALID_NAME)?, step)?;
        let version = self.version(ino)?;
        if question == "shape" {
            let Inode { origin, children, successor, own_from, .. } = version;
            let is_deleted = version.nlink == 0;
            let overhead = 1 + u64::from(version.xattr_block != 0);
            let links = format!(r#""inode":{ino},"origin":{origin},"children":{children},"successor":{successor}"#);
            return Ok(format!(r#"{{{links},"own_from":{own_from},"is_deleted":{is_deleted},"overhead_blocks":{overhead}}}"#));
        }
        let dropped = self.count_dropped(&[(ino, version)], question.parse().map_err(|_| INVALID_NAME)?)?;
        let origin = (version.origin != 0).then(|| self.version(version.origin)).transpose()?;
        let offered = origin.map_or(0, |origin| origin.blocks - u64::from(origin.xattr_block != 0));
        let inherited = offered.saturating_sub(dropped.inherited + dropped.owned);
        let owned = version.blocks.saturating_sub(inherited) + dropped.list + 1;
        Ok(format!(r#"{{"owned":{owned},"swept":{}}}"#, dropped.owned + dropped.unused))
    }

    /// See [`SPACE`], in blocks. `docs/internals/snapshots.md` has the rules for each deletion.
    fn count_space(&self, ino: Ino) -> Result<(u64, u64), FsError> {
        let i = self.version(ino)?;
        let attributes = |i: &Inode| u64::from(i.xattr_block != 0);
        match i.children {
            0 => {}
            1 => {
                let given = self.count_dropped(&[(i.successor, self.version(i.successor)?), (ino, i)], i.own_from)?;
                return Ok((given.owned + given.unused + attributes(&i) + 1, i.blocks.saturating_sub(given.owned + attributes(&i))));
            }
            _ => return Ok((0, i.blocks)),
        }
        if i.origin == 0 {
            return Ok((i.blocks + 1, 0));
        }
        let origin = self.version(i.origin)?;
        let dropped = self.count_dropped(&[(ino, i)], i.own_from)?;
        // Every block of the origin is either still inherited or on the deadlist.
        let inherited = (origin.blocks - attributes(&origin)).saturating_sub(dropped.inherited);
        let freed = i.blocks.saturating_sub(inherited) + dropped.list + 1;
        match (origin.nlink, origin.children) {
            // Its origin was deleted, and would be handed over to the only other child.
            (0, 2) => {
                let other = origin.successor ^ ino;
                let given = self.count_dropped(&[(other, self.version(other)?), (i.origin, origin)], origin.own_from)?;
                Ok((freed + given.owned + given.unused + 1, inherited.saturating_sub(given.owned)))
            }
            // Its origin is being deleted.
            (0, 1) => Err(FsError::WouldBlock),
            _ => Ok((freed, inherited)),
        }
    }

    /// Number of blocks that a file owns, and how many it has altogether.
    pub(crate) fn own_blocks(&self, ino: Ino) -> Result<(u64, u64), FsError> {
        let begun = Instant::now();
        loop {
            let count = || {
                let i = self.version(ino)?;
                if i.origin == 0 {
                    return Ok((i.blocks, i.blocks));
                }
                let origin = self.version(i.origin)?;
                let dropped = self.count_dropped(&[(ino, i)], i.own_from)?;
                let inherited = (origin.blocks - u64::from(origin.xattr_block != 0)).saturating_sub(dropped.inherited);
                Ok((i.blocks.saturating_sub(inherited), i.blocks))
            };
            match count() {
                Err(FsError::WouldBlock) if begun.elapsed() < MAX_SWEEP_WAIT => self.fs.volume.sleep(Duration::from_millis(50)),
                other => return other,
            }
        }
    }

    /// The inode of a version that has nothing to free. `WouldBlock`: it is being swept or deleted.
    fn version(&self, ino: Ino) -> Result<Inode, FsError> {
        let i = self.fs.run_reading([ino], |tx| inode::get(tx, ino))?;
        if i.flags & FLAG_SWEEP != 0 {
            self.fs.freeing().sweep_soon(self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks));
        }
        if i.flags & (FLAG_SWEEP | FLAG_REAPING) == 0 { Ok(i) } else { Err(FsError::WouldBlock) }
    }

    /// Counts the entries in the deadlists of some versions, one after the other.
    fn count_dropped(&self, versions: &[(Ino, Inode)], own_from: u32) -> Result<SweepCount, FsError> {
        let mut count = SweepCount::new(own_from);
        for (ino, before) in versions {
            let state = |i: &Inode| (i.birth, i.own_from, i.origin, i.dropped_first, i.flags & FLAG_SWEEP);
            let mut at = before.dropped_first;
            while at != 0 {
                let (entries, next) = self.fs.run_reading([*ino], |tx| {
                    // The deadlist only grows at its end, until a snapshot is made or deleted. Then its blocks may have another use.
                    if state(&inode::get(tx, *ino)?) != state(before) {
                        return Err(Stop::Error(FsError::WouldBlock));
                    }
                    version::read_deadlist_block(tx, *ino, at)
                })?;
                count.add_block(&entries);
                at = next;
            }
        }
        Ok(count)
    }
}

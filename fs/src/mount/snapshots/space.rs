//! Counts the space that deleting a version of an image would free.
//!
//! The attribute is `user.luna.space[:ANCESTORS:STEP:QUESTION][:now|:quick]`. The middle part asks about a relative of the file, so that a
//! command can count several files. It is a route and not an inode number, which could be that of any block.
//!
//! Invariant: for files at rest, no result is too high. It is exact, except that `quick` can leave out the blocks that store a deadlist.

use super::Snapshots;
use super::deadlist_counts::PartialCount;
use crate::error::{FsError, Stop};
use crate::metadata::inode;
use crate::metadata::list_state::ListState;
use crate::metadata::version::{self, SweepCount};
use crate::mount::Fs;
use luna_format::attribute::{self, SPACE, SPACE_NOW, SPACE_QUICK};
use luna_format::dropped::Entry;
use luna_format::image::MIN_IMAGE_BYTES;
use luna_format::inode::{FLAG_REAPING, FLAG_SWEEP, Inode};
use luna_format::{BLOCK_U64, BlockNo, Ino};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const INVALID_NAME: FsError = FsError::Invalid("the name of an attribute");
/// Time to wait until the blocks of a deleted snapshot are free.
const MAX_SWEEP_WAIT: Duration = Duration::from_secs(30);
/// Even a quick count reads a deadlist that lists at most this many blocks.
const MAX_DROPPED_BLOCKS_TO_READ: u64 = 2048;
/// Limits the size of a reply and the time for it.
const MAX_CHAIN_LENGTH: usize = 200;

/// The name without `:now` or `:quick`; `None` if it has neither.
pub(super) fn waiting_form(name: &str) -> Option<&str> {
    [SPACE_NOW, SPACE_QUICK].iter().find_map(|attribute| name.strip_suffix(&attribute[SPACE.len()..]))
}

impl Snapshots<'_> {
    /// `suffix` is the name of the attribute without [`SPACE`]. The time limit applies only to callers that know how to continue.
    pub(super) fn space_report(&self, ino: Ino, suffix: &str, time_limit: Duration) -> Result<String, FsError> {
        let counter = Counter::new(self.fs);
        match waiting_form(suffix) {
            Some(route) => Counter { time_limit, is_quick: suffix.ends_with(&SPACE_QUICK[SPACE.len()..]), ..counter }.describe(ino, route),
            None => counter.after_sweeps(|| counter.describe(ino, suffix)),
        }
    }

    /// Number of blocks that a file owns, and how many it has altogether.
    pub(crate) fn own_blocks(&self, ino: Ino) -> Result<(u64, u64), FsError> {
        let counter = Counter::new(self.fs);
        counter.after_sweeps(|| {
            let fields = counter.version(ino)?;
            if fields.origin == 0 {
                return Ok((fields.blocks, fields.blocks));
            }
            let offered = mapped_blocks(&counter.version(fields.origin)?);
            let inherited = offered.saturating_sub(counter.count_dropped(ino, &fields, fields.own_from)?.inherited);
            Ok((fields.blocks.saturating_sub(inherited), fields.blocks))
        })
    }
}

/// The data blocks and tree nodes of a version.
fn mapped_blocks(version: &Inode) -> u64 {
    version.blocks.saturating_sub(u64::from(version.xattr_block != 0))
}

/// Answers one question.
struct Counter<'a> {
    fs: &'a Arc<Fs>,
    begun: Instant,
    time_limit: Duration,
    is_quick: bool,
}

impl<'a> Counter<'a> {
    fn new(fs: &'a Arc<Fs>) -> Self {
        Self { fs, begun: Instant::now(), time_limit: Duration::MAX, is_quick: false }
    }

    fn describe(&self, ino: Ino, route: &str) -> Result<String, FsError> {
        if let Some(request) = route.strip_prefix(':') {
            return self.describe_relative(ino, request);
        }
        let (freed, shared) = self.count_space(ino)?;
        Ok(attribute::Space { exclusive: freed * BLOCK_U64, shared: shared * BLOCK_U64 }.to_string())
    }

    /// Repeats a count while the deletion of a snapshot is in its way.
    fn after_sweeps<T>(&self, count: impl Fn() -> Result<T, FsError>) -> Result<T, FsError> {
        loop {
            match count() {
                Err(FsError::WouldBlock) if self.begun.elapsed() < MAX_SWEEP_WAIT => self.fs.volume.sleep(Duration::from_millis(50)),
                other => return other,
            }
        }
    }

    /// On a read-only volume, nothing will ever finish the deletion.
    fn deletion_in_progress(&self) -> FsError {
        if self.fs.volume.is_read_only() { FsError::ReadOnly } else { FsError::WouldBlock }
    }

    /// Goes to the origin `ancestors` times, and then to the only child or sibling if `step` says so.
    fn relative(&self, mut ino: Ino, ancestors: u32, step: &str) -> Result<Ino, FsError> {
        const NO_RELATIVE: FsError = FsError::Invalid("no such snapshot or clone");
        let origin = |ino| Some(self.fields_of(ino)?.origin).filter(|origin| *origin != 0).ok_or(NO_RELATIVE);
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

    /// The question is `shape`, `chain`, or the `own_from` for which a sweep is counted. `luna_inventory::disks` reads the JSON.
    fn describe_relative(&self, file: Ino, request: &str) -> Result<String, FsError> {
        let [ancestors, step, question] = request.split(':').collect::<Vec<_>>()[..] else { return Err(INVALID_NAME) };
        let ino = self.relative(file, ancestors.parse().map_err(|_| INVALID_NAME)?, step)?;
        if question == "chain" {
            return self.describe_chain(ino);
        }
        if question == "shape" {
            let version = self.fields_of(ino)?;
            let Inode { origin, children, successor, own_from, generation, size, mtime_ns, blocks, .. } = version;
            let is_deleted = version.nlink == 0;
            let overhead = 1 + u64::from(version.xattr_block != 0);
            let links = format!(r#""inode":{ino},"origin":{origin},"children":{children},"successor":{successor}"#);
            let content = format!(r#""generation":{generation},"size":{size},"mtime_ns":{mtime_ns},"blocks":{blocks}"#);
            return Ok(format!(r#"{{{links},{content},"own_from":{own_from},"is_deleted":{is_deleted},"overhead_blocks":{overhead}}}"#));
        }
        let version = self.version(ino)?;
        let dropped = self.count_dropped(ino, &version, question.parse().map_err(|_| INVALID_NAME)?)?;
        let owned = self.owned_blocks(&version, &dropped)?;
        Ok(format!(r#"{{"owned":{owned},"swept":{}}}"#, dropped.owned + dropped.unused))
    }

    /// The blocks that deleting a version frees once it has no children.
    fn owned_blocks(&self, version: &Inode, dropped: &SweepCount) -> Result<u64, FsError> {
        let origin = (version.origin != 0).then(|| self.version(version.origin)).transpose()?;
        let offered = origin.map_or(0, |origin| origin.blocks - u64::from(origin.xattr_block != 0));
        let inherited = offered.saturating_sub(dropped.inherited + dropped.owned);
        Ok(version.blocks.saturating_sub(inherited) + dropped.list + 1)
    }

    /// The nearest ancestors that have a name, the size of an image and no other child, and the blocks that deleting all of them frees, without
    /// the image and with it. The second figure is null if it would include blocks of a deleted ancestor.
    fn describe_chain(&self, image: Ino) -> Result<String, FsError> {
        let mut heirs = Vec::new();
        let mut ino = image;
        let mut oldest = self.version(image)?;
        let mut freed = 0;
        while oldest.origin != 0 && heirs.len() < MAX_CHAIN_LENGTH {
            let origin = self.version(oldest.origin)?;
            if origin.children != 1 || origin.successor != ino || origin.nlink == 0 || origin.size < MIN_IMAGE_BYTES {
                break;
            }
            freed += 1 + u64::from(origin.xattr_block != 0);
            heirs.push((ino, oldest));
            ino = oldest.origin;
            oldest = origin;
        }
        // Without an origin, the chain owns the blocks of every generation.
        let own_from = if oldest.origin == 0 { 0 } else { oldest.own_from };
        let mut owned = 0;
        for (heir, fields) in &heirs {
            let dropped = self.count_dropped(*heir, fields, own_from)?;
            freed += dropped.owned + dropped.unused;
            owned += self.owned_blocks(fields, &dropped)?;
        }
        let with_image = if oldest.origin == 0 || self.version(oldest.origin)?.nlink > 0 {
            (owned + self.owned_blocks(&oldest, &self.count_dropped(ino, &oldest, own_from)?)?).to_string()
        } else {
            "null".to_owned()
        };
        let snapshots: Vec<Ino> = heirs.iter().map(|(_, fields)| fields.origin).collect();
        Ok(format!(r#"{{"snapshots":{snapshots:?},"freed_blocks":{freed},"blocks_with_image":{with_image}}}"#))
    }

    /// The exclusive and the shared blocks. `docs/internals/snapshots.md` has the rules for each deletion.
    fn count_space(&self, ino: Ino) -> Result<(u64, u64), FsError> {
        let i = self.version(ino)?;
        let attributes = |i: &Inode| u64::from(i.xattr_block != 0);
        match i.children {
            0 => {}
            1 => {
                let given = self.count_hand_over(ino, &i, i.successor)?;
                return Ok((given.owned + given.unused + attributes(&i) + 1, i.blocks.saturating_sub(given.owned + attributes(&i))));
            }
            _ => return Ok((0, i.blocks)),
        }
        if i.origin == 0 {
            return Ok((i.blocks + 1, 0));
        }
        let origin = self.version(i.origin)?;
        let dropped = self.count_dropped(ino, &i, i.own_from)?;
        // Every block of the origin is either still inherited or on the deadlist.
        let inherited = (origin.blocks - attributes(&origin)).saturating_sub(dropped.inherited);
        let freed = i.blocks.saturating_sub(inherited) + dropped.list + 1;
        match (origin.nlink, origin.children) {
            // Its origin was deleted, and would be handed over to the only other child.
            (0, 2) => {
                let other = origin.successor ^ ino;
                let given = self.count_hand_over(i.origin, &origin, other)?;
                Ok((freed + given.owned + given.unused + 1, inherited.saturating_sub(given.owned)))
            }
            // Its origin is being deleted.
            (0, 1) => Err(self.deletion_in_progress()),
            _ => Ok((freed, inherited)),
        }
    }

    /// The inode of a version that is not being deleted.
    fn fields_of(&self, ino: Ino) -> Result<Inode, FsError> {
        let fields = self.fs.run_reading([ino], |tx| inode::get(tx, ino))?;
        if fields.flags & FLAG_REAPING == 0 { Ok(fields) } else { Err(self.deletion_in_progress()) }
    }

    /// The inode of a version that is not being swept either.
    fn version(&self, ino: Ino) -> Result<Inode, FsError> {
        let fields = self.fields_of(ino)?;
        if fields.flags & FLAG_SWEEP != 0 {
            self.fs.freeing().sweep_soon(self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks));
            return Err(self.deletion_in_progress());
        }
        Ok(fields)
    }

    /// Counts the sweep after `heir` has taken over a snapshot. That ends with the first block of the snapshot's own deadlist.
    fn count_hand_over(&self, snapshot: Ino, fields: &Inode, heir: Ino) -> Result<SweepCount, FsError> {
        // Without an origin, it owns the blocks of every generation.
        let own_from = if fields.origin == 0 { 0 } else { fields.own_from };
        let mut count = self.count_dropped(heir, &self.version(heir)?, own_from)?;
        if fields.dropped_first != 0 {
            let (entries, _) = self.read_deadlist_block(snapshot, fields, fields.dropped_first)?;
            count.add_block(&entries);
        }
        Ok(count)
    }

    /// Counts the deadlist of a version, as if that owned the blocks from `own_from` on. `Busy`: the next call continues the count.
    fn count_dropped(&self, ino: Ino, fields: &Inode, own_from: u32) -> Result<SweepCount, FsError> {
        if let Some(count) = self.count_from_inodes(fields, own_from)? {
            return Ok(count);
        }
        let counts = &self.fs.snapshots.deadlist_counts;
        let mut partial = counts.lock().resume(ino, fields, own_from);
        while partial.next != 0 {
            let (entries, next) = self.read_deadlist_block(ino, fields, partial.next)?;
            let mut count = partial.count;
            count.add_block(&entries);
            if count.list > self.fs.volume.sb().total_blocks {
                return Err(FsError::Damaged { ino, what: "a cycle in the deadlist" });
            }
            partial = PartialCount { count, next };
            counts.lock().save(ino, fields, own_from, partial);
            if next != 0 && self.begun.elapsed() >= self.time_limit {
                return Err(FsError::Busy);
            }
        }
        Ok(partial.count)
    }

    /// A version has dropped whatever it no longer inherits from its origin. That is enough to know if all of it or none would be freed.
    fn count_from_inodes(&self, fields: &Inode, own_from: u32) -> Result<Option<SweepCount>, FsError> {
        let has_long_list = fields.origin != 0 && fields.dropped_first != fields.dropped_last;
        if !self.is_quick || !has_long_list || !fields.has_known_inherited() || (1..fields.own_from).contains(&own_from) {
            return Ok(None);
        }
        let origin = self.version(fields.origin)?;
        if origin.children == 0 || origin.family != fields.family {
            return Err(FsError::WouldBlock);
        }
        let dropped = mapped_blocks(&origin).saturating_add_signed(fields.inherited.saturating_neg());
        let mut count = SweepCount::new(own_from);
        if own_from == 0 {
            count.owned = dropped;
        } else {
            count.inherited = dropped;
        }
        Ok((dropped > MAX_DROPPED_BLOCKS_TO_READ).then_some(count))
    }

    fn read_deadlist_block(&self, ino: Ino, before: &Inode, block: BlockNo) -> Result<(Vec<Entry>, BlockNo), FsError> {
        self.fs.run_reading([ino], |tx| {
            if ListState::of(&inode::get(tx, ino)?) != ListState::of(before) {
                return Err(Stop::Error(FsError::WouldBlock));
            }
            version::read_deadlist_block(tx, ino, block)
        })
    }
}

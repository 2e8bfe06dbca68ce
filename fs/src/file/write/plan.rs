//! Classifies a write request. This is a pure function of its inputs: it does no I/O, takes no locks and reads no clock.
//!
//! | the write, and what is known under its locks | plan | inode lock, I/O lock |
//! |---|---|---|
//! | application data at the end of the file, in its append buffer, or ascending in its holes; not synchronous, not O_DIRECT | [`place_in_buffer`] | EX, append |
//! | whole blocks or sectors, all written, inside the size, no set-id bits to clear | `Submit`, `Overwrite` | CW or EX, shared |
//! | only zeroes for an attached image, inside the size, no whole block inherited | `SkipHoles` | CW or EX, shared |
//! | as above, but some whole blocks are inherited | `PunchInherited` | EX, shared |
//! | other whole sectors; the file grows only from and to a block boundary | `AllocatingWrite` | EX, shared |
//! | whole blocks inside the size, not inherited, and alone on a thread that may block | `FillHoles` | EX, shared |
//! | everything else | `Exclusive` | EX, exclusive |
//! | the write needs a stronger lock, or a thread that may block | `Later` | |

use super::append_buffer::Place;
use super::request::{Alignment, Batching, Origin, WriteRequest};
use crate::file::extent_cache::{Coverage, clip};
use crate::file::open::mapping::FileMapping;
use crate::metadata::extent::{Run, RunKind};
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::MAX_SIZE;

/// What an attempt may wait for. A write goes through the stages in this order, but through only one of `NonBlocking` and `QuickLun`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// It waits for nothing, and has only the weakest lock that an overwrite needs.
    First,
    /// It waits for nothing, but normally has EX.
    NonBlocking,
    /// It has EX, and waits on the FUSE thread for a LUN whose latency is lower than a thread wakeup.
    QuickLun,
    /// On a worker thread, which may wait for anything.
    Worker,
}

/// What is known under the locks of an attempt.
pub(super) struct Known<'a> {
    pub(super) stage: Stage,
    /// The mode in which the inode lock is held.
    pub(super) mode: Mode,
    /// Processes are reading the file through the page cache. On a full LUN, an allocating write would block them.
    pub(super) had_pages: bool,
    /// The mapping of the written range, if the write has the shared I/O lock.
    pub(super) mapping: Option<&'a FileMapping>,
    /// The write is synchronous, and the metadata that leads to its blocks is not durable: a FUA write alone would be lost in a crash.
    /// This is evaluated last, because another thread may have just marked these blocks as written.
    pub(super) needs_journal: &'a dyn Fn() -> bool,
}

impl Known<'_> {
    /// The first stage takes no locks of blocks, even if this host has EX.
    fn may_change_mapping(&self) -> bool {
        self.stage != Stage::First && self.mode == Mode::Ex
    }
}

/// The executor of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// An asynchronous overwrite: the completion sends the reply.
    Submit,
    /// A blocking overwrite: the thread waits for the LUN, and then for the journal if necessary.
    Overwrite,
    /// Zeroes, of which only the parts over existing data are written, as separate writes.
    SkipHoles,
    /// Zeroes that first turn inherited blocks into holes, on a worker thread, and then continue as [`Plan::SkipHoles`].
    PunchInherited,
    /// An asynchronous allocating write or copy-on-write, batched with other writes to the file.
    AllocatingWrite,
    /// A blocking allocating write inside the file, under the shared I/O lock.
    FillHoles,
    /// A blocking write of any kind, under the exclusive I/O lock.
    Exclusive,
    /// No executor can run yet, so the next stage retries the write.
    Later,
}

/// Where in the append buffer a write that may be buffered could go. `size` is that of the inode, and `buffer_end` is 0 if the buffer is closed.
pub(super) fn place_in_buffer(request: &WriteRequest, size: u64, buffer_end: u64) -> Option<Place> {
    let has_open_tail = buffer_end > 0 && buffer_end >= size;
    let is_in_open_tail = has_open_tail && request.offset < buffer_end;
    if request.is_append() {
        Some(Place::End)
    } else if request.alignment == Alignment::Blocks && request.end() <= size {
        Some(Place::Holes)
    } else if request.offset == size.max(buffer_end) || is_in_open_tail {
        Some(Place::Tail)
    } else {
        None
    }
}

pub(super) fn plan(request: &WriteRequest, known: &Known<'_>) -> Plan {
    match known.mapping {
        // Removing privileges changes the inode, so such a write takes the exclusive path.
        Some(mapping) if request.keeps(mapping.privileges) => plan_mapped(request, known, mapping),
        _ => when_blocking_with_ex(known, Plan::Exclusive),
    }
}

fn plan_mapped(request: &WriteRequest, known: &Known<'_>, mapping: &FileMapping) -> Plan {
    let is_inside = request.end() <= mapping.size;
    if is_inside && !mapping.is_inline && is_overwrite(request, mapping) {
        plan_overwrite(request, known, mapping)
    } else if is_inside && matches!(request.origin, Origin::AttachmentZeroes(_)) {
        plan_zeroes(request, known, mapping)
    } else if mapping.is_inline {
        when_blocking_with_ex(known, Plan::Exclusive)
    } else if known.may_change_mapping() && may_batch(request, known, mapping) && is_allocating_write(request, mapping) {
        Plan::AllocatingWrite
    } else if is_inside && request.alignment == Alignment::Blocks && !has_inherited(mapping) {
        when_blocking_with_ex(known, Plan::FillHoles)
    } else {
        when_blocking_with_ex(known, Plan::Exclusive)
    }
}

fn plan_overwrite(request: &WriteRequest, known: &Known<'_>, mapping: &FileMapping) -> Plan {
    match known.stage {
        Stage::First | Stage::NonBlocking if (known.needs_journal)() => Plan::Later,
        Stage::First | Stage::NonBlocking => Plan::Submit,
        Stage::QuickLun => Plan::Overwrite,
        Stage::Worker => {
            // A blocking overwrite would send several runs one after the other.
            let is_divided = matches!(mapping.coverage, Coverage::Many(_));
            let must_block = request.is_sync() || request.batching == Batching::Alone || known.had_pages;
            if is_divided && request.origin.is_direct() && !must_block { Plan::Submit } else { Plan::Overwrite }
        }
    }
}

fn plan_zeroes(request: &WriteRequest, known: &Known<'_>, mapping: &FileMapping) -> Plan {
    match inherited_whole_blocks(request, mapping).next() {
        None => Plan::SkipHoles,
        Some(_) if known.stage == Stage::Worker && known.mode == Mode::Ex => Plan::PunchInherited,
        Some(_) => Plan::Later,
    }
}

/// `plan`, if the attempt has what a blocking change of the mapping needs.
fn when_blocking_with_ex(known: &Known<'_>, plan: Plan) -> Plan {
    let may_block = matches!(known.stage, Stage::QuickLun | Stage::Worker);
    if may_block && known.mode == Mode::Ex { plan } else { Plan::Later }
}

fn may_batch(request: &WriteRequest, known: &Known<'_>, mapping: &FileMapping) -> bool {
    // A blocking copy-on-write or partial write would lock the whole file, however quick the LUN is.
    let is_quicker_alone = known.stage == Stage::QuickLun && request.alignment == Alignment::Blocks && !has_inherited(mapping);
    request.batching == Batching::Allowed && !known.had_pages && !is_quicker_alone
}

fn has_inherited(mapping: &FileMapping) -> bool {
    mapping.runs().iter().any(|run| matches!(run.kind, RunKind::Inherited(_)))
}

/// The inherited blocks that the write covers completely.
pub(super) fn inherited_whole_blocks(request: &WriteRequest, mapping: &FileMapping) -> impl Iterator<Item = Run> {
    let first = request.offset.div_ceil(BLOCK_U64);
    let end = request.end() / BLOCK_U64;
    mapping.runs().into_iter().filter(|run| matches!(run.kind, RunKind::Inherited(_))).filter_map(move |run| clip(&run, first, end))
}

fn is_written(run: &Run) -> bool {
    matches!(run.kind, RunKind::Written(_))
}

fn is_overwrite(request: &WriteRequest, mapping: &FileMapping) -> bool {
    request.alignment.overwrites_in_place()
        && match &mapping.coverage {
            Coverage::One(run) => is_written(run),
            Coverage::Many(runs) => runs.iter().all(is_written),
            Coverage::Unknown => false,
        }
}

/// A write with an unknown mapping does not qualify, because it may be an overwrite. An overwrite must not wait for space or for the end of
/// a freeze in a batch of writes to holes.
fn is_allocating_write(request: &WriteRequest, mapping: &FileMapping) -> bool {
    let size = mapping.size;
    let end = request.end_block() * BLOCK_U64;
    // The end of a block that the file only partly uses would have to be zeroed. Written blocks past the end of the file are left over
    // from a crash, and are freed when the file grows.
    let may_grow = !request.origin.keeps_size() && (size | request.end()).is_multiple_of(BLOCK_U64) && end <= MAX_SIZE;
    let fits = end <= size || (may_grow && !has_data_past_end(mapping));
    request.alignment.has_sectors() && mapping.coverage != Coverage::Unknown && fits
}

fn has_data_past_end(mapping: &FileMapping) -> bool {
    mapping.runs().iter().any(|run| run.kind.data().is_some() && run.logical + run.len > mapping.size.div_ceil(BLOCK_U64))
}

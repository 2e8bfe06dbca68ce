//! Decides what kind of write a request is. No I/O, no locks, no clock.
//!
//! | the write, and what is known under its locks | plan | inode lock, I/O lock |
//! |---|---|---|
//! | a program's data at the end of the file or in its append buffer; not synchronous, not O_DIRECT | [`is_for_buffer`] | EX, append |
//! | whole blocks or sectors, all written, inside the size, no set-id bits to clear | `Submit`, `Overwrite` | CW or EX, shared |
//! | whole blocks, some never written or inherited; the file grows only from a whole block | `FirstWrite` | EX, shared |
//! | the same inside the size and not inherited, for a thread that waits for this write alone | `FillHoles` | EX, shared |
//! | everything else | `Exclusive` | EX, exclusive |
//! | it needs a stronger lock than it has, or a thread that may wait | `Later` | |

use super::request::WriteRequest;
use crate::file::extent_cache::Coverage;
use crate::file::mapping::FileMapping;
use crate::metadata::extent::{Run, RunKind};
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::MAX_SIZE;

/// Where an attempt runs. A write passes the stages in this order, and only one of the two in the middle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// On the thread of the request, with the weakest lock that an overwrite needs.
    Fast,
    /// On that thread, with EX. It waits for nothing.
    Queued,
    /// On that thread, with EX. It waits for the LUN, which answers faster than another thread wakes up.
    Quick,
    /// On a worker thread, which may wait for anything.
    Worker,
}

/// What is known under the locks of an attempt.
pub(super) struct Known<'a> {
    pub(super) stage: Stage,
    /// That of the inode lock.
    pub(super) mode: Mode,
    /// Programs read the file through the page cache. A first write would keep them waiting on a full LUN.
    pub(super) had_pages: bool,
    /// The blocks of a write that [`WriteRequest::is_whole`].
    pub(super) mapping: Option<&'a FileMapping>,
    /// The write is synchronous, and the metadata that leads to its blocks is not durable: a forced write alone would be lost in a crash. Asked
    /// last: another thread may have marked these blocks as written a moment ago.
    pub(super) needs_journal: &'a dyn Fn() -> bool,
}

/// The executor of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// An overwrite for which no thread waits.
    Submit,
    /// An overwrite for which this thread waits, and then for the journal if necessary.
    Overwrite,
    FirstWrite,
    FillHoles,
    Exclusive,
    Later,
}

/// Whether to offer a write to the append buffer, before it takes any lock. `end`: that of the file with its buffer, if it is known, and whether a
/// buffer is open.
pub(super) fn is_for_buffer(request: &WriteRequest, end: impl FnOnce() -> Option<(u64, bool)>) -> bool {
    let fits = |(end, is_open)| request.offset == end || is_open && request.offset < end;
    !(request.sync || request.page || request.direct) && (request.append || end().is_none_or(fits))
}

pub(super) fn plan(request: &WriteRequest, known: &Known<'_>) -> Plan {
    let waits = matches!(known.stage, Stage::Quick | Stage::Worker);
    // the others change the inode
    let mapping = known.mapping.filter(|m| !(m.small || request.kill && m.kill));
    let inside = mapping.filter(|m| request.offset + u64::from(request.len) <= m.size);
    let batches = !request.alone && !known.had_pages && known.stage != Stage::Quick;
    if inside.is_some_and(|m| is_overwrite(request, m)) {
        match waits {
            true => Plan::Overwrite,
            false if (known.needs_journal)() => Plan::Later,
            false => Plan::Submit,
        }
    } else if known.stage == Stage::Fast || known.mode != Mode::Ex {
        Plan::Later
    } else if batches && mapping.is_some_and(|m| is_first_write(request, m)) {
        Plan::FirstWrite
    } else if !waits {
        Plan::Later
    } else if request.has_whole_blocks() && inside.is_some_and(|m| !m.runs().iter().any(|r| matches!(r.kind, RunKind::Inherited(_)))) {
        Plan::FillHoles
    } else {
        Plan::Exclusive
    }
}

fn is_written(run: &Run) -> bool {
    matches!(run.kind, RunKind::Written(_))
}

/// Only whole blocks can be divided among several runs.
fn is_overwrite(request: &WriteRequest, mapping: &FileMapping) -> bool {
    match &mapping.coverage {
        Coverage::One(run) => is_written(run),
        Coverage::Many(runs) => request.has_whole_blocks() && runs.iter().all(is_written),
        Coverage::Unknown => false,
    }
}

/// With an unknown mapping, it may be an overwrite. That must not wait for space, or for a thaw, together with writes to holes.
fn is_first_write(request: &WriteRequest, mapping: &FileMapping) -> bool {
    let (size, end) = (mapping.size, request.blocks().1 * BLOCK_U64);
    // The end of a block that the file only partly uses would have to be zeroed. Written blocks past the end of the file are left over
    // from a crash, and are freed when the file grows.
    let may_grow = !request.page && size.is_multiple_of(BLOCK_U64) && end <= MAX_SIZE;
    let is_new = |r: &Run| r.kind.data().is_none() || r.logical + r.len <= size.div_ceil(BLOCK_U64);
    request.has_whole_blocks() && mapping.coverage != Coverage::Unknown && (end <= size || may_grow && mapping.runs().iter().all(is_new))
}

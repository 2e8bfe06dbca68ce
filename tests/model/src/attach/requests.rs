//! The way of a request through the devices of an attached disk, and through Luna.
//!
//! Invariant: a request of the guest is in the shortcut that W leads into, because a swap of W waits for it.

use super::state::{BLOCKS, Block, Flushes, Kind, Ownership, PROGRAM, Request, Stage, State, Take, Which};
use super::{Attach, Mutant};

impl Request {
    fn new(kind: Kind, block: u8) -> Self {
        let (entry, acknowledged) = (Block::default(), [0; BLOCKS]);
        Self { kind, block, stage: Stage::AtS, entry, value: 0, acknowledged, is_in_gap: false, is_exempt: false }
    }

    pub(super) fn may_go_on(&self, s: &State) -> bool {
        match self.stage {
            Stage::AtD => s.shortcut(Which::Used).is_some_and(|c| c.take != Take::Swap),
            Stage::AtS => !s.is_wanted(),
            Stage::Exclusive => s.is_unlocked(),
            _ => true,
        }
    }
}

/// The guest sends a request, and W passes it on.
pub(super) fn send(s: &mut State, kind: Kind, block: u8) {
    let (mut r, b) = (Request::new(kind, block), usize::from(block));
    match kind {
        Kind::Read => (r.acknowledged[b], r.value) = (s.acknowledged[b], s.seen[b]),
        Kind::Flush => r.acknowledged = s.acknowledged,
        Kind::Write | Kind::Part | Kind::Zeroes => s.writes += 1,
    }
    r.stage = match (kind, s.shortcut(Which::Used)) {
        (Kind::Flush, _) if s.flushes == Flushes::Lun => Stage::LunFlush,
        (Kind::Flush, _) | (_, None) => Stage::AtS,
        (Kind::Read, Some(c)) if c.map.iter().any(|entry| entry.ownership == Ownership::Inherited) => Stage::AtTr,
        (_, Some(c)) => through_mw(c.map[b]),
    };
    // `normalize` keeps the free index last
    s.requests[PROGRAM - 1] = Some(r);
}

pub(super) fn send_from_program(s: &mut State, block: u8) {
    s.writes += 1;
    s.requests[PROGRAM] = Some(Request::new(Kind::Write, block));
}

fn through_mw(entry: Block) -> Stage {
    if entry.ownership == Ownership::Own { Stage::AtD } else { Stage::AtS }
}

/// A read gets its data, and returns.
fn read(s: &mut State, r: &Request) {
    let b = usize::from(r.block);
    s.seen[b] = s.seen[b].max(s.now.value(b, r.entry));
}

fn end_flush(s: &mut State, r: &Request) {
    s.flushed = std::array::from_fn(|b| s.flushed[b].max(r.acknowledged[b]));
}

impl Attach {
    /// Takes the next step of `r`. Returns its next stage, or `None` if it has ended.
    pub(super) fn advance(&self, s: &mut State, r: &mut Request) -> Option<Stage> {
        let b = usize::from(r.block);
        let used = s.shortcut(Which::Used).copied().unwrap_or_default();
        let is_hole = used.map[b].ownership == Ownership::Hole;
        match (r.stage, r.kind) {
            (Stage::AtTr, _) if used.is_turned => return Some(through_mw(used.map[b])),
            (Stage::AtTr, _) if is_hole && self.mutant != Mutant::GapsInD => return Some(Stage::AtS),
            (Stage::AtTr, _) => return Some(Stage::AtD),
            (Stage::AtD, _) if used.take != Take::Suspend => return Some(Stage::AtS),
            (Stage::AtD, _) => {
                (r.entry, r.is_in_gap) = (used.map[b], is_hole);
                return Some(if is_hole { Stage::AtS } else { Stage::Direct });
            }
            (Stage::Direct | Stage::Data, Kind::Read) => read(s, r),
            (Stage::Direct, _) => {
                let value = s.land(b, r.entry.place);
                s.acknowledge(b, value);
            }
            (Stage::LunFlush, _) => {
                s.flush_lun();
                end_flush(s, r);
            }
            (_, Kind::Flush) => return self.fsync(s, r),
            _ => return self.serve(s, r),
        }
        None
    }

    /// An fsync first looks for an access, and then for noted data. An access that ends in between has left a note.
    fn fsync(&self, s: &mut State, r: &Request) -> Option<Stage> {
        let is_first = r.stage == Stage::AtS;
        if is_first == (self.mutant == Mutant::FsyncLooksLate) {
            s.sync();
        } else if s.accesses() > 0 && self.mutant != Mutant::FsyncNoFlush {
            s.flush_lun();
        }
        if is_first {
            return Some(Stage::Fsync);
        }
        end_flush(s, r);
        None
    }

    /// The steps of a read or write in Luna.
    fn serve(&self, s: &mut State, r: &mut Request) -> Option<Stage> {
        let b = usize::from(r.block);
        let is_inherited = r.entry.ownership == Ownership::Inherited;
        match r.stage {
            Stage::AtS if matches!(r.kind, Kind::Part | Kind::Zeroes) => Some(Stage::Exclusive),
            Stage::AtS => {
                r.entry = s.now.map[b];
                r.is_exempt = match self.mutant {
                    Mutant::OwnChangeOnly => r.entry.ownership == Ownership::Own,
                    Mutant::FlagReadEarly => !s.has_flag,
                    _ => false,
                };
                Some(Stage::Data)
            }
            Stage::Exclusive => {
                r.value = if r.kind == Kind::Zeroes { punch(s, b) } else { write_alone(s, b) };
                r.is_exempt = r.kind == Kind::Zeroes && self.mutant == Mutant::ZeroesDoNotWait;
                Some(Stage::Reply)
            }
            Stage::Data => {
                (r.value, s.is_unflushed) = (s.land(b, r.entry.written().place), true);
                let is_left_out = matches!(self.mutant, Mutant::NoNotice | Mutant::NoticeAfterCommit | Mutant::NoticeAfterReply);
                Some(match r.entry.ownership {
                    Ownership::Own => Stage::Reply,
                    Ownership::Inherited if !is_left_out => Stage::Notice,
                    Ownership::Inherited | Ownership::Hole => Stage::Commit,
                })
            }
            Stage::Commit => {
                s.now.map[b] = r.entry.written();
                Some(if is_inherited && self.mutant == Mutant::NoticeAfterCommit { Stage::NoticeAfterCommit } else { Stage::Reply })
            }
            Stage::Reply => {
                // for any change of the file's map, also one that another write has made
                if s.has_flag && !r.is_exempt && self.mutant != Mutant::NoJournalWait {
                    s.sync_map();
                }
                s.acknowledge(b, r.value);
                (is_inherited && self.mutant == Mutant::NoticeAfterReply).then_some(Stage::NoticeAfterReply)
            }
            notice => {
                self.notify(s);
                match notice {
                    Stage::Notice => Some(Stage::Commit),
                    Stage::NoticeAfterCommit => Some(Stage::Reply),
                    _ => None,
                }
            }
        }
    }

    fn notify(&self, s: &mut State) {
        // until the swap of W, the spare shortcut is the newer one
        let order = if self.is_swap_ahead(s) { [Which::Spare, Which::Used] } else { [Which::Used, Which::Spare] };
        for which in order {
            let Some(c) = s.shortcuts[which as usize].as_mut().filter(|c| c.is_watching) else { continue };
            *(if c.has_devices { &mut c.is_turned } else { &mut c.is_noticed }) = true;
            if self.mutant == Mutant::NewestOnly {
                return;
            }
        }
    }
}

/// A write with exclusive access. There is no watcher to tell. Returns its value.
pub(super) fn write_alone(s: &mut State, block: usize) -> u8 {
    (s.now.map[block], s.is_unflushed) = (s.now.map[block].written(), true);
    s.land(block, s.now.map[block].place)
}

/// Makes a hole. Returns the value that stands for its zeroes.
fn punch(s: &mut State, block: usize) -> u8 {
    s.newest[block] += 1;
    s.now.map[block] = Block { ownership: Ownership::Hole, place: s.now.map[block].place + 1, zeroes: s.newest[block] };
    s.newest[block]
}

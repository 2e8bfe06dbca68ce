//! The steps of a sweep. It takes the deadlist in batches, each of which is listed, sorted by address, and freed.
//!
//! Invariant: the cursor changes only after a transaction has committed, because a transaction may run several times.

use crate::error::{Fetch, FsError, Step};
use crate::metadata::sweep_order;
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, SweepPosition};
use luna_format::inode::Inode;
use luna_format::{BlockNo, Ino};
use std::collections::VecDeque;

#[derive(Debug)]
enum Stage {
    /// `next` is `None` before the first block. `unsorted` has the blocks with entries to free.
    List {
        next: Option<BlockNo>,
        unsorted: Vec<BlockNo>,
    },
    Sort(VecDeque<Vec<BlockNo>>),
    ReadAhead,
    Free,
}

const NEW_BATCH: Stage = Stage::List { next: None, unsorted: Vec::new() };

/// What a transaction has done.
pub(super) enum Progress {
    Listed {
        block: BlockNo,
        owned_blocks: u64,
        next: Option<BlockNo>,
    },
    Sorted,
    /// The caller should read these blocks.
    Needs(Vec<Fetch>),
    Freed {
        blocks: u64,
        position: SweepPosition,
        has_left_block: bool,
    },
    Finished,
}

/// Where a sweep stands.
#[derive(Debug)]
pub(super) struct Cursor {
    position: SweepPosition,
    stage: Stage,
    max_batch_blocks: usize,
    /// The deadlist blocks of the batch that are not swept yet.
    batch_blocks: usize,
    /// What they have to free.
    pub(super) listed_blocks: u64,
}

impl Cursor {
    pub(super) fn new(position: SweepPosition, max_batch_blocks: usize) -> Self {
        Self { position, stage: NEW_BATCH, max_batch_blocks, batch_blocks: 0, listed_blocks: 0 }
    }

    /// The next transaction. `fields` are those of the version `ino`.
    pub(super) fn step(&self, tx: &mut Tx<'_>, ino: Ino, fields: &Inode) -> Step<Progress> {
        let current = self.position.block(fields);
        match &self.stage {
            Stage::List { next, unsorted } if current != 0 => {
                let block = next.unwrap_or(current);
                if unsorted.contains(&block) {
                    return Err(FsError::Damaged { ino, what: "a cycle in the deadlist" }.into());
                }
                let (entries, next) = version::read_deadlist_block(tx, ino, block)?;
                let owned_blocks = entries.iter().filter(|entry| entry.birth() >= fields.own_from).map(|entry| u64::from(entry.len)).sum();
                Ok(Progress::Listed { block, owned_blocks, next: (next != 0 && !self.position.ends_at(block, fields)).then_some(next) })
            }
            Stage::Sort(sets) => sweep_order::sort(tx, ino, &sets[0]).map(|()| Progress::Sorted),
            Stage::ReadAhead => sweep_order::reads_for(tx, ino, current).map(Progress::Needs),
            Stage::List { .. } | Stage::Free => Ok(match version::sweep(tx, ino, self.position)? {
                Some(position) => {
                    Progress::Freed { blocks: tx.freed_blocks(), position, has_left_block: position.block(fields) != current }
                }
                None => Progress::Finished,
            }),
        }
    }

    pub(super) fn advance(&mut self, progress: &Progress) {
        match (progress, &mut self.stage) {
            (&Progress::Listed { block, owned_blocks, next: following }, Stage::List { next, unsorted }) => {
                self.batch_blocks += 1;
                self.listed_blocks += owned_blocks;
                unsorted.extend((owned_blocks > 0).then_some(block));
                *next = following;
                if following.is_none() || self.batch_blocks >= self.max_batch_blocks {
                    self.stage = Stage::Sort(sweep_order::plan(unsorted).collect());
                }
            }
            (Progress::Sorted, Stage::Sort(sets)) => _ = sets.pop_front(),
            (&Progress::Freed { blocks, position, has_left_block }, _) => {
                self.position = position;
                self.listed_blocks = self.listed_blocks.saturating_sub(blocks);
                if has_left_block {
                    self.batch_blocks -= 1;
                    self.stage = if self.batch_blocks == 0 { NEW_BATCH } else { Stage::ReadAhead };
                }
            }
            _ => self.stage = Stage::Free,
        }
        if matches!(&self.stage, Stage::Sort(sets) if sets.is_empty()) {
            self.stage = Stage::ReadAhead;
        }
    }
}

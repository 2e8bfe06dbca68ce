//! Shows a check the metadata of a mounted volume as it was at one moment, without the help of any host.
//!
//! Hosts write every change to their journals before they write it to its home block. A [`View`] follows all journals, and keeps each block
//! that it has read. The *cut* is the point in the journals up to which it has applied their images; *later* images are only collected.
//!
//! A first pass reads most blocks long after the cut, so some of them may be too new. Then the cut moves to the present, and the next pass finds
//! its blocks in memory. It sees what a replay would have left if all hosts had crashed at that moment. Such a pass is *exact*.
//!
//! Invariant: a pass counts as exact only if no journal was lost track of, no block that it read from the LUN has a later image, and no later
//! image is older than what the pass saw. The last can happen because the journals are not read at the same instant.

use luna_format::superblock::Superblock;
use luna_format::{Block, BlockNo, Slot, VolumeId, peek};
use luna_journal::{Follower, Polled, Sequence};
use luna_lun::Disk;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// A journal holds the changes of several seconds, even on a fast LUN.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a pass has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    /// The volume at one moment.
    Exact,
    /// Blocks of different moments. The next pass may be exact.
    Mixed,
    /// The same, and a further pass would be no better, because the view is too large for the memory or has lost track of a journal.
    Blurred,
}

/// The images of one block after the cut.
struct Later {
    oldest_version: u64,
    newest: Arc<Block>,
}

#[derive(Default)]
struct State {
    /// Blocks as they were at the cut, or when they were read if that was later.
    known: HashMap<BlockNo, Arc<Block>>,
    /// The images that were in the journals at the start. Another host may have written a newer home block long ago.
    initial: HashMap<BlockNo, Arc<Block>>,
    later: HashMap<BlockNo, Later>,
    /// The blocks that have been read from the LUN since the cut.
    fetched: HashSet<BlockNo>,
    is_blurred: bool,
}

impl State {
    fn blocks(&self) -> usize {
        self.known.len() + self.initial.len() + self.later.len()
    }
}

pub(super) struct View<'a> {
    disk: &'a dyn Disk,
    id: VolumeId,
    homes: Range<BlockNo>,
    max_blocks: usize,
    /// A follower stays locked until its images are in `state`.
    followers: BTreeMap<Slot, Mutex<Follower>>,
    state: Mutex<State>,
}

impl<'a> View<'a> {
    /// Reads all journals, and sets the cut at their ends. The check reports those that are damaged.
    pub(super) fn new(disk: &'a dyn Disk, id: VolumeId, sb: &Superblock, max_blocks: usize) -> Self {
        let mut view = Self { disk, id, homes: sb.homes(), max_blocks, followers: BTreeMap::new(), state: Mutex::default() };
        // All headers are read before any record. So whatever supersedes a later image is a later image too.
        for slot in 0..sb.slots as Slot {
            match Follower::start(disk, id, sb.journal_region(slot), sb.homes(), slot) {
                Ok(follower) => _ = view.followers.insert(slot, Mutex::new(follower)),
                Err(_) => view.state.get_mut().is_blurred = true,
            }
        }
        view.poll_all();
        let state = view.state.get_mut();
        state.initial = state.later.drain().map(|(block, later)| (block, later.newest)).collect();
        view
    }

    /// Runs `passes` while one thread for each host follows its journal.
    pub(super) fn while_following<T>(&self, passes: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let mut running = Vec::new();
            for follower in self.followers.values().filter(|follower| follower.lock().is_in_use()) {
                let (sender, ended) = channel::<()>();
                running.push(sender);
                scope.spawn(move || {
                    while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) && !self.state.lock().is_blurred {
                        self.poll(follower);
                    }
                });
            }
            passes()
        })
    }

    fn poll_all(&self) {
        std::thread::scope(|scope| {
            for follower in self.followers.values() {
                scope.spawn(|| self.poll(follower));
            }
        });
    }

    fn poll(&self, follower: &Mutex<Follower>) {
        let mut follower = follower.lock();
        let polled = follower.poll(self.disk);
        let mut state = self.state.lock();
        let Ok(Polled::Images(images)) = polled else {
            state.is_blurred = true;
            return;
        };
        for (block, image) in images {
            let version = image.header().version;
            let image = Arc::new(image);
            let later = state.later.entry(block).or_insert_with(|| Later { oldest_version: version, newest: Arc::clone(&image) });
            later.oldest_version = later.oldest_version.min(version);
            if version > later.newest.header().version {
                later.newest = image;
            }
        }
        state.is_blurred |= state.blocks() > self.max_blocks;
    }

    /// Whether a record that seemed to be missing had only not been written yet. If not, the records after it cannot be followed.
    pub(super) fn has_passed(&self, slot: Slot, record: Sequence) -> bool {
        let Some(follower) = self.followers.get(&slot) else { return false };
        self.poll(follower);
        let has_passed = follower.lock().next_sequence() > record;
        self.state.lock().is_blurred |= !has_passed;
        has_passed
    }

    /// The content of a block, if it need not be read from the LUN.
    pub(super) fn get(&self, block: BlockNo) -> Option<Arc<Block>> {
        self.state.lock().known.get(&block).cloned()
    }

    /// Takes what was read from a home block, or `None` if it is unreadable. Returns its content after a replay.
    pub(super) fn add_home(&self, block: BlockNo, home: Option<Arc<Block>>) -> Option<Arc<Block>> {
        if !self.homes.contains(&block) {
            return home;
        }
        let home_version = home.as_ref().and_then(|home| self.version_of(block, home));
        let mut state = self.state.lock();
        let content = match state.initial.get(&block) {
            Some(image) if home_version < Some(image.header().version) => Arc::clone(image),
            _ => home?,
        };
        state.is_blurred |= state.blocks() >= self.max_blocks;
        if !state.is_blurred {
            state.fetched.insert(block);
            state.known.insert(block, Arc::clone(&content));
        }
        Some(content)
    }

    /// `None` if the block is torn or damaged.
    fn version_of(&self, block: BlockNo, content: &Block) -> Option<u64> {
        peek(content, &self.id, block).ok().map(|header| header.version)
    }

    /// Judges the pass that has just ended, and moves the cut to the present for the next one.
    pub(super) fn end_pass(&self) -> Sight {
        if !self.state.lock().is_blurred {
            self.poll_all();
        }
        let mut state = self.state.lock();
        if state.is_blurred {
            return Sight::Blurred;
        }
        let mut sight = Sight::Exact;
        for (block, later) in std::mem::take(&mut state.later) {
            let seen_version = state.known.get(&block).and_then(|content| self.version_of(block, content));
            if state.fetched.contains(&block) || seen_version >= Some(later.oldest_version) {
                sight = Sight::Mixed;
            }
            if seen_version < Some(later.newest.header().version) {
                state.known.insert(block, later.newest);
            }
        }
        state.fetched.clear();
        sight
    }
}

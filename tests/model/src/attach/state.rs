//! The state of the model of an attached disk, and the names of its steps.
//!
//! Each block has its own row of places, and a first write takes the next one. So there is no allocator. A value is the number of the write,
//! counted for each block in the order in which writes reach the LUN: a greater value is newer.

pub(super) const BLOCKS: usize = 2;
/// A block moves at most once for each write.
const PLACES: usize = 5;
/// The content of a place that another file has got.
pub(super) const FOREIGN: u8 = u8::MAX;
/// Index of the request of the program in [`State::requests`]. Those of the guest come before it.
pub(super) const PROGRAM: usize = 2;

/// What the map says about a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ownership {
    /// It has no place.
    #[default]
    Hole,
    /// It is overwritten in place.
    Own,
    /// Its place belongs to a snapshot.
    Inherited,
}

/// An entry of the map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Block {
    pub(super) ownership: Ownership,
    /// For a hole: the place that it will get.
    pub(super) place: u8,
    /// For a hole: the value of the request that made it.
    pub(super) zeroes: u8,
}

impl Block {
    /// The entry after a write.
    pub(super) fn written(self) -> Self {
        Self { ownership: Ownership::Own, place: self.place + u8::from(self.ownership == Ownership::Inherited), zeroes: 0 }
    }
}

/// The map of the file and the content of the LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Image {
    pub(super) map: [Block; BLOCKS],
    pub(super) places: [[u8; PLACES]; BLOCKS],
}

impl Image {
    /// What a read of `block` returns if it goes by `entry`.
    pub(super) fn value(&self, block: usize, entry: Block) -> u8 {
        if entry.ownership == Ownership::Hole { entry.zeroes } else { self.places[block][usize::from(entry.place)] }
    }
}

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Reads a block.
    Read,
    /// Writes a whole block.
    Write,
    /// Writes a part of a block. In Luna this needs exclusive access.
    Part,
    /// Writes zeroes. Luna makes a hole, with exclusive access.
    Zeroes,
    /// Makes all acknowledged writes durable.
    Flush,
}

/// Where a request is, or what it does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// It passes TR, and then MR or MW.
    AtTr,
    /// It enters D.
    AtD,
    /// D has sent it to the LUN.
    Direct,
    /// W has sent this flush to the LUN.
    LunFlush,
    /// It passes S and asks for its lock.
    AtS,
    /// It waits for exclusive access.
    Exclusive,
    /// Luna has sent it to the LUN.
    Data,
    /// The first write tells the watchers.
    Notice,
    /// The first write changes the map.
    Commit,
    /// The write reads the flag, waits for the journal if it must, and returns.
    Reply,
    /// The flush is an fsync, and has looked for an access.
    Fsync,
    /// Only in mutants: the notice, between the transaction and the reply.
    NoticeAfterCommit,
    /// Only in mutants: the notice, when the request has returned.
    NoticeAfterReply,
}

/// A request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) block: u8,
    pub(super) stage: Stage,
    /// The entry by which D or Luna has sent it to the LUN.
    pub(super) entry: Block,
    /// A write: its value, once it has reached the LUN. A read: what other reads had returned when it was sent.
    pub(super) value: u8,
    /// A read or a flush: what was acknowledged when it was sent.
    pub(super) acknowledged: [u8; BLOCKS],
    /// Only in mutants: it has reached S through a gap in D.
    pub(super) is_in_gap: bool,
    /// Only in mutants: it does not wait for the journal.
    pub(super) is_exempt: bool,
}

impl Request {
    pub(super) fn is_in_d(&self) -> bool {
        self.stage == Stage::Direct || self.is_in_gap
    }

    pub(super) fn has_shared_lock(&self) -> bool {
        matches!(self.stage, Stage::Data | Stage::Notice | Stage::Commit | Stage::NoticeAfterCommit | Stage::Reply)
    }

    pub(super) fn is_between_notice_and_commit(&self) -> bool {
        self.stage == Stage::Commit && self.entry.ownership == Ownership::Inherited
    }
}

/// The next step in taking a shortcut back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Take {
    /// D begins to hold new requests back. Until then, the shortcut is in full use.
    Suspend,
    /// D is empty, and gets the table that leads to S.
    Swap,
    /// The access ends.
    Drop,
    /// Nothing is left to do.
    #[default]
    Done,
}

/// D, MW, MR and TR, with their access. The default is one that was taken back: all its ways lead to S.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Shortcut {
    pub(super) map: [Block; BLOCKS],
    pub(super) has_access: bool,
    pub(super) is_watching: bool,
    pub(super) has_devices: bool,
    /// A notice came before TR existed.
    pub(super) is_noticed: bool,
    /// TR sends the region to MW.
    pub(super) is_turned: bool,
    pub(super) take: Take,
}

/// One of the two shortcuts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// W leads into it.
    Used,
    /// The new one before the swap of W, the old one after it.
    Spare,
}

/// Where W sends flushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Flushes {
    /// To S, which makes an fsync of them.
    Luna,
    /// To the LUN.
    Lun,
}

/// A job of the builder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Job {
    /// W gets a new shortcut, and this way for flushes. The job begins with a new access.
    Build(Flushes),
    /// W keeps its shortcut, and gets this way for flushes.
    Redirect(Flushes),
    /// W becomes slow.
    Leave,
}

/// A step of the builder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The new access becomes a watcher.
    Register,
    /// The map is read.
    ReadMap,
    /// The map is made durable.
    SyncMap,
    /// D, MW, MR and TR are created.
    Create,
    /// TR gets the regions that were noticed since the registration.
    ApplyNoticed,
    /// From now on, writes wait for the journal.
    SetFlag,
    /// The changes of earlier writes are made durable.
    SyncFile,
    /// W is swapped.
    SwapW,
    /// Writes wait for the journal no longer.
    ClearFlag,
    /// The old shortcut is removed, after it was taken back.
    Remove,
}

/// What happens to the file outside the guest. Each needs exclusive access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Other {
    /// Own blocks become inherited.
    Snapshot,
    /// All snapshots are deleted: inherited blocks become own, and the places that blocks have left become free.
    Delete,
    /// A second host writes the first block. It can overwrite an own block without exclusive access.
    Host,
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The guest sends a request for this block to W.
    Send(Kind, u8),
    /// A program of this host begins to write this block of the file.
    ProgramWrites(u8),
    /// The request with this index takes its next step.
    Request(usize, Kind, Stage),
    /// The builder begins a job.
    Begin(Job),
    /// The builder takes its next step.
    Builder(Step),
    /// A step in taking this shortcut back.
    TakeBack(Which, Take),
    /// This begins to wait for exclusive access.
    Want(Other),
    /// This gets exclusive access, and is done.
    Run(Other),
    /// The second host overwrites an own block, while accesses go on.
    HostOverwrites,
    /// The journal becomes durable by itself.
    Journal,
    /// Another file gets the free places, and writes them.
    Reuse,
}

/// The file, the devices, and all that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// What requests see, and what a power cut leaves at least.
    pub(super) now: Image,
    pub(super) durable: Image,
    /// Luna knows of data that the LUN has not flushed.
    pub(super) is_unflushed: bool,
    /// Writes wait for the journal.
    pub(super) has_flag: bool,
    /// For each block: so many of its places are free, from the first one on.
    pub(super) free: [u8; BLOCKS],
    pub(super) flushes: Flushes,
    /// Indexed by [`Which`].
    pub(super) shortcuts: [Option<Shortcut>; 2],
    /// The job of the builder, and the index of its next step.
    pub(super) builder: Option<(Job, u8)>,
    pub(super) requests: [Option<Request>; PROGRAM + 1],
    pub(super) writes: u8,
    /// Index of the next [`Other`], and whether it waits.
    pub(super) other: u8,
    pub(super) is_other_waiting: bool,
    /// For each block, the newest value that was written, acknowledged, and covered by a completed flush.
    pub(super) newest: [u8; BLOCKS],
    pub(super) acknowledged: [u8; BLOCKS],
    pub(super) flushed: [u8; BLOCKS],
    /// The newest value that a read has returned, if it is not acknowledged yet; otherwise 0.
    pub(super) seen: [u8; BLOCKS],
}

impl State {
    /// A slow disk at rest.
    pub(super) fn new(blocks: &[Ownership]) -> Self {
        let mut image = Image::default();
        image.map.iter_mut().zip(blocks).for_each(|(entry, ownership)| entry.ownership = *ownership);
        Self {
            now: image,
            durable: image,
            is_unflushed: false,
            has_flag: false,
            free: [0; BLOCKS],
            flushes: Flushes::Luna,
            shortcuts: [None; 2],
            builder: None,
            requests: [None; PROGRAM + 1],
            writes: 0,
            other: 0,
            is_other_waiting: false,
            newest: [0; BLOCKS],
            acknowledged: [0; BLOCKS],
            flushed: [0; BLOCKS],
            seen: [0; BLOCKS],
        }
    }

    pub(super) fn shortcut(&self, which: Which) -> Option<&Shortcut> {
        self.shortcuts[which as usize].as_ref()
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().flatten()
    }

    pub(super) fn is_w_empty(&self) -> bool {
        self.requests[..PROGRAM].iter().flatten().all(|r| r.stage == Stage::NoticeAfterReply)
    }

    pub(super) fn accesses(&self) -> usize {
        self.shortcuts.iter().flatten().filter(|c| c.has_access).count()
    }

    /// Whether anything waits for exclusive access.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_other_waiting || self.in_flight().any(|r| r.stage == Stage::Exclusive)
    }

    /// Whether exclusive access can be granted.
    pub(super) fn is_unlocked(&self) -> bool {
        self.accesses() == 0 && !self.in_flight().any(Request::has_shared_lock)
    }

    pub(super) fn is_map_durable(&self) -> bool {
        self.now.map == self.durable.map
    }

    /// A write reaches the cache of the LUN. Returns its value.
    pub(super) fn land(&mut self, block: usize, place: u8) -> u8 {
        self.newest[block] += 1;
        self.now.places[block][usize::from(place)] = self.newest[block];
        self.newest[block]
    }

    pub(super) fn acknowledge(&mut self, block: usize, value: u8) {
        self.acknowledged[block] = self.acknowledged[block].max(value);
    }

    pub(super) fn flush_lun(&mut self) {
        self.durable.places = self.now.places;
    }

    /// Luna makes durable all that it knows of. It flushes the LUN only if it has noted data.
    pub(super) fn sync(&mut self) {
        if std::mem::take(&mut self.is_unflushed) {
            self.flush_lun();
        }
        self.durable.map = self.now.map;
    }

    pub(super) fn sync_map(&mut self) {
        if !self.is_map_durable() {
            self.sync();
        }
    }

    /// Gives states that behave alike the same form.
    pub(super) fn normalize(&mut self, has_cache: bool) {
        if self.requests[0] < self.requests[1] {
            self.requests.swap(0, 1);
        }
        for (seen, acknowledged) in self.seen.iter_mut().zip(self.acknowledged) {
            *seen = if *seen > acknowledged { *seen } else { 0 };
        }
        if !has_cache {
            (self.durable, self.is_unflushed) = (self.now, false);
        }
    }
}

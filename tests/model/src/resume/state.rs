//! The state of the resume model.

pub(super) const BLOCKS: usize = 2;

/// A request of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Writes a block.
    Write(Write),
    /// Appends, and waits for the journal.
    Append,
    /// Takes the file lock.
    Lock,
}

/// A write, as the kernel and the ring keep it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    pub(super) block: usize,
    pub(super) value: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Block {
    /// The value after a replay.
    pub(super) durable: u8,
    /// The value at a new location, whose mapping only the holder of the inode lock knows.
    pub(super) unjournaled: Option<u8>,
    /// A write needs a new location.
    pub(super) is_shared: bool,
    pub(super) acknowledged: u8,
    /// What an fsync on any host has covered.
    pub(super) flushed: u8,
}

impl Block {
    pub(super) fn current(self) -> u8 {
        self.unjournaled.unwrap_or(self.durable)
    }

    pub(super) fn journal(&mut self) {
        self.is_shared &= self.unjournaled.is_none();
        self.durable = self.unjournaled.take().unwrap_or(self.durable);
    }

    pub(super) fn write(&mut self, value: u8) {
        if self.is_shared || self.unjournaled.is_some() {
            self.unjournaled = Some(value);
        } else {
            self.durable = value;
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Serving,
    Recovered,
    Checked,
    /// The file lock was retaken before the check.
    Reclaimed,
    /// So many entries of the ring have been repeated.
    Redoing(usize),
    /// The handle has failed for good.
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Host {
    pub(super) phase: Phase,
    /// The request that was executed, but not answered.
    pub(super) request: Option<Operation>,
    pub(super) is_recorded: bool,
    pub(super) ring: Vec<Write>,
    pub(super) has_mirrored_lock: bool,
    /// The first eviction since this host last served.
    pub(super) lost_in: Option<u8>,
    /// Since the snapshot of the LUN, this host has read a membership record, or has changed the file durably.
    pub(super) has_newer_record: bool,
    pub(super) has_newer_change: bool,
    /// What the application knows.
    pub(super) acknowledged: [u8; BLOCKS],
    pub(super) believes_locked: bool,
    /// The truth that the writer epoch must reveal.
    pub(super) is_disturbed: bool,
}

/// What the array has done with its snapshot of the LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Array {
    #[default]
    Idle,
    HasSnapshot {
        blocks: [Block; BLOCKS],
        evictions: u8,
        writer_epoch: u8,
    },
    HasReverted,
}

/// The image, its locks and both hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) hosts: [Host; 2],
    pub(super) blocks: [Block; BLOCKS],
    /// This serves as the epoch, because no other record of the log matters.
    pub(super) evictions: u8,
    pub(super) crashes: u8,
    pub(super) array: Array,
    pub(super) writer_epoch: u8,
    pub(super) durable_writer_epoch: u8,
    pub(super) has_new_generation: bool,
    pub(super) inode_lock: Option<usize>,
    pub(super) file_lock: Option<usize>,
    pub(super) last_value: u8,
    pub(super) requests: u8,
    pub(super) maintenance: u8,
    pub(super) has_ignored_rival: bool,
    pub(super) has_repeated_append: bool,
    pub(super) has_failed_needlessly: bool,
}

impl State {
    /// One block can be overwritten in place, and the other needs a copy-on-write.
    pub(super) fn new() -> Self {
        Self { blocks: [false, true].map(|is_shared| Block { is_shared, ..Block::default() }), ..Self::default() }
    }

    pub(super) fn serving(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.phase == Phase::Serving)
    }

    pub(super) fn sees_own_writes(&self, host: &Host) -> bool {
        self.blocks.iter().zip(host.acknowledged).all(|(block, value)| block.current() >= value)
    }

    pub(super) fn is_redoing_lost_write(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.phase, Phase::Redoing(_)) && !self.sees_own_writes(host))
    }

    /// The writer epoch is part of it: a host that has lost its mark in a revert would be resumed beside the rival that it has replaced.
    pub(super) fn durable_content(&self) -> ([u8; BLOCKS], u8) {
        (self.blocks.map(|block| block.durable), self.durable_writer_epoch)
    }

    pub(super) fn journal_all(&mut self) {
        self.blocks.iter_mut().for_each(Block::journal);
        self.durable_writer_epoch = self.writer_epoch;
    }

    pub(super) fn release_inode_lock(&mut self, host: usize) {
        if self.inode_lock == Some(host) {
            self.journal_all();
            self.inode_lock = None;
        }
    }

    pub(super) fn fail_handle(&mut self, host: usize) {
        self.release_inode_lock(host);
        self.file_lock.take_if(|holder| *holder == host);
        self.hosts[host] = Host { phase: Phase::Failed, ..Host::default() };
    }

    pub(super) fn disturb_other_than(&mut self, host: usize) {
        let other = &mut self.hosts[1 - host];
        other.is_disturbed |= other.lost_in.is_some();
    }
}

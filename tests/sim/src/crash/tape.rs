//! The recorded LUN: the tape of all changes, and the connection of one host.
//!
//! All hosts see a write at once. What a power failure leaves of it is computed later, from the tape (`states`). A write of several
//! blocks is one event. Discarded blocks read as garbage, because the content after a discard is not defined.
//!
//! A host can be told to crash at its n-th change of the LUN. That request reaches the disk, is lost or is torn, and the code of the
//! host ends at this point by unwinding its stack ([`HostCrash`]).
//!
//! Invariant: the tape contains all changes in the order of their completion, and says which of them are durable without a flush. A
//! host has one request in flight at a time.

use super::image::{Cell, Image, SIZE, cells, check_range};
use crate::Broken;
use fastrand::Rng;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, VolumeId, peek};
use luna_lun::{Disk, Durability, Geometry, LunError, Result};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// One change of the LUN.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// Changed blocks. `true`: written with force, so durable when completed.
    Put(Vec<(BlockNo, Cell)>, bool),
    /// All completed changes are durable.
    Flush,
}

/// The tape as text: one event per line, with kind and version of metadata blocks.
pub(super) fn describe(tape: &[Event], volume: &VolumeId) -> String {
    let cell = |(b, c): &(BlockNo, Cell)| match peek(&c.bytes, volume, *b) {
        Ok(h) => format!("{b}:kind {} version {}", h.kind, h.version),
        Err(_) => format!("{b}"),
    };
    let line = |(n, e): (usize, &Event)| match e {
        Event::Flush => format!("{n:>4} flush\n"),
        Event::Put(cells, forced) => {
            let first: Vec<String> = cells.iter().take(8).map(cell).collect();
            format!("{n:>4} {} {} blocks: {}\n", if *forced { "forced" } else { "write" }, cells.len(), first.join(", "))
        }
    };
    tape.iter().enumerate().map(line).collect()
}

/// The LUN that all hosts share, and its tape.
pub(super) struct Lun {
    pub(super) now: Image,
    pub(super) tape: Vec<Event>,
}

pub(super) type Shared = Arc<Mutex<Lun>>;

/// What happens to the request in which a host crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Lost,
    Landed,
    /// Only the sectors before this one reach the disk.
    Head(usize),
    /// Only this sector and the following ones reach the disk.
    Tail(usize),
    /// A random set of sectors reaches the disk, drawn with this seed.
    Any(u64),
}

impl Fate {
    fn lands(self, sector: usize, rng: &mut Rng) -> bool {
        match self {
            Self::Lost => false,
            Self::Landed => true,
            Self::Head(n) => sector < n,
            Self::Tail(n) => sector >= n,
            Self::Any(_) => rng.bool(),
        }
    }
}

/// Payload of the unwinding that ends a crashed host.
pub(super) struct HostCrash;

/// The LUN as one host uses it.
pub(super) struct TapeDisk {
    lun: Shared,
    /// Blocks of the journal of this host.
    ring: Range<BlockNo>,
    volume: VolumeId,
    dead: AtomicBool,
    /// Number of events before the one in which the host crashed.
    pub(super) died: Mutex<Option<usize>>,
    /// The host crashes at the change after this many, with this result.
    pub(super) crash_at: Mutex<Option<(usize, Fate)>>,
    /// Number of sectors of each change so far.
    pub(super) changes: Mutex<Vec<usize>>,
    broken: Option<Broken>,
}

impl TapeDisk {
    pub(super) fn new(lun: Shared, ring: Range<BlockNo>, volume: VolumeId, broken: Option<Broken>) -> Arc<Self> {
        let (crash_at, changes) = (Mutex::new(None), Mutex::default());
        Arc::new(Self { lun, ring, volume, dead: AtomicBool::new(false), died: Mutex::default(), crash_at, changes, broken })
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }

    fn check_running(&self) -> Result<()> {
        if self.has_crashed() { Err(LunError::Gone("this host has crashed".into())) } else { Ok(()) }
    }

    fn change(&self, mut new: Vec<(BlockNo, Cell)>, forced: bool) -> Result<()> {
        self.check_running()?;
        let forced = forced && self.broken != Some(Broken::AnswersBeforeDurable);
        let many = {
            let mut changes = self.changes.lock();
            changes.push(new.len() * 8);
            changes.len()
        };
        let crash_at = self.crash_at.lock().filter(|(n, _)| many == n + 1);
        let mut lun = self.lun.lock();
        if let Some((_, fate)) = crash_at {
            let mut rng = Rng::with_seed(if let Fate::Any(seed) = fate { seed } else { 0 });
            for (n, (b, c)) in new.iter_mut().enumerate() {
                let lands: Vec<bool> = (0..8).map(|s| fate.lands(n * 8 + s, &mut rng)).collect();
                *c = Cell::mixed(*b, &lun.now.cell(*b), c, |s| lands[s]);
            }
        }
        new.iter().for_each(|(b, c)| lun.now.set_block(*b, c.clone()));
        lun.tape.push(Event::Put(new, forced && crash_at.is_none()));
        let events = lun.tape.len() - 1;
        drop(lun);
        if crash_at.is_some() {
            *self.died.lock() = Some(events);
            self.dead.store(true, Ordering::Relaxed);
            std::panic::resume_unwind(Box::new(HostCrash));
        }
        Ok(())
    }

    /// For a disabled rule: writes the home blocks of a journal record before the record.
    fn write_home_first(&self, buf: &[u8], offset: u64) -> Result<()> {
        for part in buf.as_chunks::<BLOCK_BYTES>().0.iter().filter(|_| self.ring.contains(&(offset / BLOCK_U64))) {
            let mut b = Block::zeroed();
            b.0.copy_from_slice(part);
            let home = b.header().block;
            if !self.ring.contains(&home) && peek(&b, &self.volume, home).is_ok() {
                self.change(vec![(home, Cell::new(home, Arc::new(b)))], false)?;
            }
        }
        Ok(())
    }

    /// For a disabled rule: whether only data blocks are not flushed, no metadata and no journal record.
    fn is_only_data_pending(&self) -> bool {
        let lun = self.lun.lock();
        let since = lun.tape.iter().rev().take_while(|e| !matches!(e, Event::Flush));
        let mut blocks = since.filter_map(|e| if let Event::Put(c, false) = e { Some(c) } else { None }).flatten();
        blocks.all(|(b, c)| !self.ring.contains(b) && peek(&c.bytes, &self.volume, *b).is_err())
    }

    fn change_range(&self, offset: u64, len: u64, cell: impl Fn(BlockNo) -> Cell) -> Result<()> {
        let blocks = offset.div_ceil(BLOCK_U64)..(offset + len) / BLOCK_U64;
        self.change(blocks.map(|b| (b, cell(b))).collect(), false)
    }
}

impl Disk for TapeDisk {
    fn geometry(&self) -> Geometry {
        Geometry::able(SIZE)
    }

    fn describe(&self) -> String {
        "recorded LUN".into()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.check_running()?;
        check_range(offset, buf.len() as u64).map_or(Ok(()), Err)?;
        self.lun.lock().now.read(buf, offset);
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        check_range(offset, buf.len() as u64).map_or(Ok(()), Err)?;
        if self.broken == Some(Broken::WritesHomeBeforeTheRecord) {
            self.write_home_first(buf, offset)?;
        }
        self.change(cells(buf, offset).collect(), durability == Durability::Fua)
    }

    fn flush(&self) -> Result<()> {
        self.check_running()?;
        let skips = match self.broken {
            Some(Broken::AnswersBeforeDurable) => true,
            Some(Broken::RecordsBeforeTheirData) => self.is_only_data_pending(),
            _ => false,
        };
        if !skips {
            self.lun.lock().tape.push(Event::Flush);
        }
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.change_range(offset, len, Cell::discarded)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let zero = Arc::new(Block::zeroed());
        self.change_range(offset, len, |b| Cell::new(b, Arc::clone(&zero)))
    }
}

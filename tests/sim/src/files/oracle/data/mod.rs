//! The allowed contents of files.
//!
//! A file has a size and cells of 512 bytes. Each of them is a register. A write fills its cells with its own number, the inode and the
//! index of the cell, so foreign and misplaced bytes are found. The values that a read may return are a set, which follows from the
//! operations on the register:
//! - An operation that ended replaces all values of operations that had ended before it started. It is concurrent with the others.
//! - An operation in progress may have happened or not. The same is true if its host crashed or the target lost power before the result
//!   was durable.
//! - An operation has happened if an fsync covered it, or if the journal kept all its metadata.
//!
//! Snapshots, clones and rollbacks copy all registers of another file at one moment (`copies`).
//!
//! A cell is old or new, never mixed, because a disk writes a sector atomically. A write of several blocks is not atomic.

mod cell;
mod copies;
mod moments;
mod register;

use crate::check::HostId;
pub(crate) use cell::{CELL, CELLS, File, encode};
use cell::{decode, word};
use luna_format::{Block, Ino};
use moments::SIZE;
use register::{Effect, Operation, Register, State, exclude_moments};
use std::collections::{BTreeMap, BTreeSet};

struct Content {
    size: Register,
    cells: Vec<Register>,
}

/// A read in progress, with the values that it may return.
struct PendingRead {
    who: HostId,
    file: File,
    start: u64,
    from: usize,
    sizes: Vec<u64>,
    cells: Vec<Vec<u64>>,
}

/// A change of a file by a guest.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    /// The cells from..to get the number of the operation.
    Write(usize, usize),
    /// Sets the size. Cells behind it become zero.
    Size(u64),
    /// The cells from..to become zero. The size does not change.
    Punch(usize, usize),
    /// The size becomes at least this.
    Grow(u64),
}

/// The contents of all files, and the operations on them.
#[derive(Default)]
pub(crate) struct Data {
    files: BTreeMap<File, Content>,
    operations: BTreeMap<u64, Operation>,
    pending_reads: BTreeMap<u64, PendingRead>,
    /// By host and file: start of the last operation that ended. The host has seen everything that had ended before.
    seen: BTreeMap<(HostId, File), u64>,
    step: u64,
    /// Copies in progress.
    copying: BTreeSet<u64>,
    /// Files that no host can change.
    snapshots: BTreeSet<File>,
    /// Number of cells that were compared.
    pub(crate) read: u64,
}

impl Data {
    fn content(&mut self, f: File) -> &mut Content {
        self.files.entry(f).or_insert_with(|| Content { size: Register::default(), cells: vec![Register::default(); CELLS] })
    }

    /// A change starts.
    pub(crate) fn begin(&mut self, id: u64, who: HostId, file: File, change: Change) {
        self.step += 1;
        self.operations.insert(id, Operation::new(who, file, self.step));
        let c = self.content(file);
        match change {
            Change::Write(from, to) => {
                c.cells[from..to].iter_mut().for_each(|r| r.log.push((Effect::Set(id), id)));
                c.size.log.push((Effect::AtLeast((to * CELL) as u64), id));
            }
            Change::Size(n) => {
                c.cells[n as usize / CELL..].iter_mut().for_each(|r| r.log.push((Effect::Set(0), id)));
                c.size.log.push((Effect::Set(n), id));
            }
            Change::Punch(from, to) => c.cells[from..to].iter_mut().for_each(|r| r.log.push((Effect::Set(0), id))),
            Change::Grow(n) => c.size.log.push((Effect::AtLeast(n), id)),
        }
        self.widen(file);
    }

    /// A change ended. `happened`: it succeeded; if not, it may have happened. `seq`: the newest journal batch with its metadata; 0:
    /// everything is written back; `u64::MAX`: it is only in the memory of the host.
    pub(crate) fn end(&mut self, id: u64, happened: bool, seq: u64, stable: bool) {
        self.step += 1;
        let step = self.step;
        self.copying.remove(&id);
        let Some(d) = self.operations.get_mut(&id) else { return };
        (d.end, d.seq, d.stable) = (step, seq, stable);
        d.state = if happened { State::Done } else { State::Maybe };
        let file = d.file;
        if happened {
            self.seen.insert((d.who, file), d.start);
        }
        self.widen(file);
    }

    /// Host `who` has written back all its changes of an inode. No replay can lose them.
    pub(crate) fn written_back(&mut self, who: HostId, ino: Ino) {
        let mine = |d: &&mut Operation| d.who == who && d.file.0 == ino && d.state == State::Done;
        self.operations.values_mut().filter(mine).for_each(|d| d.seq = 0);
    }

    /// The current time, for [`Data::synced`].
    pub(crate) fn now(&mut self) -> u64 {
        self.step += 1;
        self.step
    }

    /// An fsync of one file, or a sync, by `who` completed; it had started at `start`. An fsync covers the changes by its own host, and
    /// those of other hosts that its host had seen. A sync covers the changes by its own host, but not those through a device.
    pub(crate) fn synced(&mut self, who: HostId, file: Option<File>, start: u64) {
        let seen = file.and_then(|f| self.seen.get(&(who, f))).copied().unwrap_or(0);
        let mine = |d: &Operation| file.map_or(d.device.is_none(), |f| f == d.file) && (d.who == who || d.end < seen);
        let covered = |d: &&mut Operation| d.state == State::Done && d.end < start && mine(d);
        self.operations.values_mut().filter(covered).for_each(|d| d.stable = true);
    }

    /// A change goes through the device of an attached disk, which has this session.
    pub(crate) fn note_device(&mut self, id: u64, session: u64) {
        if let Some(d) = self.operations.get_mut(&id) {
            d.device = Some(session);
        }
    }

    /// A flush of a device completed; it had started at `start`. It covers only the changes through this device.
    pub(crate) fn flushed(&mut self, session: u64, start: u64) {
        let covered = |d: &&mut Operation| d.state == State::Done && d.end < start && d.device == Some(session);
        self.operations.values_mut().filter(covered).for_each(|d| d.stable = true);
    }

    /// An fsync of `file` completed. A power failure may replace the block `now` with `left`. This must not remove data that the fsync
    /// covered and that the file shows, unless a copy is durable elsewhere: bytes that move out of an inode have one.
    pub(crate) fn check_durable(&self, file: File, left: &Block, now: &Block, kept: &dyn Fn(&[u8]) -> bool) -> Result<(), String> {
        for (old, cell) in left.0.chunks(CELL).zip(now.0.chunks(CELL)) {
            let [id, ino, at] = [0, 1, 2].map(|n| word(cell, n));
            let covered = || self.operations.get(&id).is_some_and(|d| d.file == file && d.stable && d.state == State::Done);
            if ino != file.0 || old == cell || !covered() {
                continue;
            }
            let shown = self.files.get(&file).and_then(|c| c.cells.get(at as usize)).map(|r| r.visible(&self.operations));
            if shown.is_some_and(|v| v == [id]) && !kept(&cell[..32]) {
                return Err(format!("data: an fsync of {file:?} completed, but write {id} in cell {at} is not durable (I5)"));
            }
        }
        Ok(())
    }

    pub(crate) fn read_begins(&mut self, id: u64, who: HostId, file: File, from: usize, to: usize) {
        self.step += 1;
        let r = PendingRead { who, file, start: self.step, from, sizes: Vec::new(), cells: vec![Vec::new(); to - from] };
        self.pending_reads.insert(id, r);
        self.widen(file);
    }

    /// Adds the values that are possible now to all reads in progress.
    fn widen(&mut self, file: File) {
        let Some(c) = self.files.get(&file) else { return };
        for r in self.pending_reads.values_mut().filter(|r| r.file == file) {
            r.sizes.extend(c.size.visible(&self.operations));
            let now = Register::all_visible(c.cells[r.from..r.from + r.cells.len()].iter(), &self.operations);
            r.cells.iter_mut().zip(now).for_each(|(cell, values)| cell.extend(values));
        }
        self.add_moment(file);
    }

    /// A read ended. It is checked only if `believed`: an evicted host may read old data.
    pub(crate) fn read_ends(&mut self, id: u64, bytes: Option<&[u8]>, believed: bool) -> Result<(), String> {
        let Some(mut r) = self.pending_reads.remove(&id) else { return Ok(()) };
        let Some(bytes) = bytes.filter(|_| believed) else { return Ok(()) };
        self.seen.insert((r.who, r.file), r.start);
        self.content(r.file);
        let Some(c) = self.files.get_mut(&r.file) else { return Ok(()) };
        r.sizes.extend(c.size.visible(&self.operations));
        let wanted = (r.cells.len() * CELL) as u64;
        let from = (r.from * CELL) as u64;
        let fits = |s: &u64| s.saturating_sub(from).min(wanted) == bytes.len() as u64;
        if !r.sizes.iter().any(fits) {
            r.sizes.sort_unstable();
            r.sizes.dedup();
            return Err(format!("data: {:?} read {} bytes at {from} of {:?}; its size may be {:?}", r.who, bytes.len(), r.file, r.sizes));
        }
        for (n, cell) in bytes.chunks(CELL).enumerate() {
            let at = r.from + n;
            let found = decode(cell, at).map_err(|e| format!("data: {:?} read {e} in cell {at} of {:?}", r.who, r.file))?;
            let now = c.cells[at].visible(&self.operations);
            if !r.cells[n].contains(&found) && !now.contains(&found) {
                return Err(format!(
                    "data: {:?} read write {found} in cell {at} of {:?}; allowed is {now:?}; {}",
                    r.who,
                    r.file,
                    c.cells[at].history(&self.operations)
                ));
            }
            if !exclude_moments(&mut self.operations, &c.cells[at], at, found, r.start) {
                return Err(format!(
                    "versions: {:?} read write {found} in cell {at} of {:?}; the other cells are from another moment; {}",
                    r.who,
                    r.file,
                    c.cells[at].history(&self.operations)
                ));
            }
            if now.len() > 1 && now.contains(&found) {
                c.cells[at].collapse(found, r.start, &self.operations);
            }
            self.read += 1;
        }
        Ok(())
    }

    /// Checks that a file may have this size now.
    pub(crate) fn may_have_size(&mut self, file: File, size: u64) -> Result<(), String> {
        let v = self.files.get(&file).map_or(vec![0], |c| c.size.visible(&self.operations));
        let now = self.now();
        let fits = self.files.get(&file).is_none_or(|c| exclude_moments(&mut self.operations, &c.size, SIZE, size, now));
        if v.contains(&size) && fits {
            return Ok(());
        }
        let history = self.files.get(&file).map_or_default(|c| c.size.history(&self.operations));
        Err(format!("data: the size of {file:?} is {size}; it may be {v:?}; {history}"))
    }

    /// The target lost power: everything that was not synced is uncertain.
    pub(crate) fn power_cut(&mut self) {
        self.step += 1;
        for d in self.operations.values_mut().filter(|d| d.state == State::Done && !d.stable) {
            (d.state, d.end) = (State::Maybe, self.step);
        }
    }

    /// `who` has failed or left, and its journal was replayed up to batch `kept`. It has no operations in progress any more.
    pub(crate) fn end_host(&mut self, who: HostId, kept: u64) {
        self.step += 1;
        for d in self.operations.values_mut().filter(|d| d.who == who) {
            match d.state {
                State::Pending => (d.state, d.end) = (State::Maybe, self.step),
                State::Done if !d.stable && d.seq > kept => (d.state, d.end) = (State::Maybe, self.step),
                _ => {}
            }
            d.stable = true;
        }
        self.pending_reads.retain(|_, r| r.who != who);
        let operations = &self.operations;
        self.copying.retain(|id| operations.get(id).is_some_and(|d| d.state == State::Pending));
        let files: Vec<File> = self.files.keys().copied().collect();
        files.into_iter().for_each(|f| self.widen(f));
    }
}

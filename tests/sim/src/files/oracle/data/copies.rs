//! Snapshots, clones and rollbacks: one file gets the content that another one has at some moment during the command.
//!
//! While the command runs, each change of the source adds a [`Moment`]: the values that its registers may have then. A read of the copy
//! excludes the moments that do not fit, for all registers at once. So a copy that is old in one place and new in another one is found, and
//! also one that has happened only in part.

use super::Data;
use super::cell::{CELL, File, encode, word};
use super::moments::{Copied, Moment};
use super::register::{Effect, Operation, Register, State};
use crate::check::HostId;
use luna_format::Block;

impl Data {
    fn moment(&mut self, file: File) -> Moment {
        self.content(file);
        let content = &self.files[&file];
        Register::all_visible(content.cells.iter().chain([&content.size]), &self.operations)
    }

    /// Host `who` starts to copy the content of a file. `makes_snapshot`: then no host can change the target any more.
    pub(crate) fn copy_begins(&mut self, id: u64, who: HostId, from: File, to: File, makes_snapshot: bool) {
        self.step += 1;
        let mut copy = Copied::new(from, makes_snapshot);
        copy.add(self.moment(from));
        self.operations.insert(id, Operation { copy: Some(copy), ..Operation::new(who, to, self.step) });
        let c = self.content(to);
        c.cells.iter_mut().chain([&mut c.size]).enumerate().for_each(|(at, r)| r.log.push((Effect::Copied(at), id)));
        self.copying.insert(id);
        if makes_snapshot {
            self.snapshots.insert(to);
        }
        self.widen(to);
    }

    /// The copy is complete and durable. Returns the target, and when the copy began.
    pub(crate) fn copy_ends(&mut self, id: u64) -> Option<(File, u64)> {
        self.end(id, true, 0, true);
        self.operations.get(&id).map(|d| (d.file, d.start))
    }

    /// An operation was refused and has changed nothing.
    pub(crate) fn undo(&mut self, id: u64) {
        self.copying.remove(&id);
        if let Some(d) = self.operations.remove(&id)
            && d.copy.is_some_and(|c| c.makes_snapshot)
        {
            self.snapshots.remove(&d.file);
        }
    }

    /// A change was refused because the file is a snapshot. Returns the file if it is none.
    pub(crate) fn undo_refused(&mut self, id: u64) -> Option<File> {
        let file = self.operations.get(&id).map(|d| d.file);
        self.undo(id);
        file.filter(|f| !self.is_snapshot(*f))
    }

    pub(crate) fn is_snapshot(&self, file: File) -> bool {
        self.snapshots.contains(&file)
    }

    /// Whether this operation has written to a file that had become a snapshot before.
    pub(crate) fn has_changed_snapshot(&self, id: u64) -> bool {
        let Some((d, content)) = self.operations.get(&id).and_then(|d| Some((d, self.files.get(&d.file)?))) else { return false };
        let was_frozen = |(e, by): &(Effect, u64)| {
            let is_snapshot = |c: &Operation| c.copy.as_ref().is_some_and(|c| c.makes_snapshot);
            matches!(e, Effect::Copied(_))
                && self.operations.get(by).is_some_and(|c| is_snapshot(c) && c.state == State::Done && c.end < d.start)
        };
        self.is_snapshot(d.file) && content.cells.iter().any(|r| r.log.contains(&(Effect::Set(id), id)) && r.log.iter().any(was_frozen))
    }

    /// The content of a file has changed: copies of it that are being made may have the new one.
    pub(super) fn add_moment(&mut self, file: File) {
        let source = |d: &Operation| d.copy.as_ref().map(|c| c.from);
        let of_it = |id: &&u64| self.operations.get(id).and_then(source) == Some(file);
        let copies: Vec<u64> = self.copying.iter().filter(of_it).copied().collect();
        for id in copies {
            let now = self.moment(file);
            if let Some(c) = self.operations.get_mut(&id).and_then(|d| d.copy.as_mut()) {
                c.add(now);
            }
        }
    }

    /// The command that made `file` has returned. A power failure may replace the block `now` with `left`. This must not remove data of
    /// the file.
    pub(crate) fn check_copy_durable(&self, file: File, left: &Block, now: &Block, kept: &dyn Fn(&[u8]) -> bool) -> Result<(), String> {
        let Some(content) = self.files.get(&file) else { return Ok(()) };
        for (_, cell) in left.0.chunks(CELL).zip(now.0.chunks(CELL)).filter(|(old, cell)| old != cell) {
            let [id, ino, at] = [0, 1, 2].map(|n| word(cell, n));
            let Some(register) = content.cells.get(at as usize).filter(|_| id != 0) else { continue };
            if encode(id, ino, at as usize)[..] == *cell && register.visible(&self.operations) == [id] && !kept(&cell[..32]) {
                return Err(format!("versions: the command that made {file:?} returned, but write {id} in cell {at} is not durable (I5)"));
            }
        }
        Ok(())
    }
}

//! Writes the planned changes of a round, in an order that allows a crash after any write.
//!
//! 1. New blocks: copies of data, tree nodes, a new `lost+found`. Nothing refers to them yet. Flush.
//! 2. Directories that get new entries (`lost+found`, the root), and inodes that only get a mark for damage. Flush. Now every lost inode has
//!    a name.
//! 3. All other inodes and attribute blocks; each object changes with one write. Flush.
//! 4. Bitmaps, then group headers. Until now, blocks that are no longer needed stay marked in use. Flush.
//!
//! After a crash before the end of step 3, each object is in its old or its new state. The next repair starts again and plans the rest.
//!
//! Invariant: steps 1 to 3 never overwrite a block that an object in its old state still uses.

use super::plan::{Body, Plan};
use super::report::{Did, RepairError};
use super::round::Repair;
use luna_format::{Block, Ino, Kind};
use std::collections::BTreeMap;

impl Repair<'_> {
    /// Writes all planned changes (steps 1 to 4 of the file header).
    pub(super) fn apply(&mut self) -> Result<(), RepairError> {
        std::mem::take(&mut self.families).iter().try_for_each(|f| self.write_family(f))?;
        self.mark_damaged_files()?;
        let plans = std::mem::take(&mut self.plans);
        let total = plans.len() as u64;
        let mut ready = BTreeMap::<Ino, Block>::new();
        for (n, (ino, plan)) in plans.into_iter().enumerate() {
            self.progress("writing", n as u64, total);
            let block = self.build(ino, plan)?;
            if self.created.contains(&ino) {
                self.io.seal_and_write(ino, Kind::Inode, ino, block)?;
            } else {
                ready.insert(ino, block);
            }
        }
        self.io.flush()?;
        for ino in std::mem::take(&mut self.written_first) {
            if let Some(block) = ready.remove(&ino) {
                self.io.seal_and_write(ino, Kind::Inode, ino, block)?;
            }
        }
        self.io.flush()?;
        for (block, kind, owner, b) in std::mem::take(&mut self.rewrites) {
            self.io.seal_and_write(block, kind, owner, b)?;
        }
        for (ino, block) in ready {
            self.io.seal_and_write(ino, Kind::Inode, ino, block)?;
        }
        self.io.flush()?;
        let fixes = self.space.write(&mut self.io, self.overwrite.losses)?;
        fixes.into_iter().for_each(|d: Did| self.report_fix(d));
        self.io.flush()
    }

    /// Returns the new inode block, after its tree nodes and copied data are written to new blocks.
    fn build(&mut self, ino: Ino, plan: Plan) -> Result<Block, RepairError> {
        let Plan { mut block, body } = plan;
        match body {
            Body::AsIs => {}
            Body::Names(records) => self.write_names(ino, &mut block, &records)?,
            Body::Extents(parts) => self.write_extents(ino, &mut block, &parts)?,
        }
        Ok(block)
    }
}

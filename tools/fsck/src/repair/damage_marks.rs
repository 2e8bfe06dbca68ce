//! Gives the mark [`LOST_WRITES`] to each file that a repair leaves with a gap, or with blocks that may hold the data of another file. Mounts
//! refuse to read such a file, and `luna status` names it.
//!
//! Invariant: no crash leaves a repaired file without its mark, because the next repair would find nothing wrong. A file gets its mark with the
//! write that repairs it. The other owners of its blocks, and the index in the root directory, are written before.

use super::inodes::{attribute_block, edit, view};
use super::plan::Body;
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use luna_format::attribute::{LOST_WRITES, LOST_WRITES_OVERFLOW};
use luna_format::xattr::{self, RECORDS_AT, RECORDS_BYTES, USED_AT};
use luna_format::{Block, BlockNo, Ino, Kind};

/// The result of [`Repair::add_attribute`].
enum Addition {
    Planned,
    AlreadyThere,
    NoRoom,
}

impl Repair<'_> {
    /// Reports a repair after which the content of its file is wrong.
    pub(super) fn report_lost_data(&mut self, repair: Did) {
        if let Some(ino) = repair.place.ino {
            self.damaged.add(ino, repair.code);
        }
        self.report_fix(repair);
    }

    /// Plans the marks. It allocates blocks, so all others must have been claimed.
    pub(super) fn mark_damaged_files(&mut self) -> Result<(), RepairError> {
        let damaged = std::mem::take(&mut self.damaged);
        let owners = damaged.owners_of_contested();
        let mut files = damaged.repaired;
        for ino in owners {
            if !files.contains_key(&ino) && !self.plans.contains_key(&ino) {
                self.written_first.insert(ino);
            }
            files.entry(ino).or_insert(Code::U01);
        }
        if files.is_empty() {
            return Ok(());
        }
        for (ino, code) in files {
            let text = match self.add_attribute(ino, LOST_WRITES, b"1")? {
                Addition::Planned => {
                    format!("the file is marked as damaged, and cannot be read until you remove its attribute {LOST_WRITES}")
                }
                Addition::NoRoom => "the file is damaged, but there is no room to mark it; restore it before a VM uses it".to_owned(),
                Addition::AlreadyThere => continue,
            };
            self.report_fix(Did::new(code, self.place(ino), text));
        }
        // The next mount that is asked for its status searches for the marked files.
        self.add_attribute(self.sb.root_ino, LOST_WRITES_OVERFLOW, &1_u64.to_le_bytes())?;
        self.written_first.insert(self.sb.root_ino);
        Ok(())
    }

    /// Writes the attributes to a new block, so that they change together with the inode.
    fn add_attribute(&mut self, ino: Ino, name: &str, value: &[u8]) -> Result<Addition, RepairError> {
        let mut inode = self.planned_inode(ino)?;
        let old = view(&inode).xattr_block;
        let mut records = self.planned_attributes(old)?;
        if xattr::entries(old, &records).is_ok_and(|all| all.iter().any(|(other, _)| *other == name.as_bytes())) {
            return Ok(Addition::AlreadyThere);
        }
        xattr::push(&mut records, name.as_bytes(), value);
        if records.len() > RECORDS_BYTES {
            return Ok(Addition::NoRoom);
        }
        let new = match self.write_node(ino, Kind::Xattr, attribute_block(&records)) {
            Err(RepairError::NoSpace) => return Ok(Addition::NoRoom),
            written => written?,
        };
        if old != 0 {
            self.space.free_later(old);
        }
        edit(&mut inode, |i| {
            i.xattr_block = new;
            i.blocks += u64::from(old == 0);
        });
        self.plan(ino, inode, Body::AsIs);
        Ok(Addition::Planned)
    }

    /// The records in an attribute block that the round has checked; `at` is 0 for none.
    fn planned_attributes(&self, at: BlockNo) -> Result<Vec<u8>, RepairError> {
        let block = match self.rewrites.iter().find(|(block, ..)| *block == at) {
            Some((.., rewritten)) => rewritten.clone(),
            None if at == 0 => Block::zeroed(),
            None => self.io.read_block(at)?,
        };
        let used = block.view::<u64>(USED_AT).map_or(0, |used| (*used as usize).min(RECORDS_BYTES));
        Ok(block.0[RECORDS_AT..RECORDS_AT + used].to_vec())
    }
}

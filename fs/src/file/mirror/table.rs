//! The handles, file locks and inodes that the kernel believes this mount to have.
//!
//! Invariant: an entry is added before the reply that grants it, and before the entries that it replaces are removed. So a crash can leave too
//! much, but only for a request that the kernel will send again.

use luna_format::Ino;
use luna_sys::shared_memory::{Record, SharedMemory, WORDS};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering::SeqCst;

/// The kinds of entries, in the first word. The second word is the inode number.
const FREE: u64 = 0;
const HANDLE: u64 = 1;
const FAILED_HANDLE: u64 = 2;
const LOCK: u64 = 3;
const KNOWN: u64 = 4;
const ATTACHMENT: u64 = 5;
const UNUSED_HANDLE: u64 = 6;
const LOST_LOCK: u64 = 7;
const FAILED_PROCESS: u64 = 8;
const LOST_APPENDS: u64 = 9;
const SOURCE: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) number: u64,
    pub(crate) generation: u64,
    /// The flags of open(2).
    pub(crate) flags: i32,
    pub(crate) is_append_only: bool,
    pub(crate) is_disk: bool,
    /// It is stored above the 32 bits of the flags.
    pub(crate) is_standing_by: bool,
    /// The ID of the FUSE request that has opened it.
    pub(crate) request: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lock {
    pub(crate) handle: u64,
    pub(crate) owner: u64,
    pub(crate) start: u64,
    /// Inclusive.
    pub(crate) end: u64,
    pub(crate) is_exclusive: bool,
    pub(crate) pid: u32,
}

/// A file lock that was not resumed. It counts while its failed handle is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LostLock {
    pub(crate) handle: u64,
    /// The process that took it, or 0 for one outside of the daemon's PID namespace.
    pub(crate) pid: u32,
    /// QEMU never passes its locks to another process.
    pub(crate) is_of_qemu: bool,
}

/// The open file with which a QEMU on another host writes to an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QemuWriter {
    pub(crate) slot: u16,
    pub(crate) owner: u64,
    pub(crate) pid: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Handle(Handle),
    /// It was not resumed, and is still open.
    FailedHandle {
        number: u64,
    },
    Lock(Lock),
    /// The kernel has looked up this inode.
    Known {
        generation: u64,
        /// The entry gives way when the table is full.
        is_expendable: bool,
    },
    /// The file is attached as a block device.
    Attachment,
    /// Nothing was written or cached through this handle.
    UnusedHandle {
        number: u64,
    },
    /// The LUN has rejected buffered data while this handle was open.
    LostAppends {
        handle: u64,
    },
    /// This handle was opened while that QEMU was writing, as the source of a live migration does.
    Source {
        handle: u64,
        writer: QemuWriter,
    },
    LostLock(LostLock),
    /// The process relies on the lost lock of this handle.
    FailedProcess {
        handle: u64,
        pid: u32,
    },
}

impl Entry {
    /// The number of the handle with which this entry ends.
    pub(crate) fn handle(self) -> Option<u64> {
        match self {
            Self::Handle(Handle { number, .. }) | Self::FailedHandle { number } | Self::UnusedHandle { number } => Some(number),
            Self::Lock(Lock { handle, .. }) | Self::LostLock(LostLock { handle, .. }) | Self::FailedProcess { handle, .. } => Some(handle),
            Self::LostAppends { handle } | Self::Source { handle, .. } => Some(handle),
            Self::Known { .. } | Self::Attachment => None,
        }
    }

    fn encode(self, ino: Ino) -> [u64; WORDS] {
        match self {
            Self::Handle(Handle { number, generation, flags, is_append_only, is_disk, is_standing_by, request }) => {
                let flags = u64::from(flags.cast_unsigned()) | u64::from(is_standing_by) << 32;
                [HANDLE, ino, number, generation, flags, is_append_only.into(), is_disk.into(), request]
            }
            Self::FailedHandle { number } => [FAILED_HANDLE, ino, number, 0, 0, 0, 0, 0],
            Self::Lock(Lock { handle, owner, start, end, is_exclusive, pid }) => {
                [LOCK, ino, handle, owner, start, end, is_exclusive.into(), pid.into()]
            }
            Self::Known { generation, is_expendable } => [KNOWN, ino, generation, is_expendable.into(), 0, 0, 0, 0],
            Self::UnusedHandle { number } => [UNUSED_HANDLE, ino, number, 0, 0, 0, 0, 0],
            Self::LostLock(LostLock { handle, pid, is_of_qemu }) => [LOST_LOCK, ino, handle, pid.into(), is_of_qemu.into(), 0, 0, 0],
            Self::FailedProcess { handle, pid } => [FAILED_PROCESS, ino, handle, pid.into(), 0, 0, 0, 0],
            Self::LostAppends { handle } => [LOST_APPENDS, ino, handle, 0, 0, 0, 0, 0],
            Self::Source { handle, writer } => [SOURCE, ino, handle, writer.slot.into(), writer.owner, writer.pid.into(), 0, 0],
            Self::Attachment => [ATTACHMENT, ino, 0, 0, 0, 0, 0, 0],
        }
    }

    fn decode(record: &Record) -> Option<Self> {
        Some(match record.load() {
            [HANDLE, _, number, generation, flags, append_only, disk, request] => Self::Handle(Handle {
                number,
                generation,
                flags: flags as i32,
                is_append_only: append_only != 0,
                is_disk: disk != 0,
                is_standing_by: flags >> 32 != 0,
                request,
            }),
            [FAILED_HANDLE, _, number, ..] => Self::FailedHandle { number },
            [LOCK, _, handle, owner, start, end, exclusive, pid] => {
                Self::Lock(Lock { handle, owner, start, end, is_exclusive: exclusive != 0, pid: pid as u32 })
            }
            [KNOWN, _, generation, expendable, ..] => Self::Known { generation, is_expendable: expendable != 0 },
            [UNUSED_HANDLE, _, number, ..] => Self::UnusedHandle { number },
            [LOST_LOCK, _, handle, pid, of_qemu, ..] => Self::LostLock(LostLock { handle, pid: pid as u32, is_of_qemu: of_qemu != 0 }),
            [FAILED_PROCESS, _, handle, pid, ..] => Self::FailedProcess { handle, pid: pid as u32 },
            [LOST_APPENDS, _, handle, ..] => Self::LostAppends { handle },
            [SOURCE, _, handle, slot, owner, pid, ..] => {
                Self::Source { handle, writer: QemuWriter { slot: slot as u16, owner, pid: pid as u32 } }
            }
            [ATTACHMENT, ..] => Self::Attachment,
            _ => return None,
        })
    }
}

pub(crate) struct Table {
    header: Record,
    free: Vec<Record>,
    used: BTreeMap<Ino, Vec<Record>>,
    capacity: usize,
    /// The inodes with an expendable entry.
    expendable: BTreeSet<Ino>,
    /// The inodes that the kernel knows, and for which there is no room.
    unmirrored: BTreeSet<Ino>,
}

impl Table {
    pub(super) fn new(memory: &mut SharedMemory, count: usize) -> io::Result<Self> {
        let mut table = Self {
            header: memory.take(0)?,
            free: Vec::with_capacity(count),
            used: BTreeMap::new(),
            capacity: count,
            expendable: BTreeSet::new(),
            unmirrored: BTreeSet::new(),
        };
        for _ in 0..count {
            let record = memory.take(0)?;
            let [kind, ino, ..] = record.load();
            table.expendable.extend(matches!(Entry::decode(&record), Some(Entry::Known { is_expendable: true, .. })).then_some(ino));
            if kind == FREE { &mut table.free } else { table.used.entry(ino).or_default() }.push(record);
        }
        Ok(table)
    }

    pub(super) fn has_overflowed(&self) -> bool {
        self.header.load()[0] != 0
    }

    pub(crate) fn entries_of(&self, ino: Ino) -> impl Iterator<Item = Entry> {
        self.used.get(&ino).into_iter().flatten().filter_map(Entry::decode)
    }

    pub(crate) fn entries(&self) -> Vec<(Ino, Entry)> {
        self.used.keys().flat_map(|ino| self.entries_of(*ino).map(|entry| (*ino, entry))).collect()
    }

    pub(super) fn unmirrored_count(&self) -> usize {
        self.unmirrored.len()
    }

    /// Adds an inode that the kernel knows, if there is room. One without an entry only has to be looked up again. Directories may keep a
    /// quarter of the table. The other inodes give way to any later entry.
    pub(crate) fn add_known(&mut self, ino: Ino, generation: u64, is_directory: bool) {
        if self.entries_of(ino).any(|entry| matches!(entry, Entry::Known { generation: known, .. } if known == generation)) {
            return;
        }
        self.remove_known(ino);
        if is_directory && self.free.len() + self.expendable.len() > self.capacity / 4 * 3 {
            self.add(ino, Entry::Known { generation, is_expendable: false });
        } else if !self.free.is_empty() {
            self.add(ino, Entry::Known { generation, is_expendable: true });
            self.expendable.insert(ino);
        } else {
            self.unmirrored.insert(ino);
        }
    }

    pub(crate) fn remove_known(&mut self, ino: Ino) {
        self.remove(ino, |entry| matches!(entry, Entry::Known { .. }));
        self.expendable.remove(&ino);
        self.unmirrored.remove(&ino);
    }

    pub(crate) fn add(&mut self, ino: Ino, entry: Entry) {
        if let Some(displaced) = self.expendable.last().copied().filter(|_| self.free.is_empty()) {
            self.remove_known(displaced);
            self.unmirrored.insert(displaced);
        }
        let Some(record) = self.free.pop() else { return self.header.words()[0].store(1, SeqCst) };
        record.store(entry.encode(ino));
        self.used.entry(ino).or_default().push(record);
    }

    /// Removes the entries of a file for which `is_removed` is true.
    pub(crate) fn remove(&mut self, ino: Ino, is_removed: impl FnMut(Entry) -> bool) {
        let old = self.extract(ino, is_removed);
        self.release(old);
    }

    fn extract(&mut self, ino: Ino, mut is_wanted: impl FnMut(Entry) -> bool) -> Vec<Record> {
        let Some(records) = self.used.get_mut(&ino) else { return Vec::new() };
        let wanted = records.extract_if(.., |record| Entry::decode(record).is_some_and(&mut is_wanted)).collect();
        if records.is_empty() {
            self.used.remove(&ino);
        }
        wanted
    }

    fn release(&mut self, records: Vec<Record>) {
        records.iter().for_each(|record| record.words()[0].store(FREE, SeqCst));
        self.free.extend(records);
    }

    /// Replaces what an owner has locked from `start` to `end`, as fcntl(2) does.
    pub(crate) fn replace_locks(&mut self, ino: Ino, owner: u64, start: u64, end: u64, new: Option<Lock>) {
        let overlaps = |entry| matches!(entry, Entry::Lock(lock) if lock.owner == owner && lock.start <= end && start <= lock.end);
        let replaced = self.extract(ino, overlaps);
        for entry in replaced.iter().filter_map(Entry::decode) {
            let Entry::Lock(old) = entry else { continue };
            let before = (old.start < start).then(|| Lock { end: start - 1, ..old });
            let after = (old.end > end).then(|| Lock { start: end + 1, ..old });
            before.into_iter().chain(after).for_each(|rest| self.add(ino, Entry::Lock(rest)));
        }
        new.into_iter().for_each(|lock| self.add(ino, Entry::Lock(lock)));
        self.release(replaced);
    }

    /// No later daemon may resume these handles.
    pub(crate) fn fail_handles(&mut self, ino: Ino, numbers: &[u64]) {
        for record in self.used.get(&ino).into_iter().flatten() {
            if matches!(Entry::decode(record), Some(Entry::Handle(handle)) if numbers.contains(&handle.number)) {
                record.words()[0].store(FAILED_HANDLE, SeqCst);
            }
        }
    }

    /// The lost locks whose handles are still open.
    pub(crate) fn lost_locks(&self) -> Vec<(Ino, LostLock)> {
        let is_open = |ino, number| self.entries_of(ino).any(|entry| entry == Entry::FailedHandle { number });
        let lost = |(ino, entry)| match entry {
            Entry::LostLock(lock) if is_open(ino, lock.handle) => Some((ino, lock)),
            _ => None,
        };
        self.entries().into_iter().filter_map(lost).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_sys::shared_memory::{create, record_bytes};

    #[test]
    fn known_files_give_way_to_directories_and_handles() -> io::Result<()> {
        let memory = create("table", 65 * record_bytes(0))?;
        let mut table = Table::new(&mut SharedMemory::map(&memory)?, 64)?;
        (100..200).for_each(|ino| table.add_known(ino, 1, false));
        assert_eq!(table.unmirrored_count(), 36);
        for ino in 164..200 {
            table.remove_known(ino);
        }
        assert_eq!(table.unmirrored_count(), 0);
        drop(table);

        let mut table = Table::new(&mut SharedMemory::map(&memory)?, 64)?;
        (1..=20).for_each(|ino| table.add_known(ino, 1, true));
        (0..48).for_each(|number| table.add(500, Entry::FailedHandle { number }));
        assert!(!table.has_overflowed() && (1..=16).all(|ino| table.entries_of(ino).count() == 1));
        assert_eq!(table.unmirrored_count(), 4 + 64);
        table.add(500, Entry::Attachment);
        assert!(table.has_overflowed());
        Ok(())
    }
}

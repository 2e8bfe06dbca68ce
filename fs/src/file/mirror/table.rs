//! The handles, file locks and directories that the kernel believes this mount to have.
//!
//! Invariant: an entry is added before the reply that grants it, and before the entries that it replaces are removed. So a crash can leave too
//! much, but only for a request that the kernel will send again.

use luna_format::Ino;
use luna_sys::shared_memory::{Record, SharedMemory, WORDS};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

/// The kinds of entries, in the first word. The second word is the inode number.
const FREE: u64 = 0;
const HANDLE: u64 = 1;
const FAILED_HANDLE: u64 = 2;
const LOCK: u64 = 3;
const DIRECTORY: u64 = 4;
const ATTACHMENT: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) number: u64,
    pub(crate) generation: u64,
    /// The flags of open(2).
    pub(crate) flags: i32,
    pub(crate) is_append_only: bool,
    pub(crate) is_disk: bool,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Handle(Handle),
    /// It was not resumed, and is still open.
    FailedHandle {
        number: u64,
    },
    Lock(Lock),
    Directory {
        generation: u64,
    },
    /// The file is attached as a block device.
    Attachment,
}

impl Entry {
    fn encode(self, ino: Ino) -> [u64; WORDS] {
        match self {
            Self::Handle(Handle { number, generation, flags, is_append_only, is_disk, request }) => {
                [HANDLE, ino, number, generation, flags as u64, is_append_only.into(), is_disk.into(), request]
            }
            Self::FailedHandle { number } => [FAILED_HANDLE, ino, number, 0, 0, 0, 0, 0],
            Self::Lock(Lock { handle, owner, start, end, is_exclusive, pid }) => {
                [LOCK, ino, handle, owner, start, end, is_exclusive.into(), pid.into()]
            }
            Self::Directory { generation } => [DIRECTORY, ino, generation, 0, 0, 0, 0, 0],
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
                request,
            }),
            [FAILED_HANDLE, _, number, ..] => Self::FailedHandle { number },
            [LOCK, _, handle, owner, start, end, exclusive, pid] => {
                Self::Lock(Lock { handle, owner, start, end, is_exclusive: exclusive != 0, pid: pid as u32 })
            }
            [DIRECTORY, _, generation, ..] => Self::Directory { generation },
            [ATTACHMENT, ..] => Self::Attachment,
            _ => return None,
        })
    }
}

pub(crate) struct Table {
    header: Record,
    free: Vec<Record>,
    used: BTreeMap<Ino, Vec<Record>>,
    /// A directory without an entry only has to be looked up again, so directories leave this many entries to the others.
    reserved: usize,
}

impl Table {
    pub(super) fn new(memory: &mut SharedMemory, count: usize) -> io::Result<Self> {
        let mut table = Self { header: memory.take(0)?, free: Vec::with_capacity(count), used: BTreeMap::new(), reserved: count / 4 * 3 };
        for _ in 0..count {
            let record = memory.take(0)?;
            let [kind, ino, ..] = record.load();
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

    pub(crate) fn add(&mut self, ino: Ino, entry: Entry) {
        if matches!(entry, Entry::Directory { .. }) && self.free.len() <= self.reserved {
            return;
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

    /// No later daemon may resume the present handles of this file.
    pub(crate) fn fail_handles(&mut self, ino: Ino) {
        for record in self.used.get(&ino).into_iter().flatten() {
            let _ = record.words()[0].compare_exchange(HANDLE, FAILED_HANDLE, SeqCst, SeqCst);
        }
    }
}

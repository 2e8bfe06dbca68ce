//! A block device that refuses writes with an error of the test's choice: a loop device with direct I/O on the only file of a FUSE mount.
//!
//! NBD cannot carry `ENODATA` or `EREMOTEIO`, with which the kernel reports a medium error and write protection. A loop device passes them on.
//! The device claims a volatile cache and FUA, as software targets do. Its flushes always succeed.

use crate::{Result, tool};
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

const TTL: Duration = Duration::from_hours(1);
const ROOT: u64 = 1;
const DISK: u64 = 2;
const BAD_AREA_BYTES: u64 = 4 << 20;
const TAG_PREFIX: &[u8] = b"REFUSE-";

/// Text by which the device recognizes a write. `id` must be a letter.
pub fn tag(id: u8) -> Vec<u8> {
    [TAG_PREFIX, &[id]].concat()
}

/// Which writes fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victims {
    /// For each [`tag`], the first write that contains it.
    FirstTagged,
    /// All writes that contain a [`tag`].
    Tagged,
    /// The first write that contains a [`tag`], and from then on all writes within 4 MiB after its start, as with a damaged area of a disk.
    AreaOfFirstTagged,
    /// All writes, including heartbeats.
    All,
}

#[derive(Default)]
struct Faults {
    current: Option<(Victims, i32)>,
    refused_tags: BTreeSet<u8>,
    bad_area: Option<Range<u64>>,
}

impl Faults {
    fn errno_for(&mut self, offset: u64, data: &[u8]) -> Option<i32> {
        let (victims, errno) = self.current?;
        let tags: BTreeSet<u8> =
            data.windows(TAG_PREFIX.len() + 1).filter_map(|text| text.strip_prefix(TAG_PREFIX)).map(|id| id[0]).collect();
        let is_refused = match victims {
            Victims::FirstTagged => !tags.is_subset(&self.refused_tags),
            Victims::Tagged => !tags.is_empty(),
            Victims::AreaOfFirstTagged => {
                if !tags.is_empty() {
                    self.bad_area.get_or_insert(offset..offset + BAD_AREA_BYTES);
                }
                self.bad_area.as_ref().is_some_and(|area| offset < area.end && offset + data.len() as u64 > area.start)
            }
            Victims::All => true,
        };
        self.refused_tags.extend(tags);
        is_refused.then_some(errno)
    }
}

fn lock(faults: &Mutex<Faults>) -> MutexGuard<'_, Faults> {
    faults.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Array {
    store: File,
    bytes: u64,
    faults: Arc<Mutex<Faults>>,
}

impl Array {
    fn attr(&self, ino: u64) -> FileAttr {
        FileAttr {
            ino: INodeNo(ino),
            size: self.bytes,
            blocks: self.bytes / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if ino == ROOT { FileType::Directory } else { FileType::RegularFile },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for Array {
    fn lookup(&self, _request: &Request, _parent: INodeNo, _name: &OsStr, reply: ReplyEntry) {
        reply.entry(&TTL, &self.attr(DISK), Generation(0));
    }

    fn getattr(&self, _request: &Request, ino: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &self.attr(ino.0));
    }

    fn open(&self, _request: &Request, _ino: INodeNo, _flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(1), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn fsync(&self, _request: &Request, _ino: INodeNo, _handle: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn read(&self, _: &Request, _: INodeNo, _: FileHandle, offset: u64, size: u32, _: OpenFlags, _: Option<LockOwner>, reply: ReplyData) {
        let mut data = vec![0; size as usize];
        match self.store.read_exact_at(&mut data, offset) {
            Ok(()) => reply.data(&data),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if let Some(errno) = lock(&self.faults).errno_for(offset, data) {
            return reply.error(Errno::from_i32(errno));
        }
        match self.store.write_all_at(data, offset) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }
}

/// The device exists until this is dropped.
pub struct FailingDevice {
    /// That of the loop device.
    pub path: String,
    faults: Arc<Mutex<Faults>>,
    _session: BackgroundSession,
    _dir: tempfile::TempDir,
}

impl FailingDevice {
    /// A device of this size that fails nothing yet.
    pub fn new(bytes: u64) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mount_point = dir.path().join("array");
        std::fs::create_dir(&mount_point)?;
        let store = tempfile::tempfile()?;
        store.set_len(bytes)?;
        let faults = Arc::default();
        let session = fuser::spawn_mount(Array { store, bytes, faults: Arc::clone(&faults) }, &mount_point, &Config::default())?;
        let path = tool("losetup", &["--find", "--show", "--direct-io=on", &mount_point.join("disk").to_string_lossy()])?.trim().to_owned();
        let yes = dir.path().join("yes");
        std::fs::write(&yes, "1\n")?;
        let device = Self { path, faults, _session: session, _dir: dir };
        tool("mount", &["--bind", &yes.to_string_lossy(), &device.fua_attribute()])?;
        Ok(device)
    }

    fn fua_attribute(&self) -> String {
        format!("{}/queue/fua", self.path.replace("/dev/", "/sys/block/"))
    }

    /// From now on, these writes fail with `errno`.
    pub fn fail(&self, victims: Victims, errno: i32) {
        *lock(&self.faults) = Faults { current: Some((victims, errno)), ..Faults::default() };
    }

    /// Ends the fault.
    pub fn repair(&self) {
        lock(&self.faults).current = None;
    }

    /// Whether the last fault has refused a write with this tag.
    pub fn has_refused(&self, id: u8) -> bool {
        lock(&self.faults).refused_tags.contains(&id)
    }
}

impl Drop for FailingDevice {
    fn drop(&mut self) {
        self.repair();
        let _ = tool("umount", &[&self.fua_attribute()]);
        let _ = tool("losetup", &["--detach", &self.path]);
    }
}

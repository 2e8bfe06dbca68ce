//! Handles FUSE requests: runs the operation and sends the reply.
//!
//! The FUSE thread that reads a request first tries it without waiting. If it would have to wait, it continues on a worker thread.
//!
//! Invariants: each request gets one reply. Every handler begins with a `FuseRequest` (`request.rs`).

use super::attr_ttl::{NO_TTL, may_cache, read_needs};
use super::caller::{self, cred};
use super::convert::{self, attr, errno, mode_bits, new_time, reply_empty, reply_setxattr, reply_with, reply_xattr, to_fuse, to_ino};
use super::creating::Creation;
use super::features;
use super::locking::WantedLock;
use super::locks::{self, END_OF_FILE, LockRequest, OnConflict};
use super::opening::{fopen_flags, note_release, open_checked};
use super::request::{FuseHandler, RunOn};
use super::resend::{FAILED_HANDLE, is_resent};
use super::signals::is_killed;
use super::transfers::{Transfer, is_whole};
use crate::error::FsError;
use crate::file::{OpenMode, Search};
use crate::metadata::name_hints::Hint;
use crate::metadata::transaction::Tx;
use crate::metadata::xattr;
use crate::metadata::{inode, protection};
use crate::mount::Fs;
use crate::mount::access::ContentChange;
use crate::mount::quotas::QUOTA;
use crate::mount::snapshots::{MAKE, TOKEN, is_report};
use crate::op::{self, Attr, SetAttr};
use crate::volume::{Needs, Wait};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr, ReplyBmap,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, StatxMask,
    Whence, WriteFlags, XattrFlags,
};
use luna_format::acl::is_acl_name;
use luna_format::attribute::LOST_WRITES;
use luna_lun::Durability;
use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Directory entries read per transaction.
const DIR_PAGE: usize = 256;
/// How many steps of SEEK_DATA or SEEK_HOLE run between checks whether the caller was killed.
const STEPS_PER_KILL_CHECK: u32 = 64;

impl Filesystem for FuseHandler {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        features::negotiate(config, &mut self.kernel);
        Ok(())
    }

    /// Makes the kernel send no more interrupts (`signals.rs`). This alone has no `FuseRequest`, because `fuser` may call it on any thread.
    fn interrupt(&self, _req: &Request, _id: RequestId) -> Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (request, reply) = self.begin_killable(req, reply);
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        // The kernel resolves `.` in paths itself, and asks for it only to find the file of a file handle.
        if name == b"." {
            return request.run_handle_lookup(parent, reply);
        }
        let ttls = Arc::clone(&self.ttls);
        let body = move |tx: &mut Tx<'_>| {
            let a = op::lookup(tx, parent, &name)?;
            Ok(Attr { nlink: a.nlink + u32::from(ttls.has_lost_name(a.ino)), ..a })
        };
        request.run_lookup(parent, request.checked([parent], body), reply);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        let root = self.root;
        if ino == root {
            return self.root_attributes.getattr(&self.fs, &self.ttls, reply);
        }
        let fs = Arc::clone(&self.fs);
        let ttls = Arc::clone(&self.ttls);
        let known = Arc::clone(&self.known);
        request.run_op_with(
            read_needs(ino),
            request.checked([ino], move |tx| {
                op::getattr(tx, ino).map(|a| (fs.with_pending_writes(a), ttls.attribute_ttl(ino, may_cache(tx, &a))))
            }),
            move |_, got| {
                reply_with(got, reply, |(a, ttl), reply| {
                    known.update(&a);
                    reply.attr(&ttl, &attr(&a, root));
                });
            },
        );
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        let _request = self.begin_part_of_batch();
        self.known.forget(to_ino(ino, self.root), nlookup);
        self.ttls.forget(to_ino(ino, self.root));
    }

    fn setattr(&self, req: &Request, ino: INodeNo, changes: fuser::SetAttr, fh: Option<FileHandle>, kill_suid_gid: bool, reply: ReplyAttr) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        // Only a handle that was resumed proves that no other host has used the file since the first attempt.
        if fh.map_or(is_resent(req), |fh| request.used_file(fh).is_none()) {
            return reply.error(FAILED_HANDLE);
        }
        let ino = to_ino(ino, self.root);
        let root = self.root;
        let cred = cred(req, 0);
        let set = SetAttr {
            mode: changes.mode.map(mode_bits),
            uid: changes.uid,
            gid: changes.gid,
            atime: changes.atime.map(new_time),
            mtime: changes.mtime.map(new_time),
            ctime: changes.ctime.map(|t| op::When::Set(convert::nanos(t))),
        };
        let known = Arc::clone(&self.known);
        let told = Arc::clone(&self.known);
        let done = move |got: Result<Attr, FsError>| {
            reply_with(got, reply, |a, reply| {
                told.update(&a);
                reply.attr(&NO_TTL, &attr(&a, root));
            });
        };
        let fs = Arc::clone(&self.fs);
        if let Some(size) = changes.size {
            // After an asynchronous write past the end of a file has failed, the kernel truncates the file to the size that it knows. If that write
            // was abandoned while it waited for another host, this would remove what that host has appended.
            if self.watcher.has_abandoned() && is_killed(req.pid()) {
                return done(Err(FsError::Interrupted));
            }
            let ticket = request.ticket.clone();
            let inode = self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks);
            let first = move |tx: &mut Tx<'_>| {
                known.check_generation(tx, ino)?;
                protection::require_unprotected(&inode::get(tx, ino)?)?;
                Ok(ticket.pin()?)
            };
            let then = move |tx: &mut Tx<'_>| {
                let a = if set == SetAttr::default() { op::getattr(tx, ino)? } else { op::setattr(tx, ino, &set, &cred)? };
                Ok(fs.with_pending_writes(a))
            };
            return self.fs.io.resize(inode, (size, kill_suid_gid || self.kernel.must_clear_set_id(req)), first, then, done);
        }
        let body = move |tx: &mut Tx<'_>| {
            let changed = op::setattr(tx, ino, &set, &cred)?;
            known.check_generation(tx, ino)?;
            Ok((fs.with_pending_writes(changed), fs.io.draft_attributes(tx, ino, set.mtime.is_some())?))
        };
        request.run_batch(Needs::new(), body, move |fs, got| match got {
            Ok(((changed, draft), batch)) => fs.io.record_attributes(draft, batch, move |result| done(result.map(|()| changed))),
            Err(error) => done(Err(error)),
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        request.run_op(request.checked([ino], move |tx| op::readlink(tx, ino)), move |_, got| {
            reply_with(got, reply, |target, reply| reply.data(&target));
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        let mode = convert::type_bits(kind) | mode_bits(mode);
        let cred = self.kernel.creator(req, mode, mode_bits(umask));
        request.run_new_entry(request.checked([parent], move |tx| op::create(tx, parent, &name, mode, rdev, &cred)), reply);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        let mode = mode_bits(mode);
        let cred = cred(req, mode_bits(umask));
        let numbers_to_avoid = self.kernel.ignores_generations.then(|| Arc::clone(&self.known));
        let body = move |tx: &mut Tx<'_>| match &numbers_to_avoid {
            Some(known) => known.mkdir_with_new_number(tx, parent, &name, mode, &cred),
            None => op::mkdir(tx, parent, &name, mode, &cred),
        };
        request.run_new_entry(request.checked([parent], body), reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        request.run_removal(request.checked([parent], move |tx| op::unlink(tx, parent, &name)), reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        request.run_change(request.checked([parent], move |tx| op::rmdir(tx, parent, &name)), move |_, got| reply_empty(got, reply));
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = link_name.as_bytes().to_vec();
        let cred = cred(req, 0);
        let target = target.as_os_str().as_bytes().to_vec();
        request.run_new_entry(request.checked([parent], move |tx| op::symlink(tx, parent, &name, &target, &cred)), reply);
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = name.as_bytes().to_vec();
        let newparent = to_ino(newparent, self.root);
        let newname = newname.as_bytes().to_vec();
        let flags = flags.bits();
        let from = Hint { parent, name: name.clone() };
        let to = Hint { parent: newparent, name: newname.clone() };
        let body = request.checked([parent, newparent], move |tx| op::rename(tx, parent, &name, newparent, &newname, flags));
        if !self.fs.io.has_appended() {
            return request.run_removal(body, reply);
        }
        // An exchange gives both names new content.
        let names = if flags & op::RENAME_EXCHANGE == 0 { vec![from] } else { vec![from, to] };
        request.run_rename_after_appends(names, body, reply);
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let ino = to_ino(ino, self.root);
        let parent = to_ino(newparent, self.root);
        let name = newname.as_bytes().to_vec();
        if self.fs.is_unnamed(ino) {
            return request.run_first_link(ino, parent, name, reply);
        }
        request.run_new_entry(request.checked([ino, parent], move |tx| op::link(tx, ino, parent, &name)), reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        let ino = to_ino(ino, self.root);
        let id = request.id;
        let how = OpenMode::from_flags(flags.0);
        let known = Arc::clone(&self.known);
        let known_at_reply = Arc::clone(&self.known);
        let ticket = request.ticket.clone();
        request.run_work(
            RunOn::FuseThread,
            move |fs, wait| open_checked(fs, &known, ino, how, wait, &ticket),
            move |fs, got| match (got, reply.take()) {
                (Ok(file), Some(reply)) => {
                    let flags = fopen_flags(&known_at_reply, &file);
                    let is_damaged = !is_whole(&file);
                    let handle = FileHandle(fs.add_unused_handle(file, id));
                    if is_damaged {
                        fs.io.exclude_handles_from_resume(ino);
                    }
                    reply.send(|reply| reply.opened(handle, flags));
                }
                (Ok(file), None) => fs.close(file),
                (Err(e), Some(reply)) => reply.error(errno(&e)),
                (Err(_), None) => {}
            },
        );
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let name = Hint { parent, name: name.as_bytes().to_vec() };
        let kill_priv = kill_suid_gid || self.kernel.must_clear_set_id(req);
        let mode = mode_bits(mode);
        let cred = self.kernel.creator(req, mode, mode_bits(umask));
        request.create_and_open(Creation { name, mode, flags: flags.0, kill_priv, cred }, reply);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let parent = to_ino(parent, self.root);
        let mode = mode_bits(mode);
        let cred = cred(req, mode_bits(umask));
        let known = Arc::clone(&self.known);
        let open = move |fs: &Arc<Fs>| fs.open_unnamed(known.file(fs, parent)?, mode, OpenMode::from_flags(flags.0), &cred);
        request.run_pinned(open, request.created_reply(None, reply));
    }

    fn read(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.begin_for(req).read_data(Transfer { tid: req.pid(), fh, offset, flags, lock_owner }, size, reply);
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        mut write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let request = self.begin_for(req);
        if is_resent(req) && flags.0 & libc::O_APPEND != 0 {
            return reply.error(Errno::EIO);
        }
        if self.kernel.must_clear_set_id(req) {
            write_flags |= WriteFlags::FUSE_WRITE_KILL_SUIDGID;
        }
        request.write_data(Transfer { tid: req.pid(), fh, offset, flags, lock_owner }, ino, data, write_flags, reply);
    }

    fn flush(&self, req: &Request, _ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        self.begin_for(req).flush_handle(req.pid(), fh, lock_owner, reply);
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let precedence = self.readers.lanes.take_precedence();
        let request = self.begin();
        // This includes the owner of flock(2) locks.
        if let Some(file) = request.file(fh) {
            note_release(&self.known, &file);
            for owner in self.owners.remove_handle(file.ino(), fh.0) {
                locks::release_owner(&self.fs, &file.inode, fh.0, owner, || ());
            }
        }
        self.failed_processes.release(fh.0);
        drop(precedence);
        self.fs.close_handle(to_ino(ino, self.root), fh.0);
        reply.ok();
    }

    fn fsync(&self, req: &Request, _ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        let Some(file) = request.file(fh) else { return reply.error(FAILED_HANDLE) };
        let ticket = request.ticket.clone();
        request.run_work(
            RunOn::FuseThreadIfQuick(Durability::Fua),
            move |fs, wait| fs.io.sync_handle(&file, datasync, wait, &ticket),
            move |_, got| reply_empty(got, reply),
        );
    }

    fn syncfs(&self, req: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        let (request, reply) = self.begin_killable(req, reply);
        request.fs.sync_file_system(move |got| reply_empty(got, reply));
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let _request = self.begin();
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    fn releasedir(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        let _request = self.begin();
        reply.ok();
    }

    // The following requests are not supported. The defaults of `fuser` would refuse them without a `FuseRequest`.

    fn access(&self, _req: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        let _request = self.begin();
        reply.error(Errno::ENOSYS);
    }

    fn bmap(&self, _req: &Request, _ino: INodeNo, _blocksize: u32, _idx: u64, reply: ReplyBmap) {
        let _request = self.begin();
        reply.error(Errno::ENOSYS);
    }

    fn statx(&self, _req: &Request, _ino: INodeNo, _fh: Option<FileHandle>, _mask: StatxMask, reply: ReplyStatx) {
        let _request = self.begin();
        reply.error(Errno::ENOSYS);
    }

    fn poll(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _events: PollEvents, _notifier: Option<PollNotifier>, reply: ReplyPoll) {
        let _request = self.begin();
        reply.error(Errno::ENOSYS);
    }

    fn readdirplus(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _offset: u64, reply: ReplyDirectoryPlus) {
        let _request = self.begin();
        reply.error(Errno::ENOSYS);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        let root = self.root;
        if offset == 0 {
            self.look_ahead.listed(ino);
        }
        let send = move |entries: Vec<op::DirEntry>, mut reply: ReplyDirectory| {
            let mut at = offset;
            for (n, e) in entries.iter().enumerate() {
                // If the buffer ends between entries with equal positions, the next call must repeat some of them, not skip any.
                let last = entries.get(n + 1).is_none_or(|next| next.cookie != e.cookie);
                let cookie = if last { e.cookie } else { at };
                let kind = convert::file_type(u32::from(e.kind) << 12);
                if reply.add(INodeNo(to_fuse(e.ino, root)), cookie, kind, OsStr::from_bytes(&e.name)) {
                    break;
                }
                if last {
                    at = e.cookie;
                }
            }
            reply.ok();
        };
        let list = request.checked([ino], move |tx| op::readdir(tx, ino, offset, DIR_PAGE));
        request.run_op(list, move |_, got| reply_with(got, reply, send));
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        let ino = to_ino(ino, self.root);
        let ticket = request.ticket.clone();
        request.run_work(
            RunOn::FuseThreadIfQuick(Durability::Fua),
            move |fs, wait| fs.io.sync_dir(ino, wait, &ticket),
            move |_, got| reply_empty(got, reply),
        );
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        let root = self.root;
        request.run_work(
            RunOn::FuseThread,
            move |fs, wait| match fs.space_shown(ino) {
                None if wait == Wait::Yes => fs.refresh_space(ino).map(Some),
                shown => Ok(shown),
            },
            move |fs, got| {
                let Some(reply) = reply.take() else { return };
                match got.ok().or_else(|| fs.space_shown(root)) {
                    Some(s) => reply.send(|reply| reply.statfs(s.blocks[0], s.blocks[1], s.data, s.files[0], s.files[1], 4096, 255, 4096)),
                    None => reply.error(Errno::EIO),
                }
            },
        );
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let ino = to_ino(ino, self.root);
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        if is_acl_name(&name) {
            return request.run_acl_change(req, ino, name, Some(value), reply);
        }
        if name == MAKE {
            let caller = caller::uid(req);
            let ticket = request.ticket.clone();
            let make = move |fs: &Arc<Fs>| fs.snapshots_for(ticket.clone()).make_version(ino, &value, caller);
            return request.run_long(ino, make, self.fs.io.after_journal(move |got| reply_setxattr(got, reply)));
        }
        if name == QUOTA {
            let caller = req.pid();
            let ticket = request.ticket.clone();
            let change = move |fs: &Arc<Fs>| {
                fs.io.begin_changes(&ticket)?;
                fs.change_quota(ino, &value, &|| !is_killed(caller))
            };
            return request.run_long(ino, change, self.fs.io.after_journal(move |got| reply_setxattr(got, reply)));
        }
        if name == LOST_WRITES.as_bytes() {
            let fs = Arc::clone(&self.fs);
            return request.run_empty(request.checked([ino], move |tx| fs.mark_on_request(tx, ino, &value, flags.bits() as u32)), reply);
        }
        request.run_empty(request.checked([ino], move |tx| xattr::set(tx, ino, &name, &value, flags.bits() as u32)), reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        let name = name.as_bytes().to_vec();
        let caller = caller::uid(req);
        if name == TOKEN {
            if let Some((generation, readers)) = self.known.readers(ino) {
                return reply_xattr(Ok(self.fs.snapshots().token_of((ino, generation), readers, caller)), size, reply);
            }
            let fs = Arc::clone(&self.fs);
            return request.run_xattr(ino, size, request.checked([ino], move |tx| fs.snapshots().token(tx, ino, caller)), reply);
        }
        if name == luna_format::attribute::VOLUME.as_bytes() {
            return reply_xattr(Ok(format!("{:032x}", u128::from_be_bytes(self.fs.volume.id)).into_bytes()), size, reply);
        }
        if name == luna_format::attribute::FILES_WITH_LOST_WRITES.as_bytes() && ino == self.root && caller == 0 {
            return request.run_long(ino, |fs| fs.describe_lost_writes(), move |got| reply_xattr(got, size, reply));
        }
        if name == QUOTA {
            return request.run_long(ino, move |fs| fs.describe_quota(ino), move |got| reply_xattr(got, size, reply));
        }
        if is_report(&name) {
            return request.run_long(ino, move |fs| fs.snapshots().report(ino, &name, caller), move |got| reply_xattr(got, size, reply));
        }
        request.run_xattr(ino, size, request.checked([ino], move |tx| xattr::get(tx, ino, &name)), reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (request, reply) = self.begin_killable(req, reply);
        let ino = to_ino(ino, self.root);
        request.run_xattr(ino, size, request.checked([ino], move |tx| xattr::list(tx, ino)), reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_once(req, reply) else { return };
        let ino = to_ino(ino, self.root);
        let name = name.as_bytes().to_vec();
        if is_acl_name(&name) {
            return request.run_acl_change(req, ino, name, None, reply);
        }
        if name == LOST_WRITES.as_bytes() {
            let fs = Arc::clone(&self.fs);
            let pending = fs.io.losses.mark_request(ino);
            return request.run_empty(request.checked([ino], move |tx| fs.unmark(tx, ino, pending)), reply);
        }
        request.run_empty(request.checked([ino], move |tx| xattr::remove(tx, ino, &name)), reply);
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        out_size: u32,
        reply: ReplyIoctl,
    ) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        if is_resent(req) && !in_data.is_empty() {
            return reply.error(Errno::EIO);
        }
        request.ioctl(to_ino(ino, self.root), cmd, in_data, out_size as usize, cred(req, 0), reply);
    }

    fn getlk(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        self.readers.lanes.wait_for_precedents();
        let Some(file) = request.file(fh) else { return reply.error(FAILED_HANDLE) };
        let lock =
            LockRequest { inode: Arc::clone(&file.inode), handle: fh.0, owner: lock_owner.0, start, end, typ, pid: 0, tid: req.pid() };
        locks::get_lock(&self.fs, &lock, reply);
    }

    fn setlk(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = WantedLock { owner: lock_owner.0, start, end, typ, pid };
        self.begin_for(req).set_lock(req, fh, wanted, OnConflict { waits: sleep, loses_old_lock: false }, reply);
    }

    fn flock(
        &self,
        req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = WantedLock { owner: lock_owner.0, start: 0, end: END_OF_FILE, typ, pid };
        self.begin_for(req).set_lock(req, fh, wanted, OnConflict { waits: sleep, loses_old_lock: true }, reply);
    }

    fn fallocate(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, length: u64, mode: FallocateFlags, reply: ReplyEmpty) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        let Some(file) = request.used_file(fh) else { return reply.error(FAILED_HANDLE) };
        let mode = mode.bits();
        let change = if mode & !libc::FALLOC_FL_KEEP_SIZE == 0 { ContentChange::Allocate } else { ContentChange::Overwrite };
        let cred = cred(req, 0);
        let tid = req.pid();
        let ticket = request.ticket.clone();
        request.run_work(
            RunOn::Pool,
            move |fs, wait| {
                fs.io.wait_for_lease(&ticket)?;
                fs.prepare_change(&file, change, &ticket, || caller::with_groups(&cred, tid))?;
                let done = fs.io.fallocate_for(&ticket, &file, mode, offset, length, wait)?;
                fs.io.sync_if_synchronous().map(|()| done)
            },
            move |_, got| reply_empty(got, reply),
        );
    }

    fn lseek(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let (request, reply) = self.begin_killable(req, reply);
        let Some(file) = request.file(fh).filter(is_whole) else { return reply.error(FAILED_HANDLE) };
        let search = Search { offset, data: whence == Whence::Data };
        let caller = req.pid();
        request.run_work(
            RunOn::FuseThreadIfQuick(Durability::Plain),
            move |fs, wait| {
                let steps = Cell::new(0_u32);
                // Searching a fragmented image can take long, and a killed process needs no result.
                let should_continue = || !steps.replace(steps.get() + 1).is_multiple_of(STEPS_PER_KILL_CHECK) || !is_killed(caller);
                fs.io.seek(&file.inode, search, wait, &should_continue)
            },
            move |_, got| reply_with(got, reply, |at, reply| reply.offset(at)),
        );
    }

    fn copy_file_range(
        &self,
        req: &Request,
        _ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        _ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let Some((request, reply)) = self.begin_use(req, reply) else { return };
        let Some(from) = request.file(fh_in) else { return reply.error(FAILED_HANDLE) };
        let Some(to) = request.used_file(fh_out) else { return reply.error(FAILED_HANDLE) };
        to.written_by.add(None);
        // Without COPY_FILE_RANGE_64, the length is cut to this limit, so a request that reaches it may be part of a longer copy.
        let page_bytes = rustix::param::page_size() as u64;
        let max_bytes = u64::from(u32::MAX) / page_bytes * page_bytes;
        let cred = cred(req, 0);
        let tid = req.pid();
        let ticket = request.ticket.clone();
        request.run_work(
            RunOn::Pool,
            move |fs, _| {
                fs.prepare_change(&to, ContentChange::Overwrite, &ticket, || caller::with_groups(&cred, tid))?;
                fs.io.begin_changes(&ticket)?;
                let copied = fs.copy_range((&from, offset_in), (&to, offset_out), len.min(max_bytes), len >= max_bytes)?;
                fs.io.sync_if_synchronous()?;
                fs.io.empty_ring().map(|()| Some(copied))
            },
            move |_, got| reply_with(got, reply, |n, reply| reply.copied(n)),
        );
    }

    fn destroy(&self) {
        self.fs.stopping.store(true, Ordering::Release);
    }
}

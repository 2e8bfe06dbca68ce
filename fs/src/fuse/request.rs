//! One request on the thread that has read it. Its operation runs there if it need not wait, otherwise on a worker thread.
//!
//! Invariant: every handler but `interrupt` begins with [`FuseHandler::begin`], even one that only refuses. The FUSE thread also receives the
//! completions of the LUN, and may have left requests in flight when it read this one. Without the end of a [`FuseRequest`], they could hang
//! forever.

use super::attr_ttl::{AttributeTtls, NO_TTL, may_cache, read_needs};
use super::caller;
use super::convert::{self, attr, errno, reply_empty, reply_xattr};
use super::failed_processes::FailedProcesses;
use super::kernel_gaps::KernelGaps;
use super::killable::{Killable, Reply, Watcher};
use super::known::KnownInodes;
use super::locks::{LockOwners, LockWaiters};
use super::look_ahead::LookAhead;
use super::opening::{Opened, fopen_flags};
use super::readers::Readers;
use super::resend::{FAILED_HANDLE, first_id, is_resent};
use super::root_attr::RootAttributes;
use crate::error::{FsError, Step};
use crate::file::OpenFile;
use crate::file::mirror::table::{Entry, Handle};
use crate::metadata::name_hints::Hint;
use crate::metadata::transaction::{LockModes, Tx};
use crate::mount::Fs;
use crate::mount::file_identity::File;
use crate::op::Attr;
use crate::volume::{Needs, RunResult, Ticket, Wait};
use fuser::{FileHandle, ReplyCreate, ReplyEmpty, ReplyEntry, ReplyXattr, Request};
use luna_dlm::{Originator, Urgency};
use luna_format::Ino;
use luna_journal::Sequence;
use luna_lun::Durability;
use luna_sys::lane;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The thread for an operation that is more than one transaction.
pub(super) enum RunOn {
    /// The FUSE thread. The operation does not wait.
    FuseThread,
    /// The FUSE thread, if the LUN has a low latency for such requests and no other request waits. Otherwise a worker thread.
    FuseThreadIfQuick(Durability),
    /// A worker thread.
    Pool,
}

/// Calls `done` with the result of a change of directories. With the mount option `dirsync`, first makes its journal batch durable.
pub(super) fn when_durable<T: Send + 'static>(
    fs: &Arc<Fs>,
    seq: Sequence,
    got: Result<T, FsError>,
    done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
) {
    let value = match got {
        Ok(value) if fs.syncs_names.load(Ordering::Relaxed) => value,
        got => return done(fs, got),
    };
    let sync = move |fs: &Fs| fs.volume.sync_records_to(seq).map(|()| value);
    if lane::is_lane() && !fs.io.may_block(Durability::Fua) {
        let theirs = Arc::clone(fs);
        fs.pool.spawn(move || done(&theirs, sync(&theirs)));
    } else {
        done(fs, lane::briefly(|| sync(fs)));
    }
}

/// Runs the operation of a request on a worker thread.
fn run_waiting<T>(fs: &Fs, ticket: &Ticket, mut needs: Needs, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<(T, Sequence), FsError> {
    match fs.volume.run_for(ticket, &LockModes::new(), &mut needs, Wait::Yes, body)? {
        RunResult::Done(value, seq) => Ok((value, seq)),
        RunResult::WouldWait => Err(FsError::WouldBlock),
    }
}

/// What the handlers share with a restart of the daemon.
pub(super) struct SessionState {
    pub(super) waiters: Arc<LockWaiters>,
    pub(super) watcher: Watcher,
    pub(super) owners: LockOwners,
    pub(super) ttls: Arc<AttributeTtls>,
    pub(super) known: Arc<KnownInodes>,
    pub(super) failed_processes: FailedProcesses,
    pub(super) readers: Readers,
}

impl SessionState {
    pub(super) fn new(readers: Readers) -> Self {
        Self {
            waiters: Arc::default(),
            watcher: Watcher::start(),
            owners: LockOwners::default(),
            ttls: Arc::default(),
            known: Arc::default(),
            failed_processes: FailedProcesses::default(),
            readers,
        }
    }

    /// Learns from the mirror, if there is one, what the kernel expects this daemon to know. Call it before the first request.
    pub(super) fn follow_mirror(&self, fs: &Fs) {
        let Some(mirror) = fs.io.mirror.get() else { return };
        self.known.use_mirror(mirror, fs.volume.sb().root_ino);
        let entries = mirror.table.lock().entries();
        for (ino, entry) in entries {
            match entry {
                Entry::Handle(Handle { number, generation, is_standing_by, .. }) => {
                    fs.files.get(number).iter().for_each(|file| file.was_standing_by.store(is_standing_by, Ordering::SeqCst));
                    self.known.inherit(ino, generation);
                }
                Entry::Known { generation, .. } => self.known.inherit(ino, generation),
                Entry::Lock(lock) => self.owners.add(ino, lock.handle, lock.owner),
                // After a restart, the handle may have been used under a release that does not note it.
                Entry::UnusedHandle { number } if fs.files.get(number).is_none_or(|file| !file.is_unused.load(Ordering::SeqCst)) => {
                    mirror.table.lock().remove(ino, |other| other == entry);
                }
                _ => {}
            }
        }
    }
}

impl std::ops::Deref for FuseHandler {
    type Target = SessionState;

    fn deref(&self) -> &SessionState {
        &self.session
    }
}

/// Handles the requests of one mount.
pub(super) struct FuseHandler {
    pub(super) fs: Arc<Fs>,
    session: Arc<SessionState>,
    pub(super) root_attributes: Arc<RootAttributes>,
    pub(super) look_ahead: Arc<LookAhead>,
    pub(super) root: Ino,
    pub(super) kernel: KernelGaps,
}

/// A request that a FUSE thread handles. When it is dropped, the thread sends what was submitted to the LUN, and receives completions. That may last
/// until the next request, so it must be the first variable of a handler: it is dropped after all files and locks.
pub(super) struct FuseRequest<'a> {
    handler: &'a FuseHandler,
    pub(super) ticket: Ticket,
    may_pause: bool,
    /// The ID that the kernel has given a killable request.
    pub(super) id: u64,
}

impl std::ops::Deref for FuseRequest<'_> {
    type Target = FuseHandler;
    fn deref(&self) -> &FuseHandler {
        self.handler
    }
}

impl Drop for FuseRequest<'_> {
    fn drop(&mut self) {
        // The ticket keeps the reply, and the watcher would take the request for one that still waits.
        self.ticket = Ticket::default();
        Originator::Known(Urgency::Application).set();
        if !std::thread::panicking() {
            self.fs.io.poll_completions();
            while self.may_pause && self.readers.wait_while_paused(&self.fs) {
                self.fs.io.poll_completions();
            }
        }
        self.readers.lanes.leave();
    }
}

impl FuseHandler {
    pub(super) fn new(fs: &Arc<Fs>, session: &Arc<SessionState>) -> Self {
        let root = fs.volume.sb().root_ino;
        Self {
            fs: Arc::clone(fs),
            session: Arc::clone(session),
            root_attributes: RootAttributes::start(fs),
            look_ahead: Arc::default(),
            root,
            kernel: KernelGaps::of_running(),
        }
    }

    pub(super) fn begin(&self) -> FuseRequest<'_> {
        self.readers.lanes.begin();
        FuseRequest { handler: self, ticket: Ticket::default(), may_pause: true, id: 0 }
    }

    /// For a request that may wait for another host.
    pub(super) fn begin_for(&self, req: &Request) -> FuseRequest<'_> {
        let request = self.begin();
        if req.pid() == self.fs.unattended_thread.load(Ordering::Relaxed) {
            Originator::Known(Urgency::Background).set();
        } else {
            Originator::Client { thread: req.pid(), is_unattended: luna_sys::priority::is_batch }.set();
        }
        request
    }

    /// For a handler that `fuser` may call several times for one request. A restart in between would lose the other calls.
    pub(super) fn begin_part_of_batch(&self) -> FuseRequest<'_> {
        let mut request = self.begin();
        request.may_pause = false;
        lane::note_batch();
        request
    }

    /// Begins a request that is abandoned if its process is killed. A single transaction pins the request when it commits. Any other work must
    /// pin [`FuseRequest::ticket`] before it changes something.
    pub(super) fn begin_killable<R: Reply>(&self, req: &Request, reply: R) -> (FuseRequest<'_>, Killable<R>) {
        let mut request = self.begin_for(req);
        let reply = self.watcher.watch(req.pid(), reply);
        request.ticket = reply.ticket();
        request.id = first_id(req);
        (request, reply)
    }

    /// Like [`Self::begin_killable`], for a request that fails if its process has lost a file lock. Lookups must not fail, because the kernel
    /// would then drop the name for all processes, with whatever is mounted below it.
    pub(super) fn begin_use<R: Reply>(&self, req: &Request, reply: R) -> Option<(FuseRequest<'_>, Killable<R>)> {
        let (request, reply) = self.begin_killable(req, reply);
        if is_resent(req) {
            self.fs.close_unanswered(request.id);
        }
        if self.failed_processes.has_thread(req.pid()) {
            reply.error(FAILED_HANDLE);
            return None;
        }
        Some((request, reply))
    }

    /// Like [`Self::begin_use`], for a request that must not take effect twice. It fails if the previous daemon may have executed it.
    pub(super) fn begin_once<R: Reply>(&self, req: &Request, reply: R) -> Option<(FuseRequest<'_>, Killable<R>)> {
        let (request, reply) = self.begin_use(req, reply)?;
        if is_resent(req) {
            reply.error(fuser::Errno::EIO);
            return None;
        }
        Some((request, reply))
    }
}

impl FuseRequest<'_> {
    /// Adds a check to an operation: it fails with ESTALE if one of these inode numbers was reused for another file.
    pub(super) fn checked<T, const N: usize>(
        &self,
        inodes: [Ino; N],
        mut body: impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static,
    ) -> impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static {
        let known = Arc::clone(&self.known);
        move |tx| {
            let got = body(tx)?;
            inodes.iter().try_for_each(|ino| known.check_generation(tx, *ino))?;
            Ok(got)
        }
    }

    /// Runs an operation on this thread if it need not wait, otherwise on a worker thread. Then calls `done`.
    pub(super) fn run_op<T: Send + 'static>(
        &self,
        body: impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
    ) {
        self.run_op_with(Needs::new(), body, done);
    }

    /// Like [`Self::run_op`], for an operation that is known to need these locks.
    pub(super) fn run_op_with<T: Send + 'static>(
        &self,
        needs: Needs,
        body: impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
    ) {
        self.run_batch(needs, body, move |fs, got| done(fs, got.map(|(value, _)| value)));
    }

    /// Like [`Self::run_op`], for an operation that changes directories.
    pub(super) fn run_change<T: Send + 'static>(
        &self,
        body: impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
    ) {
        self.run_batch(Needs::new(), body, move |fs, got| match got {
            Ok((value, seq)) => when_durable(fs, seq, Ok(value), done),
            Err(e) => done(fs, Err(e)),
        });
    }

    /// Like [`Self::run_op_with`]. `done` also gets the journal batch with the changes.
    pub(super) fn run_batch<T: Send + 'static>(
        &self,
        mut needs: Needs,
        mut body: impl FnMut(&mut Tx<'_>) -> Step<T> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<(T, Sequence), FsError>) + Send + 'static,
    ) {
        match self.fs.volume.run_for(&self.ticket, &LockModes::new(), &mut needs, Wait::No, &mut body) {
            Ok(RunResult::Done(v, seq)) => done(&self.fs, Ok((v, seq))),
            Err(e) => done(&self.fs, Err(e)),
            Ok(RunResult::WouldWait) => {
                let fs = Arc::clone(&self.fs);
                let ticket = self.ticket.clone();
                self.fs.pool.spawn(move || done(&fs, run_waiting(&fs, &ticket, needs, body)));
            }
        }
    }

    /// Runs `work` on the thread that `run_on` selects. If it would have to wait there, runs it on a worker thread.
    pub(super) fn run_work<T: Send + 'static>(
        &self,
        run_on: RunOn,
        work: impl Fn(&Arc<Fs>, Wait) -> Result<Option<T>, FsError> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
    ) {
        let here = match run_on {
            RunOn::FuseThread => work(&self.fs, Wait::No).transpose(),
            RunOn::FuseThreadIfQuick(durability) if self.fs.io.may_block(durability) => {
                lane::briefly(|| work(&self.fs, Wait::No)).transpose()
            }
            RunOn::FuseThreadIfQuick(_) | RunOn::Pool => None,
        };
        match here {
            Some(got) => {
                drop(work);
                done(&self.fs, got);
            }
            None => {
                let fs = Arc::clone(&self.fs);
                let ticket = self.ticket.clone();
                self.fs.pool.spawn(move || {
                    let got = ticket.check().and_then(|()| work(&fs, Wait::Yes)).and_then(|v| v.ok_or(FsError::WouldBlock));
                    done(&fs, got);
                });
            }
        }
    }

    /// Runs a change of several steps on a worker thread. The request can be abandoned only before the first step.
    pub(super) fn run_pinned<T: Send + 'static>(
        &self,
        work: impl Fn(&Arc<Fs>) -> Result<T, FsError> + Send + 'static,
        done: impl FnOnce(&Arc<Fs>, Result<T, FsError>) + Send + 'static,
    ) {
        let ticket = self.ticket.clone();
        self.run_work(RunOn::Pool, move |fs, _| fs.io.begin_changes(&ticket).and_then(|()| work(fs)).map(Some), done);
    }

    /// Runs an operation of many transactions on a worker thread.
    pub(super) fn run_long<T: Send + 'static>(
        &self,
        ino: Ino,
        work: impl Fn(&Arc<Fs>) -> Result<T, FsError> + Send + 'static,
        done: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        let known = Arc::clone(&self.known);
        let ticket = self.ticket.clone();
        let checked = move |fs: &Arc<Fs>, _| {
            run_waiting(fs, &ticket, read_needs(ino), |tx| known.check_generation(tx, ino))?;
            work(fs).map(Some)
        };
        self.run_work(RunOn::Pool, checked, move |_, got| done(got));
    }

    /// Runs a change of one file on a worker thread. `work` checks in its transaction that the number still belongs to that file.
    pub(super) fn run_on_file<T: Send + 'static>(
        &self,
        ino: Ino,
        work: impl Fn(&Arc<Fs>, File) -> Result<T, FsError> + Send + 'static,
        done: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        let known = Arc::clone(&self.known);
        let done = self.fs.io.after_journal(done);
        self.run_pinned(move |fs| work(fs, known.file(fs, ino)?), move |_, got| done(got));
    }

    /// Looks up the file that a file handle names.
    pub(super) fn run_handle_lookup(&self, ino: Ino, reply: Killable<ReplyEntry>) {
        self.run_work(RunOn::Pool, move |fs, _| Ok(Some((fs.lookup_handle(ino)?, NO_TTL))), self.entry_reply(reply));
    }

    /// Gives a file that was created with `O_TMPFILE` its first name.
    pub(super) fn run_first_link(&self, ino: Ino, parent: Ino, name: Vec<u8>, reply: Killable<ReplyEntry>) {
        let known = Arc::clone(&self.known);
        let reply = self.entry_reply(reply);
        let link = move |fs: &Arc<Fs>| fs.link_unnamed(known.file(fs, ino)?, known.file(fs, parent)?, &name);
        self.run_pinned(link, move |fs, got| match got {
            Ok((attr, sequence)) => when_durable(fs, sequence, Ok((fs.with_pending_writes(attr), NO_TTL)), reply),
            Err(error) => reply(fs, Err(error)),
        });
    }

    /// Returns the function that replies with a new, open file. `name` is what it was created as.
    pub(super) fn created_reply(&self, name: Option<Hint>, reply: Killable<ReplyCreate>) -> impl FnOnce(&Arc<Fs>, Opened) + Send + 'static {
        let root = self.root;
        let known = Arc::clone(&self.known);
        let id = self.id;
        move |fs, got| match (got, reply.take()) {
            (Ok((a, file)), Some(reply)) => {
                known.add_lookup(&a);
                *file.name.lock() = name;
                let flags = fopen_flags(&known, &file);
                let fh = FileHandle(fs.add_handle(file, id));
                reply.send(|reply| reply.created(&NO_TTL, &attr(&a, root), convert::generation(&a), fh, flags));
            }
            (Ok((_, file)), None) => fs.close(file),
            (Err(e), Some(reply)) => reply.error(errno(&e)),
            (Err(_), None) => {}
        }
    }

    /// Sets the ACL in the attribute `name`, or removes it.
    pub(super) fn run_acl_change(&self, req: &Request, ino: Ino, name: Vec<u8>, value: Option<Vec<u8>>, reply: Killable<ReplyEmpty>) {
        let cred = caller::cred(req, 0);
        let tid = req.pid();
        let change = move |fs: &Arc<Fs>, file| fs.set_acl(file, &name, value.as_deref(), &caller::with_groups(&cred, tid));
        self.run_on_file(ino, change, move |got| reply_empty(got, reply));
    }

    /// Runs a lookup in directory `parent`.
    pub(super) fn run_lookup(
        &self,
        parent: Ino,
        body: impl FnMut(&mut Tx<'_>) -> Step<Attr> + Send + 'static,
        reply: Killable<ReplyEntry>,
    ) {
        let ahead = Arc::clone(&self.look_ahead);
        let reply = self.entry_reply(reply);
        self.run_op(self.entry(body, false), move |fs, got| {
            if !lane::is_lane() {
                ahead.waited(fs, parent);
            }
            reply(fs, got);
        });
    }

    /// Runs an operation that creates a directory entry.
    pub(super) fn run_new_entry(&self, body: impl FnMut(&mut Tx<'_>) -> Step<Attr> + Send + 'static, reply: Killable<ReplyEntry>) {
        self.run_change(self.entry(body, self.fs.syncs_names.load(Ordering::Relaxed)), self.entry_reply(reply));
    }

    /// Adds to an operation how long the kernel may cache the attributes that it returns. Not at all if the reply waits for the journal: until then,
    /// another host may change them, and the kernel would store the old ones.
    fn entry(
        &self,
        mut body: impl FnMut(&mut Tx<'_>) -> Step<Attr> + Send + 'static,
        waits: bool,
    ) -> impl FnMut(&mut Tx<'_>) -> Step<(Attr, Duration)> + Send + 'static {
        let fs = Arc::clone(&self.fs);
        let ttls = Arc::clone(&self.ttls);
        move |tx| {
            let a = body(tx)?;
            let ttl = if waits { NO_TTL } else { ttls.attribute_ttl(a.ino, may_cache(tx, &a)) };
            Ok((fs.with_pending_writes(a), ttl))
        }
    }

    fn entry_reply(&self, reply: Killable<ReplyEntry>) -> impl FnOnce(&Arc<Fs>, Result<(Attr, Duration), FsError>) + Send + 'static {
        let root = self.root;
        let known = Arc::clone(&self.known);
        let ttls = Arc::clone(&self.ttls);
        move |_, got| match (got, reply.take()) {
            (Ok((a, ttl)), Some(reply)) => {
                known.add_lookup(&a);
                reply.send(|reply| reply.entry_with_ttls(&ttl, &NO_TTL, &attr(&a, root), convert::generation(&a)));
            }
            (Ok((a, _)), None) => ttls.reply_dropped(a.ino),
            (Err(e), Some(reply)) => reply.error(errno(&e)),
            (Err(_), None) => {}
        }
    }

    /// Runs an operation that removes a name or replaces the file under it.
    pub(super) fn run_removal(&self, body: impl FnMut(&mut Tx<'_>) -> Step<()> + Send + 'static, reply: Killable<ReplyEmpty>) {
        self.run_change(self.removal(body), move |_, got| reply_empty(got, reply));
    }

    /// Like [`Self::run_removal`], for a rename while files have buffered appends. It first writes those of the files with these names.
    pub(super) fn run_rename_after_appends(
        &self,
        names: Vec<Hint>,
        body: impl FnMut(&mut Tx<'_>) -> Step<()> + Send + 'static,
        reply: Killable<ReplyEmpty>,
    ) {
        let fs = Arc::clone(&self.fs);
        let ticket = self.ticket.clone();
        let body = self.removal(body);
        self.fs.pool.spawn(move || {
            let written = names.iter().try_for_each(|Hint { parent, name }| fs.write_before_rename(*parent, name, &ticket));
            match written.and_then(|()| run_waiting(&fs, &ticket, Needs::new(), body)) {
                Ok(((), seq)) => when_durable(&fs, seq, Ok(()), move |_, got| reply_empty(got, reply)),
                Err(e) => reply_empty(Err(e), reply),
            }
        });
    }

    fn removal(
        &self,
        mut body: impl FnMut(&mut Tx<'_>) -> Step<()> + Send + 'static,
    ) -> impl FnMut(&mut Tx<'_>) -> Step<()> + Send + 'static {
        let ttls = Arc::clone(&self.ttls);
        move |tx| body(tx).inspect(|()| ttls.note_removed_names(&tx.effects))
    }

    pub(super) fn run_empty(&self, body: impl FnMut(&mut Tx<'_>) -> Step<()> + Send + 'static, reply: Killable<ReplyEmpty>) {
        let done = self.fs.io.after_journal(move |got| reply_empty(got, reply));
        self.run_op(body, move |_, got| done(got));
    }

    pub(super) fn file(&self, fh: FileHandle) -> Option<Arc<OpenFile>> {
        let file = self.fs.files.get(fh.0)?;
        // A guest is waiting, whatever scheduling policy the threads of its VM have.
        if file.how.write && file.is_disk.load(Ordering::Relaxed) {
            Originator::Known(Urgency::Application).set();
        }
        Some(file)
    }

    /// Like [`Self::file`], for a request that changes the file or fills the page cache.
    pub(super) fn used_file(&self, fh: FileHandle) -> Option<Arc<OpenFile>> {
        self.file(fh).inspect(|file| self.fs.note_use(file, fh.0))
    }

    pub(super) fn run_xattr(
        &self,
        ino: Ino,
        size: u32,
        body: impl FnMut(&mut Tx<'_>) -> Step<Vec<u8>> + Send + 'static,
        reply: Killable<ReplyXattr>,
    ) {
        self.run_op_with(read_needs(ino), body, move |_, got| reply_xattr(got, size, reply));
    }
}

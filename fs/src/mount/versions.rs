//! Snapshots, clones and rollbacks of disks, while programs use them. The rules are in `metadata::version`.
//!
//! A disk is changed while no write to it is in flight and its tree is on the LUN. So the snapshot has each write that had returned before,
//! and none that was sent after it. Writes wait for one transaction; what takes longer is done before. Snapshots of several disks are made
//! in one transaction.
//!
//! Invariant: no thread waits for a lock while it keeps writes away. If one is missing, it lets the writes continue, gets the lock, and tries
//! again. Otherwise two hosts could wait for each other.

use super::Fs;
use super::lock_release::ATTRIBUTES;
pub(crate) use super::version_state::{File, Readers};
use crate::error::{FsError, Step};
use crate::file::open_inode::OpenInodeRef;
use crate::file::pages::InodeAccess;
use crate::metadata::lock_names::{self, Class};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, require_empty};
use crate::metadata::{acl, inode, orphan, protection};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::posix::PosixError;
use luna_dlm::{LockError, Mode, Name};
use luna_format::attribute;
use luna_format::inode::{FLAG_FROZEN, FLAG_SWEEP, Inode};
use luna_format::{Ino, Kind};
use luna_journal::Sequence;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Feature level of a volume that can have snapshots.
const LEVEL: u32 = 2;
/// Attempts to get all locks at once.
const ATTEMPTS: u64 = 1000;
/// Time for the last close of a file to end.
const CLOSING: Duration = Duration::from_secs(1);
/// Frees places that writes do not use for this time at most, before it tries to make a snapshot. A program that writes fast always gets new
/// ones.
const FREEING: Duration = Duration::from_secs(5);

/// Rollbacks that are kept for the administrator at most.
const ROLLBACKS: usize = 100;
/// Deleted snapshots whose blocks are given to other versions at the same time.
const HAND_OVERS: usize = 4;

/// Disks that can have their snapshots at the same moment.
const MAX_DISKS: usize = 32;
/// Time to announce all of them.
const ANNOUNCED: Duration = Duration::from_secs(30);

/// A token makes a snapshot or clone for this time after it was read.
const TOKEN_LIFE: Duration = Duration::from_secs(60);

pub(crate) const TOKEN: &[u8] = attribute::TOKEN.as_bytes();
pub(crate) const MAKE: &[u8] = attribute::MAKE.as_bytes();

/// A command may wait for seconds until a failed host is recovered. Meanwhile a file may be removed, and its number used for another one. Or
/// the caller may have lost the right to read it.
pub(super) fn require_same(tx: &mut Tx<'_>, files: &[File]) -> Step<()> {
    for file in files {
        let i = inode::get(tx, file.ino)?;
        if i.generation != file.generation || file.readers.is_some_and(|then| then != Readers::of(i.mode, i.uid, i.gid)) {
            return Err(FsError::Stale.into());
        }
    }
    Ok(())
}

/// Name of a lock of which a host of an earlier release has the byte of its slot while it has the disk attached. No program uses it: `!ino` is no
/// inode number.
fn use_of(ino: Ino) -> Name {
    lock_names::posix(!ino)
}

fn refused(e: PosixError) -> FsError {
    if matches!(e, PosixError::Withdrawn) { FsError::Withdrawn(e.to_string()) } else { FsError::Busy }
}

/// Creates a snapshot without a name, which stays as long as it has clones.
fn freeze_as_hidden(tx: &mut Tx<'_>, image: Ino) -> Step<Ino> {
    let hidden = orphan::create(tx, image)?;
    let changed_ns = inode::get(tx, image)?.ctime_ns;
    version::freeze(tx, image, hidden)?;
    // The source was only read. With a new change time, tar would report that it has changed, and backups would read it again.
    inode::update(tx, image, |i| i.ctime_ns = changed_ns)?;
    Ok(hidden)
}

/// Gives a new snapshot or clone the ACL of its source. The command then gives it the source's mode, whose group bits would mean something else
/// without the ACL. A caller who may only write to the target must not change its ACL.
fn copy_acl(tx: &mut Tx<'_>, source: Ino, target: Ino, caller: u32) -> Step<()> {
    if caller == 0 || caller == inode::get(tx, target)?.uid { acl::copy_within_mode(tx, source, target) } else { Ok(()) }
}

/// The files of a change that needs them at rest.
pub(super) struct AtRest<'a> {
    /// No write to them is in flight, and their trees are on the LUN.
    pub(super) disks: &'a [Ino],
    /// New and empty. No write to them is in flight either: a program may have found them already.
    pub(super) new: &'a [Ino],
    /// No host has it open, and its tree is on the LUN.
    pub(super) closed: Option<Ino>,
}

impl Fs {
    /// Reading the extended attribute `user.luna.token` returns this. `caller`: the user ID.
    ///
    /// # Errors
    /// The file was removed.
    pub fn token(&self, tx: &mut Tx<'_>, ino: Ino, caller: u32) -> Step<Vec<u8>> {
        let i = inode::get(tx, ino)?;
        Ok(self.token_of((ino, i.generation), Readers::of(i.mode, i.uid, i.gid), caller))
    }

    pub(crate) fn token_of(&self, (ino, generation): (Ino, u64), readers: Readers, caller: u32) -> Vec<u8> {
        self.write_token((ino, generation), readers, self.volume.monotonic() + TOKEN_LIFE, caller).into_bytes()
    }

    pub(crate) fn write_token(&self, (ino, generation): (Ino, u64), readers: Readers, end: Duration, caller: u32) -> String {
        let (Readers(mode, uid, gid), end) = (readers, end.as_secs());
        let seal = self.tokens.hash_one((ino, generation, readers, end, caller));
        format!("{ino}:{generation}:{mode}:{uid}:{gid}:{end}:{seal:x}")
    }

    /// The file of a token that this caller has read on this mount, and when the token ends. The file may have changed since:
    /// [`require_same`]. Does not read the inode: if another host writes the file, that would take its lock away once more.
    pub(super) fn owner_of(&self, token: &str, caller: u32) -> Result<(File, Duration), FsError> {
        let numbers: Vec<u64> = token.split(':').take(6).map_while(|part| part.parse().ok()).collect();
        let &[ino, generation, mode, uid, gid, end] = &numbers[..] else { return Err(FsError::Invalid("a token")) };
        let (readers, end) = (Readers(mode as u32, uid as u32, gid as u32), Duration::from_secs(end));
        if self.write_token((ino, generation), readers, end, caller) != token {
            return Err(FsError::Stale);
        }
        Ok((File { ino, generation, readers: Some(readers) }, end))
    }

    /// The file whose content the caller wants. A token shows only for a short time that the caller can read it: a directory above it may be
    /// closed to the caller, or the caller may leave a group.
    fn source_of(&self, token: &str, caller: u32) -> Result<File, FsError> {
        let (file, end) = self.owner_of(token, caller)?;
        if self.volume.monotonic() < end { Ok(file) } else { Err(FsError::Stale) }
    }

    pub(crate) fn file(&self, ino: Ino) -> Result<File, FsError> {
        self.run_reading([ino], |tx| Ok(File::new(ino, inode::get(tx, ino)?.generation)))
    }

    /// Writing the extended attribute `user.luna.make` does this. `caller`: the user ID.
    ///
    /// # Errors
    /// Those of [`Self::snapshot`], [`Self::clone_disk`] and [`Self::roll_back`]; `Stale`: a file was removed, or the token has ended.
    pub fn make_version(self: &Arc<Self>, ino: Ino, command: &[u8], caller: u32) -> Result<(), FsError> {
        const WRONG: FsError = FsError::Invalid("a command for versions");
        let mut words: Vec<&str> = std::str::from_utf8(command).map_err(|_| WRONG)?.split_whitespace().collect();
        let is_durable = words.pop_if(|last| *last == "later").is_none();
        let source = |token| self.source_of(token, caller);
        let seq = match words[..] {
            ["snapshot", token] => self.snapshot_files(&[(source(token)?, self.file(ino)?)], caller)?,
            ["announce", token, group] => {
                return self.announce_snapshot(source(token)?, ino, (caller, group.parse().map_err(|_| WRONG)?));
            }
            ["snapshot", token, group, count] => {
                let group = (caller, group.parse().map_err(|_| WRONG)?);
                self.announce_snapshot(source(token)?, ino, group)?;
                self.snapshot_announced(group, count.parse().map_err(|_| WRONG)?)?
            }
            ["clone", token] => {
                let from = source(token)?;
                self.clone_file(from, self.file(ino)?, |tx| copy_acl(tx, from.ino, ino, caller))?
            }
            ["rollback", token] => {
                let (disk, snapshot) = (self.file(ino)?, source(token)?);
                self.roll_back_file(disk, snapshot)?;
                let mut done = self.rolled_back.lock();
                done.push((ino, snapshot.ino));
                done.truncate(ROLLBACKS);
                return Ok(());
            }
            ["check-rollback", token] => return self.check_rollback(self.file(ino)?, source(token)?),
            ["split", from] => return self.copy_inherited(ino, from.parse().map_err(|_| WRONG)?),
            ["split", "end", proof] => return self.leave_versions(ino, proof),
            _ => return Err(WRONG),
        };
        if is_durable { self.make_durable(seq) } else { Ok(()) }
    }

    /// Notes that a disk gets a snapshot, the new file `target`, together with others.
    fn announce_snapshot(&self, disk: File, target: Ino, group: (u32, u64)) -> Result<(), FsError> {
        // now, so that the command can name the file that does not qualify
        let target = self.run(|tx| {
            version::require_disk(tx, disk.ino)?;
            require_empty(tx, target)?;
            Ok(File::new(target, inode::get(tx, target)?.generation))
        })?;
        let (now, mut announced) = (self.volume.monotonic(), self.announced.lock());
        announced.retain(|_, (since, _)| now.saturating_sub(*since) < ANNOUNCED);
        let (_, pairs) = announced.entry(group).or_insert_with(|| (now, Vec::new()));
        if pairs.len() == MAX_DISKS {
            return Err(FsError::Invalid("too many images"));
        }
        pairs.push((disk, target));
        Ok(())
    }

    fn snapshot_announced(self: &Arc<Self>, group: (u32, u64), count: usize) -> Result<Sequence, FsError> {
        let pairs = self.announced.lock().remove(&group).map(|(_, pairs)| pairs).unwrap_or_default();
        if pairs.len() != count {
            // the others are on another mount, or were announced too long ago
            return Err(FsError::Stale);
        }
        let (caller, _) = group;
        self.snapshot_files(&pairs, caller)
    }

    /// Runs `f` while no host of an earlier release has one of the disks attached: its kernel would go on overwriting blocks that are inherited.
    pub(super) fn while_detached<T>(&self, disks: &[Ino], f: impl FnOnce() -> Result<T, FsError>) -> Result<T, FsError> {
        // several threads and hosts may do this at the same time
        let owner = self.next_owner.fetch_add(1, Ordering::Relaxed);
        let lock = |ino: &Ino| self.posix.setlk(&use_of(*ino), owner, 0, u64::from(u16::MAX), false, false, 0).map_err(refused);
        let result = disks.iter().try_for_each(lock).and_then(|()| f());
        for ino in disks {
            // fails only if this host has withdrawn; then the others have removed its locks
            let _ = self.posix.unlock(&use_of(*ino), owner, 0, u64::MAX);
        }
        result
    }

    pub(super) fn require_level(&self) -> Result<(), FsError> {
        self.follow_level();
        if self.has_level(LEVEL) { Ok(()) } else { Err(FsError::NotSupported("snapshots: the volume has feature level 1")) }
    }

    /// For each pair of a disk and a new, empty file: the present content of the disk becomes a snapshot, the file. All at the same moment.
    ///
    /// # Errors
    /// One of the files does not qualify, or the volume is full. Then there is no snapshot.
    pub fn snapshot(self: &Arc<Self>, pairs: &[(Ino, Ino)]) -> Result<(), FsError> {
        let files = |(disk, target): &(Ino, Ino)| Ok((self.file(*disk)?, self.file(*target)?));
        let seq = self.snapshot_files(&pairs.iter().map(files).collect::<Result<Vec<_>, FsError>>()?, 0)?;
        self.make_durable(seq)
    }

    fn snapshot_files(self: &Arc<Self>, files: &[(File, File)], caller: u32) -> Result<Sequence, FsError> {
        self.require_level()?;
        let (disks, new): (Vec<Ino>, Vec<Ino>) = files.iter().map(|(disk, target)| (disk.ino, target.ino)).unzip();
        let freeze = |tx: &mut Tx<'_>| {
            files.iter().try_for_each(|(disk, target)| {
                require_same(tx, &[*disk, *target])?;
                version::freeze(tx, disk.ino, target.ino)?;
                copy_acl(tx, disk.ino, target.ino, caller)
            })
        };
        let seq = self.while_detached(&disks, || self.change_at_rest(AtRest { disks: &disks, new: &new, closed: None }, freeze))?;
        for target in &new {
            let snapshot = self.inodes.get_or_insert(*target, &self.volume.locks);
            snapshot.is_frozen.store(true, Ordering::Release);
            self.sweep_if_needed(*target)?;
        }
        self.forget_attributes(disks.into_iter().chain(new));
        Ok(seq)
    }

    /// If the disk was being swept, its new snapshot has its list now.
    fn sweep_if_needed(self: &Arc<Self>, snapshot: Ino) -> Result<(), FsError> {
        if self.run(|tx| Ok(inode::get(tx, snapshot)?.flags & FLAG_SWEEP != 0))? {
            self.sweep_soon(self.inodes.get_or_insert(snapshot, &self.volume.locks));
        }
        Ok(())
    }

    /// `target`, a new and empty file, gets the content of a disk or snapshot.
    ///
    /// # Errors
    /// One of the files does not qualify, or the volume is full.
    pub fn clone_disk(self: &Arc<Self>, from: Ino, target: Ino) -> Result<(), FsError> {
        let seq = self.clone_file(self.file(from)?, self.file(target)?, |_| Ok(()))?;
        self.make_durable(seq)
    }

    /// `then` is the last part of the change.
    pub(super) fn clone_file(
        self: &Arc<Self>,
        source: File,
        new: File,
        mut then: impl FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<Sequence, FsError> {
        self.require_level()?;
        let (from, target) = (source.ino, new.ino);
        let seq = if self.run(|tx| Ok(inode::get(tx, from)?.flags & FLAG_FROZEN != 0))? {
            self.change_at_rest(AtRest { disks: &[], new: &[target], closed: None }, |tx| {
                require_same(tx, &[source, new])?;
                require_empty(tx, target)?;
                version::borrow(tx, target, from)?;
                then(tx)
            })?
        } else {
            let mut hidden = 0;
            let fork = |tx: &mut Tx<'_>| {
                require_same(tx, &[source, new])?;
                hidden = match version::unchanged_hidden_origin(tx, from)? {
                    Some(origin) => origin,
                    None => freeze_as_hidden(tx, from)?,
                };
                require_empty(tx, target)?;
                version::borrow(tx, target, hidden)?;
                then(tx)
            };
            let files = AtRest { disks: &[from], new: &[target], closed: None };
            let seq = self.while_detached(&[from], || self.change_at_rest(files, fork))?;
            self.sweep_if_needed(hidden)?;
            seq
        };
        self.forget_attributes([target]);
        Ok(seq)
    }

    /// `disk` gets the content of a snapshot. Its present content is lost.
    ///
    /// # Errors
    /// `Busy`: a program has the disk open.
    pub fn roll_back(self: &Arc<Self>, disk: Ino, from: Ino) -> Result<(), FsError> {
        self.roll_back_file(self.file(disk)?, self.file(from)?)
    }

    pub(crate) fn roll_back_file(self: &Arc<Self>, to: File, snapshot: File) -> Result<(), FsError> {
        self.require_level()?;
        let (disk, from) = (to.ino, snapshot.ino);
        let mut end = self.volume.monotonic() + CLOSING;
        let mut detach_idle = self.detach_idle.get();
        let seq = loop {
            let change = self.change_at_rest(AtRest { disks: &[disk], new: &[], closed: Some(disk) }, |tx| {
                require_same(tx, &[to, snapshot])?;
                protection::require_unprotected(&inode::get(tx, disk)?)?;
                let hidden = orphan::create(tx, disk)?;
                version::roll_back(tx, disk, from, hidden)
            });
            if matches!(change, Err(FsError::Busy))
                && let Some(detach) = detach_idle.take()
            {
                // A rollback that would fail anyway must not cost any host its attachment.
                self.check_rollback(to, snapshot)?;
                detach(disk);
                end = self.volume.monotonic() + CLOSING;
            }
            match change {
                // the kernel reports a close(2) later
                Err(FsError::Busy) if self.volume.monotonic() < end => self.volume.sleep(Duration::from_millis(10)),
                other => break other?,
            }
        };
        self.finish([disk], seq)
    }

    /// Fails if these files do not qualify for a rollback. Changes nothing, and does not check whether the image is open.
    fn check_rollback(&self, image: File, snapshot: File) -> Result<(), FsError> {
        self.require_level()?;
        self.run_reading([image.ino, snapshot.ino], |tx| {
            require_same(tx, &[image, snapshot])?;
            version::require_disk(tx, image.ino)?;
            protection::require_unprotected(&inode::get(tx, image.ino)?)?;
            let is_snapshot = inode::get(tx, snapshot.ino)?.flags & FLAG_FROZEN != 0;
            if is_snapshot { Ok(()) } else { Err(FsError::Invalid("not a snapshot").into()) }
        })
    }

    pub(super) fn forget_attributes(&self, changed: impl IntoIterator<Item = Ino>) {
        for ino in changed {
            if let Some(invalidate) = self.kernel.invalidate.get() {
                // fails if the kernel has none
                let _ = invalidate(ino, ATTRIBUTES, 0);
            }
        }
    }

    /// Makes the change durable, and the kernel forget the attributes of the files.
    pub(super) fn finish(&self, changed: impl IntoIterator<Item = Ino>, seq: Sequence) -> Result<(), FsError> {
        self.forget_attributes(changed);
        self.make_durable(seq)
    }

    fn make_durable(&self, seq: Sequence) -> Result<(), FsError> {
        if self.io.disabled.contains(Rule::SyncAtEnd) { Ok(()) } else { self.volume.sync_to(seq) }
    }

    /// See [`crate::volume::HandOver`]. Runs on a few worker threads: it may wait for the writes of a virtual machine, and a thousand snapshots
    /// may be deleted at once.
    pub(super) fn hand_over_soon(self: &Arc<Self>, ino: Ino) {
        let mut jobs = self.hand_overs.lock();
        if jobs.running.contains(&ino) || !jobs.waiting.insert(ino) || jobs.threads == HAND_OVERS {
            return;
        }
        jobs.threads += 1;
        let fs = Arc::clone(self);
        self.pool.spawn(move || {
            let next = || fs.hand_overs.lock().begin();
            while let Some(ino) = next() {
                if let Err(error) = fs.hand_over(ino) {
                    tracing::warn!(ino, %error, "cannot free a deleted snapshot; trying again later");
                }
                fs.hand_overs.lock().running.remove(&ino);
            }
        });
    }

    fn hand_over(self: &Arc<Self>, ino: Ino) -> Result<(), FsError> {
        let successor = |tx: &mut Tx<'_>| Ok(orphan::get_orphan(tx, ino)?.filter(|i| i.children == 1));
        // a sweep of the deleted one would keep its list dirty
        let dying = self.inodes.get_or_insert(ino, &self.volume.locks);
        let _turn = dying.take_version_turn();
        for _ in 0..ATTEMPTS {
            let Some(child) = self.run(successor)?.map(|i| i.successor) else { break };
            // This keeps the limit of the sweep in memory until the sweep starts.
            let heir = self.inodes.get_or_insert(child, &self.volume.locks);
            let change = self.change_at_rest(AtRest { disks: &[child], new: &[], closed: Some(ino) }, |tx| {
                let Some(i) = successor(tx)?.filter(|i| i.successor == child) else { return Err(FsError::Stale.into()) };
                version::hand_over(tx, ino)?;
                orphan::free(tx, ino, &Inode { origin: 0, ..i })
            });
            if change.is_ok() {
                self.volume.note_handed_over(ino, child);
            }
            match change {
                // the successor was deleted too, and has given all to its own successor
                Err(FsError::Stale) if !self.stopping.load(Ordering::Acquire) => {}
                // if another host has the disk open, that host sweeps it
                Ok(_) if self.volume.is_open(child) || self.volume.locks.try_want(&lock_names::open(child), Mode::Ex).is_ok() => {
                    self.sweep_soon(heir);
                    break;
                }
                // the next sweep of the orphans tries again
                Ok(_) | Err(FsError::Busy | FsError::Stale | FsError::WouldBlock) => break,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Runs a change while no write to these files is in flight, and the trees of the disks are on the LUN.
    ///
    /// # Errors
    /// `Busy`: a program has `closed` open.
    pub(super) fn change_at_rest(
        self: &Arc<Self>,
        AtRest { disks, new, closed }: AtRest<'_>,
        mut change: impl FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<Sequence, FsError> {
        // in one order, or two commands could wait for each other
        let all: BTreeSet<Ino> = disks.iter().chain(new).copied().collect();
        let inodes: Vec<_> = all.into_iter().map(|disk| self.inodes.get_or_insert(disk, &self.volume.locks)).collect();
        let _turns: Vec<_> = inodes.iter().map(|inode| inode.take_version_turn()).collect();
        let mut change = |tx: &mut Tx<'_>| {
            if closed.is_some_and(|ino| self.volume.is_open(ino)) { Err(FsError::Busy.into()) } else { change(tx) }
        };
        let has_tree: Vec<bool> =
            inodes.iter().map(|inode| disks.contains(&inode.ino) && !self.io.disabled.contains(Rule::WriteTreeBefore)).collect();
        let mut needs = Needs::new();
        for attempt in 0..ATTEMPTS {
            if self.stopping.load(Ordering::Acquire) {
                return Err(FsError::WouldBlock);
            }
            if let Some(ino) = closed {
                self.volume.write_back(&lock_names::inode(ino))?;
                // this host keeps the lock in its cache
                match self.volume.locks.try_want(&lock_names::open(ino), Mode::Ex) {
                    Ok(_) => {}
                    Err(LockError::WouldBlock) => return Err(FsError::Busy),
                    Err(e @ LockError::Withdrawn) => return Err(FsError::Withdrawn(e.to_string())),
                }
            }
            // most of the work now, while writes continue
            for (inode, has_tree) in inodes.iter().zip(&has_tree) {
                if !has_tree {
                    self.io.with_ex(inode, Wait::Yes, |_| Ok(Some(())))?;
                    continue;
                }
                let time_limit = || {
                    let end = self.volume.monotonic() + FREEING;
                    move || self.volume.monotonic() < end && !self.stopping.load(Ordering::Acquire)
                };
                if !new.is_empty() && attempt == 0 {
                    self.io.free_rounding(inode, &time_limit())?;
                }
                self.io.free_staged_beside_writes(inode, &time_limit())?;
                self.volume.write_back(inode.handle.name())?;
                self.volume.flush_data_of(inode.ino)?;
            }
            let done = self.try_change_at_rest((&inodes, &has_tree), closed, &mut needs, &mut change);
            inodes.iter().for_each(|inode| inode.handle.finished());
            if let Some(seq) = done? {
                return Ok(seq);
            }
            self.volume.prepare(&mut needs, &mut change)?;
            self.volume.sleep(Duration::from_millis(attempt.min(20)));
        }
        Err(FsError::WouldBlock)
    }

    /// `None`: something is missing.
    fn try_change_at_rest(
        &self,
        (inodes, has_tree): (&[OpenInodeRef], &[bool]),
        closed: Option<Ino>,
        needs: &mut Needs,
        change: &mut impl FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<Option<Sequence>, FsError> {
        // The origin of a clone, for example. If these were only tried, hosts that need the same ones could take them from each other for ever.
        let is_other = |name: &Name| inodes.iter().all(|inode| inode.handle.name() != name);
        let is_inode = |name: &Name| matches!(lock_names::split(name), Some((Class::Inode, _)));
        let others: Needs = needs.extract_if(.., |name, mode| *mode == Mode::Ex && is_inode(name) && is_other(name)).collect();
        let mut at_rest = |all: &[InodeAccess]| {
            // no host can open that file until this is dropped
            let open_lock = closed.map(|ino| self.volume.locks.try_hold(&lock_names::open(ino), Mode::Ex));
            if matches!(open_lock, Some(None)) {
                return Ok(None);
            }
            let mut held = others.clone();
            for ((inode, access), has_tree) in inodes.iter().zip(all).zip(has_tree) {
                if *has_tree && !self.io.free_staged(inode, access, Wait::ForLun)? {
                    return Ok(None);
                }
                if *has_tree {
                    self.volume.write_back(inode.handle.name())?;
                }
                needs.remove(inode.handle.name());
                held.append(&mut access.held_locks(&inode.handle));
            }
            let ran = self.volume.run_given(&held, needs, Wait::ForLun, |tx| {
                tx.reveal_data();
                change(tx)?;
                Ok(inodes.iter().map(|inode| tx.effects.contains(&version::content_replaced(inode.ino))).collect::<Vec<bool>>())
            });
            match ran {
                Ok(RunResult::Done(has_new_tree, seq)) => {
                    for (inode, has_new_tree) in inodes.iter().zip(has_new_tree) {
                        // The nodes of another tree can lie where older ones were, and the deadlist may belong to another version now.
                        let kept = (!has_new_tree).then_some(Kind::ExtentNode);
                        self.volume.meta.lock().drop_clean_except(inode.handle.name(), kept);
                    }
                    Ok(Some(seq))
                }
                Ok(RunResult::WouldWait) | Err(FsError::WouldBlock) => Ok(None),
                Err(e) => Err(e),
            }
        };
        if self.io.disabled.contains(Rule::KeepWritesAway) {
            let (all, _others) = self.io.hold_all(inodes, &others)?;
            return at_rest(&all);
        }
        self.io.with_all_ex(inodes, &others, at_rest)
    }
}

//! open(2) with O_CREAT. Another host may have created the file since the kernel's lookup, so this may also open and truncate an existing one.
//!
//! Invariant: each step checks the generation. No lock is kept between the steps, so the file may be removed and its inode number reused.

use super::killable::Killable;
use super::opening::{Opened, check_existing};
use super::request::{FuseRequest, when_durable};
use crate::error::{FsError, Stop};
use crate::file::{OpenFile, OpenMode};
use crate::metadata::name_hints::Hint;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, protection};
use crate::mount::Fs;
use crate::op::{self, Attr, Cred};
use crate::volume::{Needs, Ticket, Wait};
use fuser::ReplyCreate;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The arguments of a CREATE request.
pub(super) struct Creation {
    pub(super) name: Hint,
    pub(super) mode: u32,
    /// The flags of open(2).
    pub(super) flags: i32,
    /// A truncation also clears the set-ID bits.
    pub(super) kill_priv: bool,
    pub(super) cred: Cred,
}

impl FuseRequest<'_> {
    pub(super) fn create_and_open(&self, creation: Creation, reply: Killable<ReplyCreate>) {
        let Creation { name, mode, flags, kill_priv, cred } = creation;
        let how = OpenMode::from_flags(flags);
        let done = self.created_reply(Some(name.clone()), reply);
        let Hint { parent, name } = name;
        let fs = Arc::clone(&self.fs);
        let body = self.checked([parent], move |tx| {
            if flags & libc::O_EXCL == 0 {
                match op::lookup(tx, parent, &name) {
                    Ok(a) if flags & libc::O_TRUNC == 0 && fs.is_damaged(tx, a.ino)? => return Err(FsError::Incomplete.into()),
                    Ok(a) => return check_existing(tx, a, flags, &cred).map(|a| (fs.with_pending_writes(a), false)),
                    Err(Stop::Error(FsError::NotFound)) => {}
                    Err(e) => return Err(e),
                }
            }
            op::create(tx, parent, &name, mode, 0, &cred).map(|a| (a, true))
        });
        let ticket = self.ticket.clone();
        self.run_batch(Needs::new(), body, move |fs, got| match got {
            Err(e) => done(fs, Err(e)),
            Ok(((a, true), seq)) => {
                let done = move |fs: &Arc<Fs>, got| when_durable(fs, seq, got, done);
                match open_same(fs, &a, how, Wait::No).transpose() {
                    Some(opened) => done(fs, opened.map(|f| (a, f))),
                    None => open_in_pool(fs, a, how, done),
                }
            }
            Ok(((a, false), _)) if flags & libc::O_TRUNC == 0 => open_in_pool(fs, a, how, done),
            Ok(((a, false), _)) => {
                let theirs = Arc::clone(fs);
                truncate_same(fs, a, kill_priv, ticket, move |got| match got {
                    Ok(now) => open_in_pool(&theirs, now, how, done),
                    Err(e) => done(&theirs, Err(e)),
                });
            }
        });
    }
}

/// Truncates the file with these attributes, and calls `done` with its new ones. After ESTALE, the kernel resolves the path again.
fn truncate_same(fs: &Fs, a: Attr, kill_priv: bool, ticket: Ticket, done: impl FnOnce(Result<Attr, FsError>) + Send + 'static) {
    let inode = fs.inodes.get_or_insert(a.ino, &fs.volume.locks);
    let first = move |tx: &mut Tx<'_>| {
        let i = inode::get(tx, a.ino)?;
        if i.generation != a.generation {
            return Err(FsError::Stale.into());
        }
        protection::require_unprotected(&i)?;
        Ok(ticket.pin()?)
    };
    fs.io.resize(inode, (0, kill_priv), first, move |tx| op::getattr(tx, a.ino), done);
}

/// Opens the file with these attributes. The check comes second, because an open file keeps its number.
fn open_same(fs: &Arc<Fs>, a: &Attr, how: OpenMode, wait: Wait) -> Result<Option<Arc<OpenFile>>, FsError> {
    match fs.open(a.ino, how, wait)? {
        Some(other) if other.inode.generation.load(Ordering::Acquire) != a.generation => {
            fs.close(other);
            Err(FsError::Stale)
        }
        opened => Ok(opened),
    }
}

/// Opens a file on a worker thread, where it may wait.
fn open_in_pool(fs: &Arc<Fs>, a: Attr, how: OpenMode, done: impl FnOnce(&Arc<Fs>, Opened) + Send + 'static) {
    let theirs = Arc::clone(fs);
    fs.pool.spawn(move || {
        let opened = open_same(&theirs, &a, how, Wait::Yes).and_then(|o| o.ok_or(FsError::WouldBlock));
        done(&theirs, opened.map(|f| (a, f)));
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::hosts::{Host, quiet_hosts};
    use crate::volume::reaper;
    use std::sync::mpsc::channel;

    /// Returns the attributes of a removed file, and of a file with four bytes that has its inode number now.
    fn reuse_a_number(host: &Host) -> (Attr, Attr) {
        let fs = &host.fs;
        let root = fs.volume.sb().root_ino;
        let create = |name: &[u8]| fs.run(|tx| op::create(tx, root, name, 0o644, 0, &Cred::default())).expect("create");
        let old = create(b"old");
        fs.run(|tx| op::unlink(tx, root, b"old")).expect("unlink");
        reaper::reap(&fs.volume, old.ino).expect("reap");
        fs.volume.checkpoint().expect("checkpoint");
        let new = (0..1000).map(|n| create(format!("new{n}").as_bytes())).find(|a| a.ino == old.ino).expect("the number is reused");
        let file = fs.open_wait(new.ino, libc::O_WRONLY).expect("open");
        fs.pwrite(&file, 0, b"data", |_| ()).expect("write");
        fs.close(file);
        (old, new)
    }

    #[test]
    fn a_file_with_a_reused_number_is_not_truncated() {
        let hosts = quiet_hosts(1);
        let fs = &hosts[0].fs;
        let (old, new) = reuse_a_number(&hosts[0]);
        let truncate = |a| {
            let (sender, result) = channel();
            truncate_same(fs, a, false, Ticket::default(), move |got| drop(sender.send(got)));
            result.recv().expect("a reply")
        };
        std::assert_matches!(truncate(old), Err(FsError::Stale));
        assert_eq!(fs.run(|tx| op::getattr(tx, new.ino)).expect("getattr").size, 4);
        assert_eq!(truncate(new).expect("truncate").size, 0);
    }

    #[test]
    fn a_file_with_a_reused_number_is_not_opened() {
        let hosts = quiet_hosts(1);
        let fs = &hosts[0].fs;
        let (old, new) = reuse_a_number(&hosts[0]);
        let open = |a| {
            let (sender, result) = channel();
            open_in_pool(fs, a, OpenMode::from_flags(libc::O_RDONLY), move |_, got| drop(sender.send(got)));
            result.recv().expect("a reply")
        };
        std::assert_matches!(open(old), Err(FsError::Stale));
        let (_, file) = open(new).expect("open");
        assert_eq!(file.inode.opens.lock().total, 1, "the refused handle is still open");
        fs.close(file);
    }
}

//! `stat` of the mount point. Hypervisors call it all the time, and declare the storage dead if it takes two seconds. So while a host is
//! being recovered or the LUN is away, the reply comes from memory.
//!
//! Invariant: in normal operation the reply is as new as that for any other directory.

use super::attr_ttl::{AttributeTtls, read_needs};
use super::convert::{attr, errno};
use crate::error::FsError;
use crate::metadata::lock_names;
use crate::mount::Fs;
use crate::op::{self, Attr};
use crate::volume::{RunResult, Wait};
use fuser::ReplyAttr;
use luna_dlm::Mode;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A reply that takes longer comes from memory, whatever the reason.
const PATIENCE: Duration = Duration::from_secs(1);
type WaitingReply = Arc<Mutex<Option<ReplyAttr>>>;

/// Replies that come from memory if they are still there at this time, and whether a thread waits for them.
#[derive(Default)]
struct LateReplies(VecDeque<(Instant, WaitingReply)>, bool);

/// The newest known attributes of the root directory.
#[derive(Default)]
pub(super) struct RootAttributes {
    last: Mutex<Option<Attr>>,
    late: Mutex<LateReplies>,
}

impl RootAttributes {
    /// Sends the attributes from memory. Returns the reply if there are none.
    fn reply(&self, fs: &Fs, reply: ReplyAttr) -> Option<ReplyAttr> {
        let Some(last) = *self.last.lock() else { return Some(reply) };
        reply.attr(&Duration::ZERO, &attr(&last, fs.volume.sb().root_ino));
        None
    }

    /// Serves the late replies until there are none. They all wait for the same time, so they are in order.
    fn serve_late(&self, fs: &Fs) {
        loop {
            let (due, reply) = {
                let mut late = self.late.lock();
                let Some(next) = late.0.pop_front() else {
                    late.1 = false;
                    return;
                };
                next
            };
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let mut waiting = reply.lock();
            *waiting = waiting.take().and_then(|reply| self.reply(fs, reply));
        }
    }

    /// Replies to `getattr` of the root directory.
    pub(super) fn getattr(self: &Arc<Self>, fs: &Arc<Fs>, ttls: &Arc<AttributeTtls>, reply: ReplyAttr) {
        let (root, ttls, known) = (fs.volume.sb().root_ino, Arc::clone(ttls), Arc::clone(self));
        let read = move |fs: &Fs, wait| {
            let run = fs.volume.run_with(&mut read_needs(root), wait, |tx| {
                let a = op::getattr(tx, root)?;
                Ok((a, ttls.attribute_ttl(root, tx.has(&lock_names::inode(root), Mode::Pr))))
            });
            Ok::<_, FsError>(match run? {
                RunResult::Done((a, valid), _) => {
                    *known.last.lock() = Some(a);
                    Some((a, valid))
                }
                RunResult::WouldWait => None,
            })
        };
        let answer = move |reply: ReplyAttr, got: Result<(Attr, Duration), FsError>| match got {
            Ok((a, valid)) => reply.attr(&valid, &attr(&a, root)),
            Err(e) => reply.error(errno(&e)),
        };
        match read(fs, Wait::No).transpose() {
            Some(got) => answer(reply, got),
            None => {
                let disturbed = fs.is_disturbed.get().is_some_and(|is_disturbed| is_disturbed());
                let Some(reply) = (if disturbed { self.reply(fs, reply) } else { Some(reply) }) else { return };
                let shared = Arc::new(Mutex::new(Some(reply)));
                let (for_job, theirs) = (Arc::clone(fs), Arc::clone(&shared));
                fs.pool.spawn(move || {
                    let got = read(&for_job, Wait::Yes).and_then(|got| got.ok_or(FsError::WouldBlock));
                    if let Some(reply) = theirs.lock().take() {
                        answer(reply, got);
                    }
                });
                self.reply_late(fs, shared);
            }
        }
    }

    /// Sends the reply from memory if it is still there after [`PATIENCE`]. On a thread of its own: those of the pool may all be waiting.
    fn reply_late(self: &Arc<Self>, fs: &Arc<Fs>, reply: WaitingReply) {
        {
            let mut late = self.late.lock();
            late.0.push_back((Instant::now() + PATIENCE, reply));
            if std::mem::replace(&mut late.1, true) {
                return;
            }
        }
        let (fs, theirs) = (Arc::clone(fs), Arc::clone(self));
        if std::thread::Builder::new().name("luna-root".into()).spawn(move || theirs.serve_late(&fs)).is_err() {
            self.late.lock().1 = false;
        }
    }
}

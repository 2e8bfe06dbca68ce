//! `stat` of the mount point. Hypervisors call it all the time, and declare the storage dead if it takes two seconds. So while a host is
//! being recovered or the LUN is unreachable, the reply comes from memory.
//!
//! Invariant: in normal operation the reply is as new as that for any other directory.

use super::attr_ttl::{AttributeTtls, read_needs};
use super::convert::{attr, reply_with};
use super::killable::Killable;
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
const MAX_REPLY_TIME: Duration = Duration::from_secs(1);
type WaitingReply = Arc<Mutex<Option<Killable<ReplyAttr>>>>;

/// The pending replies that are sent from memory once their deadline has passed.
#[derive(Default)]
struct LateReplies {
    queue: VecDeque<(Instant, WaitingReply)>,
    has_thread: bool,
}

/// The newest known attributes of the root directory.
#[derive(Default)]
pub(super) struct RootAttributes {
    last: Mutex<Option<Attr>>,
    late: Mutex<LateReplies>,
}

impl RootAttributes {
    /// Reads the attributes in the background, so that even the first `stat` need not wait for a silent host.
    pub(super) fn start(fs: &Arc<Fs>) -> Arc<Self> {
        let known = Arc::<Self>::default();
        let theirs = Arc::clone(&known);
        let volume = Arc::clone(&fs.volume);
        fs.pool.spawn_background(move || {
            let root = volume.sb().root_ino;
            if let Ok(RunResult::Done(attr, _)) = volume.run_with(&mut read_needs(root), Wait::Yes, |tx| op::getattr(tx, root)) {
                theirs.last.lock().get_or_insert(attr);
            }
        });
        known
    }

    /// Sends the attributes from memory. Returns the reply if there are none.
    fn reply(&self, fs: &Fs, reply: Killable<ReplyAttr>) -> Option<Killable<ReplyAttr>> {
        let Some(last) = *self.last.lock() else { return Some(reply) };
        reply.take()?.send(|reply| reply.attr(&Duration::ZERO, &attr(&last, fs.volume.sb().root_ino)));
        None
    }

    /// Serves the late replies until there are none. They all wait for the same time, so they are in order.
    fn serve_late(&self, fs: &Fs) {
        loop {
            let (due, reply) = {
                let mut late = self.late.lock();
                let Some(next) = late.queue.pop_front() else {
                    late.has_thread = false;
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
    pub(super) fn getattr(self: &Arc<Self>, fs: &Arc<Fs>, ttls: &Arc<AttributeTtls>, reply: Killable<ReplyAttr>) {
        let root = fs.volume.sb().root_ino;
        let ttls = Arc::clone(ttls);
        let known = Arc::clone(self);
        let read = move |fs: &Fs, wait| {
            let run = fs.volume.run_with(&mut read_needs(root), wait, |tx| {
                let a = op::getattr(tx, root)?;
                Ok((a, ttls.attribute_ttl(root, tx.has(&lock_names::inode(root), Mode::Pr))))
            });
            Ok::<_, FsError>(match run? {
                RunResult::Done((a, ttl), _) => {
                    *known.last.lock() = Some(a);
                    Some((a, ttl))
                }
                RunResult::WouldWait => None,
            })
        };
        let answer = move |reply: Killable<ReplyAttr>, got: Result<(Attr, Duration), FsError>| {
            reply_with(got, reply, |(a, ttl), reply| reply.attr(&ttl, &attr(&a, root)));
        };
        match read(fs, Wait::No).transpose() {
            Some(got) => answer(reply, got),
            None => {
                let is_degraded = fs.volume.cluster.is_degraded();
                let Some(reply) = (if is_degraded { self.reply(fs, reply) } else { Some(reply) }) else { return };
                let shared = Arc::new(Mutex::new(Some(reply)));
                let for_job = Arc::clone(fs);
                let theirs = Arc::clone(&shared);
                let refresh = move || {
                    let got = read(&for_job, Wait::Yes).and_then(|got| got.ok_or(FsError::WouldBlock));
                    if let Some(reply) = theirs.lock().take() {
                        answer(reply, got);
                    }
                };
                // With attributes in memory, the caller waits only for a moment.
                if self.last.lock().is_some() {
                    fs.pool.spawn_background(refresh);
                } else {
                    fs.pool.spawn(refresh);
                }
                self.reply_late(fs, shared);
            }
        }
    }

    /// Sends the reply from memory if it is still there after [`MAX_REPLY_TIME`]. On a thread of its own: those of the pool may all be waiting.
    fn reply_late(self: &Arc<Self>, fs: &Arc<Fs>, reply: WaitingReply) {
        {
            let mut late = self.late.lock();
            late.queue.push_back((Instant::now() + MAX_REPLY_TIME, reply));
            if std::mem::replace(&mut late.has_thread, true) {
                return;
            }
        }
        let fs = Arc::clone(fs);
        let theirs = Arc::clone(self);
        if luna_sys::threads::spawn("luna-root", move || theirs.serve_late(&fs)).is_err() {
            self.late.lock().has_thread = false;
        }
    }
}

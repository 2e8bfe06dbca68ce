//! Decides whether another daemon may resume this one's files, and leaves it a note in the mirror.
//!
//! Invariants:
//! - Once an application has got an error because this host has lost the volume, nothing is resumed any more.
//! - A daemon exits for another one only after a cause that [`is_harmless`] lists.

use crate::options::Supervisor;
use luna_cluster::{Footprint, StopCause};
use luna_control::resume::{Interruption, LostFile, Resume};
use luna_format::VolumeId;
use luna_fs::file::Mirror;
use luna_fs::fuse::restart::SavedSession;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(crate) const REFUSED_FLUSH: &str = "the LUN could not store all completed writes";

/// Whether the cause itself gives no reason to doubt the content of the LUN or the identity of this host. The next daemon still has to prove
/// that nothing was lost.
pub(crate) fn is_harmless(cause: StopCause) -> bool {
    matches!(cause, StopCause::Evicted | StopCause::IoFailed)
}

/// A LUN, and the instance of its server in whose cache unflushed writes may be.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct NotedLun {
    pub(crate) address: String,
    pub(crate) instance: Option<String>,
}

impl NotedLun {
    pub(crate) fn at(address: String) -> Self {
        Self { instance: luna_lun::server_instance(&address), address }
    }
}

/// Why a daemon has exited by itself.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Eviction {
    pub(crate) reason: String,
    /// Applications may have been waiting since then.
    pub(crate) last_heartbeat_ms: u64,
}

/// For how long after its last heartbeat a host may resume.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Limit {
    pub(crate) ms: u64,
    /// The mount option `resume_within` has set it.
    pub(crate) is_explicit: bool,
}

/// What the next daemon needs besides the open files. `luna restart` passes it to other releases.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Note {
    pub(crate) volume: VolumeId,
    /// A LUN is noted before this host writes to it.
    pub(crate) luns: Vec<NotedLun>,
    /// As in the membership log, while this host was a member.
    pub(crate) resumable_since: u64,
    /// It names the slot whose journal batches the ring counts.
    pub(crate) footprint: Option<Footprint>,
    pub(crate) session: Option<SavedSession>,
    /// Why nothing can be resumed at present.
    pub(crate) obstacle: Option<String>,
    /// Why nothing can ever be resumed again.
    pub(crate) end: Option<String>,
    pub(crate) eviction: Option<Eviction>,
    /// A recent heartbeat that has renewed the lease, of the last daemon that has served requests.
    pub(crate) heartbeat_ms: u64,
    /// The limit of the mount, for its supervisor.
    pub(crate) limit: Option<Limit>,
    pub(crate) crash_is_fatal_until_ms: u64,
    pub(crate) unmirrored_inodes: u64,
    /// 0.7.0 may have started this supervisor below another one, which would take its exit for a crash of its own daemon.
    pub(crate) supervisor_pid: Option<u32>,
    pub(crate) last: Option<Interruption>,
    pub(crate) lost_files: Vec<LostFile>,
}

impl Note {
    pub(crate) fn read(mirror: &Mirror) -> Self {
        serde_json::from_slice(&mirror.note()).unwrap_or_default()
    }

    /// Applications may have been waiting since then, and the other hosts may have taken this one for dead.
    pub(crate) fn last_heartbeat_ms(&self) -> u64 {
        self.eviction.as_ref().map_or(0, |eviction| eviction.last_heartbeat_ms).max(self.heartbeat_ms)
    }

    /// Why no daemon may resume from this state.
    pub(crate) fn refusal(&self, mirror: &Mirror) -> Option<String> {
        let overflow = || mirror.has_overflowed().then(|| "too many files were open or locked at once; unmount and mount again".into());
        let is_early = self.resumable_since == 0 || self.session.is_none();
        let early = || is_early.then(|| "the other hosts have not been told yet; wait a moment".into());
        self.end.clone().or_else(|| self.obstacle.clone()).or_else(overflow).or_else(early)
    }
}

pub(crate) struct Resumption {
    pub(crate) mirror: Arc<Mirror>,
    supervisor: Arc<dyn Supervisor>,
    note: Mutex<Note>,
}

impl Resumption {
    pub(crate) fn new(mirror: Arc<Mirror>, supervisor: Arc<dyn Supervisor>) -> Self {
        Self { note: Mutex::new(Note::read(&mirror)), mirror, supervisor }
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Note) -> T) -> T {
        read(&self.note.lock())
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Note) -> T) -> T {
        let mut note = self.note.lock();
        let result = change(&mut note);
        self.mirror.set_note(&serde_json::to_vec(&*note).unwrap_or_default());
        result
    }

    pub(crate) fn note_new_lun(&self, address: String) {
        self.update(|note| {
            if note.luns.iter().all(|known| known.address != address) {
                note.luns.push(NotedLun::at(address));
            }
        });
    }

    /// Never blocks, and takes no lock of the cluster or the file system.
    pub(super) fn exit_if_possible(&self, cause: StopCause, reason: &str, last_heartbeat_ms: u64) {
        if self.read(|note| note.end.is_some()) {
            return;
        }
        let refusal = self.update(|note| {
            note.eviction.get_or_insert_with(|| Eviction { reason: reason.to_owned(), last_heartbeat_ms });
            let refused_flush = || luna_lun::has_refused_flush().then(|| REFUSED_FLUSH.to_owned());
            let harmful_cause = (!is_harmless(cause)).then(|| reason.to_owned());
            note.end = harmful_cause.or_else(|| note.refusal(&self.mirror)).or_else(refused_flush);
            note.end.clone()
        });
        let Some(refusal) = refusal else { self.supervisor.exit() };
        tracing::error!(refusal, "the open files of this host cannot be resumed");
    }

    pub(crate) fn status(&self) -> Resume {
        let mirror = &self.mirror;
        let note = self.note.lock().clone();
        let describe =
            |pid: u32| Some(format!("{pid} ({})", std::fs::read(format!("/proc/{pid}/comm")).ok()?.trim_ascii_end().escape_ascii()));
        let lost_files = note.lost_files.iter().map(|file| LostFile {
            is_open: mirror.has_failed_handle(file.ino),
            failed_processes: mirror.failed_processes(file.ino).into_iter().filter_map(describe).collect(),
            ..file.clone()
        });
        let crash_is_fatal_for_seconds = note.crash_is_fatal_until_ms.saturating_sub(luna_lun::boottime_ms()).div_ceil(1000);
        Resume {
            is_automatic: false,
            within_seconds: 0,
            unmirrored_inodes: mirror.unmirrored_inodes() as u64,
            obstacle: note.refusal(mirror),
            crash_is_fatal_for_seconds,
            last: note.last.clone(),
            lost_files: lost_files.collect(),
        }
    }
}

#[cfg(test)]
mod golden_tests;

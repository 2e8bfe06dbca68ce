//! Takes over the FUSE connection of a daemon that has crashed or was evicted (`docs/internals/resume.md`). The new daemon joins as any mount
//! does, so the cluster evicts, fences and recovers the old one as usual.
//!
//! Invariants:
//! - Until the commit, an error leaves the mirror and the connection as they were, so that another daemon can try again.
//! - Neither the redo nor the commit begins after the time limit, whatever has interrupted the mount.

use super::continuity::{self, refused};
use super::file_system::{commands, start_background};
use super::readiness;
use super::threads::spawn;
use crate::cluster::host::now_ms;
use crate::commands::control::Control;
use crate::error::NodeError;
use crate::options::MountOptions;
use crate::reports::history::tell;
use crate::state::MountState;
use crate::state::activity::unix_ms;
use crate::state::resumption::{Limit, Note};
use luna_control::resume::{self, Interruption};
use luna_format::cluster::{EVENT_NOT_RESUMED, EVENT_RESUMED};
use luna_format::superblock::Superblock;
use luna_format::{Ino, VolumeId};
use luna_fs::file::Mirror;
use luna_fs::fuse::FuseMount;
use luna_fs::mount::{Fs, LossCause, LostFile, ReclaimError, Reclaimed};
use luna_lun::LunSpec;
use luna_lun::span::Span;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

/// The log of the mount names all lost files. Status and the membership log have room for fewer, and prefer the disks of VMs.
const MAX_LISTED_FILES: usize = 100;
const MAX_EVENTS: usize = 8;
/// With this, the list fits into the note.
const MAX_PATH_CHARS: usize = 256;
/// The heartbeat in the note of a healthy daemon is younger than this.
const MIN_STALL_MS: u64 = 3000;

/// The end of the time in which a mount may be resumed.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    last_heartbeat_ms: u64,
    limit: Limit,
}

impl Deadline {
    /// The deadline of the daemon that has left this mirror. `None` if it has not written its note.
    pub fn of(mirror: &Mirror) -> Option<Self> {
        let note = Note::read(mirror);
        Some(Self { last_heartbeat_ms: note.last_heartbeat_ms(), limit: note.limit? })
    }

    /// Whether the mount option `resume_within` has set it.
    pub fn is_explicit(self) -> bool {
        self.limit.is_explicit
    }

    /// Fails if it has passed.
    pub fn check(self) -> Result<(), NodeError> {
        let gap_ms = now_ms().saturating_sub(self.last_heartbeat_ms);
        if gap_ms <= self.limit.ms {
            return Ok(());
        }
        Err(refused(&format!(
            "the last heartbeat was {} s ago, so the VMs may have been started elsewhere (resume_within={}s)",
            gap_ms.div_ceil(1000),
            self.limit.ms / 1000
        )))
    }
}

/// A mount without a daemon.
pub struct Interrupted<'a> {
    /// What the previous daemon has left.
    pub mirror: Arc<Mirror>,
    /// `/dev/fuse`.
    pub connection: OwnedFd,
    /// The control socket.
    pub listener: UnixListener,
    /// What has happened, in a few words.
    pub cause: String,
    /// When, in the time of `CLOCK_BOOTTIME`.
    pub since_ms: u64,
    /// Until then, the supervisor would not replace a crashed daemon.
    pub crash_is_fatal_until_ms: u64,
    /// Searches the block devices of this host for a volume.
    pub find_volume: fn(&VolumeId) -> Result<String, String>,
    /// Gets the files that are not resumed and may be disks of VMs.
    pub commit: &'a dyn Fn(&[Ino]) -> io::Result<()>,
}

fn takeover_error(source: io::Error) -> NodeError {
    NodeError::System { what: "cannot take over the mount", source }
}

fn holds_original(lun: &LunSpec, volume: VolumeId) -> bool {
    let found = luna_label::luns::open(lun).ok().and_then(|disk| luna_label::devices::volume_lun(&*disk));
    found.is_some_and(|found| found.volume == volume) && !luna_label::devices::origin(lun).is_copy()
}

impl Interrupted<'_> {
    /// Fails unless the previous daemon was ready, and chooses its LUNs. Those in the mount options may have been replaced.
    pub(super) fn prepare(&self, options: &mut MountOptions) -> Result<(), NodeError> {
        let note = Note::read(&self.mirror);
        if let Some(eviction) = &note.eviction {
            tracing::warn!(reason = eviction.reason, "the previous daemon has lost the volume");
        }
        if let Some(refusal) = note.refusal(&self.mirror) {
            return Err(refused(&refusal));
        }
        self.require_time()?;
        if note.supervisor_pid.is_some_and(|pid| pid != std::os::unix::process::parent_id()) {
            return Err(refused("the supervisor has exited"));
        }
        let noted = note.luns.iter().map(|lun| lun.address.parse()).collect::<Result<Vec<LunSpec>, _>>()?;
        let (mut luns, absent): (Vec<_>, Vec<_>) = noted.into_iter().partition(|lun| holds_original(lun, note.volume));
        // A block device may return under another name. The label of any LUN leads to the others.
        let (renamed, unreachable): (Vec<_>, Vec<_>) =
            absent.into_iter().partition(|lun| matches!(lun, LunSpec::Path(path) if !path.is_file()));
        if luns.is_empty() && !renamed.is_empty() {
            luns.push((self.find_volume)(&note.volume).map_err(NodeError::Refused)?.parse()?);
        }
        let mut luns = luns.into_iter().chain(unreachable);
        options.lun = luns.next().ok_or_else(|| refused("the previous daemon has named no LUN"))?;
        options.more_luns = luns.collect();
        Ok(())
    }

    fn require_time(&self) -> Result<(), NodeError> {
        Deadline::of(&self.mirror).map_or(Ok(()), Deadline::check)
    }

    /// Fails unless the LUNs have the volume as the previous daemon has left it, or a later state. Call it before the first write.
    pub(super) fn require_volume(&self, luns: &Span, found: VolumeId, sb: &Superblock) -> Result<(), NodeError> {
        let note = Note::read(&self.mirror);
        if found != note.volume {
            return Err(refused("the LUN holds another volume now"));
        }
        continuity::require_footprint(luns, sb, &note).map(drop)
    }

    /// Reclaims the open files, and serves the requests that have been waiting.
    pub(super) fn take_over(&self, mount: &Arc<MountState>, fs: &Arc<Fs>) -> Result<(FuseMount, Control), NodeError> {
        let note = Note::read(&self.mirror);
        let journal_end = continuity::require(mount, &fs.volume, &note)?.end(&fs.volume)?;
        let saved = note.session.clone().ok_or_else(|| refused("the previous daemon has saved no session"))?;
        let session = self.connection.try_clone().and_then(|connection| saved.resume(fs, connection, mount.options.lanes));
        let session = session.map_err(takeover_error)?;
        let listener = self.listener.try_clone().map_err(takeover_error)?;
        start_background(mount)?;
        self.require_time()?;
        let mut reclaimed = fs.reclaim(&self.mirror, journal_end).map_err(|error| match error {
            ReclaimError::JournalTooShort => continuity::reverted("the journal lacks changes that were durable"),
            ReclaimError::VolumeLost(error) => error.into(),
        })?;
        continuity::require(mount, &fs.volume, &note)?;
        self.require_time()?;
        reclaimed.lost.sort_by_key(|file| !file.is_disk);
        // A VM may depend on any file, such as an ISO image, but not on a log that was rotated away.
        let may_be_disk = |file: &&LostFile| match file.cause {
            LossCause::Deleted => file.is_disk,
            // That VM is found through its first image, and this one may be shared with another VM.
            LossCause::OtherImage => false,
            _ => true,
        };
        let lost_disks: Vec<Ino> = reclaimed.lost.iter().filter(may_be_disk).map(|file| file.ino).collect();

        (self.commit)(&lost_disks).map_err(takeover_error)?;
        reclaimed.commit(&self.mirror);
        readiness::begin(mount);
        self.record(mount, &note, &reclaimed);
        let fuse = session.start(fs, &mount.options.dir).map_err(takeover_error)?;
        let _ = mount.disks.file_system.set(fuse.device().to_owned());
        // Their I/O on the loop path fails now, and no command can attach another image yet.
        if let Err(error) = luna_sys::mapper::stale::stop_all(mount.disks.owner()) {
            tracing::warn!(%error, "cannot remove the devices of the images that were attached");
        }
        let control = Control::serve(fuse.device(), listener, commands(mount)).map_err(takeover_error)?;
        let mount = Arc::clone(mount);
        let fs = Arc::clone(fs);
        spawn("luna-reclaim", move || {
            fs.invalidate_reclaimed(&reclaimed);
            report_lost(&mount, &fs, &reclaimed.lost);
        })?;
        Ok((fuse, control))
    }

    fn record(&self, mount: &MountState, inherited: &Note, reclaimed: &Reclaimed) {
        let Some(resumption) = mount.resumption.get() else { return };
        let list = |lost: &LostFile| resume::LostFile {
            ino: lost.ino,
            file: unnamed(lost),
            cause: lost.cause.to_string(),
            is_open: true,
            has_lost_lock: lost.has_lost_lock(),
            failed_processes: Vec::new(),
        };
        let has_stalled = inherited.eviction.is_some() || inherited.heartbeat_ms + MIN_STALL_MS < self.since_ms;
        let paused_at_ms = if has_stalled { inherited.last_heartbeat_ms().min(self.since_ms) } else { self.since_ms };
        let pause_ms = now_ms().saturating_sub(paused_at_ms);
        resumption.update(|note| {
            note.crash_is_fatal_until_ms = self.crash_is_fatal_until_ms;
            note.eviction = None;
            note.last = Some(Interruption {
                at_ms: unix_ms(),
                cause: self.cause.clone(),
                pause_ms,
                resumed_files: reclaimed.resumed.len() as u64,
                lost_files: reclaimed.lost.len() as u64,
                redone_changes: reclaimed.redone_entries as u64,
                stale_inodes: Some(note.unmirrored_inodes).filter(|count| *count > 0),
            });
            note.lost_files.retain(|old| self.mirror.has_failed_handle(old.ino) && reclaimed.lost.iter().all(|new| new.ino != old.ino));
            note.lost_files.splice(..0, reclaimed.lost.iter().map(list));
            note.lost_files.truncate(MAX_LISTED_FILES);
        });
        tracing::warn!(pause_ms, resumed = reclaimed.resumed.len(), lost = reclaimed.lost.len(), "resumed the open files");
        tell(mount, EVENT_RESUMED, pause_ms, &self.cause, "a host has resumed its open files");
    }
}

fn unnamed(file: &LostFile) -> String {
    format!("inode {}", file.ino)
}

/// Searching for the paths can take long, so applications do not wait for it.
fn report_lost(mount: &MountState, fs: &Fs, lost: &[LostFile]) {
    let Some(resumption) = mount.resumption.get().filter(|_| !lost.is_empty()) else { return };
    // The number of a deleted file may belong to another one by now.
    let existing = lost.iter().filter(|file| !matches!(file.cause, LossCause::Deleted));
    let paths = fs.find_paths(&existing.map(|file| file.ino).collect());
    resumption.update(|note| {
        for listed in &mut note.lost_files {
            paths.get(&listed.ino).into_iter().for_each(|path| listed.file = path.chars().take(MAX_PATH_CHARS).collect());
        }
    });
    for (count, file) in (1..).zip(lost) {
        let path = paths.get(&file.ino).cloned().unwrap_or_else(|| unnamed(file));
        tracing::error!(path, cause = %file.cause, "a file was not resumed");
        if count <= MAX_EVENTS {
            let omitted = if count == MAX_EVENTS { lost.len() - count } else { 0 };
            tell(mount, EVENT_NOT_RESUMED, omitted as u64, &path, "a file was not resumed");
        }
    }
}

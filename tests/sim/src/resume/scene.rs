//! The steps of a run. Each one acts on host 0 or 1, and checks what the applications there can see.

use super::expected::Expected;
use super::finding::{Kind, Verdict};
use super::hosts::{Hosts, Outage, Return};
use super::request::{self, Request};
use crate::files::revert::LunSnapshot;
use crate::files::runtime::wait;
use luna_format::Ino;
use luna_fs::FsError;
use luna_fs::file::FALLOC_ZERO_RANGE;
use luna_fs::mount::{LossCause, Reclaimed};
use luna_fs::op::{Cred, SetAttr};
use luna_fs::volume::reaper;

/// How often the cases have occurred that matter.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// A new daemon has repeated entries of the ring.
    pub redone: u32,
    /// A request was sent again.
    pub resent: u32,
    /// The image was not resumed.
    pub lost: u32,
    /// A handle that had neither written nor locked the image was not resumed.
    pub lost_reader: u32,
    /// A daemon was evicted while it was running.
    pub evicted: u32,
    /// Neither application had a daemon.
    pub both_down: u32,
    /// A new daemon has crashed while it was reclaiming an image with entries in the ring.
    pub crashed_in_redo: u32,
    /// One host has taken a snapshot while the other had no daemon.
    pub snapshot_in_gap: u32,
    /// The volume was too full for a redo.
    pub too_full: u32,
    /// A new daemon has noticed that the LUN was reverted.
    pub reverts_found: u32,
}

#[derive(Debug, Default)]
pub(super) struct Application {
    pub(super) handle: Option<u64>,
    pub(super) flags: i32,
    pub(super) has_lock: bool,
    /// It has changed the content through its present handle.
    has_used_handle: bool,
    /// It has asked its present daemon for these changes, so the ring may have them.
    has_changed_content: bool,
    has_set_attributes: bool,
    gap: Gap,
}

impl Application {
    fn may_lose_image(&self) -> bool {
        match self.gap.rivalry {
            Rivalry::None => false,
            Rivalry::ChangedAttributes => self.has_set_attributes,
            Rivalry::TriedToUse | Rivalry::Used => true,
        }
    }

    fn must_lose_image(&self) -> bool {
        self.handle.is_some() && self.gap.rivalry == Rivalry::Used
    }
}

/// The most that the other host has done to the image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rivalry {
    #[default]
    None,
    ChangedAttributes,
    TriedToUse,
    /// As a writer.
    Used,
}

/// What has happened since a host has lost its daemon.
#[derive(Debug, Default)]
struct Gap {
    /// The request that the kernel will send again.
    unanswered: Option<Request>,
    rivalry: Rivalry,
    interrupted_reclaims: u32,
}

#[derive(Clone)]
struct Snapshot {
    ino: Ino,
    content: Vec<u8>,
}

/// Two applications with one image.
pub struct Scene<'a> {
    /// Their hosts.
    pub hosts: Hosts<'a>,
    /// It is empty at first.
    pub image: Ino,
    pub(super) applications: [Application; 2],
    pub(super) is_full: bool,
    pub(super) last_value: u8,
    expected: Expected,
    snapshot: Option<Snapshot>,
    file_count: u32,
    is_reverted: bool,
    coverage: &'a mut Coverage,
}

impl<'a> Scene<'a> {
    pub(super) fn new(mut hosts: Hosts<'a>, coverage: &'a mut Coverage) -> Verdict<Self> {
        Ok(Self {
            image: hosts.run(0, |fs| request::create(fs, "image"))?,
            hosts,
            applications: Default::default(),
            is_full: false,
            last_value: 0,
            expected: Expected::new(),
            snapshot: None,
            file_count: 0,
            is_reverted: false,
            coverage,
        })
    }

    fn log(&mut self, host: usize, step: &str) {
        self.hosts.world.log_event(format!("host {host}: {step}"));
    }

    /// Creates another empty file.
    pub fn create_file(&mut self, host: usize) -> Verdict<Ino> {
        self.file_count += 1;
        let name = self.file_count.to_string();
        self.hosts.run(host, move |fs| request::create(fs, &name))
    }

    /// Makes the journal durable and trims the ring, but leaves appends in their buffer. A chmod of a directory does that.
    pub fn sync_journal(&mut self, host: usize) -> Verdict {
        self.log(host, "chmod of the root directory");
        let chmod = SetAttr { mode: Some(0o755), ..SetAttr::default() };
        self.hosts.run(host, move |fs| fs.set_attributes(fs.volume.sb().root_ino, &chmod, &Cred::default()).map(drop))
    }

    /// Makes system calls, one after the other.
    pub fn requests(&mut self, host: usize, requests: impl IntoIterator<Item = Request>) -> Verdict {
        requests.into_iter().try_for_each(|request| self.request(host, &request))
    }

    pub(super) fn request(&mut self, host: usize, request: &Request) -> Verdict {
        let image = self.image;
        let handle = self.applications[host].handle;
        let theirs = request.clone();
        let reply = self.hosts.attempt(host, move |fs| theirs.execute(fs, image, handle))?;
        self.log(host, &format!("{request:?}: {reply:?}"));
        let is_acknowledged = matches!(reply, Some(Ok(_)));
        let has_rival_lock = self.applications[1 - host].has_lock;
        let application = &mut self.applications[host];
        application.has_used_handle |= request.changes_content();
        application.has_changed_content |= request.changes_content();
        application.has_set_attributes |= matches!(request, Request::Set(..));
        let is_repeatable = match request {
            Request::Write(..) => application.flags & libc::O_APPEND == 0,
            Request::Set(..) => false,
            _ => true,
        };
        match reply {
            Some(Ok(handle)) => application.handle = handle,
            Some(Err(FsError::Busy)) if has_rival_lock => {
                application.has_lock = false;
                return Ok(());
            }
            Some(Err(FsError::NoSpace)) if self.is_full => {}
            Some(Err(error)) => return Err(error.into()),
            None => application.gap.unanswered = is_repeatable.then(|| request.clone()),
        }
        match request {
            Request::Open(flags) => application.flags = *flags,
            Request::Sync if is_acknowledged => self.expected.note_flush(&self.hosts.serving()),
            Request::Lock if is_acknowledged && has_rival_lock && !self.hosts.is_down(1 - host) => {
                return Kind::ConflictingLocks.found("both hosts hold the file lock");
            }
            Request::Read => {}
            Request::Lock => application.has_lock = true,
            Request::Unlock => application.has_lock = false,
            _ => self.expected.note_change(host, request, is_acknowledged),
        }
        match request {
            Request::Read | Request::Sync | Request::Unlock => {}
            Request::Set(..) => self.disturb_other_than(host, Rivalry::ChangedAttributes),
            _ => self.disturb_other_than(host, if is_acknowledged { Rivalry::Used } else { Rivalry::TriedToUse }),
        }
        Ok(())
    }

    fn disturb_other_than(&mut self, host: usize, rivalry: Rivalry) {
        if self.hosts.is_down(1 - host) {
            let gap = &mut self.applications[1 - host].gap;
            gap.rivalry = gap.rivalry.max(rivalry);
        }
    }

    /// Reads the image and its attributes on a host.
    pub fn check(&mut self, host: usize) -> Verdict {
        let image = self.image;
        let (content, attr) = self.hosts.run(host, move |fs| Ok((request::read(fs, image)?, request::stat(fs, image)?)))?;
        self.expected.check(&content, &attr, &self.hosts.serving())
    }

    /// Closes the image, and leaves the work of the last close to the background.
    pub(super) fn begin_close(&mut self, host: usize) -> Verdict {
        let Some(handle) = self.applications[host].handle else { return Ok(()) };
        self.request(host, &Request::Unlock)?;
        self.release(host, handle)
    }

    fn release(&mut self, host: usize, handle: u64) -> Verdict {
        self.log(host, "close");
        let application = &mut self.applications[host];
        application.handle = None;
        application.has_lock = false;
        application.has_used_handle = false;
        let image = self.image;
        self.hosts.attempt(host, move |fs| fs.close_handle(image, handle)).map(drop)
    }

    /// Closes the image, and waits until the daemon has forgotten it.
    pub fn close(&mut self, host: usize) -> Verdict {
        self.begin_close(host)?;
        let image = self.image;
        self.hosts.attempt(host, move |fs| wait(&|| !fs.is_in_use(image))).map(drop)
    }

    /// Takes a snapshot of the image.
    pub fn take_snapshot(&mut self, host: usize) -> Verdict {
        self.log(host, "snapshot");
        let image = self.image;
        let ino = self.create_file(host)?;
        let content = self.hosts.run(host, move |fs| fs.snapshots().create(&[(image, ino)]).and_then(|()| request::read(fs, ino)))?;
        self.snapshot = Some(Snapshot { ino, content });
        self.coverage.snapshot_in_gap += u32::from(self.hosts.is_down(1 - host));
        Ok(())
    }

    /// Closes the image on both hosts, and rolls it back to the last snapshot, if there is one.
    pub fn roll_back(&mut self, host: usize) -> Verdict {
        let Some(Snapshot { ino, content }) = self.snapshot.clone() else { return Ok(()) };
        if !self.hosts.is_down(1 - host) {
            self.close(1 - host)?;
        }
        self.close(host)?;
        self.log(host, "rollback");
        let image = self.image;
        self.hosts.run(host, move |fs| {
            // The other host may not have released its open lock yet.
            let mut attempts = std::iter::repeat_with(|| fs.snapshots().roll_back(image, ino));
            attempts.find(|result| !matches!(result, Err(FsError::Busy))).transpose()?;
            reaper::sweep(&fs.volume, fs.volume.slot).map(drop)
        })?;
        self.expected.note_rollback(&content);
        self.disturb_other_than(host, Rivalry::Used);
        Ok(())
    }

    /// Leaves no space for any write to the image.
    pub fn fill_volume(&mut self, host: usize) -> Verdict {
        self.take_snapshot(host)?;
        self.log(host, "fill the volume");
        self.is_full = true;
        let ino = self.create_file(host)?;
        self.hosts.run(host, move |fs| {
            let filler = fs.open_wait(ino, libc::O_WRONLY)?;
            let mut size = 0;
            for shift in (12..26).rev() {
                while fs.fallocate_wait(&filler, FALLOC_ZERO_RANGE, size, 1 << shift).is_ok() {
                    size += 1 << shift;
                }
            }
            fs.close_file(filler);
            Ok(())
        })
    }

    /// Kills a daemon, and waits until the remaining hosts have recovered it.
    pub fn crash(&mut self, host: usize) -> Verdict {
        self.hosts.kill(host);
        self.coverage.both_down += u32::from(self.hosts.is_down(1 - host));
        self.hosts.await_recovery()
    }

    /// Has a running daemon evicted. Its application makes one more request when the outage begins.
    pub fn evict(&mut self, host: usize, outage: Outage, request: &Request) -> Verdict {
        self.hosts.begin_outage(host, outage);
        self.request(host, request)?;
        self.coverage.evicted += 1;
        self.hosts.await_recovery()
    }

    /// Kills all daemons, and reverts the LUN.
    pub fn revert_lun(&mut self, snapshot: LunSnapshot) -> Verdict {
        self.is_reverted = true;
        self.hosts.revert_lun(snapshot)
    }

    /// Starts a new daemon, which resumes what it can.
    pub fn come_back(&mut self, host: usize) -> Verdict {
        self.replace_daemon(host, None)
    }

    /// Starts a new daemon, which crashes after so many requests to the LUN, or else just before its commit.
    pub fn crash_in_redo(&mut self, host: usize, lun_requests: u64) -> Verdict {
        self.replace_daemon(host, Some(lun_requests))
    }

    fn replace_daemon(&mut self, host: usize, lun_requests: Option<u64>) -> Verdict {
        if self.applications[host].has_used_handle || self.applications[host].has_lock {
            // The new daemon sets the modification time.
            self.disturb_other_than(host, Rivalry::ChangedAttributes);
        }
        match self.hosts.replace_daemon(host, lun_requests)? {
            Return::Refused if self.is_reverted => self.coverage.reverts_found += 1,
            Return::Refused => return Kind::ImaginedRevert.found(format!("host {host} has refused to resume")),
            Return::Crashed { was_reclaiming } => self.applications[host].gap.interrupted_reclaims += u32::from(was_reclaiming),
            Return::Resumed(reclaimed) => return self.continue_application(host, &reclaimed).and_then(|()| self.check(host)),
        }
        Ok(())
    }

    /// If a closed file has lost its last writes, one fsync says so. Every later one must succeed.
    fn collect_write_error(&mut self, host: usize) -> Verdict {
        let image = self.image;
        self.hosts.run(host, move |fs| {
            let file = fs.open_wait(image, libc::O_RDONLY)?;
            let synced = match fs.fsync(&file) {
                Err(FsError::Lost) => fs.fsync(&file),
                first => first,
            };
            fs.close_file(file);
            synced
        })
    }

    fn continue_application(&mut self, host: usize, reclaimed: &Reclaimed) -> Verdict {
        let before = std::mem::take(&mut self.applications[host]);
        let handle = before.handle;
        if let Some(lost) = reclaimed.lost.iter().find(|lost| lost.ino == self.image) {
            let is_too_full = self.is_full && matches!(lost.cause, LossCause::Failed(FsError::NoSpace));
            if !before.may_lose_image() && !is_too_full {
                return Kind::NeedlessLoss.found(lost.cause.to_string());
            }
            assert!(handle.is_none_or(|handle| self.hosts.fs(host).file_of_handle(handle).is_none()), "a lost handle works");
            if before.has_lock && before.gap.unanswered.is_none() && !lost.has_lost_lock() {
                return Kind::ConflictingLocks.found("a process has lost its lock, and would go on working");
            }
            self.coverage.too_full += u32::from(is_too_full);
            self.coverage.lost += 1;
            self.coverage.lost_reader += u32::from(handle.is_some() && !before.has_used_handle && !before.has_lock);
            self.expected.note_loss(host);
            if handle.is_none() && before.has_changed_content {
                self.collect_write_error(host)?;
            }
            return handle.map_or(Ok(()), |handle| self.release(host, handle));
        }
        if before.must_lose_image() {
            return Kind::IgnoredRival.found(format!("host {host} has resumed the image"));
        }
        let gap = before.gap;
        self.applications[host] = Application { has_changed_content: false, has_set_attributes: false, gap: Gap::default(), ..before };
        if reclaimed.redone_entries > 0 {
            self.coverage.redone += 1;
            self.coverage.crashed_in_redo += gap.interrupted_reclaims;
        } else if before.has_used_handle || before.has_lock {
            // The new daemon must assume an overwrite whose time is lost.
            self.expected.has_chosen_mtime = false;
        }
        self.coverage.resent += u32::from(gap.unanswered.is_some());
        self.requests(host, gap.unanswered)
    }
}

//! The end of a run: no more faults, all hosts must make progress, all hosts stop, and one host reads everything.
//!
//! 1. Within a time limit, all hosts are healthy and mounted, and the work of all guests ends; then new work on every host ends too.
//! 2. Each host unmounts or is killed. One host starts alone, recovers the others with the real protocol, mounts, and reads every name
//!    and byte. The oracle compares. The host unmounts.
//! 3. The production fsck finds nothing on the volume.

use super::oracle::names::Op;
use super::report::JobReport;
use super::work::{Call, Work};
use crate::world::World;
use crate::world::event::{Fallible, HostEvent};
use luna_fsck::check::{self, CheckOptions, Code};
use luna_lun::Disk;

/// Findings that are allowed on an unmounted volume: a torn mailbox message, a fenced host.
pub(crate) fn is_harmless_at_rest(code: Code) -> bool {
    [Code::C05, Code::C07].contains(&code)
}

/// Runs the production check. Only harmless findings are allowed.
pub(crate) fn fsck(disk: &dyn Disk, harmless: &dyn Fn(Code) -> bool) -> Fallible {
    let mut findings = Vec::new();
    let summary = check::run(disk, &CheckOptions::default(), &mut |x| findings.push(x)).map_err(|e| format!("fsck: {e}"))?;
    findings.retain(|x| !harmless(x.code));
    match findings.first() {
        None if summary.of(check::Severity::Error) == 0 => Ok(()),
        None => Err("fsck: the volume is not clean".into()),
        Some(first) => Err(format!("fsck: {} findings, the first: {first}", findings.len())),
    }
}

impl World {
    /// The second phase of a run over files.
    pub(crate) fn fs_end(&mut self, bound: u64) -> Fallible {
        self.require(bound, "not all hosts have mounted the volume", |w| (0..w.hosts.len()).all(|i| w.fs_is_mounted(i)))?;
        if let Some(f) = &mut self.fs {
            f.guests = false;
        }
        self.require(bound, "the work of the guests does not end", Self::fs_is_quiet)?;
        self.fs_last_work()?;
        self.require(bound, "the last work of the guests does not end", Self::fs_is_quiet)?;
        self.require(bound, "a host that has failed last does not return", |w| (0..w.hosts.len()).all(|i| w.fs_is_mounted(i)))?;
        self.ending = true;
        for i in 0..self.hosts.len() {
            if self.rng.bool() { self.leave_cluster(i)? } else { self.kill(i) }
        }
        self.require(bound, "the hosts do not stop", |w| w.hosts.iter().all(|h| h.process.is_none()))?;
        self.last = Some(0);
        self.start(0)?;
        self.require(bound, "the last host cannot mount", |w| w.fs_is_mounted(0))?;
        self.fs_walk()?;
        self.require(bound, "reading the volume does not end", |w| w.fs.as_ref().is_some_and(|f| f.walked) && w.fs_is_quiet())?;
        self.last = None;
        self.leave_cluster(0)?;
        self.require(bound, "the last host does not stop", |w| w.hosts[0].process.is_none())?;
        self.fs_check()
    }

    fn fs_is_mounted(&self, i: usize) -> bool {
        self.hosts[i].process.as_ref().and_then(|p| p.host_fs.as_ref()).is_some_and(|s| s.fs.is_some())
    }

    fn fs_is_quiet(&self) -> bool {
        self.hosts.iter().filter_map(|h| h.process.as_ref()?.host_fs.as_ref()).all(|s| s.guests.is_empty())
    }

    /// Every host does work that needs locks of all other hosts.
    fn fs_last_work(&mut self) -> Fallible {
        let Some(root) = self.fs.as_ref().map(|f| f.sb.root_ino) else { return Ok(()) };
        for i in 0..self.hosts.len() {
            let Some(guest) = self.fs_guest_context(i) else { continue };
            let job = move || {
                let name = format!("last{i}");
                if let Some(super::oracle::names::Got::Ino(ino, _)) = guest.name(Op::Create(root, name.clone())) {
                    guest.session(ino, libc::O_RDWR, &[Call::Write(0, 16), Call::Fsync, Call::Read(0, 16)]);
                    guest.name(Op::Rename(root, name, root, "last".into(), 0));
                }
                guest.run(Work::Sync);
            };
            if let Some(s) = self.host_fs(i) {
                s.begin_guest(Box::new(job));
            }
            self.fs_pump(i, false)?;
        }
        Ok(())
    }

    fn fs_walk(&mut self) -> Fallible {
        let Some(root) = self.fs.as_ref().map(|f| f.sb.root_ino) else { return Ok(()) };
        let Some(guest) = self.fs_guest_context(0) else { return Ok(()) };
        let job = move || {
            guest.walk(root);
            guest.runtime.report(JobReport::Walked);
        };
        if let Some(s) = self.host_fs(0) {
            s.begin_guest(Box::new(job));
        }
        self.fs_pump(0, false)
    }

    /// Runs the production check of the volume.
    pub(crate) fn fs_check(&mut self) -> Fallible {
        let Some(f) = &mut self.fs else { return Ok(()) };
        f.stats.cells = f.oracle.data.read;
        f.stats.lost = f.oracle.lost;
        f.stats.late_writes = f.medium.lock().late;
        fsck(&*f.whole_disk(), &is_harmless_at_rest)
    }

    /// Handles the events of the file system.
    pub(crate) fn fs_event(&mut self, i: usize, e: HostEvent) -> Fallible {
        match e {
            HostEvent::FsResume { id } => self.fs_wake(i, id),
            HostEvent::FsGuest => self.fs_guest(i),
            HostEvent::FsRound => self.fs_round(i),
            HostEvent::FsMap => self.fs_follow_map(i),
            _ => Ok(()),
        }
    }
}

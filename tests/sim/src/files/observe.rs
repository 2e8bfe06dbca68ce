//! Passes the reports of the jobs to the oracle and the checkers, as far as the state of their host lets them count.

use super::oracle::data::File;
use super::oracle::names::{Got, Names, Op};
use super::report::{Feature, JobReport};
use super::state::Files;
use crate::check::HostId;
use crate::world::World;
use crate::world::event::Fallible;
use std::sync::atomic::Ordering;

impl Files {
    /// An fsync or a flush of `file` completed. Checks that a power failure cannot remove what it covered.
    pub(super) fn check_durable(&self, file: File) -> Fallible {
        let medium = self.medium.lock();
        let kept = |bytes: &[u8]| medium.has_durable(bytes);
        medium.at_risk().try_for_each(|(left, now)| self.oracle.data.check_durable(file, &left, &now, &kept))
    }
}

impl World {
    /// Handles a report of a job on host `i`.
    pub(crate) fn fs_report(&mut self, i: usize, h: JobReport) -> Fallible {
        let who = self.hosts[i].identity().unwrap_or_default();
        if self.setup.talk {
            eprintln!("{:>7} host {i} {who:?}: {h:?}", self.now);
        }
        let (fenced, member) = (self.check.members.is_fenced(who), self.check.members.is_member(who));
        let cannot_flush = self.host_fs(i).is_some_and(|host| host.disk.has_lost_writes.load(Ordering::Relaxed));
        let Some(f) = &mut self.fs else { return Ok(()) };
        match h {
            JobReport::Input(input) => return self.input(i, *input),
            JobReport::Withdrawn(why) => return self.fs_withdrawn(i, who, why),
            JobReport::Mounted(fs) => return self.fs_mounted(i, fs),
            // This replay ends at its flush of the log, so it applies nothing, and the newest record may still vanish with the target's cache.
            JobReport::Found(..) if cannot_flush => {}
            JobReport::Found(whose, last) => {
                f.stats.replays += 1;
                return f.oracle.found(whose, last);
            }
            JobReport::Walked => f.walked = true,
            JobReport::Copied(n) => f.stats.copies += n,
            _ if fenced => {}
            JobReport::Failed(why) => return self.fs_failed(i, who, &why),
            JobReport::Name(seq, op, got) => {
                self.fs_note_inodes(i, &op, &got);
                let Some(f) = &mut self.fs else { return Ok(()) };
                if member || !Names::is_read(&op) {
                    return f.oracle.name(who, seq, op, got);
                }
            }
            JobReport::Size(ino, size) => {
                if let Some(generation) = f.oracle.names.generation(ino).filter(|_| member) {
                    return f.oracle.data.may_have_size((ino, generation), size);
                }
            }
            JobReport::Used(Feature::Undelete) => f.stats.undeletes += 1,
            JobReport::Used(Feature::EarlyPurge) => f.stats.early_purges += 1,
            JobReport::Used(Feature::Quiesce) => f.stats.quiesces += 1,
            JobReport::Used(Feature::Split) => f.stats.splits += 1,
            JobReport::Used(Feature::DefragPass) => f.stats.defrag_passes += 1,
            JobReport::Used(Feature::Export) => f.stats.exports += 1,
            JobReport::Version(r) => return self.fs_version_report(i, who, member, r),
            JobReport::Device(r) => return self.fs_device_report(i, r),
            other => return self.fs_data_report(who, member, other),
        }
        Ok(())
    }

    fn fs_data_report(&mut self, who: HostId, member: bool, h: JobReport) -> Fallible {
        let Some(f) = &mut self.fs else { return Ok(()) };
        let file = |s: u64| f.sessions.get(&s).map(|(_, file)| *file);
        match h {
            JobReport::Opened(session, ino) => {
                if let Some(file) = f.oracle.opened(who, ino) {
                    f.sessions.insert(session, (who, file));
                }
            }
            JobReport::Closed(session) => {
                if let Some((who, file)) = f.sessions.remove(&session) {
                    f.oracle.closed(who, file);
                }
            }
            JobReport::Begin(session, id, change) => {
                if let Some(file) = file(session) {
                    f.oracle.begin(id, who, file, change);
                }
            }
            JobReport::End(id, happened, seq) => {
                f.oracle.data.end(id, happened, seq, false);
                if happened && f.oracle.data.has_changed_snapshot(id) {
                    return Err(format!("versions: write {id} of {who:?} has changed a snapshot"));
                }
            }
            JobReport::WrittenBack(ino) => f.oracle.data.written_back(who, ino),
            JobReport::ReadBegins(session, id, from, to) => {
                if let Some(file) = file(session) {
                    f.oracle.operations += 1;
                    f.oracle.data.read_begins(id, who, file, from, to);
                }
            }
            JobReport::ReadEnds(id, bytes) => return f.oracle.data.read_ends(id, bytes.as_deref(), member),
            JobReport::SyncBegins(id) => drop(f.marks.insert(id, f.oracle.data.now())),
            JobReport::Synced(session, id) => {
                if let (Some(file), Some(start)) = (file(session), f.marks.remove(&id)) {
                    f.oracle.synced(who, file, start);
                    return f.check_durable(file);
                }
            }
            JobReport::SyncedAll(id, seq) => {
                if let Some(start) = f.marks.remove(&id) {
                    f.oracle.synced_all(who, seq, start);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes the inodes that a guest of host `i` has looked up.
    pub(crate) fn fs_note_inodes(&mut self, i: usize, op: &Op, got: &Got) {
        let Some(s) = self.host_fs(i) else { return };
        match (op, got) {
            (_, Got::Ino(ino, _)) => drop(s.known.insert(*ino)),
            (Op::List(_), Got::List(all)) => s.known.extend(all.values()),
            (Op::Stat(ino), Got::Errno(_)) => drop(s.known.remove(ino)),
            _ => {}
        }
    }
}

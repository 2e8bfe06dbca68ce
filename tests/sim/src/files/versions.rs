//! Guests that make snapshots and clones, roll disks back, and look whether all versions keep their content.
//!
//! A guest does what the commands of `luna` do: it gets a token of the source, creates the new file, opens it, and writes the order to
//! it. So the simulator also tests that an inode number which was used again is not taken for the old file.

use super::guest::GuestContext;
use super::oracle::data::{CELLS, File};
use super::oracle::names::{Got, Op};
use super::report::{JobReport, Make, Refusal, VersionReport};
use super::work::Call;
use crate::check::HostId;
use crate::world::World;
use crate::world::event::Fallible;
use luna_format::Ino;
use luna_fs::FsError;

/// The inode and generation that a token names.
fn named_by(token: &[u8]) -> Option<File> {
    let mut parts = std::str::from_utf8(token).ok()?.split(':');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

impl GuestContext {
    fn token(&self, ino: Ino) -> Option<(Vec<u8>, File)> {
        let token = self.fs.run(|tx| self.fs.snapshots().token(tx, ino, 0)).map_err(|e| self.errno(&("token", ino), &e)).ok()?;
        let file = named_by(&token)?;
        Some((token, file))
    }

    /// Makes a new file in a directory from `source`, or gives the content of `source` to the file `to`.
    pub(crate) fn make_version(&self, what: Make, source: Ino, to: Ino, name: String) {
        if what == Make::Snapshot && self.id().is_multiple_of(4) {
            // its tree is only in the memory of this host
            self.session(source, libc::O_RDWR, &[Call::Scatter, Call::Write(0, CELLS / 2)]);
        }
        let Some((token, from)) = self.token(source) else { return };
        if what == Make::Rollback {
            if let Some((_, disk)) = self.token(to).filter(|(_, disk)| *disk != from) {
                self.order(what, &token, from, disk);
            }
            return;
        }
        let Some(Got::Ino(ino, generation)) = self.name(Op::Create(to, name)) else { return };
        let Ok(file) = self.fs.open_wait(ino, libc::O_WRONLY) else { return };
        let session = self.id();
        self.report(JobReport::Opened(session, ino));
        // another host may have removed it and created another one
        if self.token(ino).is_some_and(|(_, now)| now == (ino, generation)) {
            self.order(what, &token, from, (ino, generation));
        }
        self.report(JobReport::Closed(session));
        self.fs.close_file(file);
    }

    fn order(&self, what: Make, token: &[u8], from: File, to: File) {
        let id = self.id();
        let command = match what {
            Make::Snapshot => "snapshot ",
            Make::Clone => "clone ",
            Make::Rollback => "rollback ",
        };
        self.report(JobReport::Version(VersionReport::Begins(id, what, from, to)));
        let ended = self.fs.snapshots().make_version(to.0, &[command.as_bytes(), token].concat(), 0).map_err(|e| match e {
            // the files do not qualify: a snapshot of a snapshot, a target that another host has written
            FsError::Invalid(why) if why.contains("not a") => Refusal::Clean,
            FsError::Busy if what == Make::Rollback => Refusal::Clean,
            FsError::Stale | FsError::NotFound => Refusal::Clean,
            FsError::NoSpace if self.full => Refusal::Clean,
            e => {
                self.report(JobReport::Failed(format!("{what:?} of {from:?} into {to:?}: {e}")));
                Refusal::Unknown
            }
        });
        self.report(JobReport::Version(VersionReport::Ends(id, ended)));
        if ended.is_ok() && id.is_multiple_of(2) {
            // it must not change any more, although some writes to the source are still in flight
            let all = Call::Read(0, CELLS);
            self.session(to.0, libc::O_RDONLY | libc::O_DIRECT, &[all.clone(), Call::Pause(id % 64), all]);
        }
    }

    /// The oracle is not told, because no content may change.
    pub(crate) fn defragment(&self, ino: Ino) {
        let writes = [9, 2, 5].map(|block| Call::Write(block * 8, block * 8 + 8));
        self.session(ino, libc::O_RDWR | libc::O_DIRECT, &writes);
        match self.fs.defragmenter().defragment(ino, 0) {
            Ok(step) if step.moved_bytes > 0 => self.report(JobReport::Version(VersionReport::Defragmented)),
            // a snapshot, or no file any more
            Ok(_) | Err(FsError::Invalid("not an image that can have snapshots")) => {}
            Err(e) => _ = self.errno(&("defrag", ino), &e),
        }
    }

    /// Allocates many single blocks behind the end of the data, so that the file has a tree of extents.
    pub(crate) fn scatter(&self, file: &std::sync::Arc<luna_fs::file::OpenFile>) -> Result<(), FsError> {
        let first = (CELLS * super::oracle::data::CELL) as u64;
        (0..170).try_for_each(|n| self.fs.fallocate_wait(file, luna_fs::file::FALLOC_KEEP_SIZE, first + n * 8192, 4096))
    }
}

impl World {
    /// Another host than `i` reads a new version at once.
    fn read_elsewhere(&mut self, i: usize, ino: Ino) {
        let other = (i + 1) % self.hosts.len();
        let is_idle = self.hosts[other].process.as_ref().is_some_and(|p| !p.leaving && !p.withdrawn);
        let Some(guest) = self.fs_guest_context(other).filter(|_| is_idle && self.fs.as_ref().is_some_and(|f| f.guests)) else { return };
        if let Some(s) = self.host_fs(other) {
            s.begin_guest(Box::new(move || guest.session(ino, libc::O_RDONLY | libc::O_DIRECT, &[Call::Read(0, CELLS)])));
        }
    }

    pub(crate) fn fs_version_report(&mut self, i: usize, who: HostId, member: bool, r: VersionReport) -> Fallible {
        let Some(f) = &mut self.fs else { return Ok(()) };
        let data = &mut f.oracle.data;
        match r {
            VersionReport::Begins(id, what, from, to) => {
                f.oracle.operations += 1;
                data.copy_begins(id, who, from, to, what == Make::Snapshot);
            }
            VersionReport::Ends(id, Err(Refusal::Clean)) => data.undo(id),
            VersionReport::Ends(id, Err(Refusal::Unknown)) => data.end(id, false, 0, false),
            VersionReport::Ends(id, Ok(())) => {
                f.stats.versions += 1;
                let Some((file, start)) = data.copy_ends(id) else { return Ok(()) };
                f.oracle.synced(who, file, start);
                let medium = f.medium.lock();
                let kept = |bytes: &[u8]| medium.has_durable(bytes);
                medium.at_risk().try_for_each(|(left, now)| f.oracle.data.check_copy_durable(file, &left, &now, &kept))?;
                drop(medium);
                self.read_elsewhere(i, file.0);
            }
            VersionReport::Defragmented => f.stats.defrags += 1,
            VersionReport::NotOpened(ino) => {
                let file = f.oracle.names.last_generation(ino).map(|generation| (ino, generation));
                if let Some(file) = file.filter(|file| member && !f.oracle.data.is_snapshot(*file)) {
                    return Err(format!("versions: {who:?} cannot open {file:?} for writing, but it is no snapshot"));
                }
            }
            VersionReport::NotChanged(id) => {
                if let Some(file) = data.undo_refused(id).filter(|_| member) {
                    return Err(format!("versions: {who:?} cannot change {file:?}, but it is no snapshot"));
                }
            }
        }
        Ok(())
    }
}

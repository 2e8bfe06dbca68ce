//! Which disk files each host reads and writes, for `luna disks`, `luna top` and the metrics.
//!
//! Every [`ROUND`] each host sends the counters of its open files to the hosts that it is connected to. All hosts compute the rates from
//! two reports, and notice when two hosts write one disk at the same time. QEMU usually prevents that with image locks, but some programs
//! switch these off. Behind the report are the version of the program and what waits for space; earlier versions of Luna send less, and ignore the
//! rest.
//!
//! Invariant: nothing here is needed for correct data. A lost report only makes a number older.

use crate::history::{Watch, tell};
use crate::site::MountState;
use crate::status::{full_luns, has_waiting_data};
use crate::wire::{Packet, encode_packet};
use luna_cluster::Input;
use luna_control::disks::{OpenDisk, Traffic};
use luna_control::status;
use luna_format::cluster::EVENT_TWO_WRITERS;
use luna_format::{Incarnation, Ino, Slot};
use luna_fs::file::DiskUsage;
use luna_fs::mount::{Fs, SMALLEST_DISK};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Interval of the reports.
const ROUND: Duration = Duration::from_secs(2);
/// A report older than this is not shown.
const TOO_OLD: Duration = Duration::from_secs(15);
/// Maximum number of files in a report: those with the most transfers.
const MAX_FILES: usize = 1000;
/// Reports kept from each host. Two hosts write one disk if both did so between all of them: during a migration, first one host writes
/// and then the other.
const KEPT: usize = 4;
/// Maximum number of such events in this time. More would overwrite the history of the hosts in the log.
const MAX_EVENTS: usize = 20;
/// After this time, the same two writers are an event again.
const REPEAT: Duration = Duration::from_secs(3600);
/// Interval for searching the paths of open files: all directories are read. Shorter if a file without a known path was opened.
const PATHS_EVERY: Duration = Duration::from_secs(300);
const NEW_PATHS_EVERY: Duration = Duration::from_secs(10);
/// After so many rounds, sends a report also if no file is open. And tells the membership core the time again: the clock of the machine may
/// have been set.
const CLOCK_EVERY: u32 = 30;
/// The version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Longest version that another host is believed.
const VERSION_BYTES: usize = 32;

/// The counters of one open file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct FileReport {
    ino: Ino,
    /// Below the root of the volume; empty if unknown. Only the host that has the file open searches it: this reads all directories.
    path: String,
    writers: u32,
    first_write_ms: u64,
    reads: [u64; 3],
    writes: [u64; 3],
    size: u64,
    allocated: u64,
}

/// The open files of a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Report {
    /// Clock of the sender, in milliseconds.
    at_ms: u64,
    files: Vec<FileReport>,
}

/// What a host lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Shortage {
    /// The numbers of the LUNs that have no space for its writes.
    full_luns: Vec<usize>,
    /// Data waits for this that programs have written already. Other hosts cannot read these files before.
    has_data: bool,
}

impl Report {
    fn file(&self, ino: Ino) -> Option<&FileReport> {
        self.files.binary_search_by_key(&ino, |f| f.ino).ok().map(|at| &self.files[at])
    }
}

/// The newest reports of one host.
#[derive(Debug, Default)]
struct HostReports {
    incarnation: Incarnation,
    /// Empty if the host has sent none.
    version: String,
    /// `None`: an earlier version, which does not say it.
    shortage: Option<Shortage>,
    received: Option<Instant>,
    reports: VecDeque<Report>,
}

impl HostReports {
    fn add(&mut self, incarnation: Incarnation, report: Report, shortage: Option<Shortage>) {
        if self.incarnation != incarnation {
            *self = Self { incarnation, ..Self::default() };
        }
        self.reports.push_back(report);
        if self.reports.len() > KEPT {
            self.reports.pop_front();
        }
        (self.received, self.shortage) = (Some(Instant::now()), shortage);
    }

    fn is_fresh(&self) -> bool {
        self.received.is_some_and(|at| at.elapsed() < TOO_OLD)
    }

    /// The files that the host has written between any two of the kept reports.
    fn written_all_the_time(&self) -> impl Iterator<Item = Ino> + '_ {
        let newest = self.reports.back().filter(|_| self.is_fresh() && self.reports.len() == KEPT);
        let counts = |ino| self.reports.iter().map(move |r| r.file(ino).map_or(0, |f| f.writes[0]));
        newest.into_iter().flat_map(|r| &r.files).map(|f| f.ino).filter(move |ino| counts(*ino).is_sorted_by(|a, b| a < b))
    }
}

/// Two or more hosts write one disk.
#[derive(Clone, Debug)]
struct Conflict {
    ino: Ino,
    path: String,
    slots: BTreeSet<Slot>,
    seen: Instant,
}

/// The paths of the files that are open on this host.
#[derive(Debug, Default)]
struct Paths {
    known: BTreeMap<Ino, String>,
    searched: Option<Instant>,
}

/// What all hosts of a volume read and write.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    hosts: Mutex<BTreeMap<Slot, HostReports>>,
    paths: Mutex<Paths>,
    conflicts: Mutex<Vec<Conflict>>,
}

/// Milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Runs until the mount ends.
pub(crate) fn run(mount: &MountState) {
    let (mut sent, mut watch, mut rounds, mut known) = (false, Watch::default(), 0_u32, Vec::new());
    while !mount.is_stopping() {
        if let (Some(fs), Some(&me)) = (mount.fs(), mount.member_id.get()) {
            fs.follow_level();
            let shortage = Shortage { has_data: has_waiting_data(mount), full_luns: full_luns(mount) };
            let is_short = !shortage.full_luns.is_empty() || mount.activity.full_luns().next().is_some();
            let mut report = mount.activity.own_report(fs, me.0);
            mount.activity.add_paths(fs, &mut report.files);
            let others = connected(mount);
            // one empty report tells the others that no file is open here any more; a new host also gets one, for the version
            let has_news = !report.files.is_empty() || !shortage.full_luns.is_empty();
            if has_news || sent || others != known || rounds.is_multiple_of(CLOCK_EVERY) {
                sent = has_news;
                send(mount, &(&report, VERSION, &shortage), &others);
            }
            known = others;
            mount.activity.hosts.lock().entry(me.0).or_default().add(me.1, report, Some(shortage));
            find_conflicts(mount, fs, me.0, is_short);
            watch.look(mount, fs);
        }
        if rounds.is_multiple_of(CLOCK_EVERY) {
            mount.host.post(crate::host::RouterInput::Cluster(Input::TimeOfDay(unix_ms())));
        }
        rounds = rounds.wrapping_add(1);
        for _ in 0..20 {
            if mount.is_stopping() {
                return;
            }
            std::thread::sleep(ROUND / 20);
            // soon, because the next command may be an unmount, and nothing waits for an event
            if let Some(fs) = mount.fs().filter(|fs| !fs.rolled_back.lock().is_empty()) {
                watch.look(mount, fs);
            }
        }
    }
}

/// The members to which this host has a connection. Reports do not go through the LUN: they would fill the mailboxes.
fn connected(mount: &MountState) -> Vec<(Slot, Incarnation)> {
    let mut all: Vec<_> = mount.host.inspect(|_, _, view| view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.incarnation)).collect());
    all.retain(|(slot, _)| mount.peers.is_up(*slot));
    all
}

fn send(mount: &MountState, news: &(&Report, &str, &Shortage), others: &[(Slot, Incarnation)]) {
    let Ok(bytes) = postcard::to_stdvec(news) else { return };
    let packet = encode_packet(&Packet::Activity(bytes));
    others.iter().for_each(|(slot, _)| mount.peers.send(*slot, packet.clone()));
}

/// Looks for disks that two hosts write. The first of them writes the event. `is_short`: a LUN is full, so no other
/// host is asked for a lock.
fn find_conflicts(mount: &MountState, fs: &Fs, me: Slot, is_short: bool) {
    let found = mount.activity.shared_files();
    mount.activity.conflicts.lock().retain(|c| c.seen.elapsed() < REPEAT);
    for (ino, slots) in found {
        let known = mount.activity.conflicts.lock().iter_mut().find(|c| c.ino == ino && c.slots == slots).map(|c| c.seen = Instant::now());
        let is_exclusive = || if is_short { fs.is_exclusive_disk_here(ino) == Some(true) } else { fs.is_exclusive_disk(ino) };
        if known.is_some() || !is_exclusive() {
            continue;
        }
        let path = mount.activity.path(ino).unwrap_or_else(|| format!("inode {ino}"));
        tracing::warn!(path, ?slots, "two hosts write one disk: its data is being destroyed, unless it is shared on purpose");
        if slots.first() == Some(&me) && mount.activity.conflicts.lock().len() < MAX_EVENTS {
            let bits = slots.iter().fold(0, |all, slot| all | 1 << slot);
            tell(mount, EVENT_TWO_WRITERS, bits, &path, "two hosts write one disk");
        }
        mount.activity.conflicts.lock().push(Conflict { ino, path, slots, seen: Instant::now() });
    }
}

impl Activity {
    /// A report of another host has arrived.
    pub(crate) fn receive(&self, (slot, incarnation): (Slot, Incarnation), news: &[u8]) {
        if let Ok((mut report, rest)) = postcard::take_from_bytes::<Report>(news) {
            report.files.truncate(MAX_FILES);
            report.files.sort_by_key(|f| f.ino);
            let (version, rest) = postcard::take_from_bytes::<String>(rest).unwrap_or_default();
            let shortage = postcard::from_bytes::<Shortage>(rest).ok();
            let mut hosts = self.hosts.lock();
            let host = hosts.entry(slot).or_default();
            host.add(incarnation, report, shortage);
            host.version =
                Some(version).filter(|v| v.len() <= VERSION_BYTES && v.chars().all(|c| c.is_ascii_graphic())).unwrap_or_default();
        }
    }

    /// The version of the program of another host; `None` if the host has not sent it.
    pub(crate) fn version(&self, slot: Slot, incarnation: Incarnation) -> Option<String> {
        let hosts = self.hosts.lock();
        hosts.get(&slot).filter(|h| h.incarnation == incarnation && !h.version.is_empty()).map(|h| h.version.clone())
    }

    /// The numbers of the LUNs that have no space for the writes of some host.
    pub(crate) fn full_luns(&self) -> impl Iterator<Item = usize> + use<> {
        let hosts = self.hosts.lock();
        let all: BTreeSet<usize> =
            hosts.values().filter(|h| h.is_fresh()).flat_map(|h| &h.shortage).flat_map(|s| &s.full_luns).copied().collect();
        all.into_iter()
    }

    /// Whether data of another host waits for space that programs have written already. `None`: unknown. `is_up`: there is a connection to it.
    pub(crate) fn data_waits(&self, slot: Slot, incarnation: Incarnation, is_up: bool) -> Option<bool> {
        let hosts = self.hosts.lock();
        let host = hosts.get(&slot).filter(|host| host.incarnation == incarnation)?;
        let shortage = host.shortage.as_ref()?;
        // a host does not repeat that it has space
        (host.is_fresh() || is_up && shortage.full_luns.is_empty()).then_some(shortage.has_data)
    }

    /// The size and the allocated bytes of a file in the reports: that of another host, which may have the lock, or the last one of this host.
    fn known_size(&self, ino: Ino, me: Slot) -> Option<(u64, u64)> {
        let hosts = self.hosts.lock();
        let others = hosts.iter().filter(|(slot, host)| **slot != me && host.is_fresh()).map(|(_, host)| host);
        others.chain(hosts.get(&me)).find_map(|host| host.reports.back()?.file(ino)).map(|f| (f.size, f.allocated))
    }

    /// What this host does now. Asks no other host for a lock: one whose data waits for space releases none.
    fn own_report(&self, fs: &Fs, me: Slot) -> Report {
        let mut usage = fs.disk_usage();
        if usage.len() > MAX_FILES {
            usage.sort_by_key(|u| std::cmp::Reverse(u.reads[0] + u.writes[0]));
            usage.truncate(MAX_FILES);
        }
        usage.sort_by_key(|u| u.ino);
        let file = |u: DiskUsage| {
            let DiskUsage { ino, writers, first_write_ms, reads, writes } = u;
            let found = fs.attributes_here(ino).map(|a| (a.size, a.blocks512 * 512));
            let (size, allocated) = found.or_else(|| self.known_size(ino, me)).filter(|a| a.0 >= SMALLEST_DISK)?;
            Some(FileReport { ino, path: String::new(), writers, first_write_ms, reads, writes, size, allocated })
        };
        Report { at_ms: crate::host::now_ms(), files: usage.into_iter().filter_map(file).collect() }
    }

    /// Adds the paths to the files that are open here. Searches them if one is unknown, or if the others may be old.
    fn add_paths(&self, fs: &Fs, files: &mut [FileReport]) {
        let must_search = {
            let paths = self.paths.lock();
            let is_known = files.iter().all(|f| paths.known.contains_key(&f.ino));
            let wait = if is_known { PATHS_EVERY } else { NEW_PATHS_EVERY };
            !files.is_empty() && paths.searched.is_none_or(|at| at.elapsed() >= wait)
        };
        if must_search {
            let open: BTreeSet<Ino> = files.iter().map(|f| f.ino).collect();
            let mut known = fs.find_paths(&open);
            // deleted files have no path: do not search them again and again
            open.into_iter().for_each(|ino| _ = known.entry(ino).or_default());
            *self.paths.lock() = Paths { known, searched: Some(Instant::now()) };
        }
        let paths = self.paths.lock();
        files.iter_mut().for_each(|f| f.path = paths.known.get(&f.ino).cloned().unwrap_or_default());
    }

    /// The path of a file that is open on some host.
    pub(crate) fn path(&self, ino: Ino) -> Option<String> {
        let hosts = self.hosts.lock();
        hosts.values().find_map(|h| h.reports.back()?.file(ino).filter(|f| !f.path.is_empty()).map(|f| f.path.clone()))
    }

    /// The files that more than one host writes, with the slots of these hosts.
    fn shared_files(&self) -> Vec<(Ino, BTreeSet<Slot>)> {
        let mut writers = BTreeMap::<Ino, BTreeSet<Slot>>::new();
        for (slot, host) in self.hosts.lock().iter() {
            host.written_all_the_time().for_each(|ino| _ = writers.entry(ino).or_default().insert(*slot));
        }
        writers.into_iter().filter(|(_, slots)| slots.len() > 1).collect()
    }

    /// The disks that more than one host writes now, for `status`.
    pub(crate) fn conflicts(&self) -> Vec<status::Conflict> {
        let conflicts = self.conflicts.lock();
        let now = conflicts.iter().filter(|c| c.seen.elapsed() < TOO_OLD);
        now.map(|c| status::Conflict { file: c.path.clone(), inode: c.ino, slots: c.slots.iter().copied().collect() }).collect()
    }

    /// All open files of all hosts, for the command `disks`.
    pub(crate) fn disks(&self) -> Vec<OpenDisk> {
        let hosts = self.hosts.lock();
        let fresh = hosts.iter().filter(|(_, host)| host.is_fresh());
        let files = fresh
            .flat_map(|(slot, host)| host.reports.back().into_iter().flat_map(move |r| r.files.iter().map(move |f| (slot, host, r, f))));
        files.map(|(slot, host, report, file)| disk(*slot, host, report, file)).collect()
    }
}

/// One file on one host. The rates are those since the second-newest report.
fn disk(slot: Slot, host: &HostReports, newest: &Report, file: &FileReport) -> OpenDisk {
    let before = host.reports.iter().rev().nth(1);
    let seconds = before.map_or(0, |b| newest.at_ms.saturating_sub(b.at_ms)) as f64 / 1000.0;
    let old = before.and_then(|b| b.file(file.ino)).cloned().unwrap_or_default();
    let rates = |now: [u64; 3], old: [u64; 3]| {
        // the file was closed and opened again if a counter is smaller
        let [count, bytes, nanos] = std::array::from_fn(|i| if now[0] < old[0] { now[i] } else { now[i].saturating_sub(old[i]) } as f64);
        let per_second = |n: f64| if seconds > 0.0 { (n / seconds).round() } else { 0.0 };
        let latency = if count > 0.0 { (nanos / count / 1000.0).round() } else { 0.0 };
        Traffic { per_s: per_second(count), bytes_per_s: per_second(bytes), latency_us: latency, count: now[0], bytes: now[1] }
    };
    OpenDisk {
        inode: file.ino,
        file: (!file.path.is_empty()).then(|| file.path.clone()),
        slot,
        writers: file.writers,
        writing_since_ms: file.first_write_ms,
        size: Some(file.size),
        allocated: Some(file.allocated),
        read: rates(file.reads, old.reads),
        write: rates(file.writes, old.writes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports of one host that has done this many writes to file 7 at each report.
    fn host(writes: &[u64]) -> HostReports {
        let mut host = HostReports::default();
        for (n, writes) in (0..).zip(writes) {
            let file = FileReport { ino: 7, writers: 1, writes: [*writes, *writes * 4096, *writes * 2000], ..FileReport::default() };
            host.add(1, Report { at_ms: n * 2000, files: vec![file] }, None);
        }
        host
    }

    #[test]
    fn earlier_versions_send_less() {
        let (activity, report) = (Activity::default(), Report { at_ms: 1, files: vec![FileReport { ino: 7, ..FileReport::default() }] });
        let known = |news: &[u8]| {
            activity.receive((3, 1), news);
            assert_eq!(activity.disks().len(), 1);
            (activity.version(3, 1), activity.full_luns().collect::<Vec<_>>(), activity.data_waits(3, 1, false))
        };
        let shortage = Shortage { full_luns: vec![0, 2], has_data: true };
        let newest = postcard::to_stdvec(&(&report, "1.2", &shortage)).expect("bytes");
        assert_eq!(known(&newest), (Some("1.2".into()), vec![0, 2], Some(true)));
        assert_eq!(known(&postcard::to_stdvec(&(&report, "1.1")).expect("bytes")), (Some("1.1".into()), vec![], None));
        assert_eq!(known(&postcard::to_stdvec(&report).expect("bytes")), (None, vec![], None));
        // what such a version reads
        let (_, rest) = postcard::take_from_bytes::<Report>(&newest).expect("a report");
        assert_eq!(postcard::from_bytes::<String>(rest).as_deref(), Ok("1.2"));
    }

    fn writers(a: &[u64], b: &[u64]) -> usize {
        let activity = Activity::default();
        activity.hosts.lock().extend([(0, host(a)), (1, host(b))]);
        activity.shared_files().len()
    }

    #[test]
    fn two_hosts_that_write_one_disk_are_noticed_but_a_migration_is_not() {
        assert_eq!(writers(&[1, 2, 3, 4], &[10, 20, 30, 40]), 1);
        assert_eq!(writers(&[1, 2, 3, 3], &[0, 0, 0, 5]), 0, "the disk has moved between the last reports");
        assert_eq!(writers(&[1, 2, 3, 4], &[0, 0, 5, 9]), 0, "too early to know");
        assert_eq!(writers(&[1, 2, 3, 4], &[5, 5, 5, 5]), 0, "open on both hosts, written by one");
        assert_eq!(writers(&[2, 3, 4], &[2, 3, 4]), 0);
    }

    #[test]
    fn other_messages_are_no_reports() {
        assert!(postcard::from_bytes::<Report>(&[&crate::first_map::MARK[..], &[0; 99]].concat()).is_err());
        assert!(postcard::from_bytes::<Report>(&[0; 99]).is_ok());
    }

    /// The bytes of an earlier version end with the report, and it ignores what follows.
    #[test]
    fn reports_of_other_versions_are_read() {
        let (activity, report) = (Activity::default(), Report { at_ms: 5, files: vec![FileReport { ino: 7, ..FileReport::default() }] });
        let (old, new) = (postcard::to_stdvec(&report).expect("bytes"), postcard::to_stdvec(&(&report, "1.2.3")).expect("bytes"));
        assert!(new.starts_with(&old) && postcard::from_bytes::<Report>(&new).is_ok_and(|r| r.files.len() == 1));
        activity.receive((1, 4), &old);
        activity.receive((2, 9), &new);
        activity.receive((3, 9), &postcard::to_stdvec(&(&report, "a\nb")).expect("bytes"));
        let versions = [(1, 4), (2, 9), (2, 10), (3, 9)].map(|(slot, incarnation)| activity.version(slot, incarnation));
        assert_eq!(versions, [None, Some("1.2.3".into()), None, None]);
        assert_eq!(activity.disks().len(), 3);
    }

    #[test]
    fn rates_come_from_two_reports() {
        let activity = Activity::default();
        activity.hosts.lock().insert(3, host(&[100, 300]));
        let disks = activity.disks();
        assert_eq!((disks[0].slot, disks[0].write.per_s, disks[0].write.latency_us), (3, 100.0, 2.0));
    }
}

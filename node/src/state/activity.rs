//! Which disk files each host reads and writes, for `luna disks`, `luna top` and the metrics.
//!
//! In each round of `reports::exchange`, each host sends the counters of its open files to the hosts that it is connected to. All hosts
//! compute the rates from two reports, and notice when two hosts write one disk at the same time. QEMU usually prevents that with image
//! locks, but some programs switch these off. The report is followed by the version of Luna, what waits for space, the commit,
//! the block devices, the deleted disks, the mount point, and an [`Appendix`]. A reader ignores the parts that a later release appends.
//!
//! Invariant: nothing here is needed for correct data. A lost report only makes a number older.

use luna_control::disks::{OpenDisk, Traffic};
use luna_control::status;
use luna_format::{Incarnation, Ino, Slot};
use luna_fs::file::DiskUsage;
use luna_fs::mount::{DeletedDisk, Fs, MIN_IMAGE_BYTES, OpenDisks};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A report older than this is not shown.
const TOO_OLD: Duration = Duration::from_secs(15);
/// Maximum number of files in a report: those with the most transfers.
const MAX_FILES: usize = 1000;
/// The most bytes that a message spends on deleted disks. Further ones are reported once these are restored.
const MAX_DELETED_BYTES: usize = 16 << 10;
/// Reports kept from each host. Two hosts write one disk if both did so between all of them: during a migration, first one host writes
/// and then the other.
const KEPT: usize = 4;
/// Interval for searching the paths of open files, which may read many directories. Shorter if a file without a known path was opened.
const PATHS_EVERY: Duration = Duration::from_mins(5);
const NEW_PATHS_EVERY: Duration = Duration::from_secs(10);
/// The version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Maximum length of the version and of the commit that another host sends.
const VERSION_BYTES: usize = 32;
/// `PATH_MAX`.
const MAX_DIR_BYTES: usize = 4096;

/// The counters of one open file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FileReport {
    ino: Ino,
    /// It is sent in the [`Appendix`].
    #[serde(skip)]
    generation: Option<u64>,
    /// Below the root of the volume; empty if unknown. Only the host that has the file open searches it: this may read many directories.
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
pub(crate) struct Report {
    /// Clock of the sender, in milliseconds.
    at_ms: u64,
    pub(crate) files: Vec<FileReport>,
}

/// The last part of a message, which a host with 0.7.0 neither sends nor reads.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Appendix {
    /// Those of the files, in the order of the report.
    generations: Vec<Option<u64>>,
    has_lost_lun: bool,
}

impl Appendix {
    pub(crate) fn new(report: &Report, has_lost_lun: bool) -> Self {
        Self { generations: report.files.iter().map(|file| file.generation).collect(), has_lost_lun }
    }
}

/// What a host lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shortage {
    /// The numbers of the LUNs that have no space for its writes.
    pub(crate) full_luns: Vec<usize>,
    /// Data waits for this that programs have written already. Other hosts cannot read these files before.
    pub(crate) has_data: bool,
}

/// The block devices of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Devices {
    pub(crate) attached: BTreeSet<Ino>,
    pub(crate) paths: Vec<PathReport>,
}

/// [`status::LunPath`] on the wire, where it can get no further fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PathReport {
    pub(crate) lun: usize,
    pub(crate) name: String,
    pub(crate) failure: Option<String>,
}

impl Report {
    fn file(&self, ino: Ino) -> Option<&FileReport> {
        self.files.binary_search_by_key(&ino, |f| f.ino).ok().map(|at| &self.files[at])
    }
}

/// The newest reports of one host.
#[derive(Debug, Default)]
pub(crate) struct HostReports {
    incarnation: Incarnation,
    /// Empty if the host has sent none.
    version: String,
    /// Empty if the host has sent none.
    commit: String,
    /// `None` until the host has sent it.
    shortage: Option<Shortage>,
    /// `None` until the host has sent it.
    pub(crate) devices: Option<Devices>,
    /// `None` until the host has sent it.
    pub(crate) deleted: Option<Vec<DeletedDisk>>,
    /// Its mount point. `None` until the host has sent it.
    dir: Option<String>,
    has_lost_lun: bool,
    received: Option<Instant>,
    reports: VecDeque<Report>,
}

impl HostReports {
    pub(crate) fn add(&mut self, incarnation: Incarnation, report: Report, shortage: Option<Shortage>) {
        if self.incarnation != incarnation {
            *self = Self { incarnation, ..Self::default() };
        }
        self.reports.push_back(report);
        if self.reports.len() > KEPT {
            self.reports.pop_front();
        }
        self.received = Some(Instant::now());
        self.shortage = shortage;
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
pub(crate) struct Conflict {
    pub(crate) ino: Ino,
    pub(crate) path: String,
    pub(crate) slots: BTreeSet<Slot>,
    pub(crate) seen: Instant,
}

/// The paths of the files that are open on this host.
#[derive(Debug, Default)]
struct Paths {
    /// By inode number and generation.
    known: BTreeMap<(Ino, Option<u64>), String>,
    searched: Option<Instant>,
}

/// What all hosts of a volume read and write.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(crate) hosts: Mutex<BTreeMap<Slot, HostReports>>,
    paths: Mutex<Paths>,
    pub(crate) open_disks: OpenDisks,
    /// The last result of `reports::lost_names`.
    pub(crate) deleted_here: Mutex<Vec<DeletedDisk>>,
    pub(crate) conflicts: Mutex<Vec<Conflict>>,
    pub(crate) bypass_shares: super::bypass_shares::BypassShares,
    pub(crate) path_watch: super::path_watch::PathWatch,
}

/// Milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// The version or commit that another host has sent, or an empty string if it is not fit for a table.
fn printable(text: String) -> String {
    if text.len() <= VERSION_BYTES && text.chars().all(|c| c.is_ascii_graphic()) { text } else { String::new() }
}

/// As many of the disks as fit into a message.
pub(crate) fn within_budget(mut disks: Vec<DeletedDisk>) -> Vec<DeletedDisk> {
    let mut remaining_bytes = MAX_DELETED_BYTES;
    disks.retain(|disk| {
        let bytes = postcard::to_vec(disk).map_or(usize::MAX, |encoded| encoded.len());
        remaining_bytes.checked_sub(bytes).map(|rest| remaining_bytes = rest).is_some()
    });
    disks
}

impl Activity {
    /// A report of another host has arrived.
    pub(crate) fn receive(&self, (slot, incarnation): (Slot, Incarnation), news: &[u8]) {
        if let Ok((mut report, rest)) = postcard::take_from_bytes::<Report>(news) {
            let (version, rest) = postcard::take_from_bytes::<String>(rest).unwrap_or_default();
            let (shortage, rest) = postcard::take_from_bytes::<Shortage>(rest).map_or((None, &[][..]), |(s, rest)| (Some(s), rest));
            let (commit, rest) = postcard::take_from_bytes::<String>(rest).unwrap_or_default();
            let (devices, rest) = postcard::take_from_bytes::<Devices>(rest).ok().unzip();
            let (deleted, rest) = rest.and_then(|rest| postcard::take_from_bytes(rest).ok()).unzip();
            let (dir, rest) = rest.and_then(|rest| postcard::take_from_bytes::<String>(rest).ok()).unzip();
            let appendix: Appendix = rest.and_then(|rest| postcard::from_bytes(rest).ok()).unwrap_or_default();
            for (file, generation) in report.files.iter_mut().zip(appendix.generations) {
                file.generation = generation;
            }
            report.files.truncate(MAX_FILES);
            report.files.sort_by_key(|f| f.ino);
            let mut hosts = self.hosts.lock();
            let host = hosts.entry(slot).or_default();
            host.add(incarnation, report, shortage);
            host.version = printable(version);
            host.commit = printable(commit);
            host.devices = devices;
            host.deleted = deleted;
            host.dir = dir.filter(|dir| dir.len() <= MAX_DIR_BYTES);
            host.has_lost_lun = appendix.has_lost_lun;
        }
    }

    /// Whether another host has recently said that it cannot reach the LUN.
    pub(crate) fn has_lost_lun(&self, slot: Slot, incarnation: Incarnation) -> bool {
        self.hosts.lock().get(&slot).is_some_and(|host| host.incarnation == incarnation && host.is_fresh() && host.has_lost_lun)
    }

    /// The deleted disks that VMs use, with the slots of their hosts.
    pub(crate) fn deleted_disks(&self) -> Vec<(Slot, DeletedDisk)> {
        let hosts = self.hosts.lock();
        let fresh = hosts.iter().filter(|(_, host)| host.is_fresh());
        fresh.flat_map(|(slot, host)| host.deleted.iter().flatten().map(|disk| (*slot, disk.clone()))).collect()
    }

    /// Ends the alarm about a restored disk without waiting for the next report.
    pub(crate) fn forget_deleted(&self, ino: Ino) {
        self.deleted_here.lock().retain(|disk| disk.ino != ino);
        for deleted in self.hosts.lock().values_mut().filter_map(|host| host.deleted.as_mut()) {
            deleted.retain(|disk| disk.ino != ino);
        }
    }

    /// Whether a host is known to run a release without `commands::open_files`.
    pub(crate) fn ignores_open_files(&self, slot: Slot) -> bool {
        self.hosts.lock().get(&slot).is_some_and(|host| host.deleted.is_none())
    }

    /// The version of the program of another host; `None` if the host has not sent it.
    pub(crate) fn version(&self, slot: Slot, incarnation: Incarnation) -> Option<String> {
        let hosts = self.hosts.lock();
        hosts.get(&slot).filter(|h| h.incarnation == incarnation && !h.version.is_empty()).map(|h| h.version.clone())
    }

    /// The commit that the binary of another host was built from; `None` if the host has not sent it.
    pub(crate) fn commit(&self, slot: Slot, incarnation: Incarnation) -> Option<String> {
        let hosts = self.hosts.lock();
        hosts.get(&slot).filter(|h| h.incarnation == incarnation && !h.commit.is_empty()).map(|h| h.commit.clone())
    }

    /// The mount point of another host; `None` if the host has not sent it.
    pub(crate) fn dir(&self, slot: Slot, incarnation: Incarnation) -> Option<String> {
        self.hosts.lock().get(&slot).filter(|host| host.incarnation == incarnation)?.dir.clone()
    }

    /// The paths that a host has last reported. It reports each change, as long as it is connected.
    pub(crate) fn lun_paths(&self, slot: Slot, incarnation: Incarnation) -> Vec<status::LunPath> {
        let hosts = self.hosts.lock();
        let devices = hosts.get(&slot).filter(|host| host.incarnation == incarnation).and_then(|host| host.devices.as_ref());
        let paths = devices.into_iter().flat_map(|devices| &devices.paths).cloned();
        paths.map(|PathReport { lun, name, failure }| status::LunPath { lun, name, failure }).collect()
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
    pub(crate) fn own_report(&self, fs: &Fs, me: Slot) -> Report {
        let mut usage = fs.disk_usage();
        if usage.len() > MAX_FILES {
            usage.sort_by_key(|u| std::cmp::Reverse(u.reads[0] + u.writes[0]));
            usage.truncate(MAX_FILES);
        }
        usage.sort_by_key(|u| u.ino);
        let file = |u: DiskUsage| {
            let DiskUsage { ino, generation, writers, first_write_ms, reads, writes, bypassed: _ } = u;
            let found = fs.attributes_if_cached(ino).map(|a| (a.size, a.blocks512 * 512));
            let (size, allocated) = found.or_else(|| self.known_size(ino, me)).filter(|a| a.0 >= MIN_IMAGE_BYTES)?;
            Some(FileReport {
                ino,
                generation: Some(generation),
                path: String::new(),
                writers,
                first_write_ms,
                reads,
                writes,
                size,
                allocated,
            })
        };
        Report { at_ms: crate::cluster::host::now_ms(), files: usage.into_iter().filter_map(file).collect() }
    }

    /// Adds the paths to the files that are open here. Searches them if one is unknown, or if the others may be old.
    pub(crate) fn add_paths(&self, fs: &Fs, files: &mut [FileReport]) {
        let must_search = {
            let paths = self.paths.lock();
            let is_known = files.iter().all(|f| paths.known.contains_key(&(f.ino, f.generation)));
            let wait = if is_known { PATHS_EVERY } else { NEW_PATHS_EVERY };
            !files.is_empty() && paths.searched.is_none_or(|at| at.elapsed() >= wait)
        };
        if must_search {
            let open: BTreeSet<Ino> = files.iter().map(|f| f.ino).collect();
            let mut found = fs.find_paths(&open);
            // deleted files have no path: do not search them again and again
            let known = files.iter().map(|f| ((f.ino, f.generation), found.remove(&f.ino).unwrap_or_default())).collect();
            *self.paths.lock() = Paths { known, searched: Some(Instant::now()) };
        }
        let paths = self.paths.lock();
        files.iter_mut().for_each(|f| f.path = paths.known.get(&(f.ino, f.generation)).cloned().unwrap_or_default());
    }

    /// The path of a file that is open on some host.
    pub(crate) fn path(&self, ino: Ino) -> Option<String> {
        let hosts = self.hosts.lock();
        hosts.values().find_map(|h| h.reports.back()?.file(ino).filter(|f| !f.path.is_empty()).map(|f| f.path.clone()))
    }

    /// Whether the newest report of a host other than `me` shows the image as open for writing.
    pub(crate) fn has_remote_writer(&self, ino: Ino, me: Slot) -> bool {
        let hosts = self.hosts.lock();
        let others = hosts.iter().filter(|(slot, host)| **slot != me && host.is_fresh());
        others.filter_map(|(_, host)| host.reports.back()?.file(ino)).any(|file| file.writers > 0)
    }

    /// Another host that has the image open for writing, and answers `commands::writer_reports`. All releases that report devices do.
    pub(crate) fn reporting_writer(&self, ino: Ino, me: Slot) -> Option<Slot> {
        let is_writer = |host: &HostReports| host.reports.back().and_then(|report| report.file(ino)).is_some_and(|file| file.writers > 0);
        let hosts = self.hosts.lock();
        hosts
            .iter()
            .find(|(slot, host)| **slot != me && host.is_fresh() && host.devices.is_some() && is_writer(host))
            .map(|(slot, _)| *slot)
    }

    /// The files that more than one of the `members` writes, with their slots. The last reports of a failed host can still be fresh when its VMs
    /// run on another one.
    pub(crate) fn shared_files(&self, members: &[(Slot, Incarnation)]) -> Vec<(Ino, BTreeSet<Slot>)> {
        let mut writers = BTreeMap::<Ino, BTreeSet<Slot>>::new();
        for (slot, host) in self.hosts.lock().iter().filter(|(slot, host)| members.contains(&(**slot, host.incarnation))) {
            host.written_all_the_time().for_each(|ino| _ = writers.entry(ino).or_default().insert(*slot));
        }
        writers.into_iter().filter(|(_, slots)| slots.len() > 1).collect()
    }

    /// The disks that more than one host writes now, for `status`.
    pub(crate) fn conflicts(&self) -> Vec<status::Conflict> {
        let describe = |c: &Conflict| status::Conflict {
            file: c.path.clone(),
            inode: c.ino,
            slots: c.slots.iter().copied().collect(),
            last_writer: None,
        };
        let mut now = Vec::from_iter(self.conflicts.lock().iter().filter(|c| c.seen.elapsed() < TOO_OLD).map(describe));
        for conflict in &mut now {
            conflict.last_writer = self.last_writer(conflict);
        }
        now
    }

    /// `None` unless all the writers have reported when they began.
    fn last_writer(&self, conflict: &status::Conflict) -> Option<Slot> {
        let hosts = self.hosts.lock();
        let start_of = |slot: &Slot| Some((hosts.get(slot)?.reports.back()?.file(conflict.inode)?.first_write_ms, *slot));
        let starts: Vec<_> = conflict.slots.iter().map(start_of).collect::<Option<_>>()?;
        starts.into_iter().max().map(|(_, slot)| slot)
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
    let old = before.and_then(|b| b.file(file.ino)).filter(|old| old.generation == file.generation).cloned().unwrap_or_default();
    let rates = |now: [u64; 3], old: [u64; 3]| {
        // the file was closed and opened again if a counter is smaller
        let [count, bytes, nanos] = std::array::from_fn(|i| if now[0] < old[0] { now[i] } else { now[i].saturating_sub(old[i]) } as f64);
        let per_second = |n: f64| if seconds > 0.0 { (n / seconds).round() } else { 0.0 };
        let latency = if count > 0.0 { (nanos / count / 1000.0).round() } else { 0.0 };
        Traffic { per_s: per_second(count), bytes_per_s: per_second(bytes), latency_us: latency, count: now[0], bytes: now[1] }
    };
    OpenDisk {
        inode: file.ino,
        generation: file.generation,
        file: (!file.path.is_empty()).then(|| file.path.clone()),
        slot,
        writers: file.writers,
        writing_since_ms: file.first_write_ms,
        size: Some(file.size),
        allocated: Some(file.allocated),
        attached: host.devices.as_ref().map(|devices| devices.attached.contains(&file.ino)),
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
        let newest = postcard::to_vec(&(&report, "1.2", &shortage, "0123abc")).expect("bytes");
        assert_eq!(known(&newest), (Some("1.2".into()), vec![0, 2], Some(true)));
        assert_eq!(activity.commit(3, 1).as_deref(), Some("0123abc"));
        let without_commit = postcard::to_vec(&(&report, "1.2", &shortage)).expect("bytes");
        assert_eq!(known(&without_commit), (Some("1.2".into()), vec![0, 2], Some(true)));
        assert_eq!(activity.commit(3, 1), None);
        assert_eq!(known(&postcard::to_vec(&(&report, "1.1")).expect("bytes")), (Some("1.1".into()), vec![], None));
        assert_eq!(known(&postcard::to_vec(&report).expect("bytes")), (None, vec![], None));
        // what such a version reads
        let (_, rest) = postcard::take_from_bytes::<Report>(&newest).expect("a report");
        assert_eq!(postcard::from_bytes::<String>(rest).as_deref(), Ok("1.2"));
    }

    fn writers(a: &[u64], b: &[u64]) -> usize {
        let activity = Activity::default();
        activity.hosts.lock().extend([(0, host(a)), (1, host(b))]);
        activity.shared_files(&[(0, 1), (1, 1)]).len()
    }

    #[test]
    fn a_failed_host_writes_no_disk() {
        let activity = Activity::default();
        activity.hosts.lock().extend([(0, host(&[1, 2, 3, 4])), (1, host(&[0, 20, 30, 40]))]);
        assert_eq!(activity.shared_files(&[(1, 1)]), []);
        assert_eq!(activity.shared_files(&[(0, 2), (1, 1)]), [], "it has mounted again");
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
        for exchange in crate::links::exchange::Exchange::ALL {
            assert!(postcard::from_bytes::<Report>(&[&exchange.prefix()[..], &[0; 99]].concat()).is_err());
        }
        assert!(postcard::from_bytes::<Report>(&[0; 99]).is_ok());
    }

    /// Each part after the report is optional, so that `luna status` can name the version of any host.
    #[test]
    fn reports_of_other_versions_are_read() {
        let (activity, report) = (Activity::default(), Report { at_ms: 5, files: vec![FileReport { ino: 7, ..FileReport::default() }] });
        let (old, new) = (postcard::to_vec(&report).expect("bytes"), postcard::to_vec(&(&report, "1.2.3")).expect("bytes"));
        assert!(new.starts_with(&old) && postcard::from_bytes::<Report>(&new).is_ok_and(|r| r.files.len() == 1));
        activity.receive((1, 4), &old);
        activity.receive((2, 9), &new);
        activity.receive((3, 9), &postcard::to_vec(&(&report, "a\nb")).expect("bytes"));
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

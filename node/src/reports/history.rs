//! Writes events to the membership log, so that `luna events` can tell later what has happened.
//!
//! Invariant: nothing waits for an event, and a lost one only leaves a gap in the history. The log is a ring that also has the history of the
//! hosts, so there is a limit for events that programs can cause again and again.

use crate::cluster::host::RouterInput;
use crate::state::MountState;
use crate::state::health::full_luns;
use luna_cluster::{Event, Input};
use luna_format::cluster::{EVENT_DAMAGE, EVENT_FULL, EVENT_ROLLBACK, EVENT_SPACE, EVENT_STORAGE_FULL, EVENT_STORAGE_SPACE, TEXT_BYTES};
use luna_format::{BLOCK_U64, Incarnation, Slot};
use luna_fs::mount::Fs;
use luna_fs::volume::Totals;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of events in an hour that programs of this host have caused.
const MAX_EVENTS_PER_HOUR: usize = 50;
const HOUR: Duration = Duration::from_hours(1);
/// By then, a host knows what others have allocated and freed.
const SETTLED: Duration = Duration::from_secs(30);
/// By then, a write that still waits for space was refused again, and the other hosts know it.
const SPACIOUS: Duration = Duration::from_secs(10);
/// The same if this host cannot ask all others. One that does wait says so again.
const PROBABLY_SPACIOUS: Duration = Duration::from_mins(5);
/// Looking up a path waits for directory locks, which a failed host may hold. That must not delay the write-back of an unmount for long.
const MAX_PATH_LOOKUP: Duration = Duration::from_secs(5);

/// Queues an event. If `subject` is too long, its beginning is left out: the end of a path says more. `line` is for the logs of all hosts, and is
/// all that the previous release shows of a kind that it does not know.
pub(crate) fn tell(mount: &MountState, kind: u16, value: u64, subject: &str, line: &'static str) {
    debug_assert!(line.len() < TEXT_BYTES - 8, "the rest is the time");
    let event = Event { kind, value, subject: tail(subject).to_owned(), line };
    mount.host.post(RouterInput::Cluster(Input::Event(event)));
}

fn tail(text: &str) -> &str {
    let start = text.char_indices().map(|(at, _)| at).find(|at| text.len() - at < TEXT_BYTES);
    &text[start.unwrap_or(text.len())..]
}

/// Queues the events of the latest rollbacks before this daemon exits. Call it while the file system can still look up paths.
pub(crate) fn flush_rollbacks(mount: &Arc<MountState>) {
    let mount = Arc::clone(mount);
    let reported = luna_sys::threads::finish_within("luna-rollbacks", MAX_PATH_LOOKUP, move || {
        if let Some(fs) = mount.fs() {
            Watch::default().report_rollbacks(&mount, fs);
        }
    });
    if !matches!(reported, Ok(Some(()))) {
        tracing::warn!("the latest rollback may be missing from 'luna events'");
    }
}

/// What this host has told, and what it has seen since.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    has_damage: bool,
    refusals: u64,
    /// Since when this host knows that the volume is full.
    full_since: Option<Instant>,
    /// Since when no host waits for space below a LUN, although the records say so.
    storage_free_since: Option<Instant>,
    /// When it has told what programs had caused.
    told: VecDeque<Instant>,
}

impl Watch {
    /// Tells what is new. Called every few seconds.
    pub(crate) fn look(&mut self, mount: &MountState, fs: &Arc<Fs>) {
        if !self.has_damage && fs.volume.journal.has_met_damage() {
            self.has_damage = true;
            tell(mount, EVENT_DAMAGE, 0, "", "this host found damaged metadata");
        }
        self.look_at_space(mount, fs);
        self.look_at_storage(mount);
    }

    /// Queues an event for each image that was rolled back since the last call.
    pub(crate) fn report_rollbacks(&mut self, mount: &MountState, fs: &Arc<Fs>) {
        let done = fs.snapshots().take_rollbacks();
        if !done.is_empty() {
            let paths = fs.find_paths(&done.iter().flat_map(|(disk, snapshot)| [*disk, *snapshot]).collect::<BTreeSet<_>>());
            let path = |ino| paths.get(&ino).cloned().unwrap_or_else(|| format!("inode {ino}"));
            for (disk, snapshot) in done.into_iter().filter(|_| self.may_tell()) {
                let disk = path(disk);
                let snapshot = path(snapshot);
                let name = snapshot.rsplit_once('/').map_or(&*snapshot, |(_, name)| name);
                tell(mount, EVENT_ROLLBACK, 0, &format!("{disk} to {name}"), "a disk was rolled back to a snapshot");
            }
        }
    }

    /// The host that had to refuse a request says that the volume is full, and the first member says when it has space again.
    fn look_at_space(&mut self, mount: &MountState, fs: &Fs) {
        let (is_full, first) = mount.host.inspect(|c, _, view| (c.is_full(), view.and_then(|v| v.members.first()).map(|m| m.slot)));
        let refusals = fs.volume.refusals.load(Ordering::Relaxed);
        let was_refused = std::mem::replace(&mut self.refusals, refusals) != refusals;
        let since = is_full.then(|| self.full_since.unwrap_or_else(Instant::now));
        self.full_since = since;
        let space = fs.volume.available();
        if was_refused && !is_full && !has_part(&space, 100) && self.may_tell() {
            tell(mount, EVENT_FULL, 0, "", "the volume is full");
        }
        let is_first = first.is_some() && first == mount.member_id.get().map(|me| me.0);
        if is_first && since.is_some_and(|since| since.elapsed() > SETTLED) && has_part(&space, 50) {
            tell(mount, EVENT_SPACE, space.free * BLOCK_U64, "", "the volume has space again");
            // the record may take a while
            self.full_since = Some(Instant::now());
        }
    }

    /// The first host that has to wait for space below a LUN tells it. When all have had space for some time, the first member says so.
    fn look_at_storage(&mut self, mount: &MountState) {
        let (is_told, members) = mount.host.inspect(|c, _, view| {
            let members: Vec<_> = view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.incarnation)).collect();
            (c.is_storage_full(), members)
        });
        let full = full_luns(mount);
        if let Some(n) = full.first()
            && !is_told
            && self.may_tell()
        {
            let name = mount.luns.get(*n).map_or_else(|| "the LUN".into(), |lun| lun.spec.to_string());
            tell(mount, EVENT_STORAGE_FULL, 0, &name, "the storage below a LUN has no space left");
        }
        let me = mount.member_id.get();
        let is_known = |m: &(Slot, Incarnation)| Some(m) == me || mount.activity.data_waits(m.0, m.1, mount.peers.is_up(m.0)).is_some();
        // the previous release may not know this event
        let first = members.iter().find(|m| is_known(m));
        if !is_told || !full.is_empty() || first != me || mount.activity.full_luns().next().is_some() {
            self.storage_free_since = None;
            return;
        }
        let wait = if members.iter().all(is_known) { SPACIOUS } else { PROBABLY_SPACIOUS };
        if self.storage_free_since.get_or_insert_with(Instant::now).elapsed() > wait {
            tell(mount, EVENT_STORAGE_SPACE, 0, "", "no write waits for space on the storage any more");
            // the record may take a while
            self.storage_free_since = None;
        }
    }

    fn may_tell(&mut self) -> bool {
        self.told.retain(|at| at.elapsed() < HOUR);
        let may = self.told.len() < MAX_EVENTS_PER_HOUR;
        if may {
            self.told.push_back(Instant::now());
        }
        may
    }
}

/// Whether at least a `part`-th of the volume is free for data. One request can also be too large for a volume that has space.
fn has_part(space: &Totals, part: u64) -> bool {
    space.free.saturating_sub(space.free_meta) >= space.blocks / part
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_subjects_keep_their_end() {
        assert_eq!(tail("vms/web.raw"), "vms/web.raw");
        let long = format!("{}/web.raw", "ä".repeat(60));
        let cut = tail(&long);
        assert!(cut.len() < TEXT_BYTES && cut.len() > TEXT_BYTES - 4 && cut.ends_with("ä/web.raw"), "{cut}");
        assert_eq!(tail(""), "");
    }

    #[test]
    fn programs_cannot_fill_the_log() {
        let mut watch = Watch::default();
        assert_eq!((0..1000).filter(|_| watch.may_tell()).count(), MAX_EVENTS_PER_HOUR);
    }

    #[test]
    fn a_volume_is_full_if_no_space_for_data_is_left() {
        let space = |free, free_meta| Totals { blocks: 10_000, free, free_meta, in_gaps: 0 };
        assert!(!has_part(&space(600, 550), 100), "the rest is for metadata");
        assert!(has_part(&space(600, 0), 100) && has_part(&space(600, 400), 50) && !has_part(&space(600, 401), 50));
    }
}

//! Hosts at an array in memory, which executes the calls of `linux/pr.h` as SCSI disks, the target of Linux (LIO) and NVMe namespaces do.

use super::order::{Call, Device};
use super::*;
use std::io;
use std::time::Instant;

/// Paths of each host.
const PATHS: usize = 2;
const WRITE_TIME: Duration = Duration::from_millis(20);
const CONFLICT: u32 = 0x18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Scsi,
    Lio,
    /// An NVMe namespace, with the kernel of a host before 6.5, or a newer one.
    OldNvme,
    Nvme,
    /// An array that refuses PREEMPT AND ABORT.
    NoAbort,
    /// One that refuses PREEMPT, too.
    NoPreempt,
    /// One that can be reserved for one host only.
    OneHost,
    /// A virtual disk without reservations.
    Simple,
}

const RESERVABLE: [Kind; 5] = [Kind::Scsi, Kind::Lio, Kind::NoAbort, Kind::OldNvme, Kind::Nvme];

/// A host over one of its paths. An NVMe namespace knows only the host.
type Nexus = (usize, usize);

#[derive(Default)]
struct State {
    keys: BTreeMap<Nexus, u64>,
    /// The one that has reserved the LUN. For SCSI, all registered ones hold the reservation, but LIO remembers one.
    holder: Option<Nexus>,
    calls: Vec<Call>,
    /// This host lost power in the middle of a write.
    half_written: Option<usize>,
    hangs: bool,
}

struct Array {
    kind: Kind,
    state: Mutex<State>,
}

impl Array {
    fn new(kind: Kind) -> Arc<Self> {
        Arc::new(Self { kind, state: Mutex::default() })
    }

    fn is_nvme(&self) -> bool {
        matches!(self.kind, Kind::OldNvme | Kind::Nvme)
    }

    /// A process of the host registers and reserves.
    fn take(self: &Arc<Self>, host: usize, key: u64, known: &Keys) -> std::result::Result<Arc<Reservation>, NoReservation> {
        Reservation::take_over(Path::new("/dev/array"), Arc::new(Initiator { array: Arc::clone(self), host }), key, known)
    }

    /// Whether the array accepts writes of the host over all its paths.
    fn serves(&self, host: usize) -> bool {
        let state = self.state.lock();
        let paths = if self.is_nvme() { 1 } else { PATHS };
        state.holder.is_none() || (0..paths).all(|path| state.keys.contains_key(&(host, path)))
    }

    fn keys(&self) -> Vec<u64> {
        self.state.lock().keys.values().copied().collect()
    }
}

impl State {
    fn remove(&mut self, victims: &[Nexus], by: Nexus) {
        self.keys.retain(|nexus, _| !victims.contains(nexus));
        if self.holder.is_some_and(|holder| victims.contains(&holder)) {
            self.holder = if self.keys.contains_key(&by) { Some(by) } else { self.keys.keys().next().copied() };
        }
    }

    fn register(&mut self, me: Nexus, (old, new): (u64, u64), ignores_old: bool) -> bool {
        let fits = ignores_old || self.keys.get(&me).copied().unwrap_or(0) == old;
        if fits && new == 0 {
            self.remove(&[me], me);
        } else if fits {
            self.keys.insert(me, new);
        }
        fits
    }

    /// As `nvme_pr_register` of the host and `nvmet_pr_register` of the target do. The key 0 is a key like any other.
    fn register_nvme(&mut self, me: Nexus, (old, new): (u64, u64), ignores_old: bool, is_old: bool) -> bool {
        let fits = match self.keys.get(&me) {
            None => old == 0 || !is_old && ignores_old,
            Some(key) if old == 0 => *key == new,
            Some(key) => ignores_old || *key == old,
        };
        if fits {
            self.keys.insert(me, new);
        }
        fits
    }

    fn preempt(&mut self, me: Nexus, (mine, victim): (u64, u64), (kind, aborts): (Kind, bool)) -> bool {
        let is_nvme = matches!(kind, Kind::OldNvme | Kind::Nvme);
        let is_victim = |(nexus, key): &(&Nexus, &u64)| match victim {
            0 => **nexus != me,
            _ => **key == victim && (is_nvme || **nexus != me),
        };
        let victims: Vec<Nexus> = self.keys.iter().filter(is_victim).map(|(nexus, _)| *nexus).collect();
        if self.keys.get(&me) != Some(&mine) || victims.is_empty() {
            return false;
        }
        let waits_for = self.half_written.filter(|host| self.holder.is_some_and(|holder| holder.0 == *host && victims.contains(&holder)));
        self.hangs |= kind == Kind::Lio && aborts && victim != 0 && waits_for.is_some();
        self.remove(&victims, me);
        true
    }
}

struct Initiator {
    array: Arc<Array>,
    host: usize,
}

struct OnePath<'a>(&'a Array, Nexus);

impl Device for OnePath<'_> {
    fn call(&self, call: Call) -> io::Result<u32> {
        let (kind, me) = (self.0.kind, self.1);
        if kind == Kind::Simple {
            return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
        }
        let mut state = self.0.state.lock();
        state.calls.push(call);
        let is_refused = match call {
            Call::Preempt { aborts, .. } => kind == Kind::NoPreempt || kind == Kind::NoAbort && aborts,
            Call::Reserve(_) => kind == Kind::OneHost,
            _ => false,
        };
        if is_refused {
            // CHECK CONDITION
            return Ok(2);
        }
        let fits = match call {
            Call::Register { old, new, ignores_old } if self.0.is_nvme() => {
                state.register_nvme(me, (old, new), ignores_old, kind == Kind::OldNvme)
            }
            Call::Register { old, new, ignores_old } => state.register(me, (old, new), ignores_old),
            Call::Reserve(key) => {
                let may = state.keys.get(&me) == Some(&key) && (!self.0.is_nvme() || state.holder.is_none_or(|holder| holder == me));
                if may {
                    state.holder.get_or_insert(me);
                }
                may
            }
            Call::Preempt { mine, victim, aborts } => state.preempt(me, (mine, victim), (kind, aborts)),
            Call::NvmeUnregister(key) => {
                let is_mine = state.keys.get(&me) == Some(&key);
                if is_mine {
                    state.remove(&[me], me);
                }
                is_mine
            }
        };
        Ok(match kind {
            _ if fits => 0,
            Kind::OldNvme => 0x4083,
            _ => CONFLICT,
        })
    }

    fn nvme_reservation(&self) -> Option<u8> {
        self.0.is_nvme().then(|| if self.0.state.lock().holder.is_some() { 5 } else { 0 })
    }
}

impl Paths for Initiator {
    fn all(&self) -> std::result::Result<Vec<PathBuf>, String> {
        let paths = if self.array.is_nvme() { 1 } else { PATHS };
        Ok((0..paths).map(|path| PathBuf::from(path.to_string())).collect())
    }

    fn reachable(&self) -> Vec<PathBuf> {
        self.all().expect("a whole LUN")
    }

    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
        let path = path.to_str().and_then(|name| name.parse().ok()).expect("one of `all`");
        command.run(&OnePath(&self.array, (self.host, path)))
    }

    fn can_abort(&self) -> bool {
        self.array.kind != Kind::Lio
    }

    fn write_time(&self) -> Duration {
        WRITE_TIME
    }
}

fn past(keys: &[u64]) -> Keys {
    Keys { past: keys.to_vec(), ..Keys::default() }
}

/// Regression test: on NVMe, a host could register only once, and a second host could not reserve.
#[test]
fn hosts_mount_unmount_fence_and_mount_again() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let other = |key| Keys { others: vec![(key, "a".into())], ..Keys::default() };
        let first = array.take(0, 1, &Keys::default()).expect("the first host");
        let second = array.take(1, 2, &other(1)).expect("the second host");
        assert!(array.serves(0) && array.serves(1) && !array.serves(2), "{kind:?}");
        drop(first);
        let first = array.take(0, 3, &past(&[1])).unwrap_or_else(|e| panic!("{kind:?}: mounts again: {e}"));
        assert!(array.serves(0) && first.test() == FenceOutcome::Fenced, "{kind:?}");
        assert_eq!(second.fence(3), FenceOutcome::Fenced, "{kind:?}");
        assert!(!array.serves(0) && array.serves(1), "{kind:?}: {:?}", array.keys());
        // its process was killed, and has removed nothing
        first.has_registered.store(false, Ordering::Release);
        drop(first);
        let first = array.take(0, 4, &past(&[1, 3])).expect("after the fence");
        assert!(array.serves(0), "{kind:?}");
        for last in [first, second] {
            last.may_end();
        }
        assert!(array.keys().is_empty() && array.state.lock().holder.is_none(), "{kind:?}: {:?}", array.keys());
    }
}

#[test]
fn a_lun_stays_reserved_when_a_fenced_host_has_not_returned() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let (first, second) = (array.take(0, 1, &Keys::default()).expect("free"), array.take(1, 2, &Keys::default()).expect("free"));
        assert_eq!(second.fence(1), FenceOutcome::Fenced, "{kind:?}");
        drop(second);
        assert!(!array.serves(0), "{kind:?}: its kernel may still hold writes");
        first.has_registered.store(false, Ordering::Release);
    }
}

/// Regression test: the target of Linux waited for the data of a host without power, and all hosts hung.
#[test]
fn a_host_that_lost_power_in_a_write_is_fenced_without_an_abort_at_lio() {
    for (kind, aborts) in [(Kind::Lio, false), (Kind::Scsi, true)] {
        let array = Array::new(kind);
        let dead = array.take(0, 1, &Keys::default()).expect("free");
        let by = array.take(1, 2, &Keys::default()).expect("free");
        array.state.lock().half_written = Some(0);
        let begun = Instant::now();
        assert_eq!(by.fence(1), FenceOutcome::Fenced, "{kind:?}");
        assert!(aborts || begun.elapsed() >= WRITE_TIME, "writes that the target had received may still run");
        let state = array.state.lock();
        assert!(!state.hangs && state.calls.contains(&Call::Preempt { mine: 2, victim: 1, aborts }), "{kind:?}: {:?}", state.calls);
        drop(state);
        dead.has_registered.store(false, Ordering::Release);
    }
}

/// Regression test: a second host could not mount a disk without reservations.
#[test]
fn a_lun_is_not_reserved_while_hosts_write_without_a_key() {
    let known = Keys { without: vec!["a".into()], ..Keys::default() };
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let refused = array.take(1, 2, &known).err();
        assert!(
            matches!(&refused, Some(NoReservation::Refused(why)) if why.contains("the writes of a would fail")),
            "{kind:?}: {refused:?}"
        );
        assert!(array.serves(0) && array.keys().is_empty(), "{kind:?}: {:?}", array.keys());
    }
    let Err(NoReservation::Unable(why)) = Array::new(Kind::Simple).take(1, 2, &known) else { panic!("another method is possible") };
    assert!(why.contains("persist through power loss"), "an array without this refuses in the same way: {why}");
}

/// Hosts use another method there, so none of them may lock the others out.
#[test]
fn a_lun_that_could_fence_no_host_is_not_reserved() {
    for kind in [Kind::NoPreempt, Kind::OneHost] {
        let array = Array::new(kind);
        assert!(matches!(array.take(0, 1, &Keys::default()), Err(NoReservation::Unable(_))), "{kind:?}");
        assert!(array.serves(0) && array.serves(1), "{kind:?}: {:?}", array.keys());
    }
    let known = Keys { without: vec!["a".into()], ..Keys::default() };
    assert!(matches!(Array::new(Kind::NoPreempt).take(1, 2, &known), Err(NoReservation::Unable(_))), "the second host");
}

/// A host that claims the volume removes all keys at once. LIO does not abort the writes then, and other LUNs cannot.
#[test]
fn writes_that_are_not_aborted_get_time_to_end() {
    for (kind, waits) in [(Kind::Lio, true), (Kind::NoAbort, true), (Kind::Scsi, false)] {
        let array = Array::new(kind);
        let dead = array.take(0, 1, &Keys::default()).expect("free");
        let by = array.take(1, 2, &Keys::default()).expect("free");
        assert_eq!(by.write_time() > Duration::ZERO, waits, "{kind:?}: the status tells it");
        let begun = Instant::now();
        assert_eq!(by.fence_others(), FenceOutcome::Fenced, "{kind:?}");
        assert!(!waits || begun.elapsed() >= WRITE_TIME, "{kind:?}: a write may still run");
        assert!(array.serves(1) && !array.serves(0), "{kind:?}: {:?}", array.keys());
        dead.has_registered.store(false, Ordering::Release);
    }
}

#[test]
fn hosts_with_one_initiator_are_found() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let _first = array.take(0, 1, &Keys::default()).expect("free");
        let copy = array.take(0, 2, &Keys { others: vec![(1, "a".into())], ..Keys::default() });
        assert!(matches!(copy, Err(NoReservation::Shared(_, 1))), "{kind:?}");
        assert_eq!(array.keys().iter().filter(|key| **key != 1).count(), 0, "{kind:?}: its key was not touched");
    }
}

/// LIO hangs if two hosts remove each other's keys at the same moment. A host that leaves removes the placeholder key, so it must not have it.
#[test]
fn hosts_that_leave_together_do_not_remove_each_other() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let [earlier, first, second] = [0, 1, 2].map(|host| array.take(host, 1 + host as u64, &Keys::default()).expect("free"));
        drop(earlier);
        array.state.lock().calls.clear();
        first.may_end();
        drop(first);
        assert!(array.keys().iter().all(|key| *key == 3) && array.serves(2), "{kind:?}: {:?}", array.keys());
        let calls = array.state.lock().calls.clone();
        assert!(!calls.iter().any(|call| matches!(call, Call::Register { new: PARKED, .. })), "{kind:?}: {calls:?}");
        drop(second);
    }
}

#[test]
fn a_host_does_not_remove_its_present_key() {
    for kind in RESERVABLE {
        let array = Array::new(kind);
        let _host = array.take(0, 2, &past(&[1, 2])).unwrap_or_else(|e| panic!("{kind:?}: {e}"));
        assert!(array.serves(0) && !array.serves(1), "{kind:?}: {:?}", array.keys());
    }
}

/// The path with the key has failed, and a standby path has taken over.
#[test]
fn a_host_that_leaves_removes_its_key_from_a_path_that_is_down() {
    struct OnlySecond(Initiator);
    impl Paths for OnlySecond {
        fn all(&self) -> std::result::Result<Vec<PathBuf>, String> {
            self.0.all()
        }
        fn reachable(&self) -> Vec<PathBuf> {
            vec!["1".into()]
        }
        fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
            self.0.run(path, command)
        }
        fn can_abort(&self) -> bool {
            true
        }
    }
    for may_end in [true, false] {
        let array = Array::new(Kind::Scsi);
        let paths = Arc::new(OnlySecond(Initiator { array: Arc::clone(&array), host: 0 }));
        let host = Reservation::take_over(Path::new("/dev/array"), paths, 1, &Keys::default()).expect("free");
        array.state.lock().keys = BTreeMap::from([((0, 0), 1)]);
        host.may_end.store(may_end, Ordering::Release);
        drop(host);
        assert_eq!(array.keys(), if may_end { vec![] } else { vec![PARKED] });
    }
}

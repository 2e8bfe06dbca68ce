//! Tests of the lock cache of one host: without a cluster, and with a lock manager that only records the requests.
//!
//! They cover grants, upgrades, downgrades for other hosts, the release of idle locks, and failed write-backs. Several
//! hosts and lost messages are tested in the simulator.

use super::*;
use parking_lot::Mutex;

fn name(i: u8) -> Name {
    let mut name = Name::default();
    name.0[0] = i;
    name
}

fn numbered(kind: u8, i: u8) -> Name {
    let mut name = name(kind);
    name.0[15] = i;
    name
}

#[test]
fn a_local_cache_grants_exactly_what_is_requested() {
    let cache = LockCache::local();
    assert!(cache.try_hold(&name(1), Mode::Cr).is_none());
    let hold = cache.hold(&name(1), Mode::Pr).expect("granted at once");
    assert_eq!((hold.mode(), cache.mode(&name(1))), (Mode::Pr, Mode::Pr));
    assert!(cache.try_hold(&name(1), Mode::Cr).is_some());
    assert!(cache.try_hold(&name(1), Mode::Ex).is_none());
    assert_eq!(cache.try_want(&name(1), Mode::Ex).map(|_| ()), Err(LockError::WouldBlock));
    drop(hold);
    assert_eq!(cache.mode(&name(1)), Mode::Pr, "the lock stays cached");
    let hold = cache.hold(&name(1), Mode::Ex).expect("drained, so granted");
    let handle = cache.handle(&name(1));
    assert!(handle.try_hold(Mode::Ex).is_some(), "a lock belongs to the host");
    drop(hold);
    assert_eq!(cache.counters().requests, 2);
}

#[test]
fn an_upgrade_waits_for_local_holds_and_new_callers_queue() {
    let cache = LockCache::local();
    let first = cache.hold(&name(1), Mode::Pr).expect("granted");
    let got = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&got);
    cache.want(&name(1), Mode::Ex, Box::new(move |h| theirs.lock().push(h.expect("granted"))));
    assert!(got.lock().is_empty());
    assert!(cache.try_hold(&name(1), Mode::Pr).is_none(), "new callers queue");
    drop(first);
    let holds = std::mem::take(&mut *got.lock());
    assert_eq!(holds.len(), 1);
    assert_eq!(holds[0].mode(), Mode::Ex);
}

/// Passes each request to the test, which answers it.
struct Requests(std::sync::mpsc::Sender<(Mode, bool)>);

impl Requester for Requests {
    fn lock(&self, _: Name, mode: Mode, noqueue: bool) {
        self.0.send((mode, noqueue)).expect("the test receives");
    }
    fn release(&self, _: Name, _: Mode, _: Mode, _: Option<ValueBlock>) {}
    fn busy(&self, _: Name, _: Mode) {}
    fn failed(&self, reason: &str) {
        panic!("{reason}");
    }
}

#[test]
fn a_tried_upgrade_disturbs_no_local_caller() {
    let (sender, requests) = std::sync::mpsc::channel();
    let cache = LockCache::new(Arc::new(Requests(sender)));
    cache.granted(&name(1), Mode::Cw, ValueBlock::default());
    let _permanent = cache.try_hold(&name(1), Mode::Cw).expect("granted");
    for is_granted in [false, true] {
        std::thread::scope(|scope| {
            let upgrade = scope.spawn(|| cache.try_upgrade(&name(1)).map(|hold| hold.mode()));
            assert_eq!(requests.recv(), Ok((Mode::Ex, true)));
            let is_available = cache.try_hold(&name(1), Mode::Cw).is_some();
            if is_granted {
                cache.granted(&name(1), Mode::Ex, ValueBlock::default());
            } else {
                cache.denied(&name(1), Mode::Ex);
            }
            assert!(is_available, "a caller has to wait for the reply of the manager");
            assert_eq!(upgrade.join().expect("joins").ok(), is_granted.then_some(Mode::Ex));
        });
    }
}

#[test]
fn shrink_releases_idle_locks_and_keeps_used_ones() {
    let cache = LockCache::local();
    for i in 0..20 {
        drop(cache.hold(&name(i), Mode::Pr).expect("granted"));
    }
    let kept = cache.hold(&name(3), Mode::Pr).expect("granted");
    cache.shrink(20);
    for i in 10..20 {
        drop(cache.try_hold(&name(i), Mode::Pr).expect("cached"));
    }
    cache.shrink(11);
    wait_until(|| cache.dump().iter().filter(|line| line.granted == Mode::Nl).count() == 9);
    for i in 10..20 {
        assert_eq!(cache.mode(&name(i)), Mode::Pr, "used since");
    }
    cache.shrink(0);
    wait_until(|| cache.dump().iter().all(|line| line.granted == Mode::Nl || line.live > 0));
    // A worker that has just finished a downgrade has a reference for a moment, and `shrink` keeps names with
    // references.
    wait_until(|| {
        cache.shrink(0);
        cache.len() == 1
    });
    assert_eq!(cache.len(), 1);
    assert_eq!(kept.name(), &name(3));
}

/// Downgrades names of kind 1 only after a name of kind 2.
#[derive(Default)]
struct InOrder(Mutex<bool>, parking_lot::Condvar);

impl Hooks for InOrder {
    fn downgrade(&self, name: &Name, _: Mode, _: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        let mut later = self.0.lock();
        *later |= name.0[0] == 2;
        self.1.notify_all();
        while !*later {
            self.1.wait(&mut later);
        }
        Ok(None)
    }
    fn granted(&self, _: &Name, _: Mode, _: Mode, _: &ValueBlock) {}
}

/// Names that sort before another one can wait for its downgrade without blocking it, however many there are.
#[test]
fn a_downgrade_never_waits_behind_names_that_sort_before() {
    let cache = LockCache::local();
    cache.set_hooks(Arc::new(InOrder::default()));
    let mut names: Vec<Name> = (0..3 * MAX_WORKERS as u8).map(|i| numbered(1, i)).collect();
    names.push(name(2));
    names.iter().for_each(|n| drop(cache.hold(n, Mode::Ex).expect("granted")));
    names.iter().for_each(|n| cache.bast(n, Mode::Ex, false));
    wait_until(|| names.iter().all(|n| cache.mode(n) == Mode::Nl));
}

fn wait_until(done: impl Fn() -> bool) {
    luna_wait::wait_until("the expected state", std::time::Duration::from_secs(10), done).expect("in time");
}

/// Records the requests to the lock manager.
#[derive(Default)]
struct Script(Mutex<Vec<String>>);

impl Script {
    fn said(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl Requester for Script {
    fn lock(&self, _: Name, mode: Mode, noqueue: bool) {
        self.0.lock().push(format!("lock {mode} {noqueue}"));
    }
    fn release(&self, _: Name, from: Mode, to: Mode, value: Option<ValueBlock>) {
        self.0.lock().push(format!("release {from} {to} {:?}", value.map(|v| v[0])));
    }
    fn busy(&self, _: Name, wanted: Mode) {
        self.0.lock().push(format!("busy {wanted}"));
    }
    fn failed(&self, _: &str) {
        self.0.lock().push("failed".into());
    }
}

type Got = Arc<Mutex<Vec<Result<Hold, LockError>>>>;

fn want(cache: &Arc<LockCache>, mode: Mode, got: &Got) {
    let got = Arc::clone(got);
    cache.want(&name(1), mode, Box::new(move |result| got.lock().push(result)));
}

#[test]
fn a_downgrade_waits_for_holds_serves_waiters_and_requests_again() {
    let script = Arc::new(Script::default());
    let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
    want(&cache, Mode::Ex, &got);
    assert_eq!(script.said(), ["lock EX false"]);
    cache.granted(&name(1), Mode::Ex, [7, 0, 0, 0]);
    let hold = got.lock().pop().expect("woken").expect("granted");
    assert_eq!(cache.value(&name(1))[0], 7);
    cache.contribute(&name(1), &[9, 0, 0, 0]);
    cache.bast(&name(1), Mode::Pr, false);
    assert!(cache.try_hold(&name(1), Mode::Ex).is_none(), "no new holds above PR");
    assert!(cache.try_hold(&name(1), Mode::Cr).is_some(), "weaker holds continue");
    want(&cache, Mode::Ex, &got);
    assert!(script.said().is_empty());
    drop(hold);
    wait_until(|| script.0.lock().len() == 2);
    assert_eq!(script.said(), ["release EX PR Some(9)", "lock EX false"]);
    // A BAST arrives while our own request is queued: the host can still downgrade.
    cache.bast(&name(1), Mode::Ex, false);
    wait_until(|| script.0.lock().len() == 1);
    assert_eq!(script.said(), ["release PR NL None"]);
    assert!(got.lock().is_empty());
    cache.granted(&name(1), Mode::Ex, [0; 4]);
    assert!(got.lock().pop().is_some_and(|r| r.is_ok()));
}

#[test]
fn a_polite_bast_gets_busy_only_while_the_lock_is_in_use() {
    let script = Arc::new(Script::default());
    let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
    want(&cache, Mode::Cr, &got);
    cache.granted(&name(1), Mode::Cr, [0; 4]);
    script.said();
    cache.bast(&name(1), Mode::Ex, true);
    assert_eq!(script.said(), ["busy EX"]);
    assert!(cache.try_hold(&name(1), Mode::Cr).is_some(), "and the lock stays usable");
    got.lock().clear();
    cache.bast(&name(1), Mode::Ex, true);
    wait_until(|| !script.0.lock().is_empty());
    assert_eq!(script.said(), ["release CR NL None"]);
}

struct Times;
impl Hooks for Times {
    fn downgrade(&self, _: &Name, _: Mode, _: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        Ok(None)
    }
    fn granted(&self, _: &Name, _: Mode, _: Mode, _: &ValueBlock) {}
    fn value(&self, _: &Name) -> Option<ValueBlock> {
        Some([5, 0, 0, 0])
    }
}

#[test]
fn a_pinned_lock_stays_and_readers_get_the_value_block() {
    let script = Arc::new(Script::default());
    let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
    cache.set_hooks(Arc::new(Times));
    want(&cache, Mode::Cw, &got);
    cache.granted(&name(1), Mode::Cw, [0; 4]);
    let pin = cache.handle(&name(1)).pin();
    got.lock().clear();
    script.said();
    cache.bast(&name(1), Mode::Pr, true);
    assert_eq!(script.said(), ["release CW CW Some(5)", "busy PR"], "in use even without a hold");
    assert!(cache.try_hold(&name(1), Mode::Cw).is_some());
    // Other requests do not wait for the pin.
    cache.bast(&name(1), Mode::Pr, false);
    wait_until(|| !script.0.lock().is_empty());
    assert_eq!(script.said(), ["release CW CR None"]);
    drop(pin);
    cache.bast(&name(1), Mode::Ex, true);
    wait_until(|| !script.0.lock().is_empty());
    assert_eq!(script.said(), ["release CR NL None"]);
}

#[test]
fn a_reader_does_not_disturb_a_writer_and_releases_its_lock_after_use() {
    let script = Arc::new(Script::default());
    let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
    let read = || {
        let got = Arc::clone(&got);
        cache.want_read(&name(1), Box::new(move |result| got.lock().push(result)));
    };
    let taken = || std::mem::take(&mut *got.lock()).into_iter().map(|r| r.expect("granted")).collect::<Vec<_>>();
    // Another host writes.
    read();
    assert_eq!(script.said(), ["lock PR true"]);
    read();
    cache.denied(&name(1), Mode::Pr);
    assert_eq!(script.said(), ["lock CR false"], "one request for both");
    cache.granted(&name(1), Mode::Cr, [0; 4]);
    let mut holds = taken();
    assert_eq!(holds.iter().map(Hold::mode).collect::<Vec<_>>(), [Mode::Cr, Mode::Cr]);
    holds.pop();
    assert!(cache.try_read(&name(1)).is_none(), "the file may have changed since");
    read();
    assert!(script.said().is_empty());
    drop(holds);
    wait_until(|| script.0.lock().len() == 2);
    assert_eq!(script.said(), ["release CR NL None", "lock PR true"], "the next one asks again");
    // The other host has stopped writing.
    cache.granted(&name(1), Mode::Pr, [0; 4]);
    assert_eq!(taken().iter().map(Hold::mode).collect::<Vec<_>>(), [Mode::Pr]);
    assert_eq!(cache.try_read(&name(1)).map(|h| h.mode()), Some(Mode::Pr), "kept");
    assert!(script.said().is_empty());
}

struct Broken;
impl Hooks for Broken {
    fn downgrade(&self, _: &Name, _: Mode, _: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        Err("the disk is gone".into())
    }
    fn granted(&self, _: &Name, _: Mode, _: Mode, _: &ValueBlock) {}
}

#[test]
fn a_failed_write_back_withdraws_the_host_and_releases_no_lock() {
    let script = Arc::new(Script::default());
    let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
    cache.set_hooks(Arc::new(Broken));
    want(&cache, Mode::Ex, &got);
    cache.granted(&name(1), Mode::Ex, [0; 4]);
    let hold = got.lock().pop().expect("woken").expect("granted");
    cache.bast(&name(1), Mode::Ex, false);
    want(&cache, Mode::Ex, &got);
    drop(hold);
    wait_until(|| script.0.lock().len() == 2);
    assert_eq!(script.said(), ["lock EX false", "failed"]);
    std::assert_matches!(got.lock().pop(), Some(Err(LockError::Withdrawn)));
    assert_eq!(cache.hold(&name(2), Mode::Pr).map(|_| ()), Err(LockError::Withdrawn));
}

/// Prints the cost of a cached hold. Run with `--release --ignored --nocapture`.
#[test]
#[allow(clippy::disallowed_methods, reason = "it measures time")]
#[ignore = "a measurement: make bench-micro"]
fn cost_of_a_cached_hold() {
    let cache = LockCache::local();
    for i in 0..200 {
        drop(cache.hold(&name(i), Mode::Cw).expect("granted"));
    }
    let handle = cache.handle(&name(7));
    for (what, by_handle) in [("by handle", true), ("by name", false)] {
        let begin = std::time::Instant::now();
        let rounds = 5_000_000_u32;
        for _ in 0..rounds {
            drop(if by_handle { handle.try_hold(Mode::Cw) } else { cache.try_hold(&name(7), Mode::Cw) }.expect("cached"));
        }
        eprintln!("{what}: {:?} a hold", begin.elapsed() / rounds);
    }
}

/// After a read beside a writer, a host keeps CR; after exclusive use, it keeps CW. Later reads were answered from that
/// lock, with outdated file times.
#[test]
fn a_weak_lock_serves_no_read_after_the_file_is_closed() {
    for (had, left) in [(Mode::Cr, Mode::Cr), (Mode::Ex, Mode::Cw)] {
        let script = Arc::new(Script::default());
        let (cache, got) = (LockCache::new(Arc::clone(&script) as _), Got::default());
        let open = cache.handle(&name(1));
        want(&cache, had, &got);
        cache.granted(&name(1), had, [5, 0, 0, 0]);
        got.lock().clear();
        script.said();
        if had != left {
            cache.bast(&name(1), left, false);
            wait_until(|| !script.0.lock().is_empty());
            script.said();
        }
        assert_eq!(cache.try_read(&name(1)).map(|h| h.mode()), Some(Mode::Cr), "open: half a minute late at the most");
        drop(open);
        assert!(cache.try_read(&name(1)).is_none());
        cache.want_read(&name(1), Box::new(drop));
        wait_until(|| script.0.lock().len() == 2);
        assert_eq!(script.said(), [format!("release {left} NL None"), "lock PR true".into()]);
    }
}

#[test]
fn the_available_mode_drops_as_soon_as_another_host_asks_for_the_lock() {
    let cache = LockCache::local();
    let handle = cache.handle(&name(1));
    assert_eq!(handle.available_mode(), Mode::Nl);
    let _hold = cache.hold(&name(1), Mode::Ex).expect("granted");
    assert_eq!(handle.available_mode(), Mode::Ex);
    cache.bast(&name(1), Mode::Pr, false);
    assert_eq!((handle.available_mode(), cache.mode(&name(1))), (Mode::Pr, Mode::Ex));
}

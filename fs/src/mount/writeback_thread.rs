//! The two background threads of a mount.
//!
//! `luna-record` makes the open journal batch durable 100 ms after its first change. It has its own thread because a write-back can take
//! seconds, and changes that are not durable are lost if the host fails. `luna-sync` starts a round of write-back (`writeback.rs`) each
//! second, or immediately when much metadata is dirty.

use crate::volume::Volume;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

/// Time from the first change of a journal batch until it is written. Changes within this time share one record, so this thread writes at
/// most ten records per second.
const COMMIT_DELAY: Duration = Duration::from_millis(100);
/// Time between two rounds of write-back.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Wakes the background threads.
#[derive(Debug, Default)]
pub(super) struct WakeSignal {
    flags: Mutex<Flags>,
    /// Wakes `luna-sync`.
    round: Condvar,
    /// Wakes `luna-record`.
    record: Condvar,
}

#[derive(Debug, Default)]
struct Flags {
    stop: bool,
    round_now: bool,
    changed: bool,
}

impl WakeSignal {
    /// Starts a round of write-back now.
    pub(super) fn start_round(&self) {
        let mut c = self.flags.lock();
        if !c.round_now {
            c.round_now = true;
            self.round.notify_all();
        }
    }

    /// The open journal batch has a change that is not durable.
    pub(super) fn note_change(&self) {
        let mut c = self.flags.lock();
        if !c.changed {
            c.changed = true;
            self.record.notify_all();
        }
    }

    fn stop(&self) {
        self.flags.lock().stop = true;
        self.round.notify_all();
        self.record.notify_all();
    }

    /// Waits for the next round. Returns `false` if the thread must end.
    fn wait(&self) -> bool {
        let mut c = self.flags.lock();
        self.round.wait_while_for(&mut c, |c| !c.stop && !c.round_now, ROUND_INTERVAL);
        c.round_now = false;
        !c.stop
    }

    /// Waits for a change. Returns `false` if the thread must end.
    fn wait_for_change(&self) -> bool {
        let mut c = self.flags.lock();
        self.record.wait_while(&mut c, |c| !c.stop && !c.changed);
        !c.stop
    }

    /// Waits [`COMMIT_DELAY`], so that more changes join the batch. Returns `false` if the thread must end.
    fn gather(&self) -> bool {
        let mut c = self.flags.lock();
        self.record.wait_while_for(&mut c, |c| !c.stop, COMMIT_DELAY);
        !c.stop
    }
}

/// The running background threads.
pub(super) struct BackgroundThreads {
    signal: Arc<WakeSignal>,
    threads: Vec<JoinHandle<()>>,
}

/// Starts the threads. `round` does one round of write-back and returns `false` if it must not be called again.
pub(super) fn start(volume: &Arc<Volume>, signal: Arc<WakeSignal>, mut round: impl FnMut() -> bool + Send + 'static) -> BackgroundThreads {
    let theirs = Arc::clone(&signal);
    let volume = Arc::downgrade(volume);
    let record = spawn("luna-record", move || write_records(&volume, &theirs, || theirs.gather()));
    let theirs = Arc::clone(&signal);
    let round = spawn("luna-sync", move || while theirs.wait() && luna_dlm::in_background(&mut round) {});
    BackgroundThreads { signal, threads: record.into_iter().chain(round).collect() }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Option<JoinHandle<()>> {
    let thread = luna_sys::threads::spawn(name, work);
    let log = |e: &std::io::Error| {
        tracing::error!(name, error = %e, "cannot start a background thread; changes may stay in memory until fsync or a full journal");
    };
    thread.inspect_err(log).ok()
}

impl BackgroundThreads {
    /// Stops the threads and waits for them.
    pub(super) fn stop(self) {
        self.signal.stop();
        for t in self.threads {
            if t.join().is_err() {
                tracing::error!("a background thread has panicked");
            }
        }
    }
}

/// The work of `luna-record`: after the first change of a batch, calls `gather`, then makes the batch durable. Returns when `gather`
/// returns `false` or the journal fails.
fn write_records(volume: &Weak<Volume>, signal: &WakeSignal, gather: impl Fn() -> bool) {
    while signal.wait_for_change() && gather() {
        let Some(v) = volume.upgrade() else { return };
        // Clear the flag before the flush: a later change must set it again.
        signal.flags.lock().changed = false;
        if let Err(e) = v.journal.flush_to(v.journal.running()) {
            v.journal_failed(&e);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{COMMIT_DELAY, WakeSignal, write_records};
    use crate::metadata::inode;
    use crate::metadata::transaction::Effect;
    use crate::mount::Fs;
    use crate::testkit::{Request, kit_watched, recover};
    use crate::volume::{Listener, Volume};
    use luna_dlm::PosixClient;
    use luna_format::{BLOCK_U64, Ino};
    use std::cell::Cell;
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    /// Changes the root directory. Returns the journal batch of the change.
    fn touch(vol: &Volume, uid: u32) -> u64 {
        let root = vol.sb().root_ino;
        vol.run_seq(|tx| inode::update(tx, root, |i| i.uid = uid)).expect("update").1
    }

    /// Passes changes on, as the file system does.
    struct ForwardChanges(Arc<WakeSignal>);

    impl Listener for ForwardChanges {
        fn committed(&self, _: &[Effect], _: u64) {}

        fn changed(&self) {
            self.0.note_change();
        }

        fn cache_full(&self) {}

        fn appended_size(&self, _: Ino) -> u64 {
            0
        }

        fn pending_mtime(&self, _: Ino) -> i64 {
            0
        }

        fn is_open(&self, _: Ino) -> bool {
            false
        }

        fn hand_over_due(&self, _: Ino) {}

        fn sweep_due(&self, _: Ino, _: Ino) {}

        fn reaping_due(&self, _: Ino, _: crate::metadata::orphan::Reaping) {}

        fn is_freeing(&self, _: Option<u64>, _: &[Ino]) -> bool {
            false
        }

        fn is_reaping(&self, _: Ino) -> bool {
            false
        }
    }

    #[test]
    fn changes_of_a_moment_share_one_record() {
        let (kit, watch) = kit_watched(64 << 20, 1);
        let signal = Arc::<WakeSignal>::default();
        kit.vol.listen(Arc::new(ForwardChanges(Arc::clone(&signal))));
        touch(&kit.vol, 1);
        let turns = Cell::new(0);
        let gather = || {
            assert_eq!(
                kit.vol.journal.stats().records,
                turns.replace(turns.get() + 1),
                "a record was written before other changes could join"
            );
            if turns.get() == 1 {
                for uid in 2..50 {
                    touch(&kit.vol, uid);
                }
                let vol = Arc::clone(&kit.vol);
                // this change is too late for the record that is being written, and must cause another one
                watch.once(
                    |r| matches!(r, Request::Write(..)),
                    move || {
                        touch(&vol, 50);
                    },
                );
            } else {
                signal.stop();
            }
            true
        };
        write_records(&Arc::downgrade(&kit.vol), &signal, gather);
        assert_eq!((turns.get(), kit.vol.journal.stats().records), (2, 2));
        assert!(!signal.flags.lock().changed, "no change is left, but another record is due");
        let kit = recover(Arc::new(kit.disk.snapshot()), 0);
        assert_eq!(kit.vol.run(|tx| Ok(inode::get(tx, kit.vol.sb().root_ino)?.uid)).expect("read"), 50);
    }

    /// A write-back may take seconds on a slow LUN.
    #[test]
    fn a_change_is_durable_before_a_slow_write_back_ends() {
        let (kit, watch) = kit_watched(64 << 20, 1);
        let fs = Fs::new(Arc::clone(&kit.vol), PosixClient::local(), Arc::new(|_| ()));
        let (home, vol) = (kit.vol.sb().root_ino * BLOCK_U64, Arc::clone(&kit.vol));
        let (done, is_done) = channel();
        watch.once(
            move |r| matches!(r, Request::Write(at, _) if *at == home) && std::thread::current().name() == Some("luna-sync"),
            move || {
                let change = touch(&vol, 1);
                while vol.journal.durable() < change {
                    std::thread::yield_now();
                }
                done.send(()).expect("the test waits");
            },
        );
        // with half of the journal in use, the next round writes back
        while kit.vol.journal.stats().used_blocks * 2 <= kit.vol.sb().journal_blocks {
            touch(&kit.vol, 2);
            kit.vol.sync_all().expect("sync");
        }
        is_done.recv().expect("written back");
        fs.shutdown().expect("shutdown");
    }

    #[test]
    fn gathering_waits_for_more_changes_and_reports_a_stop() {
        let signal = WakeSignal::default();
        let begun = std::time::Instant::now();
        assert!(signal.gather());
        assert!(begun.elapsed() >= COMMIT_DELAY);
        signal.stop();
        assert!(!signal.gather());
    }
}

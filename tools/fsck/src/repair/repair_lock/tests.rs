//! Several repairs on one volume in simulated time. Requests may take long before and after they reach the disk, and some repairs fail.
//!
//! Each repair is a thread that runs the production code. Only the thread with the earliest wake-up time runs; all others wait. So a seed
//! always gives the same run.

use super::{Clock, RepairLock, RepairLockError, Times, busy};
use fastrand::Rng;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, VolumeId};
use luna_lun::{Disk, Durability, Geometry, LunError, Result};
use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, MutexGuard};

const ID: VolumeId = [5; 16];

struct World {
    now: u64,
    /// When each repair continues; `None` when it has ended.
    wake: Vec<Option<u64>>,
    rng: Rng,
    /// Percentage of slow requests.
    slow: u32,
    /// Content of the two blocks of the lock.
    blocks: [Box<[u8; BLOCK_BYTES]>; 2],
    /// The session that wrote last. A session is one attempt of one repair.
    writer: Option<(usize, u32)>,
    /// Sessions after which another one wrote. They must not write again.
    over: BTreeSet<(usize, u32)>,
    repairs: u32,
    /// The next read of this block fails.
    unreadable: Option<u64>,
    violation: Option<String>,
}

impl World {
    fn block(&mut self, offset: u64) -> &mut [u8; BLOCK_BYTES] {
        &mut self.blocks[(offset / BLOCK_U64 - super::REPAIR_BEAT_BLOCK) as usize]
    }
}

struct Simulation {
    world: Mutex<World>,
    moved: Condvar,
}

impl Simulation {
    fn new(seed: u64, many: usize, slow: u32) -> Self {
        let mut rng = Rng::with_seed(seed);
        let wake = (0..many).map(|_| Some(rng.u64(0..3_000))).collect();
        let (blocks, over) = ([(); 2].map(|()| Box::new([0; BLOCK_BYTES])), BTreeSet::new());
        let world = World { now: 0, wake, rng, slow, blocks, writer: None, over, repairs: 0, unreadable: None, violation: None };
        Self { world: Mutex::new(world), moved: Condvar::new() }
    }

    /// Waits until the wake-up time of `me` is the earliest.
    fn wait_turn(&self, me: usize, moment: impl FnOnce(&mut World) -> u64) -> MutexGuard<'_, World> {
        let mut w = self.world.lock().unwrap();
        let at = moment(&mut w);
        w.wake[me] = Some(at);
        self.moved.notify_all();
        while w.wake.iter().enumerate().filter_map(|(i, t)| t.map(|t| (t, i))).min() != Some((at, me)) {
            w = self.moved.wait(w).unwrap();
        }
        w.now = w.now.max(at);
        w
    }

    fn draw(&self, range: std::ops::Range<u64>) -> u64 {
        self.world.lock().unwrap().rng.u64(range)
    }

    /// Simulates one half of a request: before or after it reaches the disk.
    fn half_request(&self, me: usize) -> MutexGuard<'_, World> {
        self.wait_turn(me, |w| {
            let slow = w.rng.u32(0..100) < w.slow;
            w.now + if slow { w.rng.u64(0..7_000) } else { w.rng.u64(0..5) }
        })
    }
}

/// Clock and LUN of one repair. The LUN has only the two blocks of the lock.
struct SimHost<'a>(&'a Simulation, usize);

impl Clock for SimHost<'_> {
    fn now_ms(&self) -> u64 {
        self.0.world.lock().unwrap().now
    }

    fn sleep_ms(&self, ms: u64) {
        drop(self.0.wait_turn(self.1, |w| w.now + ms));
    }
}

impl Disk for SimHost<'_> {
    fn geometry(&self) -> Geometry {
        Geometry::able(1 << 20)
    }

    fn describe(&self) -> String {
        "two blocks".into()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        buf.copy_from_slice(self.0.half_request(self.1).block(offset));
        let fails = self.0.half_request(self.1).unreadable.take_if(|block| *block * BLOCK_U64 == offset).is_some();
        if fails { Err(LunError::io("read", offset, std::io::ErrorKind::TimedOut)) } else { Ok(()) }
    }

    fn write_at(&self, buf: &[u8], offset: u64, _: Durability) -> Result<()> {
        self.0.half_request(self.1).block(offset).copy_from_slice(buf);
        let mut w = self.0.half_request(self.1);
        let fails = w.rng.u32(0..200) < w.slow;
        if fails { Err(LunError::io("write", offset, std::io::ErrorKind::TimedOut)) } else { Ok(()) }
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn discard(&self, _: u64, _: u64) -> Result<()> {
        Ok(())
    }

    fn write_zeroes(&self, _: u64, _: u64) -> Result<()> {
        Ok(())
    }
}

/// Repairs the volume several times, with pauses.
fn repair_several_times(host: &SimHost<'_>, times: Times) {
    for session in 0..6 {
        let pause = host.0.draw(0..2_000);
        host.sleep_ms(pause);
        let nonce = [host.1 as u8 * 16 + session as u8 + 1; 16];
        let Ok((mut hold, mut until)) = RepairLock::acquire(host, host, times, ID, ("a host", nonce)) else { continue };
        let beats = host.0.draw(0..30);
        let mut is_mine = true;
        for _ in 0..beats {
            for _ in 0..3 {
                // one write of the repair: checked and sent at the same moment
                let mut w = host.0.wait_turn(host.1, |w| w.now + w.rng.u64(0..2 * times.beat / 3));
                if w.now >= until {
                    break;
                }
                let me = (host.1, session);
                if w.over.contains(&me) {
                    let (now, other) = (w.now, w.writer);
                    w.violation.get_or_insert(format!("at {now} ms {me:?} wrote after {other:?}"));
                }
                if let Some(last) = w.writer.replace(me).filter(|last| *last != me) {
                    w.over.insert(last);
                    w.repairs += 1;
                }
            }
            match hold.beat() {
                Ok(t) => until = t,
                Err(RepairLockError::Lun(_)) => {}
                Err(RepairLockError::Busy(_)) => {
                    is_mine = false;
                    break;
                }
            }
        }
        let fails = host.0.draw(0..2) == 0;
        if is_mine && !fails {
            let _ = hold.release();
        }
    }
}

/// Returns the first violation, and how often the lock went from one repair to another.
fn run(seed: u64, times: Times, slow: u32) -> (Option<String>, u32) {
    let sim = Simulation::new(seed, 3, slow);
    std::thread::scope(|s| {
        for me in 0..3 {
            let host = SimHost(&sim, me);
            s.spawn(move || {
                drop(host.0.wait_turn(me, |w| w.wake[me].unwrap_or(0)));
                repair_several_times(&host, times);
                host.0.world.lock().unwrap().wake[me] = None;
                host.0.moved.notify_all();
            });
        }
    });
    let w = sim.world.lock().unwrap();
    (w.violation.clone().map(|v| format!("seed {seed}: {v}")), w.repairs)
}

#[test]
fn only_one_repair_at_a_time_writes() {
    let mut runs = luna_seeds::explore(80, |seed| {
        let (violation, repairs) = run(seed, Times::USUAL, [0, 2, 10, 30][seed as usize % 4]);
        assert_eq!(violation, None);
        repairs
    });
    runs.expect_average("changes of the lock's holder", 1.0, |repairs| u64::from(*repairs));
}

#[test]
fn a_wait_shorter_than_the_hold_is_detected() {
    let times = Times { wait: 300, ..Times::USUAL };
    assert!((0..200).any(|seed| run(seed, times, 10).0.is_some()), "the test does not detect two repairs at the same time");
}

#[test]
fn the_next_repair_waits_only_after_an_interrupted_one() {
    let sim = Simulation::new(1, 1, 0);
    let host = SimHost(&sim, 0);
    let (hold, until) = RepairLock::acquire(&host, &host, Times::USUAL, ID, ("a", [1; 16])).unwrap();
    let taken = host.now_ms();
    assert!(taken >= Times::USUAL.wait && until > taken && until <= taken + Times::USUAL.hold);
    hold.release().unwrap();
    let at = host.now_ms();
    assert!(busy(&host, &host, Times::USUAL, ID).unwrap().is_none() && host.now_ms() < at + 100, "no wait after a release");
    let _cut_off = RepairLock::acquire(&host, &host, Times::USUAL, ID, ("b", [2; 16])).unwrap();
    let at = host.now_ms();
    assert!(
        busy(&host, &host, Times::USUAL, ID).unwrap().is_none() && host.now_ms() >= at + Times::USUAL.timeout,
        "wait for an interrupted repair"
    );
}

#[test]
fn invalid_data_in_the_heartbeat_block_is_replaced() {
    let sim = Simulation::new(1, 1, 0);
    sim.world.lock().unwrap().blocks[0].fill(0x5a);
    let host = SimHost(&sim, 0);
    assert!(RepairLock::acquire(&host, &host, Times::USUAL, ID, ("a", [1; 16])).is_ok());
    let b = Block(*sim.world.lock().unwrap().blocks[0]);
    assert_eq!(luna_format::cluster::read_repair_beat(&b, ID, super::REPAIR_BEAT_BLOCK).unwrap().unwrap().counter, 1);
}

#[test]
fn a_failed_read_does_not_excuse_a_late_repair_from_checking_the_holder() {
    let simulation = Simulation::new(1, 1, 0);
    let host = SimHost(&simulation, 0);
    let (mut lock, _) = RepairLock::acquire(&host, &host, Times::USUAL, ID, ("a host", [1; 16])).unwrap();
    // Another repair has run, and a late heartbeat of this one has overwritten its heartbeat.
    lock.is_late = true;
    simulation.world.lock().unwrap().block(super::REPAIR_HOLDER_BLOCK * BLOCK_U64).fill(0);
    simulation.world.lock().unwrap().unreadable = Some(super::REPAIR_HOLDER_BLOCK);
    std::assert_matches!(lock.beat(), Err(RepairLockError::Lun(_)));
    std::assert_matches!(lock.beat(), Err(RepairLockError::Busy(_)));
}

//! The data queue of block devices and slow disks: requests of one thread run at the same time, and each completes once with its data.
#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
use std::process::Command;
use std::sync::mpsc::channel;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry, Lun, LunSpec, OpenOptions, Result};

const LIMIT: Duration = Duration::from_mins(1);

/// A disk that completes no write before `together` writes are in flight.
struct PatientDisk {
    inner: MemoryDisk,
    together: usize,
    in_flight: Mutex<usize>,
    changed: Condvar,
}

impl Disk for PatientDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn describe(&self) -> String {
        "a disk that waits for more writes".into()
    }

    fn is_quick(&self, _: Durability) -> bool {
        false
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let mut in_flight = self.in_flight.lock().unwrap();
        *in_flight += 1;
        self.changed.notify_all();
        let (in_flight, wait) = self.changed.wait_timeout_while(in_flight, LIMIT, |n| *n < self.together).unwrap();
        assert!(!wait.timed_out(), "only {} writes are in flight", *in_flight);
        drop(in_flight);
        self.inner.write_at(buf, offset, durability)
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

#[test]
fn one_thread_has_many_writes_in_flight() {
    let (inner, in_flight) = (MemoryDisk::new(1 << 20), Mutex::new(0));
    let lun = Lun::inline(Arc::new(PatientDisk { inner, together: 128, in_flight, changed: Condvar::new() }));
    let (done, answers) = channel();
    for n in 0..128_u64 {
        let done = done.clone();
        lun.queue.write(n * 4096, &[n as u8; 4096], Durability::Plain, Box::new(move |result| done.send(result.is_ok()).unwrap()));
    }
    assert!((0..128).all(|_| answers.recv_timeout(LIMIT).unwrap()));
    for n in 0..128_u64 {
        let mut back = [0; 4096];
        lun.disk.read_at(&mut back, n * 4096).unwrap();
        assert_eq!(back, [n as u8; 4096]);
    }
}

/// More requests than the device accepts at once, short and long ones, from four threads.
fn load(lun: &Lun) {
    const THREADS: u64 = 4;
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || {
                let mut rng = fastrand::Rng::with_seed(thread);
                // each thread has its own part of the LUN
                let at = |slot: u64| (slot * THREADS + thread) << 18;
                let mut model = vec![(0, 0_usize); 16];
                for round in 0..200 {
                    let (done, answers) = channel();
                    for (slot, (byte, len)) in model.iter_mut().enumerate() {
                        let done = done.clone();
                        if rng.bool() {
                            (*byte, *len) = (rng.u8(..), if rng.u8(..) < 16 { 256 << 10 } else { 4096 * rng.usize(1..8) });
                            let durability = if rng.u8(..) < 4 { Durability::Fua } else { Durability::Plain };
                            let done = move |result: Result<()>| done.send(result.map_err(|e| e.to_string())).unwrap();
                            lun.queue.write(at(slot as u64), &vec![*byte; *len], durability, Box::new(done));
                        } else {
                            let (byte, len) = (*byte, *len);
                            let done = move |result: Result<&[u8]>| {
                                let is_right = result.is_ok_and(|data| data.len() == len && data.iter().all(|b| *b == byte));
                                done.send(if is_right { Ok(()) } else { Err(format!("thread {thread}, round {round}, slot {slot}")) })
                                    .unwrap();
                            };
                            lun.queue.read(at(slot as u64), len as u32, Box::new(done));
                        }
                    }
                    (0..model.len()).for_each(|_| answers.recv_timeout(LIMIT).expect("a request has not completed").unwrap());
                    drop(done);
                    assert!(answers.recv().is_err(), "a request completed twice");
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_block_device_under_load_keeps_the_data() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let path = scratch.path().join("lun");
    std::fs::write(&path, vec![0; 16 << 20]).unwrap();
    let made = Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(&path).output();
    let Some(device) = made.ok().filter(|out| out.status.success()).map(|out| String::from_utf8(out.stdout).unwrap().trim().to_owned())
    else {
        luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
        return;
    };
    let result = std::panic::catch_unwind(|| {
        let lun = luna_lun::open(&LunSpec::Path(device.clone().into()), &OpenOptions::default()).unwrap();
        load(&lun);
        assert!(lun.queue.is_drained());
    });
    assert!(Command::new("losetup").args(["-d", &device]).status().unwrap().success());
    assert!(result.is_ok());
}

//! The errors of a SAN that the lease gate takes for write protection, and those that it must not.
#![allow(clippy::unwrap_used)] // a test may

use luna_lun::{Disk, Durability, Geometry, LeaseGate, LunError, Result, boottime_ms};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

const REFUSALS: u32 = 4;

/// Fails its first requests, and lets something happen to the gate during each.
struct Refusing {
    errno: i32,
    attempts: AtomicU32,
    gate: Arc<LeaseGate>,
    meanwhile: fn(&LeaseGate),
}

impl Refusing {
    fn answer(&self, op: &'static str) -> Result<()> {
        (self.meanwhile)(&self.gate);
        let is_refused = self.attempts.fetch_add(1, Ordering::SeqCst) < REFUSALS;
        if is_refused { Err(LunError::io(op, 0, std::io::Error::from_raw_os_error(self.errno))) } else { Ok(()) }
    }
}

impl Disk for Refusing {
    fn geometry(&self) -> Geometry {
        Geometry::able(1 << 20)
    }

    fn describe(&self) -> String {
        "a refusing disk".into()
    }

    fn ends_failed_requests(&self) -> bool {
        true
    }

    fn read_at(&self, _: &mut [u8], _: u64) -> Result<()> {
        Ok(())
    }

    fn write_at(&self, _: &[u8], _: u64, durability: Durability) -> Result<()> {
        self.answer(if durability == Durability::Fua { "flush" } else { "write" })
    }

    fn flush(&self) -> Result<()> {
        self.answer("flush")
    }

    fn discard(&self, _: u64, _: u64) -> Result<()> {
        self.answer("discard")
    }

    fn write_zeroes(&self, _: u64, _: u64) -> Result<()> {
        self.answer("write zeroes")
    }
}

/// Whether a write succeeds, and how often it was sent.
fn write(errno: i32, durability: Durability, meanwhile: fn(&LeaseGate)) -> (bool, u32) {
    let gate = LeaseGate::new();
    gate.open_until(boottime_ms() + 600_000);
    gate.note_heartbeat(true);
    let disk = Arc::new(Refusing { errno, attempts: AtomicU32::new(0), gate: Arc::clone(&gate), meanwhile });
    let result = gate.guard(Arc::clone(&disk) as _).write_at(&[0; 4096], 0, durability);
    (result.is_ok(), disk.attempts.load(Ordering::SeqCst))
}

#[test]
fn a_write_is_repeated_only_while_heartbeats_are_refused_too() {
    for errno in [libc::EREMOTEIO, libc::ENODATA, libc::EROFS] {
        assert_eq!(write(errno, Durability::Plain, |gate| gate.note_heartbeat(false)), (true, REFUSALS + 1), "{errno}");
        assert_eq!(write(errno, Durability::Plain, |gate| gate.note_heartbeat(true)), (false, 3), "{errno}");
    }
}

#[test]
fn nothing_is_repeated_after_a_fence_an_eviction_or_a_refused_flush() {
    assert_eq!(write(libc::EBADE, Durability::Plain, |gate| gate.note_heartbeat(false)), (false, 1));
    assert_eq!(write(libc::EREMOTEIO, Durability::Plain, |gate| gate.close_forever("evicted")), (false, 1));
    assert_eq!(write(libc::EREMOTEIO, Durability::Fua, |gate| gate.note_heartbeat(false)), (false, 1));
    assert!(!LunError::Refused("this client is fenced".into()).is_write_protected());
}

#[test]
fn a_forced_write_counts_as_refused_only_if_nothing_else_is_lost() {
    use rustix::io::Errno;
    let errno = |plain_write: rustix::io::Result<usize>, flush: rustix::io::Result<()>| {
        let write = |durability| Ok(if durability == Durability::Fua { Err(Errno::ROFS) } else { plain_write }?);
        luna_lun::syscall::force_once(write, || flush).unwrap_err().raw_os_error()
    };
    assert_eq!(errno(Err(Errno::ROFS), Ok(())), Some(libc::EROFS));
    assert_eq!(errno(Err(Errno::ROFS), Err(Errno::ROFS)), Some(libc::EIO), "the file system has aborted");
    assert_eq!(errno(Ok(4096), Ok(())), Some(libc::EIO), "the flush within the write has failed");
}

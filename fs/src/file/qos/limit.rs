//! The QoS limit of an image: the IOPS and throughput that it may use on one host.
//!
//! It is stored in the extended attribute [`ATTRIBUTE`] of the file. To change that, a host needs the inode's lock in EX; so every other
//! host drops what it caches of the inode, and finds the new limit when it reads the mapping again (`mapping.rs`).
//!
//! Nothing here waits or reads a clock. `delayed.rs` has the requests that must wait.

use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::xattr;
use luna_format::Ino;
use luna_format::attribute;
use luna_format::inode::Inode;

const ATTRIBUTE: &[u8] = attribute::LIMIT.as_bytes();
const SECOND_NS: u64 = 1_000_000_000;
/// An idle image accumulates credit for a burst of this length.
const BURST_NS: u64 = SECOND_NS / 10;
/// Longest time for which later requests can be made to wait. One request of the largest size takes a second at 1 MiB/s.
const MAX_DEBT_NS: u64 = SECOND_NS + BURST_NS;

/// IOPS and MiB/s; 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::file) struct Limit {
    pub(in crate::file) iops: u64,
    pub(in crate::file) mibs: u64,
}

impl Limit {
    /// Reads the value of [`ATTRIBUTE`].
    fn parse(text: &[u8]) -> Self {
        let attribute::Limit { iops, mibs } = attribute::Limit::parse(text);
        Self { iops, mibs }
    }

    /// The limit that is stored with a file.
    pub(in crate::file) fn of(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<Self> {
        if i.xattr_block == 0 {
            return Ok(Self::default());
        }
        match xattr::get(tx, ino, ATTRIBUTE) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(Stop::Error(FsError::NoAttribute)) => Ok(Self::default()),
            Err(e) => Err(e),
        }
    }

    /// Nanoseconds that a request takes at each of the two rates.
    fn time_for(self, bytes: u64) -> [u64; 2] {
        [SECOND_NS.checked_div(self.iops), bytes.saturating_mul(SECOND_NS).checked_div(self.mibs.saturating_mul(1 << 20))]
            .map(Option::unwrap_or_default)
    }
}

/// How much of its limit an image has used, as a virtual finish time for each of the two rates: when the admitted requests would complete
/// if they ran back to back at exactly that rate. Times are in nanoseconds of any clock.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::file) struct Budget([u64; 2]);

impl Budget {
    /// Nanoseconds from `now` until the next request may start.
    pub(in crate::file) fn wait(&self, now: u64) -> u64 {
        self.0[0].max(self.0[1]).saturating_sub(now + BURST_NS)
    }

    /// Admits a request, even if it should have waited. Later requests then wait longer.
    pub(in crate::file) fn charge(&mut self, limit: Limit, now: u64, bytes: u64) {
        for (end, time) in self.0.iter_mut().zip(limit.time_for(bytes)) {
            *end = (*end).max(now).saturating_add(time).min(now + MAX_DEBT_NS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that always has a request waiting. Returns how many start in `time`.
    fn started(limit: Limit, bytes: u64, start: u64, time: u64) -> u64 {
        let (mut budget, mut now, mut count) = (Budget::default(), start, 0);
        while now < start + time {
            match budget.wait(now) {
                0 => {
                    budget.charge(limit, now, bytes);
                    count += 1;
                }
                wait => now += wait,
            }
        }
        count
    }

    #[test]
    fn the_rates_are_kept_and_the_stricter_one_counts() {
        for start in [0, 12_345 * SECOND_NS] {
            for (iops, mibs, bytes, rate) in [
                (200, 0, 4096, 200),
                (200, 0, 1 << 20, 200),
                (0, 50, 1 << 20, 50),
                (0, 1, 4096, 256),
                (1000, 2, 4096, 512),
                (100, 2, 4096, 100),
                (1, 0, 4096, 1),
                (0, 1, 1 << 20, 1),
                (1_000_000, 0, 4096, 1_000_000),
            ] {
                let count = started(Limit { iops, mibs }, bytes, start, 10 * SECOND_NS);
                // the burst is a tenth of a second, and at least one request
                let (least, most) = (10 * rate, 10 * rate + rate / 10 + 1);
                assert!((least..=most).contains(&count), "{iops} requests and {mibs} MiB a second, {bytes} bytes each: {count}");
            }
        }
    }

    #[test]
    fn an_idle_disk_saves_nothing_but_the_burst() {
        let (limit, mut budget) = (Limit { iops: 100, mibs: 0 }, Budget::default());
        for now in [0, 1000 * SECOND_NS] {
            let mut burst = 0;
            while budget.wait(now) == 0 {
                budget.charge(limit, now, 4096);
                burst += 1;
            }
            assert_eq!(burst, 11);
        }
    }

    #[test]
    fn debt_is_limited() {
        let mut budget = Budget::default();
        (0..1000).for_each(|_| budget.charge(Limit { iops: 1, mibs: 1 }, 0, 1 << 20));
        assert_eq!(budget.wait(0), SECOND_NS);
    }

    #[test]
    fn the_attribute_is_read_leniently() {
        let parse = |text: &str| Limit::parse(text.as_bytes());
        assert_eq!(parse("iops=500 mibs=20"), Limit { iops: 500, mibs: 20 });
        assert_eq!(parse("mibs=20"), Limit { iops: 0, mibs: 20 });
        assert_eq!(parse("burst=9 iops=5\n"), Limit { iops: 5, mibs: 0 });
        for text in ["", "iops", "iops=-1", "iops=x mibs=", "\u{fffd}"] {
            assert_eq!(parse(text), Limit::default(), "{text}");
        }
        assert_eq!(Limit::parse(b"\xff iops=1"), Limit::default());
        // no overflow
        assert_eq!(parse(&format!("iops={} mibs={}", u64::MAX, u64::MAX)).time_for(1 << 20), [0, 0]);
    }
}

//! Measures which share of each attached image's recent requests has bypassed the daemon, for `luna status`.

use luna_format::Ino;
use luna_fs::mount::Fs;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// With a sample every two seconds, a request counts half after about five minutes.
const DECAY_PER_SAMPLE: f64 = 0.995;
/// Fewer requests say little, because a direct mapping is built only after some have passed through the daemon.
const MIN_REQUESTS: f64 = 2000.0;

/// The recent growth of a counter.
#[derive(Debug, Default)]
struct Recent {
    last_total: u64,
    weight: f64,
}

impl Recent {
    fn sample(&mut self, total: u64) {
        self.weight = self.weight * DECAY_PER_SAMPLE + total.saturating_sub(self.last_total) as f64;
        self.last_total = total;
    }
}

#[derive(Debug, Default)]
struct Share {
    all: Recent,
    bypassed: Recent,
}

impl Share {
    fn sample(&mut self, all: u64, bypassed: u64) {
        self.all.sample(all);
        self.bypassed.sample(bypassed);
    }

    fn percent(&self) -> Option<u8> {
        (self.all.weight >= MIN_REQUESTS).then(|| (100.0 * self.bypassed.weight / self.all.weight).round().min(100.0) as u8)
    }
}

#[derive(Debug, Default)]
pub(crate) struct BypassShares(Mutex<BTreeMap<Ino, Share>>);

impl BypassShares {
    pub(crate) fn sample(&self, fs: &Fs, attached: &BTreeSet<Ino>) {
        let usage = if attached.is_empty() { Vec::new() } else { fs.disk_usage() };
        let mut shares = self.0.lock();
        shares.retain(|ino, _| attached.contains(ino));
        for disk in usage.iter().filter(|disk| attached.contains(&disk.ino)) {
            shares.entry(disk.ino).or_default().sample(disk.reads[0] + disk.writes[0], disk.bypassed);
        }
    }

    /// `None` if the image has had too few requests to tell.
    pub(crate) fn percent(&self, ino: Ino) -> Option<u8> {
        self.0.lock().get(&ino)?.percent()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_follows_recent_requests_and_is_unknown_at_rest() {
        let mut share = Share::default();
        share.sample(200, 0);
        assert_eq!(share.percent(), None);
        share.sample(100_000, 90_000);
        assert_eq!(share.percent(), Some(90));
        (0..1000).for_each(|_| share.sample(100_000, 90_000));
        assert_eq!(share.percent(), None);
        share.sample(200_000, 100_000);
        assert_eq!(share.percent(), Some(11));
    }
}

//! The settings that `luna mkfs` takes from the verdicts that `luna certify` has stored on its LUNs.
//!
//! Invariant: the volume gets the most conservative advice of all its LUNs, and never a weaker fencing method.

use anyhow::{Result, ensure};
use luna_certify::Advice;
use luna_certify::mark::Certificate;
use luna_format::cluster::{FEATURE_LEVEL, Settings};
use luna_format::superblock::{COMPAT_DISCARD, COMPAT_NEWEST_LEVEL, COMPAT_UNSAFE_DISCARD};

/// The verdicts of the LUNs of a new volume.
#[derive(Default)]
pub struct Preset {
    luns: Vec<(String, Option<Certificate>)>,
}

impl Preset {
    /// Adds a LUN, with its verdict if it has one.
    pub fn add(&mut self, lun: &str, certificate: Option<Certificate>) {
        self.luns.push((lun.into(), certificate));
    }

    fn advice(&self) -> Advice {
        let all = self.luns.iter().map(|(_, one)| one.as_ref().map_or_default(|one| one.advice));
        Advice { discard: all.clone().all(|advice| advice.discard), ..all.fold(Advice::default(), Advice::and) }
    }

    fn has_unsafe_discards(&self) -> bool {
        self.luns.iter().filter_map(|(_, one)| one.as_ref()).any(Certificate::has_unsafe_discards)
    }

    /// The compatible features and the settings of the volume.
    pub fn for_volume(&self) -> (u64, Settings) {
        let advice = self.advice();
        let mut settings = Settings { level: FEATURE_LEVEL, ..Settings::default() };
        for (key, seconds) in [("lease", advice.lease_s), ("failover", advice.failover_s)] {
            // a value outside the range leaves the default
            let _ = settings.set(key, u64::from(seconds.unwrap_or(0)) * 1000);
        }
        let discard_bit = match (self.has_unsafe_discards(), advice.discard) {
            (true, _) => COMPAT_UNSAFE_DISCARD,
            (false, true) => COMPAT_DISCARD,
            (false, false) => 0,
        };
        (COMPAT_NEWEST_LEVEL | discard_bit, settings)
    }

    /// Fails if a LUN was found unsafe. With `is_forced`, it only names those LUNs.
    pub fn require_safe(&self, is_forced: bool) -> Result<()> {
        for (lun, failed) in
            self.luns.iter().filter_map(|(lun, one)| Some((lun, &one.as_ref()?.failed))).filter(|(_, failed)| !failed.is_empty())
        {
            let failed = failed.join(", ").replace(char::is_control, "?");
            let found = format!("luna certify has found {lun} unsafe: {failed}");
            let page = luna_client::manual::page("certify.md");
            ensure!(
                is_forced,
                "{found}; nothing was written. Correct that and certify it again, as {page} says, or use --force to accept it"
            );
            eprintln!("luna: warning: {found}; see {page}");
        }
        Ok(())
    }

    /// Prints the settings that the volume has received.
    pub fn print(&self) {
        if self.luns.iter().all(|(_, one)| one.is_none()) {
            return;
        }
        let advice = self.advice();
        let mut taken = advice.settings();
        if self.has_unsafe_discards() {
            taken.push("no discards, even with the mount option discard".into());
        } else if advice.discard {
            taken.push("discard".into());
        }
        let is_safe = self.luns.iter().filter_map(|(_, one)| one.as_ref()).all(|one| one.failed.is_empty());
        if !taken.is_empty() {
            println!("from luna certify: {}", taken.join(", "));
        } else if is_safe {
            println!("from luna certify: the default settings are suitable");
        }
        if advice.needs_fence_option {
            println!("the LUN cannot fence: mount with -o fence_cmd=PROGRAM or -o fence=watchdog");
        }
        if advice.avoids_abort {
            println!("from luna certify: mount with -o preempt_abort=no on every host");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_gets_the_most_careful_advice() {
        let mut preset = Preset::default();
        let certified = |lease_s, failover_s| {
            Some(Certificate {
                advice: Advice { lease_s, failover_s, discard: true, needs_fence_option: true, avoids_abort: true },
                ..Certificate::default()
            })
        };
        preset.add("a", certified(None, None));
        let plain = Settings { level: FEATURE_LEVEL, ..Settings::default() };
        let settings = Settings { lease_ms: 30_000, ..plain };
        assert_eq!(preset.for_volume(), (COMPAT_NEWEST_LEVEL | COMPAT_DISCARD, plain));
        preset.add("b", certified(Some(30), Some(9999)));
        assert_eq!(preset.for_volume(), (COMPAT_NEWEST_LEVEL | COMPAT_DISCARD, settings));
        preset.add("c", None);
        assert_eq!(preset.for_volume(), (COMPAT_NEWEST_LEVEL, settings));
        preset.add("d", Some(Certificate::of_unsafe_discards()));
        assert_eq!(preset.for_volume(), (COMPAT_NEWEST_LEVEL | COMPAT_UNSAFE_DISCARD, settings));
    }
}

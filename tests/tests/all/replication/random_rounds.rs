//! Seeded random changes, broken links, failovers and failbacks, checked against the model after each round.
//!
//! Each round ends with a recovery point of the primary site's present content as the newest one on both sites. `LUNA_SEED` selects another run.

use super::link::send_and_cut;
use super::set::Set;
use super::sites::{A, B, BLOCK, KIB, MIB, NEEDS_DECISION, Sites, expect_exit, luna, number, other, seed, setup, string, text};
use anyhow::{Context, ensure};
use luna_tests::{Result, Setup};
use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

/// The first image is never removed, because a set whose images have all changed is refused.
const NAMES: [&str; 3] = ["boot.raw", "data disk.raw", "vm.conf"];
const MAX_IMAGE_BYTES: usize = 2 * MIB + 64 * KIB;

struct Run<'a> {
    set: Set<'a>,
    rng: fastrand::Rng,
    primary: usize,
    /// The content of the snapshot `IMAGE@saved` on each site.
    saved: [BTreeMap<String, Arc<Vec<u8>>>; 2],
    /// How often each kind of event has happened.
    counts: BTreeMap<&'static str, usize>,
}

impl Run<'_> {
    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    fn random_size(&mut self) -> usize {
        match self.rng.u8(..8) {
            0 => 0,
            1 => self.rng.usize(1..BLOCK),
            2 => self.rng.usize(1..=2) * MIB,
            3 => self.rng.usize(1..MAX_IMAGE_BYTES),
            4 | 5 => self.rng.usize(1..64) * BLOCK,
            _ => self.rng.usize(1..256 * KIB),
        }
    }

    /// The offset and the length of a range in an image that is not empty.
    fn random_range(&mut self, size: usize) -> (usize, usize) {
        let alignment = [1, 512, BLOCK][self.rng.usize(..3)];
        let offset = self.rng.usize(..size) / alignment * alignment;
        let max_len = [100, 32 * KIB, MIB + 32 * KIB][self.rng.usize(..3)];
        (offset, self.rng.usize(1..max_len).next_multiple_of(alignment).min(size - offset))
    }

    fn change_an_image(&mut self, site: usize) -> Result {
        let name = NAMES[self.rng.usize(..NAMES.len())];
        let new_size = self.random_size();
        let Some(size) = self.set.images[site].get(name).map(|content| content.len()) else {
            self.count("added image");
            return self.set.create(site, name, new_size);
        };
        let (offset, len) = self.random_range(size.max(1));
        let (event, outcome) = match self.rng.u8(..16) {
            0 if name != NAMES[0] => ("removed image", self.set.remove(site, name)),
            1 => ("replaced image", self.set.create(site, name, new_size)),
            2 | 3 => return self.save_or_roll_back(site, name),
            4 if size >= MIB => return self.defragment(site, name, size),
            5..=7 if size > 0 => ("discard", self.set.discard(site, name, offset, len)),
            8..=13 if size > 0 => ("write", self.set.write(site, name, offset, len)),
            _ => ("resize", self.set.resize(site, name, new_size)),
        };
        self.count(event);
        outcome
    }

    fn save_or_roll_back(&mut self, site: usize, name: &str) -> Result {
        let image = text(self.set.image(site, name));
        let Some(content) = self.saved[site].remove(name) else {
            self.saved[site].insert(name.to_owned(), self.set.images[site][name].clone());
            return luna(&["snapshot", &image, "--name", "saved"])?.ok("luna snapshot").map(drop);
        };
        self.count("rollback");
        luna(&["rollback", &image, "saved", "--discard"])?.ok("luna rollback")?;
        self.set.images[site].insert(name.to_owned(), content);
        Ok(fs::remove_file(format!("{image}@saved"))?)
    }

    /// Fragments an image, lets a recovery point share its blocks, and then moves them.
    fn defragment(&mut self, site: usize, name: &str, size: usize) -> Result {
        self.set.write(site, name, 0, size)?;
        let is_primary = site == self.primary;
        for first_block in [0, 3] {
            let offsets: Vec<usize> = (first_block * BLOCK..size - BLOCK).step_by(16 * BLOCK).collect();
            self.set.write_each(site, name, &offsets, BLOCK)?;
            is_primary.then(|| self.set.send(site)).transpose()?;
        }
        let output = luna(&["defrag", &text(self.set.image(site, name)), "--json"])?.ok("luna defrag")?;
        if number(&serde_json::from_str::<serde_json::Value>(&output.out)?[0]["moved_bytes"]).is_ok_and(|moved| moved > 0) {
            self.count("defragmentation");
        }
        Ok(())
    }

    fn change_images(&mut self, site: usize) -> Result {
        (0..self.rng.usize(1..6)).try_for_each(|_| self.change_an_image(site))
    }

    /// Writes to the images on a site that does not send now.
    fn diverge(&mut self, site: usize) -> Result {
        let size = self.random_size().max(1);
        self.set.resize(site, NAMES[0], size)?;
        let (offset, len) = self.random_range(size);
        self.set.write(site, NAMES[0], offset, len)
    }

    /// Restores the newest recovery point on a site, and checks and deletes the copies of the replaced images.
    fn restore(&mut self, site: usize) -> Result {
        let newest = self.set.newest(site)?;
        let before = self.set.images[site].clone();
        let mut output = self.set.try_restore(site, &["--replace"])?;
        let is_forced = ["has not belonged to this set", "taken at this site"].iter().any(|doubt| output.err.contains(doubt));
        if output.code == NEEDS_DECISION && is_forced && !output.err.contains("stale data") {
            self.count("forced restore");
            output = self.set.try_restore(site, &["--replace", "--force"])?;
        }
        let report = self.set.expect_restored(site, output)?;
        ensure!(report["recovery_point"] == newest, "{newest} is the newest recovery point: {report}");
        for image in report["images"].as_array().context("no images")? {
            let path = string(&image["path"])?;
            let name = path.rsplit('/').next().context("no name")?;
            match image["kept_as"].as_str() {
                Some(kept) => {
                    ensure!(fs::read(kept)? == *before[name], "{kept} does not have the replaced content");
                    fs::remove_file(kept)?;
                }
                None => ensure!(before.get(name).is_none_or(|old| *old == self.set.images[site][name]), "{path} was not kept"),
            }
        }
        Ok(())
    }

    fn expect_refusal(&mut self, site: usize) -> Result {
        let before = self.set.list(other(site))?;
        expect_exit(&self.set.try_send(site, &[])?, NEEDS_DECISION, "")?;
        ensure!(self.set.list(other(site))? == before, "a refused site has changed {before:?}");
        Ok(())
    }

    fn interrupt_a_transfer(&mut self) -> Result {
        let offset = [self.rng.usize(..2 * KIB), self.rng.usize(..64 * KIB)][self.rng.usize(..2)];
        if send_and_cut(&self.set, self.primary, offset)?.sender.code != 0 {
            self.count("interrupted transfer");
        }
        self.set.verify(self.primary).map(drop)
    }

    /// Moves the set to the other site. The old site may return before or after the new one has sent.
    fn fail_over(&mut self) -> Result {
        let old = self.primary;
        let new = other(old);
        if self.rng.bool() {
            self.count("planned failover");
            self.set.send(old)?;
        } else {
            self.count("failover with unsent changes");
        }
        self.restore(new)?;
        self.primary = new;
        self.diverge(new)?;
        self.diverge(old)?;
        match self.rng.u8(..4) {
            0 => {
                self.count("old site sends, then restores");
                self.expect_refusal(old)?;
                expect_exit(&self.set.try_restore(old, &["--replace"])?, NEEDS_DECISION, "--force")?;
                self.set.verify_images(old)
            }
            1 => {
                self.count("both sites restored");
                (0..self.rng.usize(1..3)).try_for_each(|_| self.restore(old))?;
                let first = self.rng.usize(..2);
                self.expect_refusal(first)?;
                self.expect_refusal(other(first))?;
                self.primary = self.rng.usize(..2);
                self.set.send_with(self.primary, &["--claim"])?;
                self.expect_refusal(other(self.primary))
            }
            2 => {
                self.count("old site sends after a transfer to it");
                self.interrupt_a_transfer()?;
                self.expect_refusal(old)
            }
            _ => Ok(()),
        }
    }

    fn round(&mut self) -> Result {
        self.change_images(self.primary)?;
        if self.rng.u8(..4) == 0 {
            self.interrupt_a_transfer()?;
            self.change_images(self.primary)?;
        }
        if self.rng.u8(..5) == 0 {
            self.fail_over()?;
        }
        let options: &[&str] = if self.rng.u8(..16) == 0 { &["--check"] } else { &[] };
        let round = self.set.send_with(self.primary, options)?;
        if self.rng.u8(..4) == 0 {
            // Otherwise the retention rule would keep hardly any older recovery point.
            let age = Duration::from_secs(self.rng.u64(60..4 * 3600));
            [A, B].into_iter().try_for_each(|site| self.set.age(site, age))?;
        }
        self.sample_old_points().with_context(|| format!("after {round:?}"))
    }

    /// Forgets the deleted recovery points, and lets the next round read only two of the others again on each site.
    fn sample_old_points(&mut self) -> Result {
        let manifests = [A, B].map(|site| self.set.replica_dir(site));
        let exists_on = |site: usize, point: &String| manifests[site].join(format!("{point}.json")).exists();
        self.set.points.retain(|point, _| exists_on(A, point) || exists_on(B, point));
        for site in [A, B] {
            let mut points: Vec<String> = self.set.points.keys().filter(|point| exists_on(site, point)).cloned().collect();
            self.rng.shuffle(&mut points);
            self.set.verified[site] = points.into_iter().skip(2).collect();
        }
        Ok(())
    }
}

fn run_rounds(rounds: usize) -> Result {
    let setup = Setup { time_limit: Duration::from_secs(300 + 2 * rounds as u64), ..setup(1) };
    let sites = Sites::with("random", [setup.clone(), setup])?;
    let set = Set::new(&sites, "vm", &[(NAMES[0], MIB), (NAMES[1], 100 * KIB)])?;
    let mut run = Run { set, rng: fastrand::Rng::with_seed(seed()), primary: A, saved: Default::default(), counts: BTreeMap::new() };
    run.set.send(A)?;
    for round in 1..=rounds {
        run.round().with_context(|| format!("round {round} of seed {}", seed()))?;
    }
    run.set.verified = Default::default();
    let [first, second] = run.set.verify(run.primary)?;
    println!("{rounds} rounds leave {} and {} recovery points: {:?}", first.len(), second.len(), run.counts);
    sites.finish()
}

#[test]
fn fifteen_rounds_match_the_model() -> Result {
    run_rounds(15)
}

#[test]
#[ignore = "the long form of a test in CI: make test-release"]
fn a_thousand_rounds_match_the_model() -> Result {
    run_rounds(1000)
}

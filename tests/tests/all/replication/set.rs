//! A replication set on two sites, together with a model of what its images and recovery points must contain.
//!
//! Invariant: a test changes images only through [`Set`], so the model knows what the source held when a recovery point was taken.

use super::sites::{A, PATIENCE, Sites, last_json, luna, names_in, number, other, receiver, string, text};
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, io, wait_until};
use rustix::fs::FallocateFlags;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// The content of each image, by name.
pub(super) type Images = BTreeMap<String, Arc<Vec<u8>>>;

/// What a replica directory contains besides its recovery points.
const PERMANENT_NAMES: [&str; 6] = ["set.json", "status.json", ".part", ".lock", ".send.lock", ".receive.lock"];

/// A recovery point, as `luna replica list` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Point {
    pub(super) name: String,
    pub(super) time: String,
    pub(super) images: Vec<String>,
}

/// What `luna send --json` reports about a successful round.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) point: String,
    pub(super) changed_bytes: usize,
    pub(super) sent_bytes: usize,
    pub(super) repaired_bytes: usize,
}

/// The images are in `vms/NAME` on both sites, and the replica directories are `replica/NAME`.
pub(super) struct Set<'a> {
    pub(super) sites: &'a Sites,
    name: String,
    /// The host through which each site is used.
    pub(super) hosts: [usize; 2],
    /// What the images on each site contain.
    pub(super) images: [Images; 2],
    /// What each recovery point that has been seen must contain.
    pub(super) points: BTreeMap<String, Images>,
    /// The recovery points on each site that [`Set::verify`] does not read again.
    pub(super) verified: [BTreeSet<String>; 2],
    /// The recovery points of which a test has deleted a snapshot. The target keeps their remains until they expire.
    pub(super) incomplete: Vec<String>,
    writes: u64,
}

impl<'a> Set<'a> {
    /// Creates a set whose images on site A have these names and sizes, and are full of data.
    pub(super) fn new(sites: &'a Sites, name: &str, images: &[(&str, usize)]) -> Result<Self> {
        let mut set = Self {
            sites,
            name: name.to_owned(),
            hosts: [0; 2],
            images: Default::default(),
            points: BTreeMap::new(),
            verified: Default::default(),
            incomplete: Vec::new(),
            writes: 0,
        };
        fs::create_dir_all(set.image_dir(A))?;
        images.iter().try_for_each(|(image, size)| set.create(A, image, *size))?;
        Ok(set)
    }

    pub(super) fn path(&self, site: usize, below: &str) -> PathBuf {
        self.sites.clusters[site].path(self.hosts[site], below)
    }

    pub(super) fn image_dir(&self, site: usize) -> PathBuf {
        self.path(site, "vms").join(&self.name)
    }

    pub(super) fn image(&self, site: usize, image: &str) -> PathBuf {
        self.image_dir(site).join(image)
    }

    pub(super) fn replica_dir(&self, site: usize) -> PathBuf {
        self.replica_dir_on(site, self.hosts[site])
    }

    pub(super) fn replica_dir_on(&self, site: usize, host: usize) -> PathBuf {
        self.sites.clusters[site].path(host, "replica").join(&self.name)
    }

    pub(super) fn snapshot(&self, site: usize, image: &str, point: &str) -> PathBuf {
        self.replica_dir(site).join(format!("{image}@{point}"))
    }

    /// Bytes that no earlier call has returned.
    fn fresh_data(&mut self, len: usize) -> Vec<u8> {
        self.writes += 1;
        let mut data = vec![0; len];
        io::fill(&mut data, self.writes);
        data
    }

    /// Creates an image, or replaces it by an unrelated file.
    pub(super) fn create(&mut self, site: usize, image: &str, size: usize) -> Result {
        let data = self.fresh_data(size);
        let temporary = self.image(site, ".new");
        let file = File::create(&temporary)?;
        file.write_all_at(&data, 0)?;
        fs::rename(temporary, self.image(site, image))?;
        file.sync_all()?;
        self.images[site].insert(image.to_owned(), Arc::new(data));
        Ok(())
    }

    pub(super) fn remove(&mut self, site: usize, image: &str) -> Result {
        self.images[site].remove(image);
        Ok(fs::remove_file(self.image(site, image))?)
    }

    /// Applies a change to an image and to its model. It is synced, so that it survives a killed daemon.
    fn change(&mut self, site: usize, image: &str, apply: impl FnOnce(&File, &mut Vec<u8>) -> Result) -> Result {
        let file = File::options().write(true).open(self.image(site, image))?;
        apply(&file, Arc::make_mut(self.images[site].get_mut(image).context("no such image")?))?;
        Ok(file.sync_all()?)
    }

    /// Writes `len` new bytes at each offset, inside the image.
    pub(super) fn write_each(&mut self, site: usize, image: &str, offsets: &[usize], len: usize) -> Result {
        let data = self.fresh_data(len * offsets.len());
        self.change(site, image, |file, model| {
            for (index, offset) in offsets.iter().enumerate() {
                let chunk = &data[index * len..][..len];
                file.write_all_at(chunk, *offset as u64)?;
                model[*offset..][..len].copy_from_slice(chunk);
            }
            Ok(())
        })
    }

    pub(super) fn write(&mut self, site: usize, image: &str, offset: usize, len: usize) -> Result {
        self.write_each(site, image, &[offset], len)
    }

    pub(super) fn discard(&mut self, site: usize, image: &str, offset: usize, len: usize) -> Result {
        self.change(site, image, |file, model| {
            model[offset..][..len].copy_from_slice(&vec![0; len]);
            Ok(rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset as u64, len as u64)?)
        })
    }

    pub(super) fn resize(&mut self, site: usize, image: &str, size: usize) -> Result {
        self.change(site, image, |file, model| {
            model.truncate(size);
            model.extend_from_slice(&vec![0; size - model.len()]);
            Ok(file.set_len(size as u64)?)
        })
    }

    /// The arguments of `luna` that send this set from a site to the other one.
    pub(super) fn send_args(&self, from: usize, via: &str, options: &[&str]) -> Vec<String> {
        let images = text(self.image_dir(from));
        let target = text(self.replica_dir(other(from)));
        let dir = text(self.replica_dir(from));
        ["send", &images, "--to", &target, "--dir", &dir, "--via", via, "--json"].iter().chain(options).map(text).collect()
    }

    /// Runs `luna send`, which may fail, and verifies the recovery points.
    pub(super) fn try_send(&mut self, from: usize, options: &[&str]) -> Result<Output> {
        let output = luna(&self.send_args(from, &receiver(""), options))?;
        self.verify(from).with_context(|| format!("after {output:?}"))?;
        Ok(output)
    }

    pub(super) fn send(&mut self, from: usize) -> Result<Round> {
        self.send_with(from, &[])
    }

    pub(super) fn send_with(&mut self, from: usize, options: &[&str]) -> Result<Round> {
        let output = luna(&self.send_args(from, &receiver(""), options))?;
        self.expect_round(from, output)
    }

    /// Checks that `luna send` has succeeded, that the target's newest recovery point has the present content, and that nothing is left over.
    pub(super) fn expect_round(&mut self, from: usize, output: Output) -> Result<Round> {
        let output = output.ok("luna send")?;
        let lines = output.out.lines().map(serde_json::from_str).collect::<serde_json::Result<Vec<Value>>>()?;
        let total = |key: &str| lines.iter().filter_map(|line| number(&line[key]).ok()).sum();
        let round = Round {
            point: string(&last_json(&output)?["recovery_point"])?,
            changed_bytes: total("changed_bytes"),
            sent_bytes: total("sent_bytes"),
            repaired_bytes: total("repaired_bytes"),
        };
        let listed = self.verify(from).with_context(|| format!("after {round:?}"))?;
        for (site, points) in listed.iter().enumerate() {
            ensure!(points.last().is_some_and(|newest| newest.name == round.point), "after {round:?}, site {site} lists {points:?}");
            self.expect_no_leftovers(site, points)?;
        }
        ensure!(self.points[&round.point] == self.images[from], "{round:?} has delivered older content");
        Ok(round)
    }

    /// The recovery points on a site, oldest first.
    pub(super) fn list(&self, site: usize) -> Result<Vec<Point>> {
        if !fs::exists(self.replica_dir(site).join("set.json"))? {
            return Ok(Vec::new());
        }
        let listing: Value = serde_json::from_str(&self.try_replica("list", site, &[])?.ok("luna replica list")?.out)?;
        let parse = |point: &Value| -> Result<Point> {
            let images = point["images"].as_array().context("no images")?.iter().map(|image| string(&image["name"]));
            Ok(Point { name: string(&point["name"])?, time: string(&point["time"])?, images: images.collect::<Result<_>>()? })
        };
        listing["recovery_points"].as_array().context("no recovery points")?.iter().map(parse).collect()
    }

    pub(super) fn point_names(&self, site: usize) -> Result<Vec<String>> {
        Ok(self.list(site)?.into_iter().map(|point| point.name).collect())
    }

    pub(super) fn newest(&self, site: usize) -> Result<String> {
        self.point_names(site)?.pop().with_context(|| format!("site {site} has no recovery point"))
    }

    pub(super) fn read_point(&self, site: usize, point: &Point) -> Result<Images> {
        let read = |image: &String| Ok((image.clone(), Arc::new(fs::read(self.snapshot(site, image, &point.name))?)));
        point.images.iter().map(read).collect()
    }

    /// Compares the recovery points on both sites with the model, and returns them. A new one must equal the images on the site `from`.
    pub(super) fn verify(&mut self, from: usize) -> Result<[Vec<Point>; 2]> {
        self.verify_among(&[self.images[from].clone()])
    }

    /// Like [`Set::verify`], but a new recovery point may equal any of `states`.
    pub(super) fn verify_among(&mut self, states: &[Images]) -> Result<[Vec<Point>; 2]> {
        let listed = [self.list(A)?, self.list(other(A))?];
        for (site, points) in listed.iter().enumerate() {
            for point in points.iter().filter(|point| !self.verified[site].contains(&point.name)) {
                let found = self.read_point(site, point)?;
                let state = states.iter().find(|state| **state == found).or(states.last()).context("no state")?;
                let expected = self.points.entry(point.name.clone()).or_insert_with(|| state.clone());
                expect_equal(&found, expected).with_context(|| format!("recovery point {} on site {site}", point.name))?;
            }
        }
        Ok(listed)
    }

    fn expect_no_leftovers(&self, site: usize, points: &[Point]) -> Result {
        let dir = self.replica_dir(site);
        let mut leftovers = names_in(&dir)?;
        leftovers.retain(|name| !PERMANENT_NAMES.contains(&name.as_str()));
        for point in points.iter().map(|point| &point.name).chain(&self.incomplete) {
            leftovers.retain(|name| *name != format!("{point}.json") && !name.ends_with(&format!("@{point}")));
        }
        leftovers.extend(names_in(&dir.join(".part"))?.iter().map(|name| format!(".part/{name}")));
        ensure!(leftovers.is_empty(), "{} has the leftovers {leftovers:?}", dir.display());
        Ok(())
    }

    /// Checks that the images on a site equal the model.
    pub(super) fn verify_images(&self, site: usize) -> Result {
        let names = names_in(&self.image_dir(site))?.into_iter().filter(|name| !name.contains('@'));
        let found = names.map(|name| Ok((name.clone(), Arc::new(fs::read(self.image(site, &name))?)))).collect::<Result<_>>()?;
        expect_equal(&found, &self.images[site]).with_context(|| format!("the images on site {site}"))
    }

    /// The arguments of `luna` that run a subcommand of `luna replica` on this set.
    pub(super) fn replica_args(&self, subcommand: &str, site: usize, options: &[&str]) -> Vec<String> {
        ["replica", subcommand, &text(self.replica_dir(site)), "--json"].iter().chain(options).map(text).collect()
    }

    pub(super) fn try_replica(&self, subcommand: &str, site: usize, options: &[&str]) -> Result<Output> {
        luna(&self.replica_args(subcommand, site, options))
    }

    /// Runs `luna replica failover`, which may fail.
    pub(super) fn try_restore(&self, site: usize, options: &[&str]) -> Result<Output> {
        self.try_replica("failover", site, options)
    }

    /// Fails over, and checks that the images have the content of the recovery point that it names. Returns its report.
    pub(super) fn restore(&mut self, site: usize, options: &[&str]) -> Result<Value> {
        self.expect_restored(site, self.try_restore(site, options)?)
    }

    pub(super) fn expect_restored(&mut self, site: usize, output: Output) -> Result<Value> {
        let report: Value = serde_json::from_str(&output.ok("luna replica failover")?.out)?;
        let restored = self.points.get(&string(&report["recovery_point"])?).with_context(|| format!("unknown recovery point: {report}"))?;
        self.images[site].extend(restored.clone());
        self.verify_images(site)?;
        Ok(report)
    }

    /// Waits until `luna status` shows this state of the set on a site.
    pub(super) fn expect_health_at(&self, site: usize, health: &str) -> Result {
        let name = format!("replica/{}", self.name);
        let mut sets = Value::Null;
        let waited = wait_until(&format!("{name} is {health} on site {site}"), PATIENCE / 4, || {
            sets = self.sites.clusters[site].status(self.hosts[site]).unwrap_or_default()["replication"]["sets"].clone();
            sets.as_array().into_iter().flatten().any(|set| set["name"] == name && set["health"] == health)
        });
        waited.with_context(|| sets.to_string())
    }

    pub(super) fn expect_health(&self, health: &str) -> Result {
        [A, other(A)].into_iter().try_for_each(|site| self.expect_health_at(site, health))
    }

    /// Makes all recovery points on a site older. The time that counts is the modification time of the manifest.
    pub(super) fn age(&self, site: usize, by: Duration) -> Result {
        for name in names_in(&self.replica_dir(site))? {
            if name.ends_with(".json") && !PERMANENT_NAMES.contains(&name.as_str()) {
                let manifest = File::open(self.replica_dir(site).join(name))?;
                manifest.set_modified(manifest.metadata()?.modified()? - by)?;
            }
        }
        Ok(())
    }
}

/// Fails with the first difference between two states of a set.
pub(super) fn expect_equal(found: &Images, expected: &Images) -> Result {
    ensure!(found.keys().eq(expected.keys()), "found the images {:?} instead of {:?}", found.keys(), expected.keys());
    for ((name, found), expected) in found.iter().zip(expected.values()) {
        ensure!(found.len() == expected.len(), "{name} has {} bytes instead of {}", found.len(), expected.len());
        ensure!(
            found == expected,
            "{name} differs at byte {:?}",
            found.iter().zip(expected.iter()).position(|(left, right)| left != right)
        );
    }
    Ok(())
}

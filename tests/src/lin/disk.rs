//! What a run does for the loads `image`, `sectors` and `attached`: it makes snapshots of their images, and defragments them. It also attaches the
//! last of them on all hosts but the last.
//!
//! A snapshot counts as a read of every block, which lasts as long as `luna snapshot`. It must have the same content when it is removed.
//! `luna defrag` is not part of the history, because it must have no visible effect.

use super::{
    Run, UNMOUNT,
    log::{Event, now_ns},
    objects::{DISK, IMAGE, SECTORS, read_blocks},
};
use crate::{
    Result,
    attached::{Attached, snapshot},
    proc::luna,
};
use anyhow::ensure;
use std::{
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    time::Duration,
};

/// Number of snapshots that exist at the same time.
const KEPT: usize = 2;
/// Longest time between two snapshots if an image is attached, in ns. Its direct mapping needs time to return after each.
const SNAPSHOT_WITHIN: u64 = 8_000_000_000;
/// The same without an attached image.
const UNATTACHED_SNAPSHOT_WITHIN: u64 = 400_000_000;
/// Stands for this process in a history.
const ADMINISTRATOR: u32 = 99;

/// The disk of a round.
#[derive(Default)]
pub(super) struct Disk {
    /// By host.
    attached: BTreeMap<usize, Attached>,
    /// Name and content, oldest first.
    snapshots: VecDeque<(String, Vec<u64>)>,
    next_snapshot_ns: u64,
    /// What the snapshots have shown.
    pub(super) reads: Vec<Event>,
}

impl Run<'_> {
    /// Number of the object that is the first block of `image`. `None`: the run does not have this load.
    fn first_block(&self, image: &str) -> Option<usize> {
        self.options.loads.split(',').position(|name| name == image).map(|n| n * self.options.files)
    }

    fn path_on(&self, host: usize, name: &str) -> PathBuf {
        self.cluster.path(host, &self.dir).join(name)
    }

    /// Attaches the disk if `host` is one of those that do. Returns the device.
    pub(super) fn attach(&mut self, host: usize) -> Result<Option<PathBuf>> {
        if self.first_block(DISK).is_none() || host > 0 && host + 1 == self.options.hosts {
            return Ok(None);
        }
        let attached = self.mounts.during("attaching", UNMOUNT, || Attached::new(&self.path_on(host, DISK)))?;
        let device = attached.device.clone();
        self.disk.attached.insert(host, attached);
        self.disk.next_snapshot_ns = now_ns() + self.rng.u64(..SNAPSHOT_WITHIN / 4);
        Ok(Some(device))
    }

    /// Adds the traffic of the devices to the report. All hosts must be healthy.
    pub(super) fn count_traffic(&mut self) {
        self.disk.attached.values_mut().for_each(|attached| self.report.traffic.add(attached.new_traffic()));
    }

    /// Makes a snapshot if one is due, and defragments the image when the workers have written to it again. All hosts must be healthy.
    pub(super) fn snapshot_if_due(&mut self) -> Result {
        if !(self.disk.next_snapshot_ns..self.end_ns).contains(&now_ns()) {
            return Ok(());
        }
        let images: Vec<_> = [IMAGE, SECTORS, DISK].into_iter().filter_map(|image| Some((image, self.first_block(image)?))).collect();
        let Some((image, first)) = self.rng.choice(images) else { return Ok(()) };
        self.take_snapshot(image, first)?;
        let within_ns = if self.first_block(DISK).is_some() { SNAPSHOT_WITHIN } else { UNATTACHED_SNAPSHOT_WITHIN };
        self.disk.next_snapshot_ns = now_ns() + self.rng.u64(..within_ns);
        // Defragmenting unshares the blocks, but the FUSE bypass must also be tested on blocks that stay shared.
        if image != DISK || self.rng.bool() {
            let delay = Duration::from_nanos(self.rng.u64(..within_ns / 4));
            self.run_for(delay)?;
            self.defragment(image)?;
        }
        Ok(())
    }

    /// Runs `luna defrag` on a random host.
    fn defragment(&mut self, image: &str) -> Result {
        let host = self.rng.usize(..self.options.hosts);
        let path = self.path_on(host, image);
        self.mounts.during("luna defrag", UNMOUNT, || luna(&["defrag".as_ref(), path.as_os_str()])?.ok("luna defrag"))?;
        self.report.defrags += 1;
        Ok(())
    }

    /// Makes a snapshot on a random host. `first` is the object that is the first block of the image.
    fn take_snapshot(&mut self, image: &str, first: usize) -> Result {
        self.remove_snapshots(KEPT - 1)?;
        let (host, name) = (self.rng.usize(..self.options.hosts), self.report.snapshots.to_string());
        let (call, ret, values) = self.mounts.during("a snapshot", UNMOUNT, || {
            let (call, made) = (now_ns(), snapshot(&self.path_on(host, image), &name)?);
            Ok((call, now_ns(), read_blocks(&made, image, self.options.files)?))
        })?;
        let host = self.cluster.hosts[host].name.chars().last().unwrap_or('?');
        self.disk.reads.extend(values.iter().enumerate().map(|(n, answer)| {
            let (object, verb) = (first + n, "read-snapshot".into());
            Event { who: ADMINISTRATOR, host, object, verb, value: 0, answer: *answer, call, ret, error: None }
        }));
        self.disk.snapshots.push_back((format!("{image}@{name}"), values));
        self.report.snapshots += 1;
        Ok(())
    }

    fn remove_snapshots(&mut self, kept: usize) -> Result {
        while self.disk.snapshots.len() > kept
            && let Some((name, before)) = self.disk.snapshots.pop_front()
        {
            let host = self.rng.usize(..self.options.hosts);
            let path = self.path_on(host, &name);
            self.mounts.during("removing a snapshot", UNMOUNT, || {
                let now = read_blocks(&path, name.split_once('@').map_or(&name, |(image, _)| image), before.len())?;
                ensure!(now == before, "the snapshot {name} has changed from {before:?} to {now:?}");
                Ok(std::fs::remove_file(&path)?)
            })?;
        }
        Ok(())
    }

    /// After the workers have ended.
    pub(super) fn detach_all(&mut self) -> Result {
        self.count_traffic();
        self.remove_snapshots(0)?;
        let all = std::mem::take(&mut self.disk.attached);
        self.mounts.during("detaching", UNMOUNT, || all.into_values().try_for_each(Attached::detach))
    }
}

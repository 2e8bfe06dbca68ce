//! The nearly full volume on which the features run, and the model of its VMs.

use super::content::{self, MIB_SECTORS, Stamp};
use super::guest::{self, Observed};
use super::history::tick;
use crate::{Cluster, Kind, Result, Setup, io::direct, luna_bin, tool, wait_until};
use anyhow::{Context, ensure};
use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use serde_json::Value;
use std::{
    fs::{self, File},
    time::Duration,
};

pub(super) const HOSTS: usize = 3;
pub(super) const MIB: u64 = 1 << 20;
/// Smaller files are neither retained for undelete nor cloned by `cp`.
pub(super) const IMAGE_SECTORS: usize = 16 * MIB_SECTORS;
pub(super) const PATIENCE: Duration = Duration::from_mins(2);
const FREE_PERCENT: u64 = 15;
/// The images are below this directory, which has a quota. fsck checks what the quota has counted.
pub(super) const TENANT: &str = "tenant";

/// A file, relative to the root of the volume, and what it must contain.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) name: String,
    pub(super) content: Vec<Stamp>,
}

/// The newest file of a chain of exports, and its snapshot.
pub(super) struct Backup {
    pub(super) file: String,
    pub(super) snapshot: Image,
}

pub(super) struct Vm {
    pub(super) host: usize,
    pub(super) image: Image,
    pub(super) snapshots: Vec<Image>,
    pub(super) clones: Vec<Image>,
    pub(super) backup: Option<Backup>,
}

impl Vm {
    pub(super) fn images(&self) -> impl Iterator<Item = &Image> {
        [&self.image].into_iter().chain(&self.snapshots).chain(&self.clones).chain(self.backup.iter().map(|backup| &backup.snapshot))
    }
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    /// The target of replication.
    pub(super) remote: Cluster,
    pub(super) rng: Rng,
}

/// Runs a command that must succeed.
pub(super) fn luna(arguments: &[&str]) -> Result {
    tool(&luna_bin().display().to_string(), arguments).map(drop)
}

pub(super) fn luna_json(arguments: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&tool(&luna_bin().display().to_string(), &[arguments, &["--json"]].concat())?)?)
}

impl Site {
    pub(super) fn new(seed: u64, time_limit: Duration) -> Result<Self> {
        let setup = Setup { bytes: 512 * MIB, slots: 4, options: "discard", has_undelete: true, time_limit, ..Setup::default() };
        let site = Self {
            cluster: Cluster::with("features", Setup { hosts: HOSTS, has_tiny_cache: true, kind: Kind::LunaVolatile, ..setup.clone() })?,
            remote: Cluster::with("remote", Setup { hosts: 1, bytes: 4096 * MIB, ..setup })?,
            rng: Rng::with_seed(seed),
        };
        luna(&["tune", &site.path(0, ""), "undelete=1h"])?;
        fs::create_dir(site.path(0, TENANT))?;
        luna(&["quota", &site.path(0, TENANT), "--size", "10G"])?;
        Ok(site)
    }

    pub(super) fn path(&self, host: usize, name: &str) -> String {
        self.cluster.path(host, name).display().to_string()
    }

    pub(super) fn any_host(&mut self) -> usize {
        self.rng.usize(..HOSTS)
    }

    /// The path of a file on a random host.
    pub(super) fn any_path(&mut self, name: &str) -> String {
        let host = self.any_host();
        self.path(host, name)
    }

    /// Creates a VM whose image has data in its first `written_sectors`.
    pub(super) fn create_vm(&mut self, name: &str, written_sectors: usize) -> Result<Vm> {
        let mut image = Image { name: format!("{TENANT}/{name}.raw"), content: vec![0; IMAGE_SECTORS] };
        let file = direct(self.any_path(&image.name).as_ref())?;
        let stamp = tick();
        file.set_len(content::offset_of(IMAGE_SECTORS))?;
        content::write(&file, 0..written_sectors, stamp)?;
        image.content[..written_sectors].fill(stamp);
        Ok(Vm { host: self.any_host(), image, snapshots: Vec::new(), clones: Vec::new(), backup: None })
    }

    pub(super) fn verify(&mut self, image: &Image) -> Result {
        content::expect(self.any_path(&image.name).as_ref(), &image.content)
    }

    /// Runs `operation` beside the guest of `vm`, whose requests may fail. The caller updates the model.
    pub(super) fn disturb<T>(&mut self, vm: &Vm, operation: impl FnOnce(&Self) -> Result<T>) -> Result<Observed<T>> {
        let mut rng = self.rng.fork();
        guest::run_during(self.path(vm.host, &vm.image.name).as_ref(), &vm.image.content, &mut rng, || operation(self))
    }

    /// Runs `operation` beside the guest of `vm`, which must get no error.
    pub(super) fn online<T>(&mut self, vm: &mut Vm, operation: impl FnOnce() -> Result<T>) -> Result<Observed<T>> {
        let observed = self.disturb(vm, |_| operation())?;
        ensure!(observed.errors.is_empty(), "the guest got {:?} with {} MiB free", observed.errors, self.free_bytes()? / MIB);
        vm.image.content = observed.history.last();
        Ok(observed)
    }

    /// Makes all files and names durable, whichever host has changed them.
    pub(super) fn sync(&self) -> Result {
        tool("find", &[&self.path(0, ""), "-exec", "sync", "{}", "+"]).map(drop)
    }

    pub(super) fn free_bytes(&self) -> Result<u64> {
        let space = statvfs(self.path(0, ""))?;
        Ok(space.f_bavail * space.f_frsize)
    }

    pub(super) fn size_bytes(&self) -> Result<u64> {
        let space = statvfs(self.path(0, ""))?;
        Ok(space.f_blocks * space.f_frsize)
    }

    /// A file that stands for all other VMs.
    pub(super) fn ballast(&self) -> Result<File> {
        direct(self.path(0, "ballast").as_ref())
    }

    /// Resizes the ballast so that about [`FREE_PERCENT`] of the volume are free.
    pub(super) fn keep_nearly_full(&self) -> Result {
        let ballast = self.ballast()?;
        let old_len = ballast.metadata()?.len();
        let wanted_bytes = self.size_bytes()? * FREE_PERCENT / 100;
        let new_len = (old_len + self.free_bytes()?).checked_sub(wanted_bytes).context("the VMs have filled the volume")? / MIB * MIB;
        if new_len > old_len {
            return fallocate(&ballast, FallocateFlags::empty(), old_len, new_len - old_len)
                .context("cannot allocate what df shows as free");
        }
        ballast.set_len(new_len)?;
        wait_until("the space of the ballast is free", PATIENCE, || self.free_bytes().is_ok_and(|free| free > wanted_bytes * 3 / 4))
    }

    /// The IDs of the images that are retained for undelete.
    pub(super) fn retained(&mut self) -> Result<Vec<u64>> {
        let list = luna_json(&["undelete", &self.any_path("")])?;
        Ok(list["images"].as_array().into_iter().flatten().filter_map(|image| image["id"].as_u64()).collect())
    }
}

//! The source and the target volume, each on an NBD LUN of its own. That kind of LUN costs the least CPU time.
//!
//! Invariant: the LUN files cannot outgrow the medium, because their full size is checked before they are created.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use luna_tests::aging::{GIB, used_bytes};
use luna_tests::luna_bin;

use super::plan::Plan;
use super::table::mib;
use crate::product::{self, Mount};
use crate::site::{self, NbdServer};
use crate::world::World;

pub(super) const LATENCY_MS: u64 = 1;
/// Space on the medium that a run leaves to others.
pub(super) const RESERVE_BYTES: u64 = 2 * GIB;
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// One volume with one host.
pub(super) struct Site {
    pub(super) name: &'static str,
    pub(super) mount: Mount,
    pub(super) server: NbdServer,
    pub(super) lun_file: PathBuf,
}

impl Site {
    fn start(world: &mut World, plan: &Plan, name: &'static str, lun_bytes: u64) -> anyhow::Result<Self> {
        let lun_file = site::new_image(world, name, lun_bytes)?;
        let server = site::serve_nbd(world, &lun_file, LATENCY_MS)?;
        product::mkfs(&luna_bin(), &server.address)?;
        let mount = product::mount_with_options(world, &luna_bin(), &server.address, name, plan.options.as_deref())?;
        Ok(Self { name, mount, server, lun_file })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.mount.dir
    }

    /// Space that is in use on the volume.
    pub(super) fn used_bytes(&self) -> anyhow::Result<u64> {
        used_bytes(self.dir())
    }

    /// Space that the LUN takes on the medium.
    pub(super) fn medium_bytes(&self) -> anyhow::Result<u64> {
        Ok(self.lun_file.metadata()?.blocks() * 512)
    }

    /// Bytes that the NBD server has read from its file so far.
    pub(super) fn lun_read_bytes(&self) -> anyhow::Result<u64> {
        proc_number(&format!("/proc/{}/io", self.server.pid), "rchar:")
    }
}

/// Both sites. Dropping them unmounts the volumes and deletes the LUNs.
pub(super) struct Sites {
    pub(super) source: Site,
    pub(super) target: Site,
    pub(super) world: World,
}

impl Sites {
    pub(super) fn start(plan: &Plan, lun_bytes: u64) -> anyhow::Result<Self> {
        Self::with_scratch_space(plan, lun_bytes, 0)
    }

    /// Also makes sure of `scratch_bytes` for files in the directory of the run.
    pub(super) fn with_scratch_space(plan: &Plan, lun_bytes: u64, scratch_bytes: u64) -> anyhow::Result<Self> {
        let lun_bytes = lun_bytes.max(GIB);
        ensure_space(&plan.medium, 2 * lun_bytes + scratch_bytes)?;
        let mut world = World::for_long_run(&plan.medium.canonicalize()?)?;
        let source = Site::start(&mut world, plan, "source", lun_bytes)?;
        let target = Site::start(&mut world, plan, "target", lun_bytes)?;
        Ok(Self { source, target, world })
    }

    pub(super) fn both(&self) -> [&Site; 2] {
        [&self.source, &self.target]
    }

    /// Mounts the source volume on a second host. Returns the mount point.
    pub(super) fn mount_second_host(&mut self, plan: &Plan) -> anyhow::Result<PathBuf> {
        let lun = &self.source.server.address;
        Ok(product::mount_with_options(&mut self.world, &luna_bin(), lun, "second", plan.options.as_deref())?.dir)
    }
}

/// Fails unless `medium` can take `bytes` and still keep the reserve.
pub(super) fn ensure_space(medium: &Path, bytes: u64) -> anyhow::Result<()> {
    let free_bytes = free_bytes(medium)?;
    ensure!(
        bytes + RESERVE_BYTES <= free_bytes,
        "the run can need {} and a reserve of {}, but {} has only {} free; choose smaller sizes or another --medium",
        mib(bytes),
        mib(RESERVE_BYTES),
        medium.display(),
        mib(free_bytes)
    );
    Ok(())
}

/// Free space in `medium`. A tmpfs can promise more than there is memory.
pub(super) fn free_bytes(medium: &Path) -> anyhow::Result<u64> {
    let space = rustix::fs::statfs(medium).with_context(|| format!("cannot find {}", medium.display()))?;
    let bytes = space.f_bavail * space.f_bsize as u64;
    if space.f_type as u64 != TMPFS_MAGIC {
        return Ok(bytes);
    }
    Ok(bytes.min(proc_number("/proc/meminfo", "MemAvailable:")? * 1024))
}

/// The number that follows `label` at the start of a line of `file`.
fn proc_number(file: &str, label: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?;
    let number = text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("{file} has no {label}"))
}

//! The resident memory of a daemon that serves many aged images, and of fsck on a large volume.

use super::{
    Autodefrag, GIB, LoopLun,
    volume::{Image, Volume},
    workload::{Scattered, random_blocks},
};
use crate::{
    Result, luna_bin,
    proc::{luna, memory_bytes},
};
use anyhow::{Context, ensure};
use std::{
    process::{Command, Stdio},
    time::Duration,
};

const READS_PER_IMAGE: usize = 3000;
const WRITES_PER_IMAGE: usize = 200;

/// Resident memory of a daemon.
#[derive(Clone, Copy, Debug)]
pub struct DaemonMemory {
    /// While all images are open, after reads and writes to each.
    pub open_bytes: u64,
    /// After they have been closed.
    pub closed_bytes: u64,
}

/// Clones an aged image `images` times, and uses all clones on a newly mounted host. The second figure is taken `idle` after they are closed.
///
/// The images are not defragmented, because their extent maps are what fills the memory.
pub fn daemon_memory(workload: &Scattered, images: usize, idle: Duration) -> Result<DaemonMemory> {
    let volume = Volume::new(64 * GIB, Autodefrag::Off)?;
    let template = Image::aged(&volume.dir, "template.raw", workload)?;
    template.snapshot(workload.days)?;
    let names: Vec<String> = (0..images).map(|n| format!("clone-{n}.raw")).collect();
    let mut arguments = vec!["clone".into(), template.snapshot_path(workload.days)];
    arguments.extend(names.iter().map(|name| volume.dir.join(name)));
    luna(&arguments)?.ok("luna clone")?;
    drop(template);

    let second = volume.mount_second_host()?;
    let daemon = volume.cluster.recorded_pid(1)?;
    let resident_bytes = || memory_bytes(daemon, "VmRSS").context("the daemon has exited");
    let clones = names.iter().map(|name| Image::open(&second, name)).collect::<Result<Vec<_>>>()?;
    for (n, clone) in (0..).zip(&clones) {
        let blocks = random_blocks(workload.image_bytes, READS_PER_IMAGE + WRITES_PER_IMAGE, workload.seed.wrapping_add(n));
        clone.read(&blocks[..READS_PER_IMAGE])?;
        clone.write(&blocks[READS_PER_IMAGE..])?;
    }
    let open_bytes = resident_bytes()?;
    drop(clones);
    std::thread::sleep(idle);
    let closed_bytes = resident_bytes()?;
    volume.finish()?;
    Ok(DaemonMemory { open_bytes, closed_bytes })
}

/// Peak resident memory of `luna fsck -n` on a new volume.
pub fn fsck_peak_bytes(lun_bytes: u64) -> Result<u64> {
    let lun = LoopLun::new(lun_bytes)?;
    luna(&["mkfs", &lun.device, "--yes"])?.ok("luna mkfs")?;
    let mut fsck = Command::new(luna_bin()).args(["fsck", "-n", &lun.device]).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let mut peak_bytes = 0;
    // The kernel keeps the high-water mark only while the process lives, so growth in its last millisecond can be missed.
    loop {
        peak_bytes = memory_bytes(fsck.id() as i32, "VmHWM").unwrap_or(peak_bytes);
        if let Some(status) = fsck.try_wait()? {
            ensure!(status.success(), "luna fsck -n failed on a new volume: {status}");
            return Ok(peak_bytes);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

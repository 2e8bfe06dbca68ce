//! The load generator and the floor, from `tests/bench/c`.
//!
//! They are written in C because they use Linux AIO directly, and only the `lun` crate may contain unsafe Rust. Each run compiles them, so
//! they are optimized in every profile.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::world::{self, World};

const SOURCES: [(&str, &str); 4] = [
    ("aio.h", include_str!("../../c/aio.h")),
    ("tasks.h", include_str!("../../c/tasks.h")),
    ("floor.c", include_str!("../../c/floor.c")),
    ("load.c", include_str!("../../c/load.c")),
];

/// The result of one run of the load generator.
#[derive(Debug, Clone, Deserialize, Serialize)]
pub(super) struct Sample {
    pub(super) ios: f64,
    elapsed_ns: f64,
    /// The threads of the server.
    threads: Vec<ThreadUsage>,
}

#[derive(Debug, Clone, Deserialize, Serialize)]
struct ThreadUsage {
    name: String,
    cpu_ns: f64,
    switches: f64,
}

impl Sample {
    pub(super) fn iops(&self) -> f64 {
        self.ios / self.elapsed_ns * 1e9
    }

    pub(super) fn cpu_us_per_io(&self) -> f64 {
        self.cpu_ns() / self.ios / 1e3
    }

    pub(super) fn switches_per_io(&self) -> f64 {
        self.threads.iter().map(|thread| thread.switches).sum::<f64>() / self.ios
    }

    pub(super) fn busiest_thread_percent(&self) -> f64 {
        100.0 * self.threads.iter().map(|thread| thread.cpu_ns).fold(0.0, f64::max) / self.cpu_ns()
    }

    fn cpu_ns(&self) -> f64 {
        self.threads.iter().map(|thread| thread.cpu_ns).sum()
    }
}

/// The compiled programs.
pub(super) struct Programs {
    dir: PathBuf,
}

impl Programs {
    pub(super) fn compile(world: &World) -> anyhow::Result<Self> {
        let dir = world.folder("programs")?;
        for (name, text) in SOURCES {
            std::fs::write(dir.join(name), text)?;
        }
        for name in ["floor", "load"] {
            world::run(Command::new("cc").current_dir(&dir).args(["-O2", "-pthread", "-o", name, &format!("{name}.c")]))?;
        }
        Ok(Self { dir })
    }

    /// Mounts the floor on `dir`, and returns its process ID.
    pub(super) fn mount_floor(&self, world: &mut World, device: &Path, image_mib: u64, dir: &Path) -> anyhow::Result<u32> {
        let pid = world.start(Command::new(self.dir.join("floor")).arg(device).arg(image_mib.to_string()).arg(dir))?;
        world.mounted(dir);
        world.wait(pid, "the floor", || world::is_fuse(dir))?;
        Ok(pid)
    }

    /// Runs the load generator. `load.c` describes the options.
    pub(super) fn load(&self, options: &str, files: &[PathBuf]) -> anyhow::Result<Sample> {
        let output = world::run(Command::new(self.dir.join("load")).args(options.split_whitespace()).args(files))?;
        serde_json::from_str(&output).context("the load generator printed no figures")
    }

    /// Creates a file and writes all of its blocks, so that later writes allocate nothing.
    pub(super) fn create_filled(&self, path: &Path, mib: u64) -> anyhow::Result<()> {
        let file = std::fs::File::create_new(path)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, mib << 20)
            .with_context(|| format!("cannot allocate {mib} MiB for {}", path.display()))?;
        self.load(&format!("-w -b 1024 -d 2 -s {mib} -n {mib}"), &[path.into()])?;
        Ok(file.sync_all()?)
    }
}

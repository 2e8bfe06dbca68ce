//! The environment of a run: a directory, processes, mounts, and CPU cores that stay awake.
//!
//! Invariant: dropping a [`World`] ends everything that it started, the newest first: a mount before its process, a file system before
//! its loop device, the device before the server below it. Then it removes the directory and restores changed settings of the machine.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

/// Maximum time for a process to become ready.
const START: Duration = Duration::from_secs(20);
/// Time between SIGTERM and SIGKILL.
const END: Duration = Duration::from_secs(3);

/// Something to end.
enum Started {
    Process(Child),
    Mount(PathBuf),
    Loop(PathBuf),
}

/// The directory of a run, and the processes, mounts and loop devices that use it.
pub struct World {
    /// Directory for files, sockets and mount points.
    pub dir: PathBuf,
    started: Vec<Started>,
    halt_poll: Option<String>,
    has_own_process_groups: bool,
}

/// How long an idle core polls for work before it halts, in nanoseconds. Only kernels of virtual machines have this setting
/// (Documentation/virt/guest-halt-polling.rst).
const HALT_POLL: &str = "/sys/module/haltpoll/parameters/guest_halt_poll_ns";
/// The kernel's default where guest halt polling is enabled.
const HALT_POLL_NS: &str = "200000";

impl World {
    /// Creates a directory below `medium` and keeps the cores awake. A halted virtual core needs 50 to 100 us to wake up, so depth 1
    /// would measure on which cores the scheduler placed three threads. Idle cores poll if the kernel can do it. Otherwise one process
    /// of idle priority per core keeps them busy; a wake-up then still costs an interrupt between cores.
    pub fn new(medium: &Path) -> anyhow::Result<Self> {
        let mut world = Self::create(medium, false)?;
        let before = std::fs::read_to_string(HALT_POLL).ok();
        if std::fs::write(HALT_POLL, HALT_POLL_NS).is_ok() {
            world.halt_poll = before;
            return Ok(world);
        }
        for core in 0..cores() {
            let mut spinner = Command::new("taskset");
            spinner.args(["-c", &core.to_string(), "chrt", "-i", "0", "sh", "-c", "while :; do :; done"]);
            // Without util-linux the figures have more noise. Nothing else changes.
            let _ = world.start(spinner.stderr(Stdio::null()));
        }
        Ok(world)
    }

    /// For a long run that handles SIGINT itself: Ctrl-C does not reach the processes. The cores may sleep, so idle time can be measured.
    pub fn for_long_run(medium: &Path) -> anyhow::Result<Self> {
        Self::create(medium, true)
    }

    fn create(medium: &Path, has_own_process_groups: bool) -> anyhow::Result<Self> {
        let dir = medium.join(format!("luna-bench-{}", std::process::id()));
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Self { dir, started: Vec::new(), halt_poll: None, has_own_process_groups })
    }

    /// How the cores are kept awake, for the report.
    pub fn awake(&self) -> &'static str {
        if self.halt_poll.is_some() { "idle cores poll" } else { "a spinner per core" }
    }

    /// Creates a directory below the directory of the run.
    pub fn folder(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.dir.join(name);
        std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(path)
    }

    /// Starts a process that ends with this `World`. Returns its id.
    pub fn start(&mut self, command: &mut Command) -> anyhow::Result<u32> {
        let name = command.get_program().to_string_lossy().into_owned();
        if self.has_own_process_groups {
            command.process_group(0);
        }
        let child = command.stdin(Stdio::null()).spawn().with_context(|| format!("cannot start {name}"))?;
        let id = child.id();
        self.started.push(Started::Process(child));
        Ok(id)
    }

    /// Waits until `ready` returns true. Fails if the process `id` ends first, or after 20 s.
    pub fn wait(&mut self, id: u32, what: &str, ready: impl Fn() -> bool) -> anyhow::Result<()> {
        let begin = Instant::now();
        while !ready() {
            for started in &mut self.started {
                if let Started::Process(child) = started
                    && child.id() == id
                    && let Ok(Some(status)) = child.try_wait()
                {
                    bail!("{what} ended with {status}");
                }
            }
            if begin.elapsed() > START {
                bail!("{what} was not ready after {} s", START.as_secs());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// Registers a mount, to unmount it at the end.
    pub fn mounted(&mut self, dir: &Path) {
        self.started.push(Started::Mount(dir.to_path_buf()));
    }

    /// Removes a mount that was unmounted.
    pub fn unmounted(&mut self, dir: &Path) {
        self.started.retain(|started| !matches!(started, Started::Mount(mount) if mount == dir));
    }

    /// Makes a block device of `file`. Direct I/O, or the kernel would cache a LUN that has to be slow.
    pub fn attach(&mut self, file: &Path) -> anyhow::Result<PathBuf> {
        let device = run(Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(file))?;
        let device = PathBuf::from(device.trim());
        self.started.push(Started::Loop(device.clone()));
        Ok(device)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for started in self.started.drain(..).rev() {
            match started {
                Started::Mount(dir) => drop(Command::new("umount").arg("-l").arg(&dir).stderr(Stdio::null()).status()),
                Started::Loop(device) => drop(Command::new("losetup").arg("--detach").arg(&device).stderr(Stdio::null()).status()),
                Started::Process(mut child) => end(&mut child),
            }
        }
        if let Some(before) = &self.halt_poll {
            let _ = std::fs::write(HALT_POLL, before.trim());
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Ends a process with SIGTERM, or with SIGKILL if that takes too long.
pub(crate) fn end(child: &mut Child) {
    let ended = |child: &mut Child| matches!(child.try_wait(), Ok(Some(_)));
    if !ended(child) {
        let _ = Command::new("kill").arg(child.id().to_string()).stderr(Stdio::null()).status();
        let begin = Instant::now();
        while !ended(child) && begin.elapsed() < END {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    let _ = child.kill();
    let _ = child.wait();
}

/// Number of cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Whether `dir` is the mount point of a FUSE file system.
pub fn is_fuse(dir: &Path) -> bool {
    let Ok(text) = std::fs::read_to_string("/proc/self/mountinfo") else { return false };
    let Some(dir) = dir.to_str() else { return false };
    text.lines().any(|line| line.split(' ').nth(4) == Some(dir) && line.contains(" - fuse"))
}

/// Runs a command until it ends. An error contains the last line that it printed.
pub fn run(command: &mut Command) -> anyhow::Result<String> {
    let name = format!("{command:?}").replace('"', "");
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot start {name}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        bail!("{name}: {}: {}", output.status, said.lines().last().unwrap_or("no output"));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

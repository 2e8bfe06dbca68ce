//! The virtual machine of the demo: boot, save, resume, migrate. It uses TCG, so it needs no hardware virtualisation.
//!
//! Invariant: dropping a [`Vm`] kills QEMU; every wait has a time limit. `cache=none` makes QEMU use O_DIRECT. QEMU's image lock keeps a
//! second machine from a file on all hosts, but from an attached disk only on the same device.

use super::{
    counter,
    initramfs::{Kernel, LAST},
    qmp::Qmp,
    stop,
};
use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use std::{
    fs::File,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Time limit for a boot; TCG is slow on a busy machine.
const BOOT: Duration = Duration::from_mins(4);
/// Time limit for migrating the 128 MiB of the guest.
const MIGRATE: Duration = Duration::from_mins(4);

/// The files that every QEMU of a demo needs.
#[derive(Debug)]
pub struct Image {
    pub emulator: PathBuf,
    pub kernel: Kernel,
    pub initrd: PathBuf,
    /// A local directory for sockets and consoles.
    pub work: PathBuf,
}

/// A running QEMU.
#[derive(Debug)]
pub struct Vm {
    child: Child,
    qmp: Qmp,
    console: PathBuf,
    errors: PathBuf,
}

impl Vm {
    /// Boots a machine with `disk`, which has `last` records. `name` makes its file names unique.
    pub fn boot(image: &Image, name: &str, disk: &Path, last: u64) -> Result<Self> {
        Self::launch(image, name, disk, last, None)
    }

    /// Starts a QEMU that waits for the state of a machine from `uri`.
    pub fn incoming(image: &Image, name: &str, disk: &Path, uri: &str) -> Result<Self> {
        Self::launch(image, name, disk, 0, Some(uri))
    }

    fn launch(image: &Image, name: &str, disk: &Path, last: u64, incoming: Option<&str>) -> Result<Self> {
        let file = |kind: &str| image.work.join(format!("{name}.{kind}"));
        let socket = file("qmp");
        let console = file("console");
        let errors = file("err");
        let mut c = Command::new(&image.emulator);
        c.args(["-accel", "tcg", "-m", "128", "-nodefaults", "-display", "none", "-no-reboot", "-no-user-config"])
            .arg("-kernel")
            .arg(&image.kernel.image)
            .arg("-initrd")
            .arg(&image.initrd)
            .arg("-append")
            // on a busy machine, the kernel can take its emulated timer for broken, and panic
            .arg(format!("console=ttyS0 quiet panic=-1 no_timer_check {LAST}={last}"))
            .arg("-drive")
            .arg(format!("file={},format=raw,cache=none,if=virtio", escape(disk)))
            .arg("-serial")
            .arg(format!("file:{}", console.display()))
            .arg("-qmp")
            .arg(format!("unix:{},server=on,wait=off", socket.display()));
        if let Some(uri) = incoming {
            c.args(["-incoming", uri]);
        }
        let stderr = File::create(&errors).with_context(|| format!("cannot write {}", errors.display()))?;
        let child = c.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).process_group(0).spawn();
        let mut child = child.with_context(|| format!("cannot start {}", image.emulator.display()))?;
        let qmp = Qmp::connect(&socket, || check_alive(&mut child, &errors));
        match qmp {
            Ok(qmp) => Ok(Self { child, qmp, console, errors }),
            Err(e) => {
                let _ = child.kill();
                let _ = child.wait();
                Err(e)
            }
        }
    }

    /// The last record that the guest announced on its console.
    pub fn announced(&self) -> Result<u64> {
        let text = std::fs::read(&self.console).with_context(|| format!("cannot read {}", self.console.display()))?;
        counter::last_announced(&String::from_utf8_lossy(&text))
    }

    /// Waits until the guest has announced a record after `past`. Returns its number.
    pub fn wait_for(&mut self, past: u64) -> Result<u64> {
        let start = Instant::now();
        loop {
            stop::check()?;
            let alive = check_alive(&mut self.child, &self.errors);
            // the console says why a guest has ended; QEMU does not
            let n = self.announced()?;
            alive?;
            if n > past {
                return Ok(n);
            }
            ensure!(start.elapsed() < BOOT, "the guest wrote no record after {past} within {} s; the last one is {n}", BOOT.as_secs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Stops the machine, writes its state to the file `state` and ends QEMU.
    pub fn save(mut self, state: &Path) -> Result<u64> {
        self.qmp.call("stop", json!({}))?;
        self.migrate(&format!("exec:cat > '{}'", state.display()))?;
        let n = self.announced()?;
        self.quit()?;
        Ok(n)
    }

    /// Migrates the running machine to `target`, which waits at `uri`.
    pub fn migrate_to(mut self, target: &mut Vm, uri: &str) -> Result<u64> {
        self.migrate(uri)?;
        let n = self.announced()?;
        target.wait_running()?;
        self.quit()?;
        Ok(n)
    }

    fn migrate(&mut self, uri: &str) -> Result<()> {
        self.qmp.call("migrate-set-parameters", json!({ "max-bandwidth": 1u64 << 30, "downtime-limit": 500 }))?;
        self.qmp.call("migrate", json!({ "uri": uri }))?;
        let start = Instant::now();
        loop {
            stop::check()?;
            let info = self.qmp.call("query-migrate", json!({}))?;
            match info["status"].as_str() {
                Some("completed") => return Ok(()),
                Some("failed" | "cancelled") => {
                    bail!("QEMU cannot migrate the VM: {}", info["error-desc"].as_str().unwrap_or("no reason given"))
                }
                _ => ensure!(start.elapsed() < MIGRATE, "the migration took longer than {} s", MIGRATE.as_secs()),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until the saved state is loaded, and continues the machine.
    pub fn resume(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            let status = self.qmp.call("query-status", json!({}))?;
            match status["status"].as_str() {
                Some("running") => return Ok(()),
                Some("inmigrate") => {
                    ensure!(start.elapsed() < MIGRATE, "loading the saved state took longer than {} s", MIGRATE.as_secs())
                }
                _ => drop(self.qmp.call("cont", json!({}))?),
            }
            check_alive(&mut self.child, &self.errors)?;
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn wait_running(&mut self) -> Result<()> {
        let start = Instant::now();
        while self.qmp.call("query-status", json!({}))?["status"].as_str() != Some("running") {
            check_alive(&mut self.child, &self.errors)?;
            ensure!(start.elapsed() < MIGRATE, "the VM is not running on its new host after {} s", MIGRATE.as_secs());
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Ends QEMU. The disk is flushed and closed when this returns.
    pub fn quit(&mut self) -> Result<()> {
        // ignore the result: QEMU may close the socket before it replies
        let _ = self.qmp.call("quit", json!({}));
        let start = Instant::now();
        while self.child.try_wait()?.is_none() {
            ensure!(start.elapsed() < Duration::from_secs(20), "QEMU did not exit");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Fails if QEMU has ended; the error contains the last line of its stderr.
fn check_alive(child: &mut Child, errors: &Path) -> Result<()> {
    if let Some(status) = child.try_wait()? {
        let text = std::fs::read_to_string(errors).unwrap_or_default();
        bail!("QEMU exited ({status}): {}", text.lines().last().unwrap_or("no error message"));
    }
    Ok(())
}

/// Doubles commas: QEMU reads `,,` in the value of an option as one comma.
fn escape(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

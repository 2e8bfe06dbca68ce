//! The targets for the tests: `luna serve`, `qemu-nbd` and others, each with the LUN file on a Unix socket.

use crate::{Result, luna_bin, wait_until};
use anyhow::{Context, ensure};
use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    os::unix::{net::UnixStream, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

/// The program that serves the LUN, and its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `luna serve`.
    Luna,
    /// `qemu-nbd --shared=0`.
    QemuNbd,
    /// `nbdkit file`.
    Nbdkit,
    /// `nbdkit` that allows one connection at a time, so it does not announce multi-connection coherence.
    NbdkitSingle,
    /// `nbdkit` that rejects every write.
    NbdkitNoWrites,
    /// `luna serve --read-only`.
    LunaReadOnly,
    /// `luna serve` with a volatile cache: see [`Server::power_cut`].
    LunaVolatile,
    /// `luna serve` with a latency of one second.
    LunaFar,
    /// `qemu-storage-daemon`, with a QMP socket in the same directory.
    StorageDaemon,
}

impl Kind {
    /// Whether a mount needs the option `fence=lease`, or another fencing method.
    pub(crate) fn cannot_fence(self) -> bool {
        matches!(self, Self::QemuNbd | Self::Nbdkit | Self::NbdkitSingle | Self::NbdkitNoWrites)
    }
}

/// Path of the QMP socket of a `qemu-storage-daemon`.
pub(crate) fn qmp_socket(socket: &Path) -> PathBuf {
    socket.with_extension("qmp")
}

/// Options that add latency to `luna serve`. `delay` is `REQUEST,FLUSH`, for example `1ms,5ms`; if it is empty, `$LUNA_TEST_DELAY` is
/// used.
fn slowly(delay: &str) -> Vec<String> {
    let delay = if delay.is_empty() { std::env::var("LUNA_TEST_DELAY").unwrap_or_default() } else { delay.to_owned() };
    let (request, flush) = delay.split_once(',').unwrap_or((&delay, &delay));
    if delay.is_empty() { Vec::new() } else { ["--delay", request, "--flush-delay", flush].map(str::to_owned).to_vec() }
}

/// A server process. Dropping it kills the process.
#[derive(Debug)]
pub struct Server {
    child: Child,
    socket: PathBuf,
    /// Address of the LUN.
    pub lun: String,
}

impl Server {
    /// Serves `file` on `socket`. `delay` is the latency of `luna serve`, see `docs/internals/testing.md`.
    pub fn start(kind: Kind, file: &Path, socket: &Path, log: &Path, delay: &str) -> Result<Self> {
        let (command, export) = match kind {
            Kind::Luna | Kind::LunaReadOnly | Kind::LunaVolatile | Kind::LunaFar => {
                let mut c = Command::new(luna_bin());
                c.arg("serve").arg(file).arg("--socket").arg(socket).args(["--export", "lun"]).args(slowly(delay));
                if kind == Kind::LunaReadOnly {
                    c.arg("--read-only");
                }
                if kind == Kind::LunaFar {
                    c.args(["--delay", "1s"]);
                }
                if kind == Kind::LunaVolatile {
                    c.arg("--control").arg(socket.with_extension("control")).args(["--power-cut-cache", "64"]);
                }
                (c, "lun")
            }
            Kind::StorageDaemon => {
                let mut c = Command::new("qemu-storage-daemon");
                let qmp = qmp_socket(socket);
                let _ = std::fs::remove_file(&qmp);
                c.args(["--blockdev", &format!("driver=file,node-name=disk,filename={},discard=unmap", file.display())]);
                c.args(["--nbd-server", &format!("addr.type=unix,addr.path={}", socket.display())]);
                c.args(["--export", "type=nbd,id=lun,name=lun,node-name=disk,writable=on"]);
                c.args(["--chardev", &format!("socket,id=qmp,path={},server=on,wait=off", qmp.display()), "--monitor", "chardev=qmp"]);
                (c, "lun")
            }
            Kind::QemuNbd => {
                let mut c = Command::new("qemu-nbd");
                c.args(["--format=raw", "--cache=none", "--discard=unmap", "--shared=0", "--persistent", "--export-name=lun"]);
                c.arg(format!("--socket={}", socket.display())).arg(file);
                (c, "lun")
            }
            Kind::Nbdkit | Kind::NbdkitSingle | Kind::NbdkitNoWrites => {
                let mut c = Command::new("nbdkit");
                c.args(["--foreground", "--exit-with-parent", "--threads=16", "--unix"]).arg(socket);
                if kind == Kind::NbdkitSingle {
                    c.arg("--filter=multi-conn");
                }
                if kind == Kind::NbdkitNoWrites {
                    c.arg("--filter=error");
                }
                c.arg("file").arg(format!("file={}", file.display()));
                if kind == Kind::NbdkitNoWrites {
                    c.args(["error-pwrite=EPERM", "error-pwrite-rate=100%"]);
                }
                if kind == Kind::NbdkitSingle {
                    c.arg("multi-conn-mode=disable");
                }
                (c, "")
            }
        };
        Self::run(command, export, socket, log)
    }

    /// Runs `command`, a server that listens on `socket`. Returns when clients can connect.
    pub fn run(mut command: Command, export: &str, socket: &Path, log: &Path) -> Result<Self> {
        let _ = std::fs::remove_file(socket);
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stderr(log).stdout(Stdio::null()).process_group(0);
        let child = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let lun = format!("nbd+unix:///{export}?socket={}", socket.display());
        let server = Self { child, socket: socket.into(), lun };
        wait_until("the server's socket", Duration::from_secs(20), || UnixStream::connect(socket).is_ok())?;
        Ok(server)
    }

    /// Prepares a `luna serve` for `file` that starts after `late`. No program may be started while a thread waits in a mount for the
    /// target: a new process closes the files that it inherited, and the kernel delays this until the write completes.
    pub fn start_late(file: &Path, socket: &Path, log: &Path, late: Duration, delay: &str) -> Result<Self> {
        let mut command = Command::new("sh");
        // The output says that the process has closed the inherited files.
        let script = format!("echo here; sleep {}; exec \"$0\" \"$@\" > /dev/null", late.as_secs_f32());
        command
            .args(["-c", &script])
            .arg(luna_bin())
            .arg("serve")
            .arg(file)
            .arg("--socket")
            .arg(socket)
            .args(["--export", "lun"])
            .args(slowly(delay));
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stderr(log).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().context("cannot start the shell")?;
        let said = child.stdout.take().context("a pipe")?;
        BufReader::new(said).read_line(&mut String::new())?;
        Ok(Self { child, socket: socket.into(), lun: format!("nbd+unix:///lun?socket={}", socket.display()) })
    }

    /// Simulates a power failure of the target ([`Kind::LunaVolatile`]). `seed` decides what is left of the data that was not flushed.
    /// Returns the reply of the target. This function starts no program.
    pub fn power_cut(&self, seed: u64) -> Result<String> {
        self.control(&format!("power-cut {seed}"))
    }

    /// Makes a block unreadable until it is written ([`Kind::LunaVolatile`]).
    pub fn damage(&self, block: u64) -> Result {
        self.control(&format!("bad-block {block}")).map(drop)
    }

    /// Sends a control command ([`Kind::LunaVolatile`]). It must succeed. Returns the reply.
    pub fn control(&self, order: &str) -> Result<String> {
        let mut stream = UnixStream::connect(self.socket.with_extension("control"))?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        stream.write_all(format!("{order}\n").as_bytes())?;
        let mut said = String::new();
        BufReader::new(stream).read_line(&mut said)?;
        ensure!(said.starts_with("ok"), "{order}: {said}");
        Ok(said.trim_end().to_owned())
    }

    /// Process id.
    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Kills the process, like a power failure of the target.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(&self.socket);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

//! NBD servers of other projects with nothing set but the file and the address. Each works, or Luna refuses it in one line that names the
//! option, and with this option it works: two hosts share a volume, and what they have synced is there after `kill -9` of the server.

use anyhow::{Context, ensure};
use luna_lun::{Durability, LunSpec, OpenOptions};
use luna_tests::{Cluster, Output, Result, Server, Setup, copied_machine::tree, have, io};
use std::{
    fs::{self, File},
    io::Read,
    os::unix::{fs::FileExt, net::UnixStream},
    path::Path,
    process::Command,
    time::Duration,
};

/// A server program.
struct Foreign {
    program: &'static str,
    /// The name of the export.
    export: &'static str,
    /// What must be set, as Luna's message has it. Empty: nothing.
    needed: &'static [&'static str],
    /// Makes the command that serves a file on a socket with these settings. Further files go into the directory.
    command: fn(dir: &Path, file: &str, socket: &str, settings: &[&str]) -> Result<Command>,
}

const NBDKIT: Foreign = Foreign {
    program: "nbdkit",
    export: "",
    needed: &[],
    command: |_, file, socket, _| {
        let mut c = Command::new("nbdkit");
        c.args(["--foreground", "--unix", socket, "file", file]);
        Ok(c)
    },
};

const QEMU_NBD: Foreign = Foreign {
    program: "qemu-nbd",
    export: "",
    needed: &["--persistent", "--shared=0"],
    command: |_, file, socket, settings| {
        let mut c = Command::new("qemu-nbd");
        c.args(settings).args(["--socket", socket, file]);
        Ok(c)
    },
};

const STORAGE_DAEMON: Foreign = Foreign {
    program: "qemu-storage-daemon",
    export: "disk",
    needed: &["writable=on"],
    command: |_, file, socket, settings| {
        let mut c = Command::new("qemu-storage-daemon");
        c.args(["--blockdev", &format!("driver=file,node-name=disk,filename={file}")]);
        c.args(["--nbd-server", &format!("addr.type=unix,addr.path={socket}")]);
        c.args(["--export", &[&["type=nbd,id=lun,node-name=disk"], settings].concat().join(",")]);
        Ok(c)
    },
};

const NBD_SERVER: Foreign = Foreign {
    program: "nbd-server",
    export: "lun",
    needed: &["flush = true"],
    command: |dir, file, socket, settings| {
        let (config, unpacked) = (dir.join("nbd-server.conf"), tree().join("target/nbd-server"));
        fs::write(&config, format!("[generic]\nunixsock = {socket}\n[lun]\nexportname = {file}\n{}\n", settings.join("\n")))?;
        let program = if unpacked.exists() { unpacked.canonicalize()? } else { "nbd-server".into() };
        // It goes into the background, and has a process for each connection. All end with the first process of their namespace.
        let mut c = Command::new("unshare");
        c.args(["--pid", "--kill-child", "sh", "-c", "\"$0\" -C \"$1\" -p \"$2\" && exec sleep infinity"]);
        c.arg(program).arg(config).arg(dir.join("nbd-server.pid"));
        Ok(c)
    },
};

impl Foreign {
    fn is_missing(&self) -> bool {
        let is_missing = !have(self.program) && !tree().join("target").join(self.program).exists();
        if is_missing {
            luna_prerequisite::missing(self.program, luna_prerequisite::RUN_SETUP);
        }
        is_missing
    }

    /// Kills the server and starts it again.
    fn restart(&self, c: &mut Cluster, settings: &[&str]) -> Result {
        c.server = None;
        let (file, socket) = (c.lun_file(), c.dir.join("lun.sock"));
        let command = (self.command)(&c.dir, &file.display().to_string(), &socket.display().to_string(), settings)?;
        c.server = Some(Server::run(command, self.export, &socket, &c.dir.join("serve.log"))?);
        wait_for_greeting(&socket)
    }

    /// Runs mkfs, and mounts the volume if that succeeds. Returns the result of the last command.
    fn try_without_settings(&self, c: &mut Cluster) -> Result<Output> {
        self.restart(c, &[])?;
        let made = c.luna(&["mkfs", &c.lun(), "--yes", "--force"])?;
        if made.code != 0 {
            return Ok(made);
        }
        // qemu-nbd ends with its last client
        self.restart(c, &[])?;
        let n = c.add_host()?;
        c.try_mount(n)
    }

    fn check(&self, name: &str) -> Result {
        if self.is_missing() {
            return Ok(());
        }
        let mut c = Cluster::without_volume(name, Setup { bytes: 4 << 30, options: "fence=lease", ..Setup::default() })?;
        if !self.needed.is_empty() {
            let refused = self.try_without_settings(&mut c)?;
            let said = refused.err.trim();
            let lines = said.lines().filter(|line| !line.starts_with("luna: waiting for")).count();
            ensure!(refused.code != 0 && lines == 1, "{}: {}: {said}", self.program, refused.code);
            ensure!(self.needed.iter().all(|word| said.contains(word)), "{:?} are not all in: {said}", self.needed);
        }
        self.restart(&mut c, self.needed)?;
        // The search for data would read the whole LUN.
        c.luna(&["mkfs", &c.lun(), "--slots", "4", "--yes", "--force"])?.ok("mkfs")?;
        for n in 0..2 {
            if c.hosts.len() == n {
                c.add_host()?;
            }
            c.mount(n)?;
            let disk = io::direct(&c.path(n, format!("disk{n}")))?;
            disk.write_all_at(io::Aligned::pattern(4 << 20, n as u64).bytes(), 0)?;
            disk.sync_all()?;
            File::open(&c.hosts[n].dir)?.sync_all()?;
        }
        self.restart(&mut c, self.needed)?;
        for n in 0..2 {
            continue_or_remount(&c, n, || {
                let after = File::create(c.path(n, format!("after{n}")))?;
                Ok(after.write_all_at(b"x", 0).and_then(|()| after.sync_all())?)
            })?;
        }
        for n in 0..2 {
            let expect = |of: usize| io::expect(&io::direct(&c.path(n, format!("disk{of}")))?, 0, 4 << 20, of as u64, "synced data");
            continue_or_remount(&c, n, || (0..2).try_for_each(expect))?;
        }
        c.finish()
    }
}

/// `nbd-server` listens before it generates its Diffie-Hellman parameters. That takes a random time, and seconds on a busy host.
fn wait_for_greeting(socket: &Path) -> Result {
    let mut connection = UnixStream::connect(socket)?;
    connection.set_read_timeout(Some(Duration::from_mins(2)))?;
    connection.read_exact(&mut [0; 8]).context("the server sends no greeting")
}

/// Host `n` works, or it has stopped because the server cannot prove that it kept unflushed writes. Then it works after a new mount.
fn continue_or_remount(c: &Cluster, n: usize, work: impl Fn() -> Result) -> Result {
    let Err(error) = work() else { return Ok(()) };
    ensure!(c.is_in(n, "withdrawn"), "host {n} neither continues nor has stopped: {error:#}");
    c.remount(n)?;
    work()
}

#[test]
fn nbdkit_without_options() -> Result {
    NBDKIT.check("fkit")
}

#[test]
fn qemu_nbd_without_options() -> Result {
    QEMU_NBD.check("fqnbd")
}

#[test]
fn qemu_storage_daemon_without_options() -> Result {
    STORAGE_DAEMON.check("fqsd")
}

#[test]
fn nbd_server_without_options() -> Result {
    NBD_SERVER.check("fnbd")
}

/// `luna mkfs` relies on this when it clears what an earlier volume has left.
#[test]
fn a_long_range_is_zeroed_completely() -> Result {
    const LEN: u64 = 200 << 20;
    for server in [NBDKIT, QEMU_NBD, STORAGE_DAEMON, NBD_SERVER].into_iter().filter(|s| !s.is_missing()) {
        let mut c = Cluster::without_volume("fzero", Setup { bytes: LEN, ..Setup::default() })?;
        server.restart(&mut c, server.needed)?;
        let lun: LunSpec = c.lun().parse()?;
        let disk = luna_lun::open(&lun, &OpenOptions::default())?.disk;
        let places = (0..LEN).step_by(10 << 20);
        places.clone().try_for_each(|at| disk.write_at(&[1; 4096], at, Durability::Plain))?;
        disk.write_zeroes(0, LEN)?;
        for at in places {
            let mut block = [1; 4096];
            disk.read_at(&mut block, at).context(server.program)?;
            ensure!(block == [0; 4096], "{}: the block at {} MiB is not zeroed", server.program, at >> 20);
        }
        drop(disk);
        c.discard();
    }
    Ok(())
}

//! The disk below `luna serve` cannot store what the server has accepted. Every host whose data may be lost must learn of it.
#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use luna_lun::{Durability, Lun, LunError, LunSpec, OpenOptions};
use luna_serve::{Listen, ServeOptions, Server, control_command};

/// A directory with a LUN. It is removed at the end of the test.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new(name: &str) -> Self {
        let dir = tempfile::TempDir::with_prefix(format!("luna-{name}-")).unwrap();
        Self(dir)
    }

    fn serve(&self) -> Server {
        let mut options = ServeOptions::new(self.0.path().join("disk"), Listen::Unix(self.0.path().join("nbd.sock")));
        (options.create_bytes, options.power_cut_cache, options.control) = (Some(1 << 20), Some(16), Some(self.0.path().join("control")));
        luna_serve::start(options).unwrap()
    }

    fn fail_next_flush(&self, seed: u64) {
        assert_eq!(control_command(&self.0.path().join("control"), &format!("fail-flush {seed}")).unwrap(), "ok");
    }
}

fn shared(name: &str) -> OpenOptions {
    OpenOptions { need_multi_conn: true, client_name: Some(name.into()), connections: 2, ..OpenOptions::default() }
}

fn open(server: &Server, name: &str) -> Lun {
    luna_lun::open(&server.spec(), &shared(name)).unwrap()
}

fn write(lun: &Lun, block: u64, byte: u8, durability: Durability) -> Result<(), LunError> {
    lun.disk.write_at(&[byte; 4096], block * 4096, durability)
}

/// Flushes through the data queue.
fn queue_flush(lun: &Lun) -> Result<(), LunError> {
    let result = Arc::new(Mutex::new(None));
    let theirs = Arc::clone(&result);
    lun.queue.flush(Box::new(move |done| *theirs.lock().unwrap() = Some(done)));
    lun.queue.poll_completions(&|| false);
    let done = result.lock().unwrap().take();
    done.unwrap()
}

/// Whichever request meets the error, and whichever host has sent it.
#[test]
fn every_host_with_unflushed_writes_learns_of_a_failed_flush() {
    type Request = fn(&Lun) -> Result<(), LunError>;
    let requests: [Request; 3] = [|lun| lun.disk.flush(), queue_flush, |lun| write(lun, 9, 9, Durability::Fua)];
    let scratch = Scratch::new("all");
    let server = scratch.serve();
    for seed in 0..18_u64 {
        let hosts: Vec<Lun> = ["a#1", "b#1", "c#1"].iter().map(|name| open(&server, name)).collect();
        let idle = &hosts[2];
        write(idle, 2, 2, Durability::Plain).unwrap();
        idle.disk.flush().unwrap();
        write(&hosts[0], 0, seed as u8 + 1, Durability::Plain).unwrap();
        write(&hosts[1], 1, seed as u8 + 1, Durability::Plain).unwrap();
        scratch.fail_next_flush(seed);
        let (first, request) = (seed as usize % 3, requests[seed as usize / 3 % 3]);
        let met = request(&hosts[first]);
        // a forced write is sent again and succeeds: it is about its own data
        assert_eq!(met.is_ok(), first == 2 || seed / 3 % 3 == 2, "host {first}, seed {seed}: {met:?}");
        for lost in &hosts[..2] {
            assert!(lost.disk.flush().is_err() && queue_flush(lost).is_err(), "seed {seed}: a flush confirms lost data");
        }
        // the host without unflushed writes goes on
        for byte in 3..6 {
            write(idle, 2, byte, Durability::Plain).unwrap();
            queue_flush(idle).unwrap();
            write(idle, 2, byte, Durability::Plain).unwrap();
            idle.disk.flush().unwrap();
        }
        // and learns of the next loss
        write(idle, 2, 7, Durability::Plain).unwrap();
        scratch.fail_next_flush(seed);
        write(&open(&server, "d#1"), 9, 9, Durability::Fua).unwrap();
        assert!(idle.disk.flush().is_err(), "seed {seed}: the second loss");
    }
}

/// Nothing can be lost between two failures without a write. The request gets the error, and all connections stay.
#[test]
fn a_disk_that_keeps_failing_disconnects_nobody_for_nothing() {
    let scratch = Scratch::new("keeps");
    let server = scratch.serve();
    let (a, b) = (open(&server, "a#1"), open(&server, "b#1"));
    write(&a, 0, 1, Durability::Plain).unwrap();
    scratch.fail_next_flush(1);
    assert!(a.disk.flush().is_err());
    write(&b, 1, 1, Durability::Fua).unwrap();
    let clients = || control_command(&scratch.0.path().join("control"), "clients").unwrap();
    let before = clients();
    for seed in 2..6 {
        scratch.fail_next_flush(seed);
        assert_eq!(write(&b, 1, 2, Durability::Fua).unwrap_err().errno(), libc::EIO);
    }
    assert_eq!(clients(), before);
    write(&b, 1, 3, Durability::Plain).unwrap();
    b.disk.flush().unwrap();
}

/// The operator restarts the server after the error. A host that has been idle since must still learn of the loss.
#[test]
fn a_loss_is_known_after_a_restart_of_the_server() {
    let scratch = Scratch::new("restart");
    let server = scratch.serve();
    let (a, b) = (open(&server, "a#1"), open(&server, "b#1"));
    write(&a, 0, 1, Durability::Plain).unwrap();
    scratch.fail_next_flush(1);
    write(&b, 1, 1, Durability::Fua).unwrap();
    drop(server);
    let server = scratch.serve();
    assert!(a.disk.flush().is_err(), "a flush confirms lost data");
    // a restart alone loses nothing
    write(&b, 1, 2, Durability::Plain).unwrap();
    drop(server);
    let _server = scratch.serve();
    b.disk.flush().unwrap();
}

/// Runs a program. `None`: it has failed, or this test may not do that.
fn run(program: &str, arguments: &[&str]) -> Option<String> {
    let out = Command::new(program).args(arguments).output().ok().filter(|out| out.status.success())?;
    Some(String::from_utf8(out.stdout).unwrap().trim().to_owned())
}

/// A block device that loses its space: it lies in a file without blocks, on a full file system.
struct ThinDisk {
    dir: String,
    device: String,
}

impl ThinDisk {
    fn new(scratch: &Scratch) -> Option<Self> {
        let dir = scratch.0.path().join("store").to_str().unwrap().to_owned();
        std::fs::create_dir(&dir).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=4m", "luna-test", &dir])?;
        let mut disk = Self { device: String::new(), dir };
        run("fallocate", &["-l", "1M", &disk.file()])?;
        disk.device = run("losetup", &["--find", "--show", &disk.file()])?;
        Some(disk)
    }

    fn file(&self) -> String {
        format!("{}/disk", self.dir)
    }

    fn set_space(&self, has_space: bool) {
        let other = format!("{}/other", self.dir);
        if has_space {
            return std::fs::remove_file(other).unwrap();
        }
        run("fallocate", &["--punch-hole", "-l", "1M", &self.file()]).unwrap();
        let mut file = std::fs::File::create(other).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for ThinDisk {
    fn drop(&mut self) {
        run("losetup", &["-d", &self.device]);
        run("umount", &["-l", &self.dir]);
    }
}

/// The page cache of Linux reports an error once. It may do so to a request of another host, or while no server runs.
#[test]
#[ignore = "needs root: make test-unit"]
fn an_error_of_the_page_cache_reaches_every_host() {
    let scratch = Scratch::new("thin");
    let Some(disk) = ThinDisk::new(&scratch) else { return luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT) };
    let mut options = ServeOptions::new(&disk.device, Listen::Unix(scratch.0.path().join("nbd.sock")));
    options.fence_file = Some(scratch.0.path().join("fences"));
    for restarts in [false, true] {
        let mut server = luna_serve::start(options.clone()).unwrap();
        let hosts: Vec<Lun> = ["a#1", "b#1", "c#1"].iter().map(|name| open(&server, name)).collect();
        write(&hosts[0], 0, 1, Durability::Plain).unwrap();
        write(&hosts[1], 1, 1, Durability::Plain).unwrap();
        disk.set_space(false);
        if restarts {
            drop(server);
            server = luna_serve::start(options.clone()).unwrap();
        }
        assert!(hosts[0].disk.flush().is_err(), "restarts: {restarts}");
        disk.set_space(true);
        assert!(hosts[1].disk.flush().is_err(), "a flush confirms lost data; restarts: {restarts}");
        write(&hosts[2], 2, 1, Durability::Plain).unwrap();
        hosts[2].disk.flush().unwrap();
        drop(server);
    }
}

/// nbdkit opens the file for each connection, and qemu-nbd remembers the error. So each host gets it, too.
#[test]
#[ignore = "needs root: make test-unit"]
fn an_error_of_the_page_cache_reaches_every_host_of_other_servers() {
    for (program, arguments) in [("nbdkit", &["-f", "file", "-U"][..]), ("qemu-nbd", &["-t", "-f", "raw", "--shared=16", "-k"])] {
        let scratch = Scratch::new(program);
        let Some(disk) = ThinDisk::new(&scratch) else {
            return luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
        };
        let socket = scratch.0.path().join("nbd.sock");
        let mut command = Command::new(program);
        command.args(arguments).arg(&socket).arg(&disk.device).stdin(Stdio::null()).stdout(Stdio::null());
        let Ok(mut server) = command.spawn() else { return luna_prerequisite::missing(program, luna_prerequisite::RUN_SETUP) };
        let spec = LunSpec::NbdUnix { socket, export: String::new() };
        while luna_lun::open(&spec, &shared("a#1")).is_err() {
            assert!(server.try_wait().unwrap().is_none(), "{program} has ended");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let hosts = ["a#1", "b#1"].map(|name| luna_lun::open(&spec, &shared(name)).unwrap());
        for (block, host) in hosts.iter().enumerate() {
            write(host, block as u64, 1, Durability::Plain).unwrap();
        }
        disk.set_space(false);
        let flushed = hosts.each_ref().map(|host| host.disk.flush().is_ok());
        drop(hosts);
        server.kill().and_then(|()| server.wait()).unwrap();
        assert_eq!(flushed, [false, false], "{program}");
    }
}

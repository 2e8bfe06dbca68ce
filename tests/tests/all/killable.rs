//! A process that waits for the LUN or for a hung host exits when it is killed, and its request has no effect. All other processes keep waiting.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_mins(1);
const FILE_BYTES: usize = 64 << 10;

/// Opens a file, and submits 4 KiB of zeroes with Linux AIO after a line of input. The arguments are the numbers of three system calls, the file,
/// the opcode, the offset, and the thread that submits: `main`, or `vanishing` for one that exits afterwards.
const AIO_SCRIPT: &str = r#"
import ctypes, mmap, os, struct, sys, threading
setup, submit, getevents, path, opcode, offset, thread = sys.argv[1:]
def call(number, *arguments):
    return ctypes.CDLL(None).syscall(*map(ctypes.c_long, [int(number), *arguments]))
context = ctypes.c_long()
assert call(setup, 1, ctypes.addressof(context)) == 0
data = mmap.mmap(-1, 4096)
address = ctypes.addressof(ctypes.c_char.from_buffer(data))
file = os.open(path, os.O_RDWR | os.O_DIRECT)
iocb = ctypes.create_string_buffer(struct.pack('=16xHhIQQq16x', int(opcode), 0, file, address, 4096, int(offset)))
pointer = ctypes.c_void_p(ctypes.addressof(iocb))
def start():
    assert call(submit, context.value, 1, ctypes.addressof(pointer)) == 1
print('opened', flush=True)
input()
if thread == 'main':
    start()
else:
    submitter = threading.Thread(target=start)
    submitter.start()
    submitter.join()
print('submitted', flush=True)
event = (ctypes.c_int64 * 4)()
while call(getevents, context.value, 1, 1, ctypes.addressof(event), 0) != 1:
    pass
sys.exit(event[2] != 4096)
"#;
const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;

/// A process that uses host 0.
struct Process {
    what: String,
    child: Child,
}

impl Process {
    /// Runs a shell command in a directory of host 0, and returns when it waits for the daemon.
    fn blocked(mount: &Mount, dir: &str, command: &str) -> Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {}", command.replace("DIR", "\"$0\""))]).arg(mount.cluster.path(0, dir));
        let child = shell.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        let process = Self { what: command.to_owned(), child };
        process.wait_until_blocked(mount)?;
        Ok(process)
    }

    fn wait_until_blocked(&self, mount: &Mount) -> Result {
        wait_until(&format!("'{}' waits", self.what), TIMEOUT, || self.is_blocked(mount))
    }

    /// The kernel itself withdraws a request that the daemon has not read. So the thread must stay asleep while a later request is answered.
    fn is_blocked(&self, mount: &Mount) -> bool {
        let read = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).unwrap_or_default();
        let switches = || read("status").lines().filter(|line| line.contains("ctxt_switches")).collect::<String>();
        let waits = || ["request_wait_answer", "fuse"].iter().any(|name| read("wchan").contains(name));
        let before = switches();
        waits() && mount.round_trip().is_ok() && waits() && switches() == before
    }

    /// Starts [`AIO_SCRIPT`], and returns when it has opened the file.
    fn with_aio(path: &Path, opcode: u16, offset: usize, thread: &str) -> Result<Self> {
        let mut python = Command::new("python3");
        python.args(["-I", "-S", "-c", AIO_SCRIPT]);
        python.args([libc::SYS_io_setup, libc::SYS_io_submit, libc::SYS_io_getevents].map(|number| number.to_string()));
        python.arg(path).args([&opcode.to_string(), &offset.to_string(), thread]);
        let child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut process = Self { what: format!("AIO {opcode} of the {thread} thread on {}", path.display()), child };
        process.expect_line("opened")?;
        Ok(process)
    }

    fn submit(&mut self) -> Result {
        self.child.stdin.as_mut().context("no input")?.write_all(b"\n")?;
        self.expect_line("submitted")
    }

    fn expect_line(&mut self, expected: &str) -> Result {
        let mut line = String::new();
        BufReader::new(self.child.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        ensure!(line.trim() == expected, "'{}' printed {line:?} instead of {expected:?}", self.what);
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    fn wait_for_exit(&mut self) -> Result {
        wait_until(&format!("'{}' exits", self.what), TIMEOUT, || self.has_exited())
    }

    fn expect_success(mut self) -> Result {
        self.wait_for_exit()?;
        ensure!(self.child.wait()?.success(), "'{}' has failed", self.what);
        Ok(())
    }
}

fn kill_all(processes: &mut [Process]) -> Result {
    processes.iter().try_for_each(|process| process.signal(Signal::KILL))?;
    processes.iter_mut().try_for_each(Process::wait_for_exit)
}

/// Host 0 of a cluster.
struct Mount<'a> {
    cluster: &'a Cluster,
    open_file: File,
}

impl<'a> Mount<'a> {
    /// Creates `DIR/f` for each directory, and mounts all hosts again, so that they have cached nothing. Each process gets its own directory,
    /// because it could otherwise wait for a lock of the kernel.
    fn with_files(cluster: &'a Cluster, lease: &str, dirs: &[&str]) -> Result<Self> {
        for dir in dirs {
            fs::create_dir(cluster.path(0, dir))?;
            fs::write(cluster.path(0, dir).join("f"), io::Aligned::pattern(FILE_BYTES, 1).bytes())?;
        }
        cluster.luna(&["tune", &cluster.hosts[0].dir.display().to_string(), &format!("lease={lease}")])?.ok("luna tune")?;
        cluster.umount_all()?;
        (0..cluster.hosts.len()).try_for_each(|n| cluster.mount(n))?;
        Ok(Self { cluster, open_file: File::create(cluster.path(0, "open"))? })
    }

    /// Closing a descriptor sends a request that needs neither the LUN nor a lock.
    fn round_trip(&self) -> Result {
        drop(self.open_file.try_clone()?);
        Ok(())
    }

    /// Makes host `n` cache the locks and the metadata of `DIR/f`.
    fn warm(&self, n: usize, dirs: &[&str]) -> Result {
        for dir in dirs {
            let dir = self.cluster.path(n, dir);
            ensure!(fs::read_dir(&dir)?.count() == 1, "{} has other files", dir.display());
            io::expect(&io::direct(&dir.join("f"))?, 0, FILE_BYTES, 1, "at first")?;
        }
        Ok(())
    }

    /// Checks after an unmount, which waits for all requests, that these directories are unchanged.
    fn expect_unchanged(self, dirs: &[&str]) -> Result {
        let Self { cluster, open_file } = self;
        drop(open_file);
        cluster.umount(0)?;
        cluster.mount(0)?;
        for dir in dirs {
            let path = cluster.path(0, dir).join("f");
            ensure!(fs::read_dir(cluster.path(0, dir))?.count() == 1, "the names in {dir} have changed");
            ensure!(fs::read(&path)? == io::Aligned::pattern(FILE_BYTES, 1).bytes(), "the data in {dir} has changed");
            ensure!(fs::metadata(&path)?.permissions().mode() & 0o100 == 0, "the mode in {dir} has changed");
        }
        Ok(())
    }
}

const DIRECT_READ: &str = "dd if=DIR/f of=/dev/null bs=4k count=1 iflag=direct status=none";
const DIRECT_WRITE: &str = "dd if=/dev/zero of=DIR/f bs=4k count=1 conv=notrunc oflag=direct status=none";

#[test]
fn without_a_lun_killed_processes_exit_and_others_wait() -> Result {
    let mut c = Cluster::with("killable-lun", Setup { hosts: 0, bytes: 1 << 30, ..Setup::default() })?;
    let n = c.add_host()?;
    let cable = c.own_cable(n)?;
    c.mount(n)?;
    let cold = ["list", "stat", "live-stat"];
    let warm = ["read", "write", "partial", "punch", "aio-read", "aio-write", "aio-term", "live-read"];
    let changed = ["sync", "live-write", "live-aio"];
    let mount = Mount::with_files(&c, "default", &[&cold[..], &warm, &changed].concat())?;
    mount.warm(0, &[&warm[..], &changed].concat())?;
    // A write to a file that fits into its inode needs no LUN, so only the fsync waits.
    fs::write(c.path(0, "sync/small"), "small")?;
    let mut killed = vec![
        Process::with_aio(&c.path(0, "aio-read/f"), IOCB_CMD_PREAD, 0, "main")?,
        Process::with_aio(&c.path(0, "aio-write/f"), IOCB_CMD_PWRITE, 0, "main")?,
    ];
    let mut terminated = Process::with_aio(&c.path(0, "aio-term/f"), IOCB_CMD_PWRITE, 0, "main")?;
    let mut live = vec![Process::with_aio(&c.path(0, "live-aio/f"), IOCB_CMD_PWRITE, 0, "vanishing")?];
    cable.cut();
    wait_until("the lease is lost", TIMEOUT, || c.is_in(0, "paused"))?;
    live.iter_mut().chain(&mut killed).chain([&mut terminated]).try_for_each(Process::submit)?;
    for (dir, command) in [("live-stat", "stat DIR/f"), ("live-read", DIRECT_READ), ("live-write", DIRECT_WRITE)] {
        live.push(Process::blocked(&mount, dir, command)?);
    }
    for (dir, command) in [
        ("list", "ls -l DIR"),
        ("stat", "stat DIR/f"),
        ("sync", "dd if=/dev/zero of=DIR/small bs=1 count=1 conv=notrunc,fsync status=none"),
        ("read", DIRECT_READ),
        ("write", DIRECT_WRITE),
        ("partial", "dd if=/dev/zero of=DIR/f bs=100 count=1 conv=notrunc status=none"),
        ("punch", "fallocate --punch-hole --length 4096 DIR/f"),
    ] {
        killed.push(Process::blocked(&mount, dir, command)?);
    }
    live.iter().try_for_each(|process| process.signal(Signal::STOP))?;
    terminated.signal(Signal::TERM)?;
    kill_all(&mut killed)?;
    terminated.wait_for_exit()?;
    live.iter().try_for_each(|process| process.signal(Signal::CONT))?;
    cable.heal();
    live.into_iter().try_for_each(Process::expect_success)?;
    for dir in ["live-write", "live-aio"] {
        io::expect_zero(&io::direct(&c.path(0, dir).join("f"))?, 0, 4096)?;
    }
    mount.expect_unchanged(&warm)?;
    c.finish()
}

/// The lease outlasts the test, so the daemon submits the write. If its process could exit, it could later overwrite the data of the next one.
#[test]
fn a_submitted_write_keeps_its_process() -> Result {
    let c = Cluster::with("killable-submitted", Setup { hosts: 1, bytes: 1 << 30, ..Setup::default() })?;
    let mount = Mount::with_files(&c, "300s", &["read", "write"])?;
    mount.warm(0, &["read", "write"])?;
    let mut reader = Process::with_aio(&c.path(0, "read/f"), IOCB_CMD_PREAD, 0, "main")?;
    let mut writer = Process::with_aio(&c.path(0, "write/f"), IOCB_CMD_PWRITE, 0, "main")?;
    // With these locks and extents in the cache, the daemon submits the next write immediately.
    let file = io::direct(&c.path(0, "write/f"))?;
    file.write_all_at(io::Aligned::pattern(FILE_BYTES, 1).bytes(), 0)?;
    let server = Pid::from_raw(c.server.as_ref().context("no server")?.pid()).context("no process")?;
    kill_process(server, Signal::STOP)?;
    wait_until("the server has stopped", TIMEOUT, || is_stopped(server))?;
    writer.submit()?;
    mount.round_trip()?;
    writer.signal(Signal::KILL)?;
    reader.submit()?;
    kill_all(&mut [reader])?;
    let has_exited_early = writer.has_exited();
    kill_process(server, Signal::CONT)?;
    writer.wait_for_exit()?;
    drop(file);
    // On a busy host, the write may have been abandoned before it was submitted.
    mount.expect_unchanged(if has_exited_early { &["write"] } else { &[] })?;
    c.finish()
}

fn is_stopped(process: Pid) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())) else { return false };
    threads.flatten().all(|thread| fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains("State:\tT")))
}

/// Stops host 1, which keeps its locks because the lease outlasts the test.
fn hang(cluster: &Cluster) -> Result {
    cluster.signal(1, Signal::STOP)?;
    let daemon = Pid::from_raw(cluster.recorded_pid(1)?).context("no process")?;
    wait_until("the host hangs", TIMEOUT, || is_stopped(daemon))
}

#[test]
fn changes_that_wait_for_a_hung_host_are_abandoned() -> Result {
    let c = Cluster::with("killable-host", Setup { hosts: 2, bytes: 1 << 30, ..Setup::default() })?;
    let commands = [
        ("mkdir", "mkdir DIR/new"),
        ("create", "touch DIR/new"),
        ("remove", "rm DIR/f"),
        ("rename", "mv DIR/f DIR/new"),
        ("chmod", "chmod u+x DIR/f"),
        ("truncate", "truncate --size 1 DIR/f"),
        ("punch", "fallocate --punch-hole --length 4096 DIR/f"),
        ("write", "dd if=/dev/zero of=DIR/f bs=100 count=1 conv=notrunc status=none"),
        ("append", "dd if=/dev/zero of=DIR/f bs=100 count=1 conv=notrunc oflag=append status=none"),
    ];
    let dirs = commands.map(|(dir, _)| dir);
    let all = [&dirs[..], &["live", "extend"]].concat();
    let mount = Mount::with_files(&c, "300s", &all)?;
    // Both hosts can read the files, so only the changes wait.
    for n in [1, 0] {
        for dir in &all {
            ensure!(fs::read_dir(c.path(n, dir))?.count() == 1 && fs::read(c.path(n, dir).join("f"))?.len() == FILE_BYTES);
        }
    }
    let mut extending = Process::with_aio(&c.path(0, "extend/f"), IOCB_CMD_PWRITE, FILE_BYTES, "main")?;
    File::options().append(true).open(c.path(1, "extend/f"))?.write_all(b"appended")?;
    hang(&c)?;
    let live = Process::blocked(&mount, "live", "mkdir DIR/new")?;
    let mut killed = commands.iter().map(|(dir, command)| Process::blocked(&mount, dir, command)).collect::<Result<Vec<_>>>()?;
    // When this write fails, the kernel tries to restore the size that it knows.
    extending.child.stdin.as_mut().context("no input")?.write_all(b"\n")?;
    extending.wait_until_blocked(&mount)?;
    killed.push(extending);
    kill_all(&mut killed)?;
    c.signal(1, Signal::CONT)?;
    live.expect_success()?;
    // Each of these waits for the same lock as an abandoned request did.
    dirs.iter().try_for_each(|dir| File::open(c.path(0, dir).join("f"))?.set_modified(std::time::SystemTime::now()))?;
    mount.expect_unchanged(&dirs)?;
    ensure!(fs::read(c.path(0, "extend/f"))?.ends_with(b"appended"), "the data of the other host is lost");
    c.finish()
}

/// A handle that nobody closes would keep the space of its file.
#[test]
fn an_abandoned_open_leaves_no_handle() -> Result {
    const FILES: usize = 12;
    const BYTES: u64 = 32 << 20;
    let c = Cluster::with("killable-open", Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })?;
    let free_bytes = || rustix::fs::statvfs(&c.hosts[0].dir).map_or(0, |space| space.f_bfree * space.f_frsize);
    let free_at_first = free_bytes();
    let names: Vec<String> = (0..FILES).map(|n| format!("file{n}")).collect();
    for name in &names {
        rustix::fs::fallocate(File::create(c.path(0, name))?, rustix::fs::FallocateFlags::empty(), 0, BYTES)?;
    }
    let mount = Mount::with_files(&c, "300s", &[])?;
    names.iter().try_for_each(|name| fs::metadata(c.path(0, name)).map(drop))?;
    hang(&c)?;
    // Opening a file needs one more lock, and the hung host is the master of about half of them.
    let mut killed = Vec::new();
    for name in &names {
        let child = Command::new("sh").args(["-c", "exec <\"$0\""]).arg(c.path(0, name)).spawn()?;
        let mut process = Process { what: format!("opening {name}"), child };
        wait_until("the file is opened, or that waits", TIMEOUT, || process.has_exited() || process.is_blocked(&mount))?;
        if !process.has_exited() {
            killed.push(process);
        }
    }
    kill_all(&mut killed)?;
    c.signal(1, Signal::CONT)?;
    names.iter().try_for_each(|name| File::open(c.path(0, name)).and_then(|_| fs::remove_file(c.path(0, name))))?;
    wait_until("the space of all files is free", TIMEOUT, || free_bytes() + BYTES > free_at_first + BYTES / 4)?;
    drop(mount);
    c.finish()
}

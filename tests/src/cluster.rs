//! Creates test clusters: a LUN, its server, and mounted hosts.

use crate::{
    Kind, Output, Result, Server, luna_bin,
    memory::Memory,
    proc::{finish, luna, tool},
    proxy::Proxy,
    server::qmp_socket,
    wait_until,
};
use anyhow::{Context, ensure};
use luna_control::{Reply, Status};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Default time limit of a cluster. A system call that hangs in a mount can only be ended by killing its daemon.
const TIME_LIMIT: Duration = Duration::from_mins(5);

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The second host caches almost nothing, unless the binary is a release build.
    pub has_tiny_cache: bool,
    /// Size of the LUN.
    pub bytes: u64,
    /// The program that serves the LUN.
    pub kind: Kind,
    /// Number of hosts that are mounted at the start.
    pub hosts: usize,
    /// `--slots` of mkfs.
    pub slots: u32,
    /// The volume retains deleted images, as it does by default. Otherwise a deletion frees its space at once, which many tests measure.
    pub has_undelete: bool,
    /// `-o` of every mount.
    pub options: &'static str,
    /// Network namespaces by host; empty: none.
    pub namespaces: Vec<String>,
    /// After this time, the daemons are killed.
    pub time_limit: Duration,
    /// `--listen` of every mount. `{}` stands for the number of the host.
    pub listen: &'static str,
    /// If not 0: the directory of the cluster, with the LUN and the logs, is a file system of this size. A test can fill it.
    pub disk_bytes: u64,
    /// Latency of `luna serve` as `REQUEST,FLUSH`, for example `1ms,5ms`. Empty: the value of `$LUNA_TEST_DELAY`.
    pub delay: &'static str,
    /// If not empty: block devices by host, which all lead to one LUN with a volume. Then the cluster has no server, and creates no volume.
    pub devices: Vec<String>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            has_tiny_cache: false,
            bytes: 16 << 30,
            kind: Kind::Luna,
            hosts: 3,
            slots: 8,
            has_undelete: false,
            options: "",
            namespaces: Vec::new(),
            time_limit: TIME_LIMIT,
            listen: "127.0.0.1:0",
            disk_bytes: 0,
            delay: "",
            devices: Vec::new(),
        }
    }
}

/// One host of a cluster.
#[derive(Clone, Debug)]
pub struct Host {
    /// `host-a` and so on.
    pub name: String,
    /// Mount point.
    pub dir: PathBuf,
    number: usize,
}

impl Host {
    /// A path below the mount.
    pub fn path(&self, below: impl AsRef<Path>) -> PathBuf {
        self.dir.join(below)
    }
}

/// A LUN with its server and hosts. Dropping it ends all processes and mounts.
#[derive(Debug)]
pub struct Cluster {
    /// Directory of the LUN, the logs and the mount points.
    pub dir: PathBuf,
    /// The server; `None` while it is stopped.
    pub server: Option<Server>,
    /// All hosts, mounted or not.
    pub hosts: Vec<Host>,
    setup: Setup,
    is_successful: bool,
    has_ended: Arc<AtomicBool>,
    /// Process ids of the daemons, stored at the mount. Later, a hanging mount may block reading the process table.
    pids: Arc<Mutex<BTreeMap<usize, i32>>>,
    /// LUN addresses of hosts with their own connection to the target.
    own_addresses: BTreeMap<usize, String>,
    /// The file system of the directory, if it has its own: see [`Setup::disk_bytes`].
    pub disk: Option<Memory>,
}

/// Kills the daemons of a cluster when dropped, unless [`Rescue::disarm`] was called. Use it in scopes with threads that use a mount:
/// if a test fails, the killed daemons end the waits of these threads, and the scope can end.
#[derive(Debug)]
pub struct Rescue(Option<Arc<Mutex<BTreeMap<usize, i32>>>>);

impl Rescue {
    /// The test was successful: the daemons are not killed.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for Rescue {
    fn drop(&mut self) {
        if let Some(pids) = self.0.take() {
            eprintln!("the test failed: killing the daemons");
            kill_all(&pids);
        }
    }
}

/// Kills all daemons, also stopped ones.
fn kill_all(pids: &Mutex<BTreeMap<usize, i32>>) {
    for pid in pids.lock().map_or_default(|p| p.values().copied().collect::<Vec<_>>()) {
        kill_stopped(pid);
    }
}

fn kill_stopped(pid: i32) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = kill_process(pid, Signal::KILL);
        let _ = kill_process(pid, Signal::CONT);
    }
}

impl Cluster {
    /// Creates a cluster of three hosts with default settings.
    pub fn new(name: &str) -> Result<Self> {
        Self::with(name, Setup::default())
    }

    /// Creates a cluster with a volume and mounted hosts.
    pub fn with(name: &str, setup: Setup) -> Result<Self> {
        let mut cluster = Self::without_volume(name, setup)?;
        if cluster.setup.devices.is_empty() {
            cluster.mkfs()?;
        }
        for n in 0..cluster.setup.hosts {
            cluster.add_host()?;
            cluster.mount(n)?;
        }
        Ok(cluster)
    }

    /// Creates a served LUN without a volume and without hosts.
    pub fn without_volume(name: &str, setup: Setup) -> Result<Self> {
        // The name must be short: the path of a Unix socket has at most 107 bytes.
        let dir = tempfile::TempDir::with_prefix(format!("lt-{name}-"))?.keep();
        let disk = (setup.disk_bytes > 0).then(|| Memory::new(&dir, setup.disk_bytes)).transpose()?;
        let mut cluster = Self {
            disk,
            server: None,
            hosts: Vec::new(),
            setup,
            is_successful: false,
            has_ended: Arc::default(),
            pids: Arc::default(),
            own_addresses: BTreeMap::new(),
            dir,
        };
        watch(cluster.dir.clone(), Arc::clone(&cluster.has_ended), Arc::clone(&cluster.pids), cluster.setup.time_limit);
        cluster.own_addresses.extend(cluster.setup.devices.iter().cloned().enumerate());
        if cluster.setup.devices.is_empty() {
            File::create(cluster.lun_file())?.set_len(cluster.setup.bytes)?;
            cluster.start_server()?;
        }
        Ok(cluster)
    }

    /// The file that contains the LUN.
    pub fn lun_file(&self) -> PathBuf {
        self.dir.join("lun.img")
    }

    /// Address of the LUN.
    pub fn lun(&self) -> String {
        self.server.as_ref().map(|s| &s.lun).or(self.setup.devices.first()).cloned().unwrap_or_default()
    }

    /// Starts the server.
    pub fn start_server(&mut self) -> Result {
        let (socket, log) = (self.dir.join("lun.sock"), self.dir.join("serve.log"));
        let server = Server::start(self.setup.kind, &self.lun_file(), &socket, &log, self.setup.delay)?;
        self.server = Some(server);
        Ok(())
    }

    /// Gives host `n` its own connection to the LUN from its next mount on. The test can interrupt it.
    pub fn own_cable(&mut self, n: usize) -> Result<Proxy> {
        let proxy = Proxy::start(&self.dir.join(format!("cable{n}.sock")), &self.dir.join("lun.sock"))?;
        self.own_addresses.insert(n, format!("nbd+unix:///lun?socket={}", proxy.socket.display()));
        Ok(proxy)
    }

    /// Makes host `n` use another address of the LUN from its next mount on.
    pub fn connect_through(&mut self, n: usize, lun: String) {
        self.own_addresses.insert(n, lun);
    }

    /// Kills the target (`luna serve`) now and starts it again after `late`.
    pub fn target_away(&mut self, late: Duration) -> Result {
        let (socket, log) = (self.dir.join("lun.sock"), self.dir.join("serve.log"));
        let next = Server::start_late(&self.lun_file(), &socket, &log, late, self.setup.delay)?;
        self.server = None;
        self.server = Some(next);
        Ok(())
    }

    /// Reads the status of host `n` without starting a program: see [`Server::start_late`].
    pub fn ask_status(&self, n: usize) -> Result<Reply<Status>> {
        ask_status_of(&self.hosts[n].dir)
    }

    /// Number of hosts in the list of members that host `n` has. `None`: its status cannot be read.
    pub fn members(&self, n: usize) -> Option<usize> {
        Some(self.ask_status(n).ok()?.members.len())
    }

    /// Number of hosts that are in `state` according to host `n`.
    pub fn members_in(&self, n: usize, state: &str) -> usize {
        let status = self.ask_status(n).unwrap_or_default();
        status.members.iter().filter(|m| m.state.as_str() == state).count()
    }

    /// Whether host `n` is in `state` according to its own status.
    pub fn is_in(&self, n: usize, state: &str) -> bool {
        self.ask_status(n).is_ok_and(|s| s.state.as_str() == state)
    }

    /// Runs `luna` with `args`.
    pub fn luna<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> Result<Output> {
        luna(args)
    }

    /// Makes the hosts evict a silent one as soon as its lease has ended, even if none waits for it. Host 0 must be mounted.
    pub fn evict_after_lease(&self) -> Result {
        luna(&["tune", &self.hosts[0].dir.display().to_string(), "failover=12s"])?.ok("tune").map(drop)
    }

    /// Creates the volume.
    pub fn mkfs(&self) -> Result {
        let slots = self.setup.slots.to_string();
        let options: &[&str] = if self.setup.has_undelete { &[] } else { &["--undelete", "off"] };
        // These LUNs cannot report their holes, so the search for data would read gigabytes.
        let is_opaque = !self.setup.devices.is_empty() || self.setup.kind.cannot_fence() || self.setup.kind == Kind::StorageDaemon;
        let force: &[&str] = if is_opaque { &["--force"] } else { &[] };
        luna(&[&["mkfs", &self.lun(), "--slots", &slots, "--label", "test", "--yes"], options, force].concat())?.ok("mkfs").map(drop)
    }

    /// Adds a host that is not mounted. Returns its number.
    pub fn add_host(&mut self) -> Result<usize> {
        let number = self.hosts.len();
        let name = format!("host-{}", char::from(b'a' + number as u8));
        let dir = self.dir.join(format!("m{number}"));
        fs::create_dir(&dir)?;
        self.hosts.push(Host { name, dir, number });
        Ok(number)
    }

    /// The mount command of host `n`, for tests that change it.
    pub fn mount_command(&self, n: usize, name: &str) -> Command {
        self.mount_command_of(&luna_bin(), n, name)
    }

    fn mount_command_of(&self, luna: &Path, n: usize, name: &str) -> Command {
        let host = &self.hosts[n];
        let mut command = match self.setup.namespaces.get(host.number) {
            Some(namespace) => {
                let mut c = Command::new("nsenter");
                // `ip netns exec` would create another mount namespace, so the mount would not be visible here.
                c.arg(format!("--net=/run/netns/{namespace}")).arg(luna);
                c
            }
            None => Command::new(luna),
        };
        let listen = self.setup.listen.replace("{}", &(n + 1).to_string());
        command.arg("mount").arg(self.own_addresses.get(&n).cloned().unwrap_or_else(|| self.lun())).arg(&host.dir).args(["--name", name]);
        if !listen.is_empty() {
            command.args(["--listen", &listen]);
        }
        command.arg("--log").arg(self.dir.join(format!("{}.log", host.name)));
        if self.setup.kind == Kind::StorageDaemon {
            command.arg("-o").arg(format!("fence_qmp={}", qmp_socket(&self.dir.join("lun.sock")).display()));
        }
        if self.setup.kind.cannot_fence() && !self.setup.options.contains("fence") {
            command.args(["-o", "fence=lease"]);
        }
        if self.setup.has_tiny_cache && n == 1 {
            command.env("LUNA_TINY_CACHES", "1");
        }
        // Most hosts have several lanes, which a test host with two cores would otherwise never run.
        if n.is_multiple_of(2) && std::env::var_os("LUNA_LANES").is_none() {
            command.env("LUNA_LANES", "4");
        }
        if !self.setup.options.is_empty() {
            command.args(["-o", self.setup.options]);
        }
        command
    }

    /// Mounts host `n`. Returns the result of the command.
    pub fn try_mount(&self, n: usize) -> Result<Output> {
        finish(&mut self.mount_command(n, &self.hosts[n].name), "luna mount")
    }

    /// Mounts host `n`, which must succeed.
    pub fn mount(&self, n: usize) -> Result {
        self.try_mount(n)?.ok(&format!("mounting {}", self.hosts[n].name))?;
        let pid = self.daemon_pid(n)?;
        let _ = self.pids.lock().map(|mut p| p.insert(n, pid));
        Ok(())
    }

    /// Mounts host `n` with another `luna` binary.
    pub fn mount_by(&self, n: usize, luna: &Path) -> Result {
        let mut command = self.mount_command_of(luna, n, &self.hosts[n].name);
        finish(&mut command, "luna mount")?.ok(&format!("mounting {} by {}", self.hosts[n].name, luna.display()))?;
        let pid = self.daemon_pid(n)?;
        let _ = self.pids.lock().map(|mut p| p.insert(n, pid));
        Ok(())
    }

    /// Protects scopes with threads that use a mount: see [`Rescue`].
    pub fn rescue(&self) -> Rescue {
        Rescue(Some(Arc::clone(&self.pids)))
    }

    /// Process id of the daemon of host `n`, as stored at its mount.
    pub fn recorded_pid(&self, n: usize) -> Result<i32> {
        self.pids.lock().ok().and_then(|p| p.get(&n).copied()).context("that host was never mounted")
    }

    /// Updates [`Self::recorded_pid`] after a restart, or after a mount through [`Self::mount_command`].
    pub fn record_serving_pid(&self, n: usize) -> Result {
        let pid = self.daemon_pid(n)?;
        let _ = self.pids.lock().map(|mut pids| pids.insert(n, pid));
        Ok(())
    }

    /// Runs a command that was created by [`Cluster::mount_command`].
    pub fn command(&self, command: &mut Command) -> Result<Output> {
        finish(command, "luna mount")
    }

    /// Changes the server program for the next [`Cluster::start_server`].
    pub fn set_kind(&mut self, kind: Kind) {
        self.setup.kind = kind;
    }

    /// Kills the daemon of host `n` and removes its mount, like a power failure of the host.
    pub fn kill(&mut self, n: usize) -> Result {
        kill_stopped(self.daemon_pid(n)?);
        let _ = self.pids.lock().map(|mut p| p.remove(&n));
        self.remove_mount(n)
    }

    /// Sends a signal to the daemon of host `n`. Uses the process id that was stored at the mount: see [`Cluster::recorded_pid`].
    pub fn signal(&self, n: usize, signal: Signal) -> Result {
        Ok(kill_process(Pid::from_raw(self.recorded_pid(n)?).context("a process")?, signal)?)
    }

    /// Removes the mount of host `n`, whose daemon was killed.
    pub fn remove_mount(&self, n: usize) -> Result {
        tool("umount", &["-l", &self.hosts[n].dir.display().to_string()]).map(drop)
    }

    /// Removes the mount of host `n`, whose daemon was killed, and mounts the host again.
    pub fn remount(&self, n: usize) -> Result {
        self.remove_mount(n)?;
        self.mount(n)
    }

    /// Unmounts host `n` and waits until it has left the cluster.
    pub fn umount(&self, n: usize) -> Result {
        let dir = self.hosts[n].dir.display().to_string();
        let unmounted = luna(&["umount", &dir])?;
        if unmounted.code == 1 && unmounted.err.contains("still mounted in the mount namespace") {
            // Another test has started a container, and that has a copy of all mounts.
            crate::wait_until("the copy of the mount is gone", Duration::from_mins(1), || daemons(&dir).is_empty())?;
        } else {
            unmounted.ok("umount")?;
        }
        let daemon = self.pids.lock().ok().and_then(|mut p| p.remove(&n));
        ensure!(!daemon.is_some_and(has_guard), "'luna umount {dir}' has left a process");
        Ok(())
    }

    /// Unmounts all mounted hosts.
    pub fn umount_all(&self) -> Result {
        (0..self.hosts.len()).filter(|n| self.is_mounted(*n)).try_for_each(|n| self.umount(n))
    }

    /// Whether host `n` is mounted.
    pub fn is_mounted(&self, n: usize) -> bool {
        is_mounted(&self.hosts[n].dir)
    }

    /// A path below the mount of host `n`.
    pub fn path(&self, n: usize, below: impl AsRef<Path>) -> PathBuf {
        self.hosts[n].path(below)
    }

    /// `luna status --json` of host `n`.
    pub fn status(&self, n: usize) -> Result<serde_json::Value> {
        let dir = self.hosts[n].dir.display().to_string();
        let out = luna(&["status", &dir, "--json"])?.ok("status")?;
        serde_json::from_str(&out.out).with_context(|| format!("status is not JSON: {}", out.out))
    }

    /// Process id of the daemon of host `n`, read from the process table.
    pub fn daemon_pid(&self, n: usize) -> Result<i32> {
        let dir = self.hosts[n].dir.display().to_string();
        // The parent of a successor has the command line of a daemon too, until it has executed the supervisor. That is after `luna mount` returns.
        let all = daemons(&dir);
        let is_successor = |pid: &&i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("--successor"));
        all.iter().find(is_successor).or(all.first()).copied().with_context(|| format!("no daemon for {dir}"))
    }

    /// Unmounts all hosts, checks the volume, and removes everything. Every successful test calls it at the end.
    pub fn finish(mut self) -> Result {
        self.umount_all()?;
        self.fsck()?;
        self.is_successful = true;
        Ok(())
    }

    /// Removes everything without a check.
    pub fn discard(mut self) {
        self.is_successful = true;
    }

    /// Checks that `fsck -n` finds nothing.
    pub fn fsck(&self) -> Result {
        let out = luna(&["fsck", "-n", &self.lun()])?;
        ensure!(out.code == 0, "fsck -n ended with {}: {}{}", out.code, out.out, out.err);
        Ok(())
    }
}

/// Reads the status of the mount at `dir` from its control socket.
pub(crate) fn ask_status_of(dir: &Path) -> Result<Reply<Status>> {
    Ok(luna_control::ask(connect_to(dir, Duration::from_secs(5))?, &luna_control::Command::Status)?)
}

/// Connects to the control socket of the mount at `dir`.
pub fn connect_to(dir: &Path, timeout: Duration) -> Result<UnixStream> {
    let mount = luna_client::mounts::at(dir)?.with_context(|| format!("{} is not mounted", dir.display()))?;
    let stream = UnixStream::connect(luna_control::names::socket_path(&mount.device))?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// Process ids of the daemons with a mount point below `dir`.
fn daemons(dir: &str) -> Vec<i32> {
    let of = |pid: i32| -> Option<i32> {
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let words: Vec<_> = line.split(|b| *b == 0).map(String::from_utf8_lossy).collect();
        (words.iter().any(|w| w == "--daemon") && words.iter().any(|w| w == dir || w.starts_with(&format!("{dir}/m")))).then_some(pid)
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|e| of(e.file_name().to_string_lossy().parse().ok()?)).collect()
}

/// Whether the guard process of this daemon runs.
fn has_guard(daemon: i32) -> bool {
    let is_it = |process: fs::DirEntry| {
        let line = fs::read(process.path().join("cmdline")).unwrap_or_default();
        let is_guard = line.split(|b| *b == 0).skip(1).take(2).eq([&b"guard"[..], daemon.to_string().as_bytes()]);
        is_guard && fs::read_link(process.path().join("exe")).is_ok_and(|exe| luna_bin().canonicalize().is_ok_and(|bin| bin == exe))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().any(is_it)
}

/// Kills the daemons below `dir` when the cluster exceeds its time limit. Then all calls that hang in a mount fail, and so does the
/// test.
fn watch(dir: PathBuf, has_ended: Arc<AtomicBool>, pids: Arc<Mutex<BTreeMap<usize, i32>>>, time_limit: Duration) {
    std::thread::spawn(move || {
        let begin = Instant::now();
        while begin.elapsed() < time_limit {
            std::thread::sleep(Duration::from_millis(200));
            if has_ended.load(Ordering::Relaxed) {
                return;
            }
        }
        eprintln!("{}: not finished after {} s; killing the daemons", dir.display(), time_limit.as_secs());
        kill_all(&pids);
        for pid in daemons(&dir.display().to_string()) {
            kill_stopped(pid);
        }
    });
}

fn is_mounted(dir: &Path) -> bool {
    // the mount point of another test need not be UTF-8
    let table = fs::read("/proc/self/mountinfo").expect("the kernel shows its mounts");
    let want = dir.display().to_string();
    String::from_utf8_lossy(&table).lines().any(|l| l.split(' ').nth(4) == Some(&want))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let keep = !self.is_successful || std::env::var_os("LUNA_TEST_KEEP").is_some();
        if !self.is_successful {
            // A mount that does not work must not delay the steps below.
            kill_all(&self.pids);
        }
        for n in 0..self.hosts.len() {
            if !self.is_mounted(n) {
                continue;
            }
            let pid = self.daemon_pid(n);
            let _ = self.remove_mount(n);
            if let Ok(pid) = pid {
                // The daemon may be waiting for a stopped target.
                let gone = || !Path::new(&format!("/proc/{pid}")).exists();
                if wait_until("daemon", Duration::from_secs(5), gone).is_err() {
                    kill_stopped(pid);
                }
            }
        }
        self.server = None;
        self.has_ended.store(true, Ordering::Relaxed);
        if keep {
            eprintln!("kept: {}", self.dir.display());
            for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                // a log can also be a pipe
                if name.ends_with(".log") && entry.file_type().is_ok_and(|kind| kind.is_file()) {
                    let text = fs::read_to_string(entry.path()).unwrap_or_default();
                    let lines: Vec<&str> = text.lines().collect();
                    eprintln!("--- {name}, last lines\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
                }
            }
            // The LUN may be large, so only the logs are kept.
            if std::env::var_os("LUNA_TEST_KEEP").is_none() {
                let _ = fs::remove_file(self.lun_file());
            }
            // the logs are there
            std::mem::forget(self.disk.take());
        } else {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

//! The processes, mounts and files of the demo: a `luna serve` for each LUN, and a `luna mount` for each host.
//!
//! Invariant: dropping a [`World`] removes all mounts, processes and files, also after an error or Ctrl-C. The attached disks of a
//! host end with its mount. The exception is [`World::keep_running`].

use anyhow::{Context, Result, bail, ensure};
use luna_client::limited::{self, Outcome};
use luna_client::{daemon, mounts};
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Time limit for a `luna` command.
const COMMAND: Duration = Duration::from_mins(2);

/// Name of the host and of the LUN of the second site.
const REMOTE: &str = "remote";
/// Name of the LUN that replaces the first one.
pub const NEW_LUN: &str = "new";

#[derive(Clone, Debug)]
pub struct Host {
    /// `host-a`, `host-b`, ...
    pub name: String,
    /// The mount point.
    pub dir: PathBuf,
}

#[derive(Debug)]
pub struct World {
    /// Contains all files and mount points.
    pub dir: PathBuf,
    /// Address of the LUN; empty before [`Self::serve`].
    pub lun: String,
    /// The hosts of the first site.
    pub hosts: Vec<Host>,
    /// The only host of the second site, which has its own LUN.
    pub remote: Host,
    /// No mounts: the directories of all hosts are the same local directory.
    pub plain: bool,
    /// Do not clean up when dropped.
    keeps_running: bool,
    /// `dir` is a temporary directory made by the demo.
    own_dir: bool,
    /// The servers of the first site's LUNs; the last one has the volume.
    serve: Vec<Child>,
    /// The server of the second site's LUN.
    remote_server: Option<Child>,
}

fn kernel_can_resume() -> bool {
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()).ge([6, 9])
}

impl World {
    /// Creates the directories of `hosts` hosts in `dir`, or in a new temporary directory.
    pub fn new(dir: Option<&Path>, hosts: u32, plain: bool) -> Result<Self> {
        let own_dir = dir.is_none();
        let dir = match dir {
            Some(d) => {
                fs::create_dir_all(d).with_context(|| format!("cannot create {}", d.display()))?;
                let has_entries = fs::read_dir(d)?.next().is_some();
                ensure!(!has_entries, "{} is not empty; specify an empty directory with --dir", d.display());
                d.canonicalize()?
            }
            None => new_temporary()?,
        };
        // the path of a Unix socket has at most 107 bytes
        ensure!(dir.as_os_str().len() < 80, "the path {} is too long for Unix sockets; specify a shorter one with --dir", dir.display());
        let host = |n: u32| {
            let name = format!("host-{}", char::from(b'a' + n as u8));
            Host { dir: dir.join(&name), name }
        };
        let hosts: Vec<Host> = (0..hosts).map(host).collect();
        let remote = Host { name: REMOTE.into(), dir: dir.join(REMOTE) };
        let world =
            Self { lun: String::new(), hosts, remote, plain, keeps_running: false, own_dir, serve: Vec::new(), remote_server: None, dir };
        for h in world.all_hosts() {
            if plain {
                let one = world.dir.join("plain");
                fs::create_dir_all(&one)?;
                std::os::unix::fs::symlink(&one, &h.dir)?;
            } else {
                fs::create_dir(&h.dir)?;
            }
        }
        fs::create_dir(world.local())?;
        Ok(world)
    }

    /// The hosts of both sites.
    pub fn all_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().chain([&self.remote])
    }

    /// A directory outside of the mounts, for logs, sockets and consoles.
    pub fn local(&self) -> PathBuf {
        self.dir.join("local")
    }

    /// Runs `luna` with `args`. Returns its stdout; fails with the last line of its stderr.
    pub fn luna(&self, args: &[&str]) -> Result<String> {
        let (code, out, err) = self.luna_code(args)?;
        if code != 0 {
            let line = err.lines().last().unwrap_or("no error message").trim_start_matches("luna: ").to_owned();
            bail!("luna {}: {line}", args.first().unwrap_or(&""));
        }
        Ok(out)
    }

    /// Runs `luna` with `args`. Returns exit code, stdout and stderr.
    pub fn luna_code(&self, args: &[&str]) -> Result<(i32, String, String)> {
        let exe = std::env::current_exe()?;
        let out_path = self.local().join("out");
        let err_path = self.local().join("err");
        let mut command = Command::new(exe);
        command.args(args).stdin(Stdio::null()).process_group(0);
        // files, not pipes: a daemon started by the command would keep a pipe open, and reading it would never end
        let child = command.stdout(fs::File::create(&out_path)?).stderr(fs::File::create(&err_path)?).spawn()?;
        let Outcome::Exited(status) = limited::wait(child, COMMAND)? else {
            bail!("luna {} did not finish within {} s", args.join(" "), COMMAND.as_secs());
        };
        let text = |p: &Path| fs::read(p).map(String::from_utf8_lossy_owned);
        Ok((status.code().unwrap_or(-1), text(&out_path)?, text(&err_path)?))
    }

    /// Creates a sparse file of `bytes`, and serves it as the LUN `name` of the first site.
    pub fn serve(&mut self, name: &str, bytes: u64) -> Result<()> {
        self.create_lun(name, bytes)?;
        self.serve_existing(name)
    }

    fn serve_existing(&mut self, name: &str) -> Result<()> {
        let (server, lun) = self.start_server(name)?;
        self.serve.push(server);
        self.lun = lun;
        Ok(())
    }

    fn lun_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.img"))
    }

    fn create_lun(&self, name: &str, bytes: u64) -> Result<()> {
        let file = self.lun_file(name);
        fs::File::create(&file)?.set_len(bytes).with_context(|| format!("cannot create {}", file.display()))
    }

    /// Returns the server and the address of its LUN, which it prints in its first line.
    fn start_server(&self, name: &str) -> Result<(Child, String)> {
        let socket = self.dir.join(format!("{name}.sock"));
        let err_path = self.local().join("serve.err");
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("serve").arg(self.lun_file(name)).arg("--socket").arg(&socket).args(["--export", "demo"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(fs::File::create(&err_path)?).process_group(0);
        let mut child = command.spawn().context("cannot start luna serve")?;
        let line = child.stdout.take().and_then(|out| BufReader::new(out).lines().next()?.ok()).unwrap_or_default();
        let Some(lun) = line.trim().strip_prefix("listening on ") else {
            stop_server(child);
            let errors = fs::read_to_string(&err_path).unwrap_or_default();
            bail!("luna serve did not start: {}", errors.lines().last().unwrap_or("no error message"));
        };
        Ok((child, lun.to_owned()))
    }

    /// Ends the server of the first LUN.
    pub fn remove_first_lun(&mut self) {
        stop_server(self.serve.remove(0));
    }

    /// Mounts the LUN for host number `n`.
    pub fn mount(&self, n: usize) -> Result<()> {
        self.mount_on(&self.hosts[n], &self.lun)
    }

    fn mount_on(&self, host: &Host, lun: &str) -> Result<()> {
        let log = self.local().join(format!("{}.log", host.name));
        let dir = host.dir.display().to_string();
        let log = log.display().to_string();
        let options = if kernel_can_resume() { "discard,resume" } else { "discard" };
        self.luna(&["mount", lun, &dir, "--name", &host.name, "--listen", "127.0.0.1:0", "-o", options, "--log", &log])?;
        Ok(())
    }

    /// Creates a LUN of `bytes` with a volume, and mounts it on [`Self::remote`]. Returns the address of the LUN.
    pub fn create_second_site(&mut self, bytes: u64) -> Result<String> {
        self.create_lun(REMOTE, bytes)?;
        let (server, lun) = self.start_server(REMOTE)?;
        self.remote_server = Some(server);
        self.luna(&["mkfs", &lun, "--label", "demo-remote", "--slots", "2", "--yes"])?;
        self.mount_on(&self.remote, &lun)?;
        Ok(lun)
    }

    /// Kills the daemons and the storage server of the first site, as a power failure would, and removes its dead mounts.
    pub fn lose_first_site(&mut self) -> Result<()> {
        let find = |host: &Host| daemon::daemon(&host.dir).with_context(|| format!("the daemon of {} is not running", host.name));
        let daemons = self.hosts.iter().map(find).collect::<Result<Vec<_>>>()?;
        daemons.iter().for_each(daemon::Daemon::kill);
        for mut server in std::mem::take(&mut self.serve) {
            server.kill()?;
            server.wait()?;
        }
        for (host, daemon) in self.hosts.iter().zip(&daemons) {
            ensure!(daemon.wait(COMMAND)?, "the daemon of {} did not exit within {} s", host.name, COMMAND.as_secs());
            self.remove_mount(host);
        }
        Ok(())
    }

    /// Undoes [`Self::lose_first_site`].
    pub fn restart_first_site(&mut self) -> Result<()> {
        self.serve_existing(NEW_LUN)?;
        (0..self.hosts.len()).try_for_each(|n| self.mount(n))
    }

    /// Unmounts a host, even if its daemon has exited.
    pub fn remove_mount(&self, host: &Host) {
        let dir = host.dir.display().to_string();
        if matches!(mounts::at(&host.dir), Ok(Some(_))) && self.luna(&["umount", &dir]).is_err() {
            let _ = self.luna(&["umount", "--lazy", &dir]);
        }
    }

    /// Shell commands that clean up what `--keep` left running.
    pub fn stop_commands(&self) -> String {
        let umounts: Vec<String> = self.all_hosts().map(|h| format!("luna umount {}", h.dir.display())).collect();
        let kill = self.serve.iter().chain(&self.remote_server).map(|c| format!("; kill {}", c.id())).collect::<String>();
        format!("{}{kill}; rm -r {}", umounts.join("; "), self.dir.display())
    }

    /// Dropping this no longer cleans up.
    pub fn keep_running(&mut self) {
        self.keeps_running = true;
    }

    fn tear_down(&mut self) {
        for host in self.all_hosts().filter(|_| !self.plain) {
            self.remove_mount(host);
        }
        std::mem::take(&mut self.serve).into_iter().chain(self.remote_server.take()).for_each(stop_server);
        let has_mounts = self.all_hosts().any(|h| matches!(mounts::at(&h.dir), Ok(Some(_))));
        if has_mounts && !self.plain {
            eprintln!("luna: {} still has mounts and was not removed; unmount them with 'luna umount --lazy'", self.dir.display());
        } else if self.own_dir {
            let _ = fs::remove_dir_all(&self.dir);
        } else {
            // the directory was given with --dir: remove only the files of the demo
            for h in self.all_hosts() {
                let _ = if self.plain { fs::remove_file(&h.dir) } else { fs::remove_dir(&h.dir) };
            }
            for name in ["local", "plain"] {
                let _ = fs::remove_dir_all(self.dir.join(name));
            }
            for name in ["lun", NEW_LUN, REMOTE] {
                for end in ["img", "img.fence", "img.fence.new", "sock"] {
                    let _ = fs::remove_file(self.dir.join(format!("{name}.{end}")));
                }
            }
        }
    }
}

/// Asks a process to exit, and kills it if it does not.
pub fn stop_server(mut serve: Child) {
    let pid = rustix::process::Pid::from_child(&serve);
    let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    let start = Instant::now();
    while matches!(serve.try_wait(), Ok(None)) && start.elapsed() < Duration::from_secs(5) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let _ = serve.kill();
    let _ = serve.wait();
}

impl Drop for World {
    fn drop(&mut self) {
        if !self.keeps_running {
            self.tear_down();
        }
    }
}

/// Creates a directory in the system's temporary directory.
fn new_temporary() -> Result<PathBuf> {
    for n in 0..1000 {
        let dir = std::env::temp_dir().join(format!("luna-demo-{}-{n}", std::process::id()));
        match fs::create_dir(&dir) {
            Ok(()) => return Ok(dir),
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e).with_context(|| format!("cannot create {}", dir.display())),
        }
    }
    bail!("cannot create a directory in {}: too many old ones; remove luna-demo-*", std::env::temp_dir().display())
}

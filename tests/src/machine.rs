//! Simulated machines: hosts with their own root file system, processes, network, host name and services.
//!
//! A [`crate::Cluster`] only needs mounts. Programs such as libvirt also want to be alone on their machine, with files in `/etc`, `/run`
//! and `/var/lib`. `tests/hosts/init.sh` gives them this with namespaces and an overlay; `tests/hosts/setup.sh` unpacks these programs.
//!
//! Invariant: dropping [`Machines`] ends all their processes and mounts, because the first process of a PID namespace takes the others
//! along.

use crate::{
    Output, Result, luna_bin,
    net::Net,
    proc::{finish, tool},
    wait_until,
};
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

/// The working directory of all commands.
pub const HOME: &str = "/root";

/// Machines on one network. Those of a site share one LUN, which each of them sees as `/dev/mapper/mpatha`.
#[derive(Debug)]
pub struct Machines {
    /// All machines, called `hosta`, `hostb` and so on.
    pub all: Vec<Machine>,
    /// The loop device of each LUN, which the kernel removes when it is closed.
    luns: Vec<File>,
    dir: PathBuf,
    /// The control groups of the machines with systemd.
    groups: Vec<PathBuf>,
    is_successful: bool,
    /// Host `n` of it is machine `n`.
    pub net: Net,
}

/// One simulated machine.
#[derive(Debug)]
pub struct Machine {
    /// Its host name.
    pub name: String,
    parent: Child,
    /// Process id of its first process.
    init: i32,
    lun: String,
}

/// The unpacked packages below `target/hosts`, as pairs of the libvirt version and the directory, older versions first.
pub fn layers() -> Vec<(u32, PathBuf)> {
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/hosts");
    let layer = |entry: fs::DirEntry| {
        let version: u32 = entry.file_name().to_str()?.split('.').next()?.parse().ok()?;
        Some((version, entry.path().canonicalize().ok()?))
    };
    let mut found: Vec<_> = fs::read_dir(target).into_iter().flatten().flatten().filter_map(layer).collect();
    found.sort();
    found
}

/// Assembles `tests/hosts/guest.S` into a disk image.
pub fn build_guest(image: &Path) -> Result {
    let (source, object) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts/guest.S"), image.with_extension("o"));
    let (source, object, image) = (source.display().to_string(), object.display().to_string(), image.display().to_string());
    tool("as", &["--32", "-o", &object, &source])?;
    tool("ld", &["-m", "elf_i386", "-Ttext=0x7c00", "--oformat=binary", "-o", &image, &object]).map(drop)
}

impl Machines {
    /// Starts `count` machines with the packages in `layer`, and an empty LUN of 16 GiB.
    pub fn start(count: usize, layer: &Path) -> Result<Self> {
        Self::start_sites(&[count], layer)
    }

    /// Like [`Self::start`], with a LUN for each site. `counts` has the number of machines at each.
    pub fn start_sites(counts: &[usize], layer: &Path) -> Result<Self> {
        let total = counts.iter().sum();
        let dir = tempfile::TempDir::with_prefix("lm-")?.keep();
        let mut machines = Self { all: Vec::new(), luns: Vec::new(), dir, groups: Vec::new(), is_successful: false, net: Net::new(total)? };
        let name = |n: usize| format!("host{}", char::from(b'a' + n as u8));
        let names: String = (0..total).map(|n| format!("10.77.0.{} {}\n", n + 1, name(n))).collect();
        for count in counts {
            let lun = machines.add_lun()?;
            for n in machines.all.len()..machines.all.len() + count {
                let machine = machines.boot(&name(n), &machines.net.namespaces[n], layer, &names, &lun)?;
                machines.all.push(machine);
            }
        }
        Ok(machines)
    }

    fn add_lun(&mut self) -> Result<String> {
        let file = self.dir.join(format!("lun{}.img", self.luns.len()));
        File::create(&file)?.set_len(16 << 30)?;
        let device = tool("losetup", &["--find", "--show", "--direct-io=on", &file.display().to_string()])?.trim().to_owned();
        self.luns.push(File::open(&device)?);
        tool("losetup", &["-d", &device])?;
        Ok(device)
    }

    fn boot(&self, name: &str, namespace: &str, layer: &Path, names: &str, lun: &str) -> Result<Machine> {
        let dir = self.dir.join(name);
        fs::create_dir_all(&dir)?;
        fs::write(self.dir.join(format!("{name}.hosts")), names)?;
        let log = self.dir.join(format!("{name}.log"));
        let out = File::create(&log)?;
        let mut command = Command::new("setpriv");
        // If the test is killed, so is the machine.
        command.args(["--pdeathsig", "KILL", "nsenter", &format!("--net=/run/netns/{namespace}"), "unshare"]);
        command.args(["--pid", "--fork", "--kill-child", "--mount", "--uts", "--ipc", "--propagation", "private", "bash"]);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts/init.sh"));
        command.arg(&dir).arg(name).arg(layer).arg(luna_bin().canonicalize()?).arg(lun).current_dir("/");
        let parent = command.stdin(Stdio::null()).stderr(out.try_clone()?).stdout(out).spawn().context("cannot run setpriv")?;
        let mut machine = Machine { name: name.into(), parent, init: 0, lun: lun.into() };
        let said = || fs::read_to_string(&log).unwrap_or_default();
        wait_until("the machine", Duration::from_secs(30), || {
            said().ends_with("ready\n") || machine.parent.try_wait().is_ok_and(|s| s.is_some())
        })?;
        ensure!(said().ends_with("ready\n"), "{name} has not started: {}", said());
        let parent = machine.parent.id();
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        machine.init = children.trim().parse().with_context(|| format!("{name}: no first process: {children}"))?;
        Ok(machine)
    }

    /// Replaces a machine that is off with a newly installed one of the same name.
    pub fn power_on(&mut self, number: usize, layer: &Path) -> Result {
        self.all[number].parent.wait()?;
        let Machine { name, lun, .. } = &self.all[number];
        let names = fs::read_to_string(self.dir.join(format!("{name}.hosts")))?;
        self.all[number] = self.boot(name, &self.net.namespaces[number], layer, &names, lun)?;
        Ok(())
    }

    /// Makes systemd the first process of a machine. Call it before anything else runs there.
    pub fn start_systemd(&mut self, number: usize) -> Result {
        let machine = &self.all[number];
        let hierarchy = tool("findmnt", &["--first-only", "-n", "-t", "cgroup2", "-o", "TARGET"])?;
        let group = Path::new(hierarchy.trim()).join(format!("luna-machine-{:x}", fastrand::u64(..)));
        fs::create_dir(&group)?;
        self.groups.push(group.clone());
        fs::write(group.join("cgroup.procs"), machine.init.to_string())?;
        fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts/systemd.sh"), machine.path("/tmp/systemd.sh"))?;
        kill_process(Pid::from_raw(machine.init).context("the machine has not started")?, Signal::USR1)?;
        wait_until("systemd has booted", Duration::from_mins(2), || {
            machine.sh("systemctl is-active basic.target").is_ok_and(|state| state.out == "active\n")
        })
    }

    /// Starts libvirt and an SSH server on all machines.
    pub fn start_libvirt(&self) -> Result {
        self.start_libvirt_on(&self.all)
    }

    /// The same on some of them.
    pub fn start_libvirt_on(&self, machines: &[Machine]) -> Result {
        let key = self.dir.join("key");
        if !key.exists() {
            machines[0].sh("ssh-keygen -q -t ed25519 -N '' -f /tmp/key")?.ok("ssh-keygen")?;
            ["key", "key.pub"].iter().try_for_each(|name| fs::copy(machines[0].path("/tmp").join(name), self.dir.join(name)).map(drop))?;
        }
        let keys = [fs::read(&key)?, fs::read(key.with_extension("pub"))?];
        let script = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts/libvirt.sh"))?;
        let start = |machine: &Machine| -> Result {
            for (name, content) in [("key", &keys[0]), ("key.pub", &keys[1]), ("libvirt.sh", &script)] {
                fs::write(machine.path(&format!("/tmp/{name}")), content)?;
            }
            machine.sh("bash /tmp/libvirt.sh /tmp/key")?.ok(&format!("starting libvirt on {}", machine.name)).map(drop)
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = machines.iter().map(|machine| scope.spawn(|| start(machine))).collect();
            threads.into_iter().try_for_each(|t| t.join().expect("no panic"))
        })
    }

    /// The machine called `name`.
    pub fn named(&self, name: &str) -> Result<&Machine> {
        self.all.iter().find(|m| m.name == name).with_context(|| format!("no machine is called {name}"))
    }

    /// Drops the machines without printing their logs.
    pub fn dismiss(mut self) {
        self.is_successful = true;
    }

    /// Unmounts the volume everywhere and checks it.
    pub fn finish(mut self, mount: &str) -> Result {
        let mut running: Vec<&Machine> = self.all.iter().filter(|machine| machine.is_running()).collect();
        for machine in &running {
            machine.sh(&format!("luna umount {mount}"))?.ok(&format!("{}: luna umount", machine.name))?;
        }
        running.dedup_by_key(|machine| machine.lun.clone());
        for machine in running {
            machine.sh("luna fsck -n /dev/mapper/mpatha")?.ok("fsck -n")?;
        }
        self.is_successful = true;
        Ok(())
    }
}

impl Machine {
    /// Kills all its processes together. Its root file system is lost with them.
    pub fn power_off(&self) -> Result {
        kill_process(Pid::from_raw(self.init).context("the machine has not started")?, Signal::KILL)?;
        wait_until("the end of the machine", Duration::from_mins(1), || !self.is_running())
    }

    /// Whether it has not been powered off.
    pub fn is_running(&self) -> bool {
        Path::new(&format!("/proc/{}", self.init)).exists()
    }

    /// Runs a shell script on this machine, in [`HOME`]. It ends at the first command that fails.
    pub fn sh(&self, script: &str) -> Result<Output> {
        let mut command = Command::new("nsenter");
        command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin").env("HOME", HOME).env("LC_ALL", "C.UTF-8");
        command.args(["-t", &self.init.to_string(), "--mount", "--uts", "--ipc", "--net", "--pid"]);
        command.args(["env", "-C", HOME, "bash", "-euo", "pipefail", "-c"]);
        finish(command.arg(script), &format!("a script on {}", self.name))
    }

    /// The path through which this process sees the file `path` of the machine. A relative path is below its [`HOME`].
    pub fn path(&self, path: &str) -> PathBuf {
        let full = Path::new(HOME).join(path);
        PathBuf::from(format!("/proc/{}/root{}", self.init, full.display()))
    }

    /// The end of the log files below `/var/log` and `/run/luna`, for errors.
    pub fn logs(&self) -> String {
        let tail = "shopt -s nullglob globstar; tail -v -n 15 /run/luna/*.log /var/log/libvirt{d.log,/**/*.log} 2>/dev/null || true";
        self.sh(tail).map_or_default(|o| o.out)
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if !self.is_successful {
            self.all.iter().for_each(|m| eprintln!("--- {}\n{}", m.name, m.logs()));
        }
        for machine in &mut self.all {
            let _ = machine.parent.kill();
        }
        for machine in &mut self.all {
            let _ = machine.parent.wait();
            let _ = wait_until("the processes", Duration::from_secs(20), || !machine.is_running());
        }
        for group in &self.groups {
            let _ = tool("find", &[&group.display().to_string(), "-depth", "-type", "d", "-delete"]);
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

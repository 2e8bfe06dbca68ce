//! The mount option `on_evict`, and the program `stop-vms` for it.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, have, luna_bin, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

const LIMIT: Duration = Duration::from_secs(90);

/// A process that is killed when the test ends.
pub(crate) struct Process(Child);

impl Process {
    /// Starts a process, and waits for its first line of output.
    fn start(command: &mut Command) -> Result<Self> {
        let mut process = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let stdout = process.0.stdout.as_mut().context("no pipe")?;
        let line = std::io::BufRead::lines(std::io::BufReader::new(stdout)).next();
        line.with_context(|| format!("{command:?} has failed"))??;
        Ok(process)
    }

    /// A paused VM without a guest.
    pub(crate) fn vm(image: &Path) -> Result<Self> {
        File::create(image)?.set_len(1 << 20)?;
        Self::vm_on("file", image)
    }

    /// The same on an existing file or device.
    pub(crate) fn vm_on(driver: &str, image: &Path) -> Result<Self> {
        let mut command = Command::new("qemu-system-x86_64");
        command.args(["-machine", "none", "-nodefaults", "-display", "none", "-S", "-qmp", "stdio", "-blockdev"]);
        let vm = Self::start(command.arg(format!("driver={driver},node-name=disk,filename={}", image.display())))?;
        let has_image = || {
            fs::read_dir(format!("/proc/{}/fd", vm.0.id()))
                .into_iter()
                .flatten()
                .flatten()
                .any(|fd| fd.path().read_link().is_ok_and(|to| to == image))
        };
        wait_until("QEMU opens its image", LIMIT, has_image)?;
        Ok(vm)
    }

    /// The first process of a PID namespace, which has `file` open and `root` as its root directory.
    pub(crate) fn namespace(root: &Path, file: &Path) -> Result<Self> {
        let script = r#"open(my $file, "<", $ARGV[1]) or die; chroot($ARGV[0]) or die; $| = 1; print "ready\n"; <STDIN>"#;
        Self::start(Command::new("unshare").args(["--pid", "--kill-child", "perl", "-e", script]).arg(root).arg(file))
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.0.try_wait().is_ok_and(|status| status.is_some())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn mount(cluster: &Cluster, host: usize, program: &Path) -> Result<Output> {
    let mut command = cluster.mount_command(host, &cluster.hosts[host].name);
    command.arg("-o").arg(format!("on_evict={}", program.display())).env("LIBMOUNT_FSTAB", cluster.dir.join("fstab"));
    cluster.command(&mut command)
}

fn log_of(cluster: &Cluster, host: usize) -> String {
    fs::read_to_string(cluster.dir.join(format!("{}.log", cluster.hosts[host].name))).unwrap_or_default()
}

/// Whether the process that would run `program` exists.
pub(crate) fn has_runner(program: &Path) -> bool {
    let lines =
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
    lines.into_iter().any(|line| line.contains("\0on-evict\0") && line.contains(&*program.to_string_lossy()))
}

#[test]
fn the_program_runs_when_the_daemon_dies_but_not_for_an_unmount() -> Result {
    let mut cluster = Cluster::with("on-evict", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let program = cluster.dir.join("program");
    let refusal = |program: &Path| mount(&cluster, host, program).map(|out| if out.code == 1 { out.err } else { String::new() });
    ensure!(refusal(&program)?.contains("there is no such program"));
    ensure!(refusal(&cluster.dir.join("luna/stop-vms"))?.contains("install Luna's package"));
    ensure!(refusal(Path::new("program"))?.contains("absolute path"));
    fs::write(&program, "#!/bin/sh\necho \"called with $1 because $2\"\nexit 7\n")?;
    ensure!(refusal(&program)?.contains("not executable"));
    fs::set_permissions(&program, Permissions::from_mode(0o755))?;

    mount(&cluster, host, &program)?.ok("mount")?;
    ensure!(has_runner(&program));
    cluster.umount(host)?;
    ensure!(!has_runner(&program), "the unmount has left a process");
    ensure!(!log_of(&cluster, host).contains("called with"), "the program ran for an unmount");

    mount(&cluster, host, &program)?.ok("mount")?;
    cluster.kill(host)?;
    wait_until("the program has run", LIMIT, || !has_runner(&program))?;
    let log = log_of(&cluster, host);
    let call = format!("called with {} because the daemon has crashed or was killed\n", cluster.hosts[host].dir.display());
    ensure!(log.matches(&call).count() == 1 && log.contains("exit status: 7"), "{log}");
    cluster.mount(host)?;
    cluster.finish()
}

#[test]
fn a_host_without_the_lun_stops_its_guests_and_mounts_again() -> Result {
    if !have("qemu-system-x86_64") {
        luna_prerequisite::missing("qemu-system-x86_64", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let mut cluster = Cluster::with("stop-vms", Setup { hosts: 1, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let dir = cluster.hosts[host].dir.clone();
    let cable = cluster.own_cable(host)?;
    let program = cluster.dir.join("stop-vms");
    symlink(luna_bin().canonicalize()?, &program)?;
    let lun = format!("nbd+unix:///lun?socket={}", cable.socket.display());
    let options = format!("name=host-b,listen=127.0.0.1:0,log={},on_evict={}", cluster.dir.join("host-b.log").display(), program.display());
    fs::write(cluster.dir.join("fstab"), format!("{lun} {} luna _netdev,{options} 0 0\n", dir.display()))?;
    mount(&cluster, host, &program)?.ok("mount")?;

    let image = dir.join("vm.raw");
    let hung = Process::vm(&dir.join("hung.raw"))?;
    kill_process(Pid::from_child(&hung.0), Signal::STOP)?;
    let null = Path::new("/dev/null");
    let empty = cluster.dir.join("empty");
    fs::create_dir(&empty)?;
    let mut affected = [
        ("a paused VM", Process::vm(&image)?),
        ("a VM that hangs", hung),
        ("a container with an open file", Process::namespace(&empty, &image)?),
        ("a container with its root on the volume", Process::namespace(&dir, null)?),
    ];
    let mut others = [
        ("a VM on another mount", Process::vm(&cluster.path(0, "other.raw"))?),
        ("a container on local storage", Process::namespace(&empty, null)?),
        ("a process that is no guest", Process::namespace(Path::new("/"), &image)?),
    ];
    File::open(&image)?.sync_all()?;
    cluster.evict_after_lease()?;

    cable.cut();
    for (what, process) in &mut affected {
        wait_until(&format!("{what} is killed while the LUN is unreachable"), LIMIT, || process.has_exited())?;
    }
    cable.heal();
    wait_until("stop-vms has finished", LIMIT, || log_of(&cluster, host).contains("the on_evict program has"))?;
    let log = log_of(&cluster, host);
    ensure!(log.contains("the on_evict program has finished") && log.matches("running the on_evict program").count() == 1, "{log}");
    for (what, process) in &mut others {
        ensure!(!process.has_exited(), "{what} was killed: {log}");
    }
    ensure!(cluster.status(host)?["state"] == "member" && image.metadata()?.len() == 1 << 20, "{log}");
    ensure!(has_runner(&program), "the new mount has no on_evict program");
    drop(others);
    cluster.finish()
}

/// A `failover` above the lease selects the rule of a SAN. The other host never needs a lock of this one.
#[test]
fn a_host_that_alone_loses_the_lun_is_evicted_although_it_blocks_no_other() -> Result {
    let mut cluster = Cluster::with("cut-off", Setup { hosts: 1, ..Setup::default() })?;
    cluster.luna(&["tune", &cluster.hosts[0].dir.display().to_string(), "failover=15s"])?.ok("tune")?;
    let host = cluster.add_host()?;
    let cable = cluster.own_cable(host)?;
    mount(&cluster, host, Path::new("/bin/true"))?.ok("mount")?;
    // The request to be evicted travels in a heartbeat.
    std::thread::sleep(Duration::from_secs(5));

    cable.cut();
    let has_run = wait_until("the program has run", LIMIT, || log_of(&cluster, host).contains("the on_evict program has finished"));
    cable.heal();
    has_run?;
    cluster.kill(host)?;
    cluster.mount(host)?;
    cluster.finish()
}

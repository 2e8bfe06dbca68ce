//! Freezes a Linux guest through the real qemu-guest-agent.

use super::platform::{IMAGE, SOURCES, VM, VM_CONFIGURATION, domain, host, volume};
use anyhow::{Context, ensure};
use luna_guests::Host;
use luna_tests::{Cluster, Result, have, run_in, wait_until};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_mins(2);

/// Dropping it sends SIGKILL.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Vm {
    host: Host,
    directory: PathBuf,
    _qemu: Process,
}

fn fails_with<T>(result: Result<T>, words: &str) -> Result {
    let error = result.err().with_context(|| format!("expected the error '{words}'"))?;
    ensure!(format!("{error:#}").contains(words), "expected '{words}': {error:#}");
    Ok(())
}

impl Vm {
    fn ask(&self, command: &str, arguments: &Value) -> Result<Value> {
        let request = json!({ "execute": command, "arguments": arguments }).to_string();
        let reply = run_in(&self.host.root, &self.host.virsh.to_string_lossy(), &["qemu-agent-command", &request])?;
        Ok(serde_json::from_str::<Value>(&reply)?["return"].take())
    }

    fn require_state(&self, state: &str) -> Result {
        let found = self.ask("guest-fsfreeze-status", &json!({}))?;
        ensure!(found == state, "the guest is {found}");
        Ok(())
    }

    fn await_thaw(&self) -> Result {
        let locks = fs::read_dir(self.host.root.join("run/luna/guests"))?.collect::<std::io::Result<Vec<_>>>()?;
        let is_settled =
            |path: PathBuf| File::open(&path).is_ok_and(|file| file.try_lock().is_ok()) && fs::read(path).is_ok_and(|mark| mark.is_empty());
        wait_until("the end of the watchdogs", PATIENCE, || locks.iter().all(|lock| is_settled(lock.path())))?;
        self.require_state("thawed")
    }

    fn file_in_snapshot(&self, cluster: &Cluster, name: &str) -> Result<String> {
        let snapshot = cluster.luna(&["snapshot", &self.directory.join(IMAGE).to_string_lossy(), "--name", name])?.ok("snapshot")?.out;
        run_in(&cluster.dir, "debugfs", &["-R", "cat file", snapshot.trim()])
    }

    fn check_concurrent_users(&self) -> Result {
        thread::scope(|scope| {
            let jobs = [(); 3].map(|()| scope.spawn(|| self.host.freeze(&self.directory)?.thaw()));
            jobs.into_iter().try_for_each(|job| job.join().ok().context("a job has panicked")?)
        })?;
        ensure!(self.ask("guest-fsfreeze-freeze", &json!({}))? == 1);
        fails_with(self.host.freeze(&self.directory), "another application has frozen")?;
        self.require_state("frozen")?;
        self.ask("guest-fsfreeze-thaw", &json!({})).map(drop)
    }

    fn check_time_limits(&self) -> Result {
        let stuck_job = Host { max_frozen: Duration::from_millis(100), ..self.host.clone() }.freeze(&self.directory)?;
        self.await_thaw()?;
        fails_with(stuck_job.thaw(), "it was thawed after")?;
        self.ask("guest-file-open", &json!({ "path": "/slow", "mode": "w" }))?;
        ensure!(Host { agent_timeout: Duration::from_secs(2), ..self.host.clone() }.freeze(&self.directory).is_err());
        self.await_thaw()
    }

    /// `sleep` stands for the job.
    fn check_sigkill(&self, kills_watchdog: bool) -> Result {
        let host = Host { max_frozen: 2 * PATIENCE, ..self.host.clone() };
        let mut job = Process(Command::new("sleep").arg("600").stdout(Stdio::piped()).spawn()?);
        let mut command = Command::new(&host.luna);
        command.arg(luna_guests::watchdog::COMMAND).arg(json!({ "host": host, "guest": { "proxmox": 100 }, "freezes": true }).to_string());
        let mut watchdog = Process(command.stdin(job.0.stdout.take().context("no pipe")?).stdout(Stdio::piped()).spawn()?);
        let reply = BufReader::new(watchdog.0.stdout.take().context("no pipe")?).lines().next().context("no reply")??;
        ensure!(reply == r#"{"error":null}"#, "{reply}");
        rustix::process::kill_process(rustix::process::Pid::from_child(&watchdog.0), rustix::process::Signal::TERM)?;
        if kills_watchdog {
            drop(watchdog);
            self.require_state("frozen")?;
            ensure!(host.thaw_abandoned().is_empty());
        }
        drop(job);
        self.await_thaw()
    }
}

#[test]
fn a_real_agent_freezes_its_guest_which_is_always_thawed() -> Result {
    let kernel = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/guest");
    if !kernel.join("modules").exists() || !["qemu-ga", "qemu-system-x86_64", "busybox"].into_iter().all(have) {
        luna_prerequisite::missing("QEMU, its guest agent, busybox and a guest kernel", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let (cluster, directory) = volume("guest-agent")?;
    let host = host(&cluster, "node")?;
    let root = host.root.clone();
    fs::write(root.join(VM_CONFIGURATION), VM)?;
    host.freeze(&directory).context("a stopped VM needs no freeze")?.thaw()?;
    let qemu = Command::new(Path::new(SOURCES).join("boot.sh")).arg(kernel).arg(directory.join(IMAGE)).current_dir(&root).spawn()?;
    let vm = Vm { host, directory, _qemu: Process(qemu) };
    let console = || fs::read_to_string(root.join("console")).unwrap_or_default();
    wait_until("the boot", PATIENCE, || console().contains("is ready")).with_context(console)?;
    vm.require_state("thawed")?;

    ensure!(!vm.file_in_snapshot(&cluster, "running")?.contains("page cache"));
    let frozen = vm.host.freeze(&vm.directory)?;
    ensure!(vm.file_in_snapshot(&cluster, "frozen")?.contains("page cache"));
    drop(frozen);
    vm.require_state("thawed")?;
    vm.check_concurrent_users()?;
    vm.check_time_limits()?;
    vm.check_sigkill(false)?;
    vm.check_sigkill(true)?;

    fs::remove_file(root.join(VM_CONFIGURATION))?;
    fails_with(vm.host.freeze(&vm.directory), "it is not a VM of")?;
    fails_with(vm.host.freeze(&cluster.path(1, "images/100")), "it runs on")?;

    fs::write(root.join("run/libvirt/qemu/web.xml"), format!("<domstatus>{}</domstatus>", domain("web", &vm.directory, "")))?;
    vm.check_concurrent_users().context("libvirt")?;
    vm.check_time_limits().context("libvirt")?;
    let job = "<job type='none' async='migration out'/>";
    fs::write(root.join("run/libvirt/qemu/web.xml"), format!("<domstatus>{job}{}</domstatus>", domain("web", &vm.directory, "")))?;
    fails_with(vm.host.freeze(&vm.directory), "it is being migrated")?;
    drop(vm);
    cluster.finish()
}

//! Replication through the real `ssh` and `sshd`, with the client configuration and the restricted key line of docs/disaster-recovery.md.
//!
//! Invariant: the keys and the configuration of both sides are in the test's directory, and every host name leads to a loopback port of the test.

use anyhow::{Context, bail, ensure};
use luna_tests::{Cluster, Output, Result, Setup, have, io::fill, luna_bin, recipe, tool, wait_until};
use rustix::net::{AddressFamily, SocketType};
use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddrV4},
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt, PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, SystemTime},
};

const PAGE: &str = "docs/disaster-recovery.md";
/// The page's names for two hosts of the second site. Here, only the first one has an SSH server.
const HOST: &str = "luna-b1";
const UNREACHABLE_HOST: &str = "luna-b2";
const IMAGE: &str = "vm.raw";
const IMAGE_BYTES: usize = 2 << 20;
const DAY: Duration = Duration::from_hours(24);

/// The block of the page that contains `words`.
fn documented_block(words: &str) -> Result<String> {
    let block = recipe::blocks(PAGE)?.into_iter().find(|block| block.text.contains(words));
    Ok(block.with_context(|| format!("{PAGE} has no block with '{words}'"))?.text)
}

/// A loopback port that refuses connections, and that no other test can take.
struct ClosedPort {
    number: u16,
    _socket: OwnedFd,
}

impl ClosedPort {
    fn new() -> Result<Self> {
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, rustix::net::SocketFlags::CLOEXEC, None)?;
        rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
        let number = SocketAddrV4::try_from(rustix::net::getsockname(&socket)?)?.port();
        Ok(Self { number, _socket: socket })
    }
}

/// An SSH server. Dropping it kills the process.
struct Sshd {
    child: Child,
    port: u16,
}

impl Sshd {
    /// Starts a server that keeps its files in `dir`. That is also the home directory of its sessions.
    fn start(dir: &Path) -> Result<Self> {
        let shown = dir.display();
        let config = format!(
            "ListenAddress 127.0.0.1\nHostKey {shown}/host-key\nAuthorizedKeysFile {shown}/authorized_keys\nPidFile none\nStrictModes no\n\
             UsePAM no\nAuthenticationMethods publickey\nPermitUserRC no\nKexAlgorithms curve25519-sha256\n\
             SetEnv HOME={shown} PATH={shown}/bin:/usr/bin:/bin\n"
        );
        fs::write(dir.join("sshd_config"), config)?;
        // sshd needs this empty directory for privilege separation. Only the system's service would create it.
        fs::create_dir_all("/run/sshd")?;
        let log_path = dir.join("sshd.log");
        let log = || fs::read_to_string(&log_path).unwrap_or_default();
        // Another process can take a free port before sshd binds it.
        for _ in 0..5 {
            let port = ClosedPort::new()?.number;
            let mut command = Command::new("/usr/sbin/sshd");
            command.args(["-D", "-e", "-p", &port.to_string(), "-f"]).arg(dir.join("sshd_config"));
            let mut sshd = Self { child: command.stdin(Stdio::null()).stderr(File::create(&log_path)?).spawn()?, port };
            let is_listening = || log().contains("Server listening on");
            wait_until("the start of sshd", Duration::from_mins(1), || is_listening() || !matches!(sshd.child.try_wait(), Ok(None)))?;
            if is_listening() {
                return Ok(sshd);
            }
        }
        bail!("sshd did not start: {}", log())
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Two volumes with one host each, prepared as the page says.
struct Sites {
    sshd: Sshd,
    closed_port: ClosedPort,
    /// Takes the place of /etc/luna and of the home directory on the target.
    ssh_dir: PathBuf,
    source: Cluster,
    target: Cluster,
}

impl Sites {
    /// Returns `None` if the test is to be skipped.
    fn new(name: &str) -> Result<Option<Self>> {
        if !have("sshd") {
            luna_prerequisite::missing("sshd from the package openssh-server", luna_prerequisite::RUN_SETUP);
            return Ok(None);
        }
        let setup = Setup { hosts: 1, slots: 2, ..Setup::default() };
        let source = Cluster::with(&format!("{name}-a"), setup.clone())?;
        let target = Cluster::with(&format!("{name}-b"), setup)?;
        let mut content = vec![0; IMAGE_BYTES];
        fill(&mut content, 1);
        fs::write(source.path(0, IMAGE), content)?;
        fs::create_dir(target.path(0, "replica"))?;

        let ssh_dir = target.dir.join("ssh");
        fs::create_dir_all(ssh_dir.join("bin"))?;
        symlink(luna_bin().canonicalize()?, ssh_dir.join("bin/luna"))?;
        for key in ["host-key", "replication-key"] {
            tool("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &ssh_dir.join(key).display().to_string()])?;
        }
        let sites = Self { sshd: Sshd::start(&ssh_dir)?, closed_port: ClosedPort::new()?, ssh_dir, source, target };
        sites.configure_client()?;
        sites.trust_host_key("host-key")?;
        sites.authorize(&sites.documented_key_options()?)?;
        Ok(Some(sites))
    }

    fn configure_client(&self) -> Result {
        let shown = self.ssh_dir.display().to_string();
        // ssh uses the first value that it finds for an option.
        let overrides = format!(
            "HostName 127.0.0.1\nGlobalKnownHostsFile none\nIdentityAgent none\nHost {HOST}\nPort {}\nHost *\nPort {}\n",
            self.sshd.port, self.closed_port.number
        );
        fs::write(self.ssh_dir.join("config"), overrides + &documented_block("IdentityFile")?.replace("/etc/luna", &shown))?;
        // A shell writes the wrapper: a descriptor for writing that another test's child has inherited would make it fail with ETXTBSY.
        let wrapper = self.ssh_dir.join("bin/ssh");
        let script = format!("#!/bin/sh\nexec /usr/bin/ssh -F {shown}/config \"$@\"\n");
        tool("sh", &["-c", "printf %s \"$1\" >\"$0\"", &wrapper.display().to_string(), &script])?;
        Ok(fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?)
    }

    fn public_key(&self, name: &str) -> Result<String> {
        Ok(fs::read_to_string(self.ssh_dir.join(format!("{name}.pub")))?)
    }

    fn trust_host_key(&self, name: &str) -> Result {
        Ok(fs::write(self.ssh_dir.join("known_hosts"), format!("[127.0.0.1]:{} {}", self.sshd.port, self.public_key(name)?))?)
    }

    /// What precedes the key in the page's line for `authorized_keys`, with the paths of this test.
    fn documented_key_options(&self) -> Result<String> {
        let line = documented_block("restrict,")?;
        let (options, _) = line.split_once("ssh-ed25519").context("the documented line has no key")?;
        let options = options.replace("/usr/sbin/luna", &self.ssh_dir.join("bin/luna").display().to_string());
        Ok(options.replace("/srv/vms", &self.target.hosts[0].dir.display().to_string()))
    }

    fn authorize(&self, options: &str) -> Result {
        Ok(fs::write(self.ssh_dir.join("authorized_keys"), format!("{options}{}", self.public_key("replication-key")?))?)
    }

    /// The value of `--to` for a directory below the target's mount point.
    fn destination(&self, host: &str, dir: &str) -> String {
        format!("{host}:{}", self.target.path(0, dir).display())
    }

    /// Runs `luna send` with the source's replica directory `replica/SET`.
    fn send_with(&self, set: &str, args: &[&str]) -> Result<Output> {
        let mut command = Command::new(luna_bin());
        command.arg("send").arg(self.source.path(0, IMAGE)).arg("--dir").arg(self.source.path(0, "replica").join(set)).args(args);
        self.source.command(command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.ssh_dir.display())))
    }

    /// Sends a recovery point to `replica/SET`, and checks that it equals the image.
    fn send(&self, set: &str, args: &[&str]) -> Result<Round> {
        let destination = self.destination(HOST, &format!("replica/{set}"));
        let out = self.send_with(set, &[args, &["--to", &destination, "--json"]].concat())?.ok("luna send")?;
        let json: serde_json::Value = serde_json::from_str(out.out.lines().last().context("luna send printed nothing")?)?;
        let point = json["recovery_point"].as_str().with_context(|| format!("no recovery point in {json}"))?;
        let dir = self.target.path(0, "replica").join(set);
        let is_equal = fs::read(dir.join(format!("{IMAGE}@{point}")))? == fs::read(self.source.path(0, IMAGE))?;
        ensure!(is_equal, "the recovery point {point} differs from the image");
        let sent_bytes = json["sent_bytes"].as_u64().context("no sent_bytes")?;
        Ok(Round { manifest: dir.join(format!("{point}.json")), sent_bytes })
    }

    /// Expects that sending to `destination` fails with `status`, and that the message has `words`.
    fn expect_failure(&self, destination: &str, status: i32, words: &str) -> Result {
        let out = self.send_with("refused", &["--to", destination])?;
        ensure!(
            out.code == status && out.err.contains(words),
            "--to {destination}: expected status {status} and '{words}', but got {out:?}"
        );
        Ok(())
    }

    fn ssh(&self, args: &[&str]) -> Result<Output> {
        self.source.command(Command::new(self.ssh_dir.join("bin/ssh")).args(args))
    }

    fn finish(self) -> Result {
        drop(self.sshd);
        self.source.finish()?;
        self.target.finish()
    }
}

/// A recovery point that has arrived.
struct Round {
    /// The manifest on the target.
    manifest: PathBuf,
    sent_bytes: u64,
}

fn is_empty(dir: &Path) -> Result<bool> {
    Ok(fs::read_dir(dir)?.next().is_none())
}

#[test]
fn a_first_copy_and_a_change_arrive_in_a_directory_of_any_name() -> Result {
    let Some(sites) = Sites::new("ssh-copy")? else { return Ok(()) };
    let set = "web 1; touch injected $(touch injected) `touch injected` 'a\" *:b";
    let first = sites.send(set, &[])?;
    ensure!(first.sent_bytes >= IMAGE_BYTES as u64, "the first copy sent only {} bytes", first.sent_bytes);
    let mut incompressible = [0; 4096];
    fastrand::Rng::with_seed(1).fill(&mut incompressible);
    File::options().write(true).open(sites.source.path(0, IMAGE))?.write_all_at(&incompressible, 1 << 20)?;
    let second = sites.send(set, &[])?;
    ensure!((4096..64 << 10).contains(&second.sent_bytes), "a change of 4 KiB sent {} bytes", second.sent_bytes);

    // Only with an unrestricted key does the sender's own command line reach the remote shell.
    sites.authorize("")?;
    fs::write(sites.ssh_dir.join(".bashrc"), "cd\n")?;
    sites.send(set, &[])?;
    ensure!(!sites.ssh_dir.join("injected").exists(), "the remote shell has interpreted the directory's name");
    sites.finish()
}

#[test]
fn the_restricted_key_can_only_add_recovery_points_below_its_directory() -> Result {
    let Some(sites) = Sites::new("ssh-only")? else { return Ok(()) };
    let marker = sites.ssh_dir.join("marker");
    let touch = [HOST, "touch", &marker.display().to_string()];
    let out = sites.ssh(&touch)?;
    ensure!(!marker.exists(), "the key has run another command: {out:?}");
    let out = sites.ssh(&["-W", &format!("127.0.0.1:{}", sites.sshd.port), HOST])?;
    ensure!(out.err.contains("administratively prohibited"), "the key may forward connections: {out:?}");

    let outside = sites.target.path(0, "replica-other");
    fs::create_dir(&outside)?;
    symlink(&outside, sites.target.path(0, "replica/absolute"))?;
    symlink("../replica-other", sites.target.path(0, "replica/relative"))?;
    for (dir, status, words) in [
        ("replica-other", 3, "may only write"),
        ("replica/../replica-other/set", 3, "may only write"),
        ("replica/absolute/set", 1, "symbolic link"),
        ("replica/relative", 1, "symbolic link"),
    ] {
        sites.expect_failure(&sites.destination(HOST, dir), status, words)?;
        ensure!(is_empty(&outside)?, "the key has written outside its directory through {dir}");
    }

    // The restrictions were the only obstacle.
    sites.authorize("")?;
    sites.ssh(&touch)?.ok("ssh with an unrestricted key")?;
    ensure!(marker.exists(), "an unrestricted key did not run its command");
    sites.send_with("refused", &["--to", &sites.destination(HOST, "replica-other/set")])?.ok("luna send with an unrestricted key")?;
    sites.finish()
}

#[test]
fn the_restricted_key_cannot_shorten_the_retention() -> Result {
    let Some(sites) = Sites::new("ssh-keep")? else { return Ok(()) };
    let mut manifests = Vec::new();
    for age_days in [20, 15, 10] {
        let manifest = sites.send("web", &[])?.manifest;
        // The age of a recovery point is that of its manifest.
        File::open(&manifest)?.set_modified(SystemTime::now() - age_days * DAY)?;
        manifests.push(manifest);
    }
    sites.send("web", &["--keep", "1"])?;
    ensure!(manifests.iter().all(|manifest| manifest.exists()), "the sender's --keep has deleted one of {manifests:?}");

    sites.authorize("")?;
    sites.send("web", &["--keep", "1"])?;
    ensure!(!manifests[0].exists(), "--keep 1 deletes nothing even with an unrestricted key, so this test proves nothing");
    sites.finish()
}

#[test]
fn connection_failures_are_explained_and_the_next_host_is_tried() -> Result {
    let Some(sites) = Sites::new("ssh-fail")? else { return Ok(()) };
    let destination = sites.destination(HOST, "replica/refused");
    let known_hosts = sites.ssh_dir.join("known_hosts");
    fs::write(&known_hosts, "")?;
    sites.expect_failure(&destination, 1, "Host key verification failed")?;
    ensure!(fs::read(&known_hosts)?.is_empty(), "the unknown host key was accepted");
    sites.trust_host_key("replication-key")?;
    sites.expect_failure(&destination, 1, "Host key verification failed")?;
    ensure!(is_empty(&sites.target.path(0, "replica"))?, "an untrusted host has received files");
    sites.trust_host_key("host-key")?;

    // bash reads this file for every command that sshd starts.
    let bashrc = sites.ssh_dir.join(".bashrc");
    fs::write(&bashrc, "echo Welcome to the second site\n")?;
    sites.expect_failure(&destination, 1, "Welcome")?;
    fs::remove_file(&bashrc)?;

    let unreachable = sites.destination(UNREACHABLE_HOST, "replica/refused");
    sites.expect_failure(&unreachable, 1, "Connection refused")?;
    sites.send("refused", &["--to", &unreachable])?;
    sites.finish()
}

//! Where the platforms are on this host, and how long they may take.

use crate::guest::GuestId;
use anyhow::{Context, Result, bail};
use luna_client::limited::{self, Outcome};
use luna_client::replacement::{Durability, LockCheck, Replacement};
use luna_client::snapshots::names::dir_of;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, SystemTime};

/// The connection to the libvirt of this host.
pub const LOCAL_URI: &str = "qemu:///system";
/// For a request that makes neither libvirt nor the guest do any work.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// A larger copy would count as a disk image.
pub(crate) const MAX_FILE_BYTES: u64 = luna_format::image::MIN_IMAGE_BYTES - 1;

/// The surroundings of the guests. Only tests need other values than the default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Host {
    /// Contains `etc` and `run`.
    pub root: PathBuf,
    /// The client of libvirt.
    pub virsh: PathBuf,
    /// The program that has the watchdog as a command.
    pub luna: PathBuf,
    /// How long a guest may take to freeze or to thaw.
    pub agent_timeout: Duration,
    /// After this time, a guest is thawed whatever its job does.
    pub max_frozen: Duration,
}

impl Default for Host {
    fn default() -> Self {
        Self {
            root: "/".into(),
            virsh: "virsh".into(),
            luna: "/proc/self/exe".into(),
            agent_timeout: Duration::from_mins(1),
            max_frozen: Duration::from_secs(20),
        }
    }
}

impl Host {
    /// Runs virsh, whatever its exit status. Kills it after `timeout`.
    pub(crate) fn run_virsh(&self, arguments: &[&str], timeout: Duration) -> Result<Output> {
        let mut command = Command::new(&self.virsh);
        // The administrator's default connection may lead to another host.
        command.env("VIRSH_DEFAULT_CONNECT_URI", LOCAL_URI);
        run(command, arguments, timeout)
    }

    /// Whether libvirt would resume this domain from saved memory.
    pub(crate) fn has_managed_save(&self, id: &GuestId) -> bool {
        matches!(id, GuestId::Libvirt(name) if self.managed_save(name).exists())
    }

    pub(crate) fn managed_save(&self, name: &str) -> PathBuf {
        self.root.join(format!("var/lib/libvirt/qemu/save/{name}.save"))
    }

    /// The output of a virsh command that must succeed.
    pub fn virsh(&self, arguments: &[&str], timeout: Duration) -> Result<String> {
        virsh_result(self.run_virsh(arguments, timeout)?)
    }

    /// The output of a quick virsh command.
    pub(crate) fn ask_virsh(&self, arguments: &[&str]) -> Result<String> {
        self.virsh(arguments, QUERY_TIMEOUT)
    }
}

fn run(mut command: Command, arguments: &[&str], timeout: Duration) -> Result<Output> {
    let stdout = File::from(memfd_create("stdout", MemfdFlags::CLOEXEC)?);
    let stderr = File::from(memfd_create("stderr", MemfdFlags::CLOEXEC)?);
    command.args(arguments).env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE");
    command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let child = command.spawn().context("cannot run virsh, which is part of libvirt")?;
    match limited::wait(child, timeout)? {
        Outcome::Exited(status) => Ok(Output { status, stdout: read_from_start(stdout)?, stderr: read_from_start(stderr)? }),
        Outcome::TimedOut => bail!("'virsh {}' has not finished within {} s", arguments.join(" "), timeout.as_secs()),
    }
}

/// Runs virsh on the user's own connection, for as long as it takes. It gets its own process group, so that Ctrl-C does not interrupt it.
pub fn virsh_of_user(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(Host::default().virsh);
    command.arg("--quiet").process_group(0);
    virsh_result(run(command, arguments, Duration::MAX)?)
}

pub(crate) fn virsh_result(output: Output) -> Result<String> {
    if !output.status.success() {
        bail!("virsh has failed: {}", String::from_utf8_lossy(&output.stderr).replace("error: ", "").trim().replace('\n', "; "));
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn read_from_start(mut file: File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a small regular file, but follows no symbolic link. `None` if it does not exist.
pub(crate) fn read_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let read = || {
        let metadata = path.symlink_metadata()?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            return Err(io::Error::other("it is not a regular file, or is too large"));
        }
        read_from_start(File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?)
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Replaces a small file atomically. Only root can read it.
pub(crate) fn replace(path: &Path, content: &[u8], date: Option<SystemTime>) -> Result<()> {
    let mut new = Replacement::hidden(dir_of(path), 0o600)?;
    new.file().write_all(content)?;
    if let Some(date) = date {
        new.set_modified(date);
    }
    Ok(new.commit(path, Durability::Content, LockCheck::Skip)?)
}

/// The sorted entries of a directory. One that does not exist has none.
pub(crate) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match directory.read_dir() {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
        other => other?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    paths.sort();
    Ok(paths)
}

pub(crate) fn modified(path: &Path) -> Option<SystemTime> {
    path.symlink_metadata().and_then(|metadata| metadata.modified()).ok()
}

/// The change time. A snapshot was not taken later than that.
pub(crate) fn changed(path: &Path) -> Option<SystemTime> {
    let metadata = path.metadata().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?))
}

pub(crate) fn unix_ms(time: SystemTime) -> Option<i64> {
    time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

//! Reads the files of this host, and asks its programs.

use luna_client::limited;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The host to examine.
#[derive(Clone, Debug)]
pub struct Host {
    /// `/`; in tests, a directory with a few of its files.
    pub root: PathBuf,
}

impl Host {
    /// The one that runs this process.
    pub fn this() -> Self {
        Self { root: "/".into() }
    }

    pub(crate) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.root.join(path)
    }

    pub(crate) fn has(&self, path: impl AsRef<Path>) -> bool {
        self.path(path).exists()
    }

    /// Empty if the file cannot be read.
    pub(crate) fn text(&self, path: impl AsRef<Path>) -> String {
        String::from_utf8_lossy(&std::fs::read(self.path(path)).unwrap_or_default()).trim_end().to_owned()
    }

    pub(crate) fn modified(&self, path: impl AsRef<Path>) -> Option<SystemTime> {
        self.path(path).metadata().ok()?.modified().ok()
    }

    pub(crate) fn files_in(&self, directory: impl AsRef<Path>) -> Vec<PathBuf> {
        let mut files = Vec::from_iter(self.path(directory).read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        files.sort();
        files
    }

    /// The output of a command that changes nothing. `None` if the program is missing or hangs.
    pub(crate) fn ask(&self, words: &[&str]) -> Option<String> {
        let (name, arguments) = words.split_first()?;
        let mut programs = ["usr/sbin", "usr/bin", "sbin", "bin"].iter().map(|directory| self.path(directory).join(name));
        let mut command = Command::new(programs.find(|program| program.exists())?);
        let output = limited::output(command.args(arguments).env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE"), QUERY_TIMEOUT)?;
        Some(String::from_utf8_lossy(&output).trim_end().to_owned())
    }

    /// Whether libvirt can run QEMU here, with its monolithic or its modular daemon.
    pub fn has_libvirt(&self) -> bool {
        self.has("usr/sbin/libvirtd") || self.has("usr/sbin/virtqemud")
    }

    /// Whether this is a node of Proxmox VE.
    pub fn has_proxmox(&self) -> bool {
        self.has("usr/share/perl5/PVE/Storage.pm")
    }
}

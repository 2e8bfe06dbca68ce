//! Throwaway copies of this machine (`tests/machine/run.sh`), for tests that install packages or boot systemd.

use crate::{Result, luna_bin, proc::finish};
use anyhow::Context;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The top directory of the sources.
pub fn tree() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// A directory that the copy and this machine share. Dropping it removes it.
#[derive(Debug)]
pub struct Shared(PathBuf);

impl Shared {
    /// Creates the directory.
    pub fn new(name: &str) -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix(format!("luna-machine-{name}-"))?.keep();
        Ok(Self(dir))
    }

    /// A path below the directory.
    pub fn path(&self, below: &str) -> PathBuf {
        self.0.join(below)
    }

    /// Reads a file below the directory.
    pub fn read(&self, below: &str) -> Result<String> {
        fs::read_to_string(self.path(below)).with_context(|| format!("no {below}"))
    }

    /// Makes the Debian packages of the binary under test, in the directory `below`. They are hardly compressed, to save time.
    pub fn make_packages(&self, below: &str, version: &str) -> Result<Vec<PathBuf>> {
        let mut command = Command::new("env");
        command.args(["DPKG_DEB_COMPRESSOR_TYPE=gzip", "DPKG_DEB_COMPRESSOR_LEVEL=1"]);
        command.arg(tree().join("integrations/debian/package.sh")).arg(luna_bin()).arg(self.path(below)).arg(version);
        let printed = finish(&mut command, "package.sh")?.ok("package.sh")?.out;
        Ok(printed.lines().map(PathBuf::from).collect())
    }

    /// Runs the script `tests/machine/NAME` as the first process of a copy of this machine. Returns its exit status and output.
    pub fn run(&self, name: &str) -> Result<crate::Output> {
        fs::copy(tree().join("tests/machine").join(name), self.path(name))?;
        let mut command = Command::new(tree().join("tests/machine/run.sh"));
        command.arg(&self.0).arg("bash").arg(Path::new("/shared").join(name));
        finish(&mut command, name)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if std::env::var_os("LUNA_TEST_KEEP").is_none() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// The line for `/etc/fstab` in `docs/install.md`.
pub fn documented_fstab_line() -> Result<String> {
    let page = fs::read_to_string(tree().join("docs/install.md"))?;
    let line = page.lines().find(|l| l.starts_with("LABEL=vms ")).context("no line for fstab in docs/install.md")?;
    Ok(line.to_owned())
}

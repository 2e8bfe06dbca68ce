//! How the VMs of the demo access their images: as devices of `luna attach`, or as files if this kernel cannot make such devices.
//!
//! All hosts share one kernel. So a disk that is attached on two hosts has two device names, and only `luna attach` knows them.
//!
//! Invariant: only the first attach decides for files, and only if the kernel is too old or lacks a driver. Any other failure fails the step.

use super::world::World;
use anyhow::{Result, bail};
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub enum Disks {
    /// Nothing was attached yet.
    Untried,
    /// `warning`: what `luna attach` has said about the speed.
    Attached {
        warning: Option<String>,
    },
    Files {
        why: String,
    },
}

impl Disks {
    /// Returns the path that a VM opens for `file`.
    pub fn attach(&mut self, world: &World, file: &Path) -> Result<PathBuf> {
        self.attach_locked(world, file, "exclusive")
    }

    /// Like [`Self::attach`], with this value of `--lock`.
    pub fn attach_locked(&mut self, world: &World, file: &Path, lock: &str) -> Result<PathBuf> {
        if matches!(self, Self::Files { .. }) {
            return Ok(file.into());
        }
        let shown = file.display().to_string();
        let (code, out, err) = world.luna_code(&["attach", "--lock", lock, &shown])?;
        let said = err.lines().last().map(|line| line.split_once(&format!("{shown}: ")).map_or(line, |(_, reason)| reason));
        if code == 0 {
            *self = Self::Attached { warning: said.map(str::to_owned) };
            return Ok(out.trim().into());
        }
        let error = said.unwrap_or("no error message");
        match why_files(error) {
            Some(why) if matches!(self, Self::Untried) => *self = Self::Files { why },
            _ => bail!("luna attach {shown}: {error}"),
        }
        Ok(file.into())
    }

    /// Undoes [`Self::attach`]. The VM must have exited.
    pub fn detach(&self, world: &World, file: &Path) -> Result<()> {
        if self.are_attached() {
            world.luna(&["detach", &file.display().to_string()])?;
        }
        Ok(())
    }

    pub fn are_attached(&self) -> bool {
        matches!(self, Self::Attached { .. })
    }

    /// `, from DEVICE` for a path of [`Self::attach`]; nothing for a file.
    pub fn source(&self, disk: &Path) -> String {
        if self.are_attached() { format!(", from {}", disk.display()) } else { String::new() }
    }

    /// Explains which I/O path the VM uses, and why.
    pub fn explain(&self) -> String {
        match self {
            Self::Untried | Self::Attached { warning: None } => String::new(),
            Self::Attached { warning: Some(warning) } => {
                format!("the image is attached, but its I/O still goes through FUSE; 'luna attach' reports:\n{warning}")
            }
            Self::Files { why } => format!("the VM runs from the file, not from an attached image: {why}"),
        }
    }
}

/// What this system lacks, if that is why `luna attach` has failed with `error`.
fn why_files(error: &str) -> Option<String> {
    let causes = ["/dev/mapper/control: ", "loop device: /dev/loop", "needs Linux 5.8"];
    causes.iter().any(|cause| error.contains(cause)).then(|| format!("'luna attach' failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_driver_or_an_old_kernel_is_a_reason_for_files() {
        for error in [
            "/dev/mapper/control: Operation not permitted (os error 1); the kernel needs the module dm_mod",
            "cannot make a loop device: /dev/loop-control: No such file or directory (os error 2)",
            "cannot make a loop device: LOOP_CONFIGURE, which needs Linux 5.8, has failed: Invalid argument (os error 22)",
            "cannot make a loop device: this kernel lacks open_tree(2), and attaching needs Linux 5.8; use the image file itself",
        ] {
            assert_eq!(why_files(error), Some(format!("'luna attach' failed: {error}")));
        }
        for error in [
            "cannot make a loop device: Invalid argument (os error 22)",
            "cannot open disk.raw: No such file or directory (os error 2)",
            "cannot make a loop device: the loop device has no direct I/O",
        ] {
            assert_eq!(why_files(error), None, "{error}");
        }
    }
}

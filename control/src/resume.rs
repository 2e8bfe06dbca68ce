//! The mount option `resume`, and the part of the reply to `status` about it.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The first release of each stable series with all known fixes to `FUSE_NOTIFY_RESEND`, of which the last is ed9c881f3b49 (CVE-2026-80860).
const FIXED_STABLE_KERNELS: [[u32; 3]; 3] = [[6, 12, 111], [6, 18, 51], [7, 2, 3]];
const FIXED_MAINLINE_KERNEL: [u32; 3] = [7, 3, 0];
/// Distributions that backport these fixes keep the version and count their builds. Ubuntu's cloud kernels count differently.
const FIXED_BUILDS: [FixedBuild; 3] = [
    FixedBuild { version: [7, 0, 14], build: 20, flavor: "pve" },
    FixedBuild { version: [7, 0, 0], build: 39, flavor: "generic" },
    FixedBuild { version: [7, 0, 0], build: 39, flavor: "lowlatency" },
];

/// The first fixed kernel among those whose `uname -r` is `VERSION-BUILD-FLAVOR`.
struct FixedBuild {
    version: [u32; 3],
    build: u32,
    flavor: &'static str,
}

impl FixedBuild {
    fn covers(&self, release: &str) -> bool {
        let mut parts = release.split('-').skip(1);
        let build = parts.next().and_then(|build| build.parse().ok());
        let version = version_of(release);
        parts.next() == Some(self.flavor) && version[..2] == self.version[..2] && (version, build) >= (self.version, Some(self.build))
    }
}

fn version_of(release: &str) -> [u32; 3] {
    let numbers = release.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
    let mut numbers = numbers.split('.').map(|number| number.parse().unwrap_or(0));
    std::array::from_fn(|_| numbers.next().unwrap_or(0))
}

/// Whether a kernel with this `uname -r` is known to resend requests without corrupting its memory.
pub fn has_resend_fixes(release: &str) -> bool {
    let version = version_of(release);
    let is_fixed_stable = FIXED_STABLE_KERNELS.iter().any(|fixed| fixed[..2] == version[..2] && version >= *fixed);
    version >= FIXED_MAINLINE_KERNEL || is_fixed_stable || FIXED_BUILDS.iter().any(|fixed| fixed.covers(release))
}

/// Which kernel to boot in place of the one with this `uname -r`, which lacks those fixes.
pub fn kernel_advice(release: &str) -> &'static str {
    match release.split('-').nth(2) {
        Some("pve") => "boot the kernel 7.0.14-20-pve of Proxmox VE 9, or a later one",
        Some("generic" | "lowlatency") => "boot Ubuntu's kernel 7.0.0-39, or a later one",
        _ => {
            "boot Linux 7.3 or later, or at least 6.12.111, 6.18.51 or 7.2.3 within those series. If your distribution has backported the \
             fixes up to CVE-2026-80860, the mount option resume works without that"
        }
    }
}

/// What the mount options ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResumeMode {
    /// `noresume`.
    #[default]
    Off,
    /// `resume=auto`: wherever it is known to work, and without a warning elsewhere.
    Auto,
    /// `resume`.
    On,
}

impl ResumeMode {
    /// The mode that a single mount option selects.
    pub fn of_option(option: &str) -> Option<Self> {
        match option {
            "noresume" => Some(Self::Off),
            "resume=auto" | "x-luna.resume=auto" => Some(Self::Auto),
            "resume" => Some(Self::On),
            _ => None,
        }
    }

    /// For how long after its last heartbeat a host may resume, unless `resume_within` is set. No check of a file can prove that its VM was
    /// not recovered from a copy, so the automatic mode covers a crash, but ends before an administrator would act.
    pub fn default_limit(self) -> Duration {
        Duration::from_secs(if self == Self::Auto { 30 } else { 600 })
    }

    /// The option on the command line of a daemon.
    pub fn daemon_option(self) -> Option<&'static str> {
        match self {
            Self::Off => None,
            Self::Auto => Some("resume=auto"),
            Self::On => Some("resume"),
        }
    }
}

/// Whether this host's open files would survive a crash or an eviction, and how they fared the last time.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Resume {
    /// Why they would not, and what to do about it. `None` if they would.
    pub obstacle: Option<String>,
    /// The option is `resume=auto`, so an obstacle is no problem.
    pub is_automatic: bool,
    /// The number of inodes that the kernel knows, and for which the mirror has no room. A bind mount of one would become stale.
    pub unmirrored_inodes: u64,
    /// The host resumes only within this time of its last heartbeat.
    pub within_seconds: u64,
    /// After a crash, another one within this time would end the mount.
    pub crash_is_fatal_for_seconds: u64,
    /// The last interruption.
    pub last: Option<Interruption>,
    /// The files that were not resumed then, and earlier ones that are still open.
    pub lost_files: Vec<LostFile>,
}

/// A crash, an eviction or a failed restart, after which a new daemon has taken over.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Interruption {
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// What had happened.
    pub cause: String,
    /// How long applications had to wait.
    pub pause_ms: u64,
    /// The number of open files that continued.
    pub resumed_files: u64,
    /// The number of files that did not.
    pub lost_files: u64,
    /// The number of changes that were repeated. A write counts once for each 4 KiB.
    pub redone_changes: u64,
    /// [`Resume::unmirrored_inodes`] at that time, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale_inodes: Option<u64>,
}

/// A file whose handles have failed.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LostFile {
    /// Its inode number.
    pub ino: u64,
    /// Its path below the mount point, or else its inode number in words.
    pub file: String,
    /// Why it was not resumed.
    pub cause: String,
    /// A process still has one of these handles.
    pub is_open: bool,
    /// That process had locked the file, so it gets errors for all files of the volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_lock: bool,
    /// The processes that fail with that lock, each with its ID and name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_processes: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kernels_with_every_fix_are_trusted() {
        for release in ["7.3.0", "7.3", "7.10.1-arch1", "8.0.0-1-pve", "7.2.3", "6.18.51", "6.12.111+deb13-amd64"] {
            assert!(has_resend_fixes(release), "{release}");
        }
        for release in ["", "6.1.200", "6.12.110", "6.12.0-211.el10", "6.14.11-4-pve", "6.18.50", "7.1.9", "7.2.2", "7.2-3"] {
            assert!(!has_resend_fixes(release), "{release}");
        }
    }

    #[test]
    fn a_backport_counts_from_its_first_build_and_only_for_its_distribution() {
        for release in ["7.0.14-20-pve", "7.0.14-36-pve", "7.0.14-100-pve", "7.0.15-1-pve", "7.0.0-39-generic", "7.0.0-58-generic-64k"] {
            assert!(has_resend_fixes(release), "{release}");
        }
        let too_early = ["7.0.14-19-pve", "7.0.14-9-pve", "7.0.12-30-pve", "6.17.13-21-pve", "7.0.0-38-generic", "6.8.0-139-generic"];
        for release in too_early.into_iter().chain(["7.0.14", "7.0.14-200.fc44.x86_64", "7.0.0-1009-aws", "7.1.0-39-generic"]) {
            assert!(!has_resend_fixes(release), "{release}");
        }
        assert!(kernel_advice("6.17.13-2-pve").contains("7.0.14-20-pve") && kernel_advice("6.12.0-211.el10").contains("option resume"));
    }
}

//! Starts qemu-img and curl, and reads their errors.

use anyhow::Result;
use std::{
    io::ErrorKind,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Only Proxmox VE has this program.
const PROXMOX: &str = "/usr/bin/pveversion";

/// A command that ends with this process, even if this one is killed. Its standard input should be the file that it writes: then the lock
/// of this file lasts as long as the command.
pub(super) fn with_parent(program: &str) -> Command {
    if !["/usr/bin/setpriv", "/bin/setpriv"].iter().any(|path| Path::new(path).exists()) {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command
}

pub(super) fn qemu_img(args: &[&str]) -> Result<Output> {
    let output = Command::new("qemu-img").args(args).stdin(Stdio::null()).output();
    output.map_err(|e| match e.kind() {
        ErrorKind::NotFound => anyhow::anyhow!("luna import needs qemu-img; install it ({})", package(Path::new(PROXMOX).exists())),
        _ => anyhow::anyhow!("cannot run qemu-img: {e}"),
    })
}

/// The package with qemu-img. On Proxmox VE, apt would remove the QEMU of the virtual machines for the one of Debian.
fn package(is_proxmox: bool) -> &'static str {
    if is_proxmox { "Proxmox VE: pve-qemu-kvm" } else { "Debian: qemu-utils, Fedora: qemu-img" }
}

/// What a program says about its failure: the first line on stderr, without its name and without repeated parts.
pub(super) fn reason(errors: &str) -> String {
    let line =
        errors.lines().find(|l| l.contains("qemu-img: ") || l.contains("curl: ")).or_else(|| errors.lines().next()).unwrap_or("failed");
    let mut parts: Vec<&str> = Vec::new();
    for part in line.split(": ").skip_while(|p| matches!(*p, "qemu-img" | "curl")) {
        if !parts.contains(&part) {
            parts.push(part);
        }
    }
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use super::{package, reason};

    #[test]
    fn the_package_does_not_remove_the_qemu_of_proxmox() {
        assert!(!package(true).contains("qemu-utils") && package(false).contains("qemu-utils"));
    }

    #[test]
    fn errors_of_programs_become_one_line() {
        for (errors, line) in [
            ("qemu-img: Could not open 'a': Could not open 'a': Invalid argument\n", "Could not open 'a': Invalid argument"),
            ("ERROR: x\nqemu-img: Check failed: Invalid argument\n", "Check failed: Invalid argument"),
            ("curl: (22) The requested URL returned error: 404\n", "(22) The requested URL returned error: 404"),
            ("", "failed"),
        ] {
            assert_eq!(reason(errors), line);
        }
    }
}

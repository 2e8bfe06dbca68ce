//! Runs qemu-img and curl, and condenses their error output.

use anyhow::Result;
use std::{
    io::ErrorKind,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

/// This program exists only on Proxmox VE.
const PROXMOX: &str = "/usr/bin/pveversion";

pub(super) const OPEN_FILES_ADVICE: &str = "raise the limit of open files with 'ulimit -n 65536' as root (systemd: LimitNOFILE=)";

/// Builds a command that is killed when this process exits for any reason. Pass the output file as its stdin, so that the file stays locked
/// for as long as the child runs.
pub(super) fn with_parent(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command
}

/// Starts a command of [`with_parent`], with pipes for its output. If the program itself is missing, the child exits with status 127.
pub(super) fn start(command: &mut Command) -> Result<Child> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|e| match e.kind() {
        ErrorKind::NotFound => anyhow::anyhow!("luna import needs setpriv; install it (package util-linux)"),
        _ => anyhow::anyhow!("cannot run setpriv: {e}"),
    })
}

pub(super) fn qemu_img(args: &[&str]) -> Result<Output> {
    let output = Command::new("qemu-img").args(args).stdin(Stdio::null()).output();
    output.map_err(|e| match e.kind() {
        ErrorKind::NotFound => anyhow::anyhow!("luna import needs qemu-img; install it ({})", package(Path::new(PROXMOX).exists())),
        _ => anyhow::anyhow!("cannot run qemu-img: {e}"),
    })
}

/// The package that provides qemu-img. On Proxmox VE, installing Debian's package would remove the QEMU that runs the VMs.
fn package(is_proxmox: bool) -> &'static str {
    if is_proxmox { "Proxmox VE: pve-qemu-kvm" } else { "Debian: qemu-utils, Fedora: qemu-img" }
}

/// Extracts the error message from a program's stderr, without the program's name and without repeated parts.
pub(super) fn reason(errors: &str) -> String {
    let line =
        errors.lines().find(|l| l.contains("qemu-img: ") || l.contains("curl: ")).or_else(|| errors.lines().next()).unwrap_or("failed");
    let mut parts: Vec<&str> = Vec::new();
    for part in line.split(": ").skip_while(|p| matches!(*p, "qemu-img" | "curl")) {
        if !parts.contains(&part) {
            parts.push(part);
        }
    }
    let text = parts.join(": ");
    if text.ends_with("Too many open files") { format!("{text}; {OPEN_FILES_ADVICE}") } else { text }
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

//! Runs `tests/setup.sh` on simulated machines: apt and other programs are replaced by scripts that record their arguments.

use anyhow::{Context, ensure};
use luna_tests::{Result, copied_machine::tree, run_in};
use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

/// Programs that the script itself uses.
const TOOLS: [&str; 8] = ["bash", "dirname", "head", "mkdir", "rm", "mv", "sed", "cat"];
/// Programs that are already installed.
const THERE: [&str; 7] = ["curl", "cc", "fusermount3", "cargo", "dpkg", "apt-cache", "modprobe"];

/// An apt-get with the exit codes $RELEASE and $BACKPORTS for the packages of the release and of the backports.
const APT: &str = r#"#!/bin/bash
echo "$*" >> "$CALLS"
case " $* " in
*" indextargets "*) echo http://debian.example/debian ;;
*" install "*" -t "*) exit $BACKPORTS ;;
*" install "*qemu-*) exit $RELEASE ;;
esac
"#;

const MIN_RUST: &str = env!("CARGO_PKG_RUST_VERSION");

fn rustc(version: &str) -> String {
    format!("#!/bin/bash\necho 'rustc {version}.0 (0123abcde 2025-01-01)'\n")
}

fn program(dir: &Path, name: &str, text: &str) -> Result {
    let path = dir.join(name);
    fs::write(&path, text)?;
    Ok(fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?)
}

/// Creates a directory with a copy of the script, on whose `PATH` the programs `has` are installed.
fn simulated_host(name: &str, has: &[&str]) -> Result<PathBuf> {
    let dir = tempfile::TempDir::with_prefix(format!("setup-{name}-"))?.keep();
    let bin = dir.join("bin");
    for part in ["bin", "tests", "target/guest"] {
        fs::create_dir_all(dir.join(part))?;
    }
    fs::write(dir.join("target/guest/vmlinuz-6"), "")?;
    fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("setup.sh"), dir.join("tests/setup.sh"))?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    for tool in TOOLS {
        let at: PathBuf = std::env::split_paths(&path).map(|d| d.join(tool)).find(|p| p.exists()).with_context(|| format!("no {tool}"))?;
        symlink(at, bin.join(tool))?;
    }
    for there in THERE.iter().chain(has) {
        program(&bin, there, "#!/bin/bash\n")?;
    }
    fs::copy(tree().join("Cargo.toml"), dir.join("Cargo.toml"))?;
    program(&bin, "rustc", &rustc(MIN_RUST))?;
    program(&bin, "id", "#!/bin/bash\necho 0\n")?;
    program(&bin, "apt-get", APT)?;
    Ok(dir)
}

fn setup_command(dir: &Path, what: &str) -> Command {
    let mut command = Command::new(dir.join("bin/bash"));
    command.arg(dir.join("tests/setup.sh")).arg(what);
    command.env("PATH", dir.join("bin")).env("HOME", dir).env("CALLS", dir.join("calls")).env_remove("LUNA_ALLOW_SKIP");
    command
}

/// Runs `setup.sh demo` with the programs `has` installed, and these exit codes of apt. Returns the calls of apt and the output.
fn setup(name: &str, has: &[&str], release: i32, backports: i32) -> Result<(Vec<String>, String)> {
    let dir = simulated_host(name, has)?;
    let calls = dir.join("calls");
    let mut command = setup_command(&dir, "demo");
    let out = command.env("RELEASE", release.to_string()).env("BACKPORTS", backports.to_string()).output()?;
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    ensure!(out.status.success(), "{name}: {}: {said}", out.status);
    let calls = fs::read_to_string(calls).unwrap_or_default().lines().map(str::to_owned).collect();
    fs::remove_dir_all(dir)?;
    Ok((calls, said))
}

#[test]
fn no_package_of_the_machine_is_removed() -> Result {
    for (name, has, release, backports, wanted, last) in [
        ("bare", &[][..], 0, 0, "qemu-utils qemu-system-x86", "install"),
        ("newer-utils", &["qemu-img"][..], 100, 0, "qemu-system-x86", "-backports"),
        ("nothing-fits", &["qemu-img"][..], 100, 100, "qemu-system-x86", "-backports"),
    ] {
        let (calls, said) = setup(name, has, release, backports)?;
        let installs: Vec<&String> = calls.iter().filter(|c| c.contains(" install ")).collect();
        ensure!(installs.iter().all(|c| c.contains("--no-remove")), "{name}: apt may remove packages: {installs:?}");
        let end = installs.last().with_context(|| format!("{name}: nothing is installed: {calls:?}"))?;
        ensure!(end.ends_with(wanted) && end.contains(last), "{name}: {installs:?}");
        ensure!(said.contains("do not go together") == (backports != 0), "{name}: {said}");
    }
    let (calls, _) = setup("complete", &["qemu-img", "qemu-system-x86_64"], 0, 0)?;
    ensure!(calls.is_empty(), "apt was called although everything is installed: {calls:?}");
    Ok(())
}

#[test]
fn a_guest_that_cannot_be_set_up_is_an_error_unless_skipping_is_allowed() -> Result {
    let guests = [("san/san.sh", "the SAN guest"), ("nvme/nvme.sh", "the NVMe guest"), ("hosts/setup.sh", "libvirt")];
    for (broken, name) in guests {
        // with `ls`, PostgreSQL seems to be installed
        let dir = simulated_host("guests", &["qemu-img", "qemu-system-x86_64", "pjdfstest", "sshd", "ls"])?;
        for unpacked in ["promtool", "nbd-server"] {
            program(&dir.join("target"), unpacked, "")?;
        }
        for (script, _) in guests {
            fs::create_dir_all(dir.join("tests").join(script).with_file_name(""))?;
            program(&dir.join("tests"), script, &format!("#!/bin/bash\nexit {}\n", u8::from(script == broken)))?;
        }
        let strict = setup_command(&dir, "test-all").output()?;
        let lenient = setup_command(&dir, "test-all").env("LUNA_ALLOW_SKIP", "1").output()?;
        fs::remove_dir_all(dir)?;
        let said = String::from_utf8_lossy(&strict.stderr);
        let is_explained = said.lines().any(|line| line.contains("cannot") && line.contains(name)) && said.contains("LUNA_ALLOW_SKIP=1");
        ensure!(!strict.status.success() && is_explained, "{broken}: {}: {said}", strict.status);
        ensure!(lenient.status.success(), "{broken}, with LUNA_ALLOW_SKIP=1: {}", String::from_utf8_lossy(&lenient.stderr));
    }
    Ok(())
}

#[test]
fn an_old_rust_is_replaced_or_refused_with_advice() -> Result {
    let installs = "#!/bin/bash\nmkdir -p ~/.cargo/bin && mv ~/new-rustc ~/.cargo/bin/rustc\n";
    let fails = "#!/bin/bash\nexit 1\n";
    for (version, has, installer, is_successful, expected) in [
        ("1.1000", &[][..], fails, true, ""),
        ("1.99", &[][..], fails, false, "needs Rust"),
        ("1.85", &[][..], installs, true, "installing Rust"),
        ("1.85", &[][..], fails, false, "https://rustup.rs"),
        ("1.85", &["rustup"][..], installs, false, "rustup update"),
    ] {
        let dir = simulated_host("rust", has)?;
        program(&dir.join("bin"), "rustc", &rustc(version))?;
        program(&dir.join("bin"), "sh", installer)?;
        program(&dir, "new-rustc", &rustc(MIN_RUST))?;
        let output = setup_command(&dir, "build").output()?;
        fs::remove_dir_all(dir)?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() == is_successful && said.contains(expected), "{version}, {has:?}: {}: {said}", output.status);
    }
    Ok(())
}

/// Clippy checks the library calls of a crate against its `rust-version`, if it has one.
#[test]
fn all_crates_and_the_manual_name_the_same_rust_version() -> Result {
    let metadata = run_in(&tree(), "cargo", &["metadata", "--format-version", "1", "--no-deps"])?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata)?;
    for package in metadata["packages"].as_array().context("no packages")? {
        ensure!(package["rust_version"] == MIN_RUST, "{} lacks 'rust-version.workspace = true'", package["name"]);
    }
    let page = fs::read_to_string(tree().join("docs/reference/requirements.md"))?;
    ensure!(page.contains(&format!("Rust {MIN_RUST} or later")), "requirements.md does not name Rust {MIN_RUST}");
    Ok(())
}

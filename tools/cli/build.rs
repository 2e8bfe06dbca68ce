//! Passes the commit of the source tree to the compiler as `LUNA_COMMIT`, for `luna --version` and `luna status`. Also routes the
//! allocator's calls of madvise(2) through `luna_sys::heap`.

use std::path::Path;
use std::process::Command;

/// What the binary is built from, relative to the root of the tree. Uncommitted changes to it add `-dirty` to the commit.
const PRODUCT: [&str; 15] = [
    "Cargo.lock",
    "Cargo.toml",
    "client",
    "cluster",
    "control",
    "dlm",
    "format",
    "fs",
    "journal",
    "label",
    "lun",
    "node",
    "supervisor",
    "sys",
    "tools",
];

/// `git archive` replaces this with the commit (see `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";

/// Hexadecimal digits of the commit that are shown.
const COMMIT_DIGITS: usize = 12;

fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).current_dir(root).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn checked_out_commit(root: &Path) -> Option<String> {
    // Without this check, a tree that was unpacked inside another repository would report the commit of that repository.
    if !root.join(".git").exists() {
        return None;
    }
    let head_files = ["HEAD", "refs/heads", "packed-refs", "reftable"].map(|name| git(root, &["rev-parse", "--git-path", name]));
    for name in head_files.iter().flatten().map(String::as_str).chain(PRODUCT) {
        // Cargo treats a missing file as changed, and would rebuild every time.
        if root.join(name).exists() {
            println!("cargo::rerun-if-changed={}", root.join(name).display());
        }
    }
    let commit = git(root, &["rev-parse", "HEAD"])?;
    let changes = git(root, &[&["status", "--porcelain", "--untracked-files=no", "--"], &PRODUCT[..]].concat())?;
    Some(format!("{}{}", commit.get(..COMMIT_DIGITS)?, if changes.is_empty() { "" } else { "-dirty" }))
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // This is the only spelling of `--wrap=madvise` that the linker of `make dist` accepts too.
    println!("cargo::rustc-link-arg-bins=-Wl,-wrap,madvise");
    let commit = if ARCHIVED_COMMIT.starts_with('$') {
        checked_out_commit(Path::new("../..")).unwrap_or_else(|| {
            println!("cargo::warning=git cannot tell the commit of this tree, so 'luna --version' will show it as unknown");
            "unknown".to_owned()
        })
    } else {
        ARCHIVED_COMMIT[..COMMIT_DIGITS].to_owned()
    };
    println!("cargo::rustc-env=LUNA_COMMIT={commit}");
}

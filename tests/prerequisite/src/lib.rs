//! What a test does when it lacks a prerequisite: root, a program, a guest or the previous release.
//!
//! Invariant: a test that could not run fails. The only exception is an explicit `LUNA_ALLOW_SKIP=1`, and then the test is added to
//! `target/skipped`, which `make test` prints at its end.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

/// How to get what `make test-all` installs.
pub const RUN_SETUP: &str = "run 'make setup-test-all' as root";
/// How to get loop devices and mounts.
pub const RUN_AS_ROOT: &str = "run the tests as root, on a kernel with FUSE and loop devices";

/// Reports that the calling test lacks `what`. If this returns, the test may skip the part that needs it.
///
/// # Panics
/// Unless `LUNA_ALLOW_SKIP=1` is set, with `remedy` in the message.
#[track_caller]
pub fn missing(what: &str, remedy: &str) {
    let may_skip = std::env::var_os("LUNA_ALLOW_SKIP").is_some_and(|value| value == "1");
    report(what, remedy, may_skip, &Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target"));
}

#[track_caller]
fn report(what: &str, remedy: &str, may_skip: bool, target_dir: &Path) {
    assert!(may_skip, "this test needs {what}: {remedy}. To skip such tests instead, set LUNA_ALLOW_SKIP=1");
    let line = format!("{}: needs {what}\n", std::thread::current().name().unwrap_or("a test"));
    // `eprintln!` is captured by `cargo test`, which hides the output of a test that passes.
    let _ = write!(std::io::stderr(), "SKIPPED {line}");
    let list = fs::create_dir_all(target_dir).and_then(|()| OpenOptions::new().create(true).append(true).open(target_dir.join("skipped")));
    list.and_then(|mut list| list.write_all(line.as_bytes())).expect("a skipped test must be recorded in target/skipped");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "this test needs a guest: build it")]
    fn a_missing_prerequisite_fails_the_test() {
        report("a guest", "build it", false, &std::env::temp_dir());
    }

    #[test]
    fn an_allowed_skip_is_recorded_with_the_name_of_the_test() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path().join("target");
        report("a guest", "build it", true, &dir);
        let list = fs::read_to_string(dir.join("skipped")).expect("the list");
        assert_eq!(list, "tests::an_allowed_skip_is_recorded_with_the_name_of_the_test: needs a guest\n");
    }
}

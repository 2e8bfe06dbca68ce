//! `luna rollback` names the hosts that use an image, and `--dry-run` tells beforehand. `tests/san/cases/attach-idle.sh` has the attached images.

use anyhow::ensure;
use luna_tests::{Cluster, Output, Result};
use std::fs::{self, File};

/// Creates `vm.raw` with the content "new", and its snapshot `old`.
fn image_with_snapshot(cluster: &Cluster) -> Result {
    let image = cluster.path(0, "vm.raw");
    fs::write(&image, "old")?;
    cluster.luna(&["snapshot", "--name", "old", &image.display().to_string()])?.ok("snapshot")?;
    Ok(fs::write(&image, "new")?)
}

/// Runs `luna rollback` for `vm.raw` on a host.
fn rollback(cluster: &Cluster, host: usize, arguments: &[&str]) -> Result<Output> {
    cluster.luna(&[&["rollback", &cluster.path(host, "vm.raw").display().to_string()], arguments].concat())
}

#[test]
fn a_dry_run_fails_only_for_users_on_other_hosts() -> Result {
    let cluster = Cluster::new("dry-run")?;
    image_with_snapshot(&cluster)?;
    let dry_run = || rollback(&cluster, 0, &["old", "--dry-run"]);
    let unused = dry_run()?.ok("a dry run of an unused image")?;
    ensure!(unused.out.starts_with("no other host has") && !unused.out.contains("this host"), "{}", unused.out);

    let own = File::options().write(true).open(cluster.path(0, "vm.raw"))?;
    let used_here = dry_run()?.ok("a dry run of an image that is open on this host")?;
    ensure!(used_here.out.starts_with("no other host has") && used_here.out.contains("on this host"), "{}", used_here.out);

    // The activity reports list neither a small image nor a reader that has not read.
    let reader = File::open(cluster.path(2, "vm.raw"))?;
    let refused = dry_run()?;
    ensure!(refused.code == 1 && refused.err.contains("is in use on host-c:"), "{}", refused.err);
    drop(own);
    let refused = rollback(&cluster, 0, &["old"])?;
    ensure!(refused.code == 1 && refused.err.contains("is in use on host-c:"), "{}", refused.err);
    drop(reader);

    dry_run()?.ok("a dry run right after the last close")?;
    fs::write(cluster.path(0, "plain"), "no snapshot")?;
    let wrong = rollback(&cluster, 0, &[&cluster.path(0, "plain").display().to_string(), "--dry-run"])?;
    ensure!(wrong.code == 1 && wrong.err.contains("only snapshots can be restored"), "{}", wrong.err);
    ensure!(fs::read_to_string(cluster.path(1, "vm.raw"))? == "new", "a dry run has changed the image");
    rollback(&cluster, 0, &["old"])?.ok("the rollback")?;
    ensure!(fs::read_to_string(cluster.path(1, "vm.raw"))? == "old");
    cluster.finish()
}

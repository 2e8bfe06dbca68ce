//! The space that `luna disks` and `luna du` promise for several files, against what their deletion frees.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, luna_bin, run_in, wait_until};
use serde_json::Value;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// `write IMAGE FIRST COUNT` overwrites units of 8 MiB.
const FUNCTIONS: &str =
    r#"luna() { "$0" "$@"; }; write() { yes | dd of=$1 bs=8M seek=$2 count=$3 iflag=fullblock conv=notrunc,fsync status=none; }"#;

#[test]
fn blocks_that_only_the_deleted_files_share_are_counted() -> Result {
    let cluster = Cluster::with("snapshot-space", Setup { hosts: 1, slots: 2, bytes: 1 << 30, ..Setup::default() })?;
    let luna = luna_bin().canonicalize()?.display().to_string();
    let shell = |script: &str| run_in(&cluster.path(0, ""), "sh", &["-ec", &format!("{FUNCTIONS}; {script}"), &luna]);
    let total_mib = |files: &str| -> Result<u64> {
        let report: Value = serde_json::from_str(&shell(&format!("luna du --json --total {files}"))?)?;
        Ok(report["total_exclusive"].as_u64().context("no total")? / MIB)
    };
    // The snapshots of a clone have 24 MiB of their own, and 8 MiB of the template.
    shell("write base 0 4; luna clone base vm; write vm 0 3; for n in a b c; do luna snapshot vm --name $n; done; write vm 0 4")?;
    let disks = shell("luna disks $PWD")?;
    ensure!(disks.contains("3: 24."), "{disks}");
    ensure!(total_mib("vm@* vm@a")? == 24 && total_mib("vm@a vm@c")? == 0 && total_mib("vm vm@*")? >= 56);

    // A rollback leaves a branch, and a clone still needs two thirds of the first snapshots.
    shell("luna snapshot vm --name d; luna snapshot vm --name e; luna rollback vm b --discard")?;
    wait_until("the previous content is deleted", Duration::from_secs(30), || total_mib("vm@*").is_ok_and(|total| total == 32))?;
    shell("write vm 0 1; luna snapshot vm --name f; luna clone vm@f copy")?;
    ensure!(total_mib("vm@*")? == 40 && shell("luna du vm@*")?.contains("frees 40."));

    let free_mib = || rustix::fs::statvfs(cluster.path(0, "")).map(|space| space.f_bfree * space.f_frsize / MIB);
    cluster.umount(0)?;
    cluster.mount(0)?;
    let before = free_mib()?;
    shell("rm vm@*; sync .")?;
    wait_until("40 MiB are freed", Duration::from_mins(1), || free_mib().is_ok_and(|free| free.abs_diff(before + 40) <= 2))?;
    cluster.finish()
}

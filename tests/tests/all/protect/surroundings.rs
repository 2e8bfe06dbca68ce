//! `luna protect` beside what else happens to its files, its share and its volume.

use super::lab::{Lab, scribble};
use anyhow::ensure;
use luna_tests::Result;

const RUN: &str = "protect VOLUME --run";
/// Makes a file a disk image whatever its name, and one whose writers the daemon reports.
const LARGE_BYTES: u64 = 16 << 20;

/// Sets a policy whose next daily backup is half a day away.
fn protect_with_backups(lab: &Lab, options: &str) -> Result {
    let time = luna_tests::tool("date", &["--utc", "--date=12 hours", "+%H:%M"])?;
    lab.ok(&format!("protect VOLUME/images --backup SHARE --backup-at {} {options}", time.trim())).map(drop)
}

fn backup_count(lab: &Lab) -> Result<usize> {
    Ok(lab.json("backup list SHARE")?.as_array().map_or(0, Vec::len))
}

#[test]
fn a_host_without_the_share_causes_no_further_backups() -> Result {
    let lab = Lab::new("protect-no-share", 1)?;
    lab.new_vm(100)?;
    protect_with_backups(&lab, "--run")?;
    lab.without_share(|| lab.fails(RUN, "not mounted"))?;
    lab.ok(RUN)?;
    lab.expect_states(&["100 protected"])?;
    ensure!(backup_count(&lab)? == 1);
    lab.finish()
}

#[test]
fn a_disk_that_is_named_like_a_snapshot_does_not_stay_pending() -> Result {
    let lab = Lab::new("protect-at-sign", 1)?;
    lab.new_vm(100)?;
    scribble(&lab.path("images/100/disk.raw@undeleted"), LARGE_BYTES, 4096, 1)?;
    protect_with_backups(&lab, "--run")?;
    lab.expect_states(&["100 protected"])?;
    lab.finish()
}

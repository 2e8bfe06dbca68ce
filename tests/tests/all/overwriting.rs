//! The commands that overwrite a LUN find data that has no signature.

use crate::several_luns::lun;
use anyhow::ensure;
use luna_tests::{Cluster, Kind, Result, Setup, luna_bin};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;

const LUN_BYTES: u64 = 256 << 20;

#[test]
fn one_byte_of_unknown_data_needs_force() -> Result {
    let cluster = Cluster::with("hidden-data", Setup { hosts: 1, bytes: LUN_BYTES, slots: 2, ..Setup::default() })?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let file = cluster.dir.join("other.img");
    for at in [2 << 20, (100 << 20) + 12345, LUN_BYTES - 1] {
        for kind in [Some(Kind::Luna), Some(Kind::Nbdkit), None] {
            let server = kind.map(|kind| lun(&cluster, "other", LUN_BYTES, kind, "")).transpose()?;
            let address = server.as_ref().map_or_else(|| file.display().to_string(), |server| server.lun.clone());
            let data = File::options().write(true).open(&file)?;
            data.write_all_at(b"x", at)?;
            data.sync_all()?;
            let blocks = data.metadata()?.blocks();
            for command in [&["mkfs", "--yes"][..], &["volume", "add", &dir], &["volume", "replace", &dir, "0"]] {
                let refused = cluster.luna(&[command, &[&address]].concat())?;
                let is_explained = refused.err.contains(&format!("unknown data at byte {at}")) && refused.err.contains("--force");
                ensure!(refused.code == 1 && is_explained && data.metadata()?.blocks() == blocks, "{command:?} on {kind:?}: {refused:?}");
            }
        }
    }
    cluster.luna(&["volume", "add", "--force", &dir, &file.display().to_string()])?.ok("volume add --force")?;
    cluster.umount(0)?;
    cluster.discard();
    Ok(())
}

#[test]
fn too_many_luns_are_refused_before_any_is_opened() -> Result {
    let luns = (0..33).map(|number| format!("/nonexistent/{number}"));
    let refused = Command::new(luna_bin()).arg("mkfs").args(luns).output()?;
    ensure!(refused.status.code() == Some(1) && String::from_utf8_lossy(&refused.stderr).contains("at most 32"), "{refused:?}");
    Ok(())
}

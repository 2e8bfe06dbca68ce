//! Concurrent programs on two mounts: one order of all operations must explain all results. `make linear` runs it for hours, also with
//! failing hosts.

use anyhow::ensure;
use luna_tests::{
    Result,
    lin::{Options, Report, run},
};
use std::time::Duration;

fn holds(loads: &str, files: usize, bursts: bool) -> Result<Report> {
    let drawn = Options::drawn(env!("CARGO_BIN_EXE_luna-linear").into(), 1);
    let time = Duration::from_secs(2);
    let report = run(&Options { loads: loads.into(), files, hosts: 2, processes: 3, threads: 2, bursts, time, ..drawn })?;
    ensure!(report.wrong.is_empty(), "{}", report.wrong.join("\n"));
    ensure!(report.operations > 10, "only {} operations", report.operations);
    Ok(report)
}

// A waiting daemon thread (first test) and a value that goes back (second test) show up in five of six runs. With more files or without
// bursts, they show up less often.

#[test]
fn files_opened_for_each_access() -> Result {
    holds("reopen", 2, false).map(drop)
}

#[test]
fn files_that_one_host_has_alone_now_and_then() -> Result {
    holds("open", 3, true).map(drop)
}

#[test]
fn every_kind_of_handle() -> Result {
    holds("sync,osync,wronly,direct,mmap,mixed,mapped,packed", 1, false).map(drop)
}

#[test]
fn blocks_of_an_image_beside_snapshots_and_defrag() -> Result {
    let report = holds("image", 8, false)?;
    ensure!(report.snapshots > 0 && report.defrags > 0, "{} snapshots and {} runs of luna defrag", report.snapshots, report.defrags);
    Ok(())
}

#[test]
fn sectors_that_share_their_blocks_beside_snapshots() -> Result {
    let report = holds("sectors", 8, false)?;
    ensure!(report.snapshots > 0, "no snapshot");
    Ok(())
}

#[test]
fn attributes_and_names() -> Result {
    holds("size,mtime,owner,xattr,symlink,replace,append,flock,fcntl,ofd,create,mkdir,link,move,list", 1, false).map(drop)
}

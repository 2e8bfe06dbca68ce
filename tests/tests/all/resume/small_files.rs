//! Appends and changes of attributes do not wait for the journal, and still survive a crash.

use super::kit::{UNLIMITED, crash, hold_gap, mount_again, resuming, survive, wait_for_recovery};
use crate::restart::kit::{restart_with, two_hosts};
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, run_in};
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const MODE: u32 = 0o640;
const OWNER: u32 = 1234;
const MTIME_SECONDS: u32 = 1_000_000_000;
/// The first two fit into an inode.
const SIZES: [usize; 4] = [0, 700, 5000, 30_000];

fn content(size: usize) -> Vec<u8> {
    (0..size).map(|offset| (offset % 251) as u8).collect()
}

/// Does to an empty file what `tar x` does.
fn fill(mut file: &File, size: usize) -> Result {
    content(size).chunks(10_240).try_for_each(|chunk| file.write_all(chunk))?;
    file.set_modified(UNIX_EPOCH + Duration::from_secs(MTIME_SECONDS.into()))?;
    fchown(file, Some(OWNER), Some(OWNER))?;
    Ok(file.set_permissions(Permissions::from_mode(MODE))?)
}

fn check(path: &Path, size: usize) -> Result {
    let found = fs::metadata(path)?;
    let attributes = (found.mode() & 0o7777, found.uid(), found.gid(), found.mtime());
    ensure!(attributes == (MODE, OWNER, OWNER, MTIME_SECONDS.into()), "{}: {attributes:?}", path.display());
    ensure!(fs::read(path)? == content(size), "{} has other content", path.display());
    Ok(())
}

fn count_records(cluster: &Cluster, work: impl FnOnce() -> Result) -> Result<u64> {
    let records = || Result::Ok(cluster.ask_status(0)?.fields.journal.context("status says nothing about the journal")?.sequence);
    let before = records()?;
    work()?;
    Ok(records()? - before)
}

/// One is for the name, and one for close(2).
#[test]
fn unpacking_needs_about_two_journal_records_per_file() -> Result {
    let cluster = resuming("re-unpack", two_hosts(), &[])?;
    let files = || (0..100).map(|number| (format!("tree/{number}"), 100 + number * 150));
    fs::create_dir(cluster.dir.join("tree"))?;
    files().try_for_each(|(name, size)| fill(&File::create(cluster.dir.join(name))?, size))?;
    run_in(&cluster.dir, "tar", &["cf", "tree.tar", "tree"])?;
    let unpack = || run_in(&cluster.dir, "tar", &["xf", "tree.tar", "-C", &cluster.hosts[0].dir.to_string_lossy()]).map(drop);
    let records = count_records(&cluster, unpack)?;
    ensure!(records <= 250, "{records} journal records");
    ensure!(crash(&cluster)?.lost_files.is_empty());
    files().try_for_each(|(name, size)| check(&cluster.path(1, &name), size))?;
    cluster.finish()
}

#[test]
fn appends_do_not_wait_for_the_journal_and_survive() -> Result {
    let cluster = resuming("re-append", two_hosts(), &[UNLIMITED])?;
    // The last case is larger than the ring.
    for write_bytes in [30, 4096, 200_000] {
        let name = format!("log-{write_bytes}");
        let mut log = File::options().create(true).append(true).open(cluster.path(0, &name))?;
        let data = content(201 * write_bytes);
        let (before, after) = data.split_at(200 * write_bytes);
        let records = count_records(&cluster, || Ok(before.chunks(write_bytes).try_for_each(|chunk| log.write_all(chunk))?))?;
        ensure!(records <= 100, "{records} journal records for 200 appends of {write_bytes} bytes");
        ensure!(crash(&cluster)?.lost_files.is_empty());
        log.write_all(after)?;
        ensure!(fs::read(cluster.path(1, &name))? == data, "{name} has other content");
    }
    cluster.finish()
}

#[test]
fn closed_files_keep_their_content_and_attributes() -> Result {
    let cluster = resuming("re-closed", two_hosts(), &[])?;
    // Creating a file would make the changes of the others durable.
    let files = SIZES.map(|size| File::create(cluster.path(0, size.to_string())));
    files.into_iter().zip(SIZES).try_for_each(|(file, size)| fill(&file?, size))?;
    ensure!(crash(&cluster)?.lost_files.is_empty());
    SIZES.into_iter().try_for_each(|size| check(&cluster.path(1, size.to_string()), size))?;
    cluster.finish()
}

#[test]
fn a_repeated_append_keeps_capabilities_that_were_set_after_it() -> Result {
    const NAME: &str = "security.capability";
    let cluster = resuming("re-setcap", two_hosts(), &[])?;
    let cap_net_raw = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    let mut program = File::create(cluster.path(0, "program"))?;
    program.write_all(&content(30_000))?;
    fsetxattr(&program, NAME, &cap_net_raw, XattrFlags::empty())?;
    ensure!(crash(&cluster)?.lost_files.is_empty());
    drop(program);
    ensure!(fs::read(cluster.path(1, "program"))? == content(30_000));
    ensure!(getxattr(cluster.path(1, "program"), NAME, &mut [0_u8; 64])? == cap_net_raw.len());
    cluster.finish()
}

/// The second file gets the very mode that the crash has left.
#[test]
fn a_later_chmod_on_another_host_stays() -> Result {
    let cluster = resuming("re-chmod", two_hosts(), &[])?;
    let names = ["other-mode", "same-mode"];
    let files = names.map(|name| File::create(cluster.path(0, name)));
    let modes = [0o100_400, fs::metadata(cluster.path(0, "same-mode"))?.mode()];
    for file in files {
        let mut file = file?;
        file.write_all(&content(5000))?;
        file.set_permissions(Permissions::from_mode(0o777))?;
    }
    let chmod = |(name, mode)| Result::Ok(fs::set_permissions(cluster.path(1, name), Permissions::from_mode(mode))?);
    let rival = || wait_for_recovery(&cluster).and_then(|()| names.into_iter().zip(modes).try_for_each(chmod));
    survive(&cluster, || hold_gap(&cluster, rival))?;
    for (name, mode) in names.into_iter().zip(modes) {
        ensure!(fs::metadata(cluster.path(0, name))?.mode() == mode, "{name} has another mode");
        ensure!(fs::read(cluster.path(0, name))? == content(5000), "{name} has other content");
    }
    cluster.finish()
}

#[test]
fn with_the_option_sync_each_change_still_waits_for_the_journal() -> Result {
    let cluster = Cluster::with("re-sync", two_hosts())?;
    mount_again(&cluster, "resume,sync", &[])?;
    let file = File::create(cluster.path(0, "file"))?;
    let records = count_records(&cluster, || fill(&file, 30_000))?;
    ensure!(records >= 6, "{records} journal records for three writes and three changes of attributes");
    drop(file);
    cluster.finish()
}

fn downgrade_after_buffered_changes(earlier: &Path) -> Result {
    let cluster = resuming("re-down", two_hosts(), &[])?;
    let file = File::create(cluster.path(0, "file"))?;
    fill(&file, 30_000)?;
    restart_with(&cluster, earlier)?.ok("restart")?;
    cluster.record_serving_pid(0)?;
    drop(file);
    check(&cluster.path(1, "file"), 30_000)?;
    cluster.finish()
}

#[test]
fn a_downgrade_works_right_after_appends_and_changes_of_attributes() -> Result {
    previous_release().map_or(Ok(()), |previous| downgrade_after_buffered_changes(&previous))
}

//! A copy that has succeeded is complete and durable, and one that is known to be damaged is never taken for whole.

use crate::write_errors::{is_named, lost_write_problems, mounted};
use anyhow::{Context, ensure};
use luna_tests::copied_machine::tree;
use luna_tests::failing_device::{Victims, tag};
use luna_tests::io::buffered;
use luna_tests::{Cluster, Kind, Result, Setup, run, tool, wait_until};
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_mins(2);
const MARK: &str = "user.luna.lost_writes";

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The device rejects the last MiB.
fn unlucky_content(bytes: usize) -> Vec<u8> {
    let mut content = vec![7; bytes];
    content[bytes - 4096..][..8].copy_from_slice(&tag(b'a'));
    content
}

/// Runs `copy` for a file that fits into its inode, and for a larger one. After each, the host and the LUN's cache lose power, and the file must be there.
fn survives_a_power_cut(name: &str, copy: impl Fn(&Path, &Path) -> Result<String>) -> Result {
    let cluster = Cluster::with(name, Setup { kind: Kind::LunaVolatile, hosts: 1, ..Setup::default() })?;
    for (seed, bytes) in [100, 3 << 20].into_iter().enumerate() {
        let content: Vec<u8> = (0..bytes).map(|offset| (offset % 251) as u8).collect();
        let source = cluster.dir.join("source");
        fs::write(&source, &content)?;
        let target = cluster.path(0, format!("copy-{bytes}"));
        copy(&source, &target)?;
        cluster.signal(0, Signal::KILL)?;
        cluster.server.as_ref().context("no server")?.power_cut(seed as u64)?;
        cluster.remount(0)?;
        ensure!(fs::read(&target).context("the copy is gone")? == content, "the copy of {bytes} bytes is incomplete");
    }
    cluster.finish()
}

#[test]
fn a_moved_file_survives_a_power_cut() -> Result {
    survives_a_power_cut("copy-move", |source, target| tool("mv", &[&text(source), &text(target)]))
}

#[test]
fn a_copy_within_the_volume_survives_a_power_cut() -> Result {
    survives_a_power_cut("copy-within", |source, target| {
        let first = text(&target.with_extension("first"));
        tool("cp", &[&text(source), &first])?;
        tool("cp", &[&first, &text(target)])
    })
}

#[test]
fn a_tool_fails_if_the_lun_rejects_the_end_of_its_copy() -> Result {
    let (device, cluster) = mounted("copy-rejected")?;
    let source = cluster.dir.join("source.raw");
    fs::write(&source, unlucky_content(24 << 20))?;
    device.fail(Victims::Tagged, libc::ENODATA);
    for command in [&["cp"][..], &["qemu-img", "convert", "-f", "raw", "-O", "raw"], &["mv"]] {
        let target = cluster.path(0, command[0]);
        let output = run(command[0], &[&command[1..], &[&text(&source), &text(&target)]].concat())?;
        ensure!(output.code != 0 && source.exists(), "{command:?} takes an incomplete copy for complete");
        ensure!(!target.exists() || rustix::fs::getxattr(&target, MARK, &mut [0; 8][..]).is_ok(), "{command:?} leaves no mark");
    }
    device.repair();
    cluster.finish()
}

#[test]
fn data_goes_to_other_blocks_if_an_area_of_the_lun_is_bad() -> Result {
    let (device, cluster) = mounted("copy-relocated")?;
    let mut content = vec![7; 24 << 20];
    content[8 << 20..][..8].copy_from_slice(&tag(b'a'));
    let source = cluster.dir.join("source.raw");
    fs::write(&source, &content)?;
    for command in [&["cp"][..], &["qemu-img", "convert", "-f", "raw", "-O", "raw"]] {
        device.fail(Victims::AreaOfFirstTagged, libc::ENODATA);
        let target = cluster.path(0, command[0]);
        tool(command[0], &[&command[1..], &[&text(&source), &text(&target)]].concat())?;
        ensure!(device.has_refused(b'a'), "{command:?} never met the fault");
        device.repair();
        ensure!(fs::read(&target)? == content, "the copy of {command:?} differs");
    }
    ensure!(lost_write_problems(&cluster, 0)?.is_empty(), "the status reports a loss");
    cluster.finish()
}

/// A service that has a log open must be able to start programs while the LUN is unreachable.
#[test]
fn only_the_writer_waits_in_close() -> Result {
    let cluster = Cluster::with("copy-stalled", Setup { hosts: 1, ..Setup::default() })?;
    let mut log = File::create(cluster.path(0, "log"))?;
    let other = File::create(cluster.path(0, "other"))?;
    for mut file in [&log, &other] {
        file.write_all(&[1; 20_000])?;
        file.sync_all()?;
    }
    let server = Pid::from_raw(cluster.server.as_ref().context("no server")?.pid()).context("no process")?;
    kill_process(server, Signal::STOP)?;
    log.write_all(&[2; 100])?;
    let mut writer = Command::new("echo").arg("more").stdout(other).spawn()?;
    tool("sleep", &["1"])?;
    let is_waiting = writer.try_wait()?.is_none();
    kill_process(server, Signal::CONT)?;
    ensure!(is_waiting, "the writer has exited before its data was durable");
    ensure!(writer.wait()?.success(), "the writer has failed");
    drop(log);
    cluster.finish()
}

#[test]
fn a_marked_file_can_only_be_replaced() -> Result {
    let cluster = Cluster::with("copy-marked", Setup { hosts: 2, ..Setup::default() })?;
    let image = cluster.path(0, "web.raw");
    let elsewhere = text(&cluster.path(1, "web.raw"));
    let copy = text(&cluster.path(1, "copy.raw"));
    let content = vec![7; 20 << 20];
    fs::write(&image, &content)?;
    let earlier_reader = File::open(&elsewhere)?;
    let mark = || setxattr(&image, MARK, b"1", XattrFlags::empty());
    mark()?;
    ensure!(is_named(&cluster, 0, &image)?, "the status does not name the file");
    ensure!(File::open(&elsewhere).is_err(), "it can be opened for reading");
    let handle = buffered(Path::new(&elsewhere))?;
    ensure!(handle.read_at(&mut [0; 512], 0).is_err() && handle.write_at(&[0; 512], 0).is_err(), "it can be used");
    ensure!(rustix::fs::seek(&handle, rustix::fs::SeekFrom::Data(0)).is_err(), "its holes can be found");
    drop(handle);
    let cloned = rustix::fs::copy_file_range(&earlier_reader, None, File::create(&copy)?, None, content.len());
    ensure!(cloned.is_err(), "an earlier handle can clone it");
    drop(earlier_reader);
    fs::remove_file(&copy)?;
    let exported = text(&cluster.dir.join("web.qcow2"));
    for command in
        [&["snapshot", &elsewhere][..], &["clone", &elsewhere, &copy], &["export", &elsewhere, &exported], &["attach", &elsewhere]]
    {
        ensure!(cluster.luna(command)?.code != 0, "luna {command:?} accepts it");
    }

    removexattr(&elsewhere, MARK)?;
    ensure!(fs::read(&image)? == content, "it is not readable without its mark");
    mark()?;
    let source = cluster.dir.join("source.raw");
    fs::write(&source, &content)?;
    for command in [&["cp"][..], &["qemu-img", "convert", "-f", "raw", "-O", "raw"]] {
        mark()?;
        tool(command[0], &[&command[1..], &[&text(&source), &elsewhere]].concat())?;
        ensure!(fs::read(&image)? == content && !is_named(&cluster, 0, &image)?, "{command:?} does not repair it");
    }
    cluster.finish()
}

#[test]
fn the_marks_of_earlier_releases_count() -> Result {
    let golden = tree().join("tests/golden/lost-writes/50c88860.xz");
    let mut cluster = Cluster::without_volume("copy-golden", Setup { bytes: 64 << 20, ..Setup::default() })?;
    tool("sh", &["-c", r#"xz -dc "$0" | dd of="$1" conv=notrunc status=none"#, &text(&golden), &text(&cluster.lun_file())])?;
    cluster.add_host()?;
    cluster.mount(0)?;
    ensure!(fs::read_to_string(cluster.path(0, "whole"))? == tool("seq", &["5000"])?);
    for number in 1..=3 {
        let path = cluster.path(0, format!("damaged/{number}"));
        ensure!(is_named(&cluster, 0, &path)? && File::open(&path).is_err(), "file {number} counts as whole");
    }
    cluster.finish()
}

#[test]
fn the_status_names_more_damaged_files_than_its_index_holds() -> Result {
    let (device, cluster) = mounted("copy-many")?;
    fs::create_dir_all(cluster.path(0, "a/b"))?;
    device.fail(Victims::Tagged, libc::ENODATA);
    let write = |number: usize| fs::write(cluster.path(0, format!("a/b/{number}")), unlucky_content(20_000));
    std::thread::scope(|scope| {
        for first in 0..10 {
            scope.spawn(move || (first..130).step_by(10).map(write).count());
        }
    });
    device.repair();
    setxattr(cluster.path(0, ""), "user.note", b"there is still room", XattrFlags::empty())?;
    cluster.umount(0)?;
    cluster.mount(0)?;
    wait_until("the status is OK", TIMEOUT, || {
        let Ok(problems) = lost_write_problems(&cluster, 0) else { return false };
        for (path, _) in problems.iter().filter_map(|why| why.split_once(" is incomplete")) {
            let _ = fs::remove_file(path);
        }
        problems.is_empty()
    })?;
    let left = fs::read_dir(cluster.path(0, "a/b"))?.count();
    ensure!(left == 0, "the status is OK, but {left} incomplete files are left");
    cluster.finish()
}

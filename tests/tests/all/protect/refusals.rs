//! What Luna knows to be outdated, damaged or still in use is neither copied as good data nor deleted.

use super::lab::{Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use luna_format::attribute::LOST_WRITES;
use luna_tests::{Result, tool};
use rustix::fs::{FlockOperation, XattrFlags};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

const SEND: &str = "--dir VOLUME/replica --to REMOTE/replica --via RECEIVER";

/// The files in a directory whose names contain this.
fn named(directory: impl AsRef<Path>, part: &str) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::from_iter(directory.as_ref().read_dir()?.flatten().map(|entry| entry.path()));
    paths.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().contains(part)));
    paths.sort();
    Ok(paths)
}

fn is_marked(file: &Path) -> bool {
    rustix::fs::getxattr(file, LOST_WRITES, &mut [0; 8][..]).is_ok()
}

#[test]
fn the_base_of_an_overlay_is_copied_only_on_request() -> Result {
    let lab = Lab::new("refuse-base", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name earlier")?;
    scribble(&disk, 0, 4096, 2)?;
    lab.qemu_img("create -f qcow2 -F raw -b disk.raw VOLUME/images/100/top.qcow2")?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name frozen")?;
    for command in [
        "backup run VOLUME/images/100/disk.raw --to SHARE",
        "snapshot VOLUME/images/100/disk.raw --keep daily=1",
        "export VOLUME/images/100/disk.raw@frozen SHARE/frozen.qcow2",
        "import VOLUME/images/100/disk.raw VOLUME/imported.raw",
        &format!("send VOLUME/images/100/disk.raw {SEND}"),
    ] {
        lab.fails(command, "top.qcow2")?;
        lab.ok(&format!("{command} --ignore-overlays"))?;
    }
    lab.ok("export VOLUME/images/100/disk.raw@earlier SHARE/earlier.qcow2")?;
    lab.ok("backup run VOLUME/images/100/disk.raw VOLUME/images/100/top.qcow2 --to SHARE")?;
    // A second overlay makes it a template.
    lab.qemu_img("create -f qcow2 -F raw -b disk.raw VOLUME/images/100/other.qcow2")?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --keep daily=1")?;
    lab.finish()
}

#[test]
fn a_rollback_is_refused_while_a_possible_overlay_cannot_be_read() -> Result {
    let lab = Lab::new("refuse-unknown", 1)?;
    let disk = lab.new_vm(100)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name earlier")?;
    scribble(&disk, 0, 4096, 2)?;
    lab.qemu_img("create -f qcow2 VOLUME/damaged.qcow2 1M")?;
    lab.ok("snapshot VOLUME/damaged.qcow2 --name whole")?;
    rustix::fs::setxattr(lab.expand("VOLUME/damaged.qcow2"), LOST_WRITES, b"1", XattrFlags::empty())?;
    lab.fails("rollback VOLUME/images/100/disk.raw earlier", "cannot tell whether an overlay builds on")?;
    lab.ok("rollback VOLUME/images/100/disk.raw earlier --ignore-overlays --dry-run")?;
    // The damaged file does not prevent its own repair.
    lab.ok("rollback VOLUME/damaged.qcow2 whole --discard")?;
    lab.ok("rollback VOLUME/images/100/disk.raw earlier")?;
    lab.finish()
}

#[test]
fn an_import_names_the_newest_file_of_a_disk() -> Result {
    let lab = Lab::new("refuse-import", 1)?;
    let shell = |script: &str| tool("sh", &["-ec", &lab.expand(&format!("cd SHARE; {script}"))]);
    shell("qemu-img create -f vmdk web.vmdk 1M; qemu-img create -f vmdk -F vmdk -b web.vmdk web-000002.vmdk")?;
    shell("qemu-img create -f vmdk -F vmdk -b web-000002.vmdk web-000001.vmdk; tar -cf web.tar web*.vmdk")?;
    for source in ["web.vmdk", "web-000002.vmdk"] {
        lab.fails(&format!("import SHARE/{source} VOLUME/web.raw"), "web-000001.vmdk is based on")?;
    }
    lab.fails("import SHARE/web.tar VOLUME/web.raw --only web.vmdk", "--ignore-overlays")?;
    shell("mkdir packed alone; cp web*.vmdk packed; gzip packed/*; cp web.vmdk alone")?;
    lab.fails("import SHARE/packed/web.vmdk.gz VOLUME/web.raw", "--ignore-overlays")?;
    shell("echo 'scsi0:0.fileName = \"web-000001.vmdk\"' | tee web.vmx >alone/web.vmx")?;
    lab.fails("import SHARE/alone/web.vmdk VOLUME/web.raw", "web-000001.vmdk, so")?;
    ensure!(!lab.path("web.raw").exists());
    lab.ok("import SHARE/web-000001.vmdk VOLUME/web.raw")?;
    lab.finish()
}

#[test]
fn a_rollback_takes_only_its_own_snapshots_and_keeps_the_former_content() -> Result {
    let lab = Lab::new("refuse-rollback", 1)?;
    let disk = lab.new_vm(100)?;
    fs::create_dir(lab.path("images/101"))?;
    lab.ok("clone VOLUME/images/100/disk.raw VOLUME/images/101/disk.raw VOLUME/images/100/data.raw")?;
    lab.ok("snapshot VOLUME/images/100/disk.raw VOLUME/images/100/data.raw VOLUME/images/101/disk.raw --name s")?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name s --dir VOLUME/images")?;
    lab.ok(&format!("snapshot {} --name s --dir VOLUME", text(lab.new_vm(102)?)))?;
    scribble(&disk, 0, 4096, 9)?;
    let former = fs::read(&disk)?;
    for foreign in ["images/100/data.raw@s", "images/101/disk.raw@s", "disk.raw@s"] {
        lab.fails(&format!("rollback VOLUME/images/100/disk.raw VOLUME/{foreign}"), "its snapshots are: s; ")?;
    }
    let user = File::open(&disk)?;
    lab.fails("rollback VOLUME/images/100/disk.raw s", "in use")?;
    drop(user);
    ensure!(fs::read(&disk)? == former && named(lab.path("images/100"), "@before")?.is_empty());
    let result = lab.json("rollback VOLUME/images/100/disk.raw VOLUME/images/disk.raw@s")?;
    let kept = result["kept_as"].as_str().context("nothing is kept")?;
    ensure!(fs::read(kept)? == former && fs::read(&disk)? != former);
    lab.ok(&format!("rollback VOLUME/images/100/disk.raw {kept} --discard"))?;
    ensure!(fs::read(&disk)? == former && named(lab.path("images/100"), "@before")?.len() == 1);
    lab.finish()
}

#[test]
fn an_overlay_in_another_directory_counts_too() -> Result {
    let lab = Lab::new("refuse-distant", 1)?;
    let base = lab.new_vm(100)?;
    lab.ok("backup init SHARE")?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name old")?;
    scribble(&base, 0, 4096, 9)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name last")?;
    fs::create_dir(lab.path("elsewhere"))?;
    let overlay = lab.path("elsewhere/top.qcow2");
    tool("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", &text(&base), &text(&overlay)])?;
    lab.fails("rollback VOLUME/images/100/disk.raw old", "top.qcow2 builds on")?;
    lab.fails("backup run VOLUME/images/100/disk.raw --to SHARE", "top.qcow2, an overlay of")?;
    lab.fails("export VOLUME/images/100/disk.raw@last SHARE/disk.qcow2", "and export both snapshots")?;
    lab.ok(&format!("snapshot {} {} --name both", text(&base), text(&overlay)))?;
    lab.ok("export VOLUME/images/100/disk.raw@both SHARE/disk.qcow2")?;
    fs::remove_file(&overlay)?;
    lab.ok("rollback VOLUME/images/100/disk.raw old")?;
    lab.finish()
}

#[test]
fn a_rollback_to_a_deleted_namesake_closes_the_image() -> Result {
    let lab = Lab::new("refuse-namesake", 1)?;
    let disk = lab.new_vm(100)?;
    let mode = || Ok::<_, std::io::Error>(disk.metadata()?.permissions().mode() & 0o777);
    fs::set_permissions(&disk, Permissions::from_mode(0o600))?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name s")?;
    for command in ["rollback VOLUME/images/100/disk.raw s --discard", "vm rollback VOLUME 100 --at s"] {
        fs::remove_file(&disk)?;
        fs::write(&disk, vec![1; 20 << 20])?;
        fs::set_permissions(&disk, Permissions::from_mode(0o644))?;
        lab.ok(command)?;
        ensure!(mode()? == 0o600, "{command}");
    }
    rustix::fs::setxattr(lab.path("images/100/disk.raw"), LOST_WRITES, b"1", XattrFlags::empty())?;
    let result = lab.json("rollback VOLUME/images/100/disk.raw s")?;
    let (_, damaged) = result["kept_as"].as_str().and_then(|kept| kept.rsplit_once('@')).context("nothing is kept")?;
    lab.fails(&format!("vm rollback VOLUME 100 --at {damaged}"), "has lost writes")?;
    fs::remove_file(lab.path(format!("images/100/disk.raw@{damaged}")))?;
    lab.finish()
}

#[test]
fn a_long_time_needs_a_unit() -> Result {
    let lab = Lab::new("refuse-times", 1)?;
    lab.new_vm(100)?;
    lab.fails("tune VOLUME undelete=7", "such as 24h")?;
    for line in ["backup run VOLUME/images --to SHARE --expect-every 7", "protect VOLUME --backup SHARE --backup-verify 600"] {
        let output = lab.run(line)?;
        ensure!(output.code == 2 && output.err.contains("has no unit"), "{line}: {output:?}");
    }
    lab.finish()
}

#[test]
fn a_damaged_backup_is_mounted_only_on_request() -> Result {
    let lab = Lab::new("refuse-view", 1)?;
    lab.new_vm(100)?;
    lab.ok("backup run VOLUME/images --to SHARE")?;
    let list = lab.json("backup list SHARE")?;
    File::options().write(true).open(list[0]["files"][0]["export"].as_str().context("no export")?)?.write_all_at(b"damage", 1 << 19)?;
    lab.fails("backup verify SHARE", "checksum")?;
    let view = text(lab.cluster.dir.join("view"));
    let mount = |options: &[&str]| lab.cluster.luna(&[&["backup", "mount", &lab.expand("SHARE"), "100", &view], options].concat());
    let refused = mount(&[])?;
    ensure!(refused.code == 1 && refused.err.contains("--ignore-checksums"), "{refused:?}");
    mount(&["--ignore-checksums"])?.ok("the override")?;
    tool("umount", &[view])?;
    lab.finish()
}

#[test]
fn lost_writes_are_not_copied_and_stop_no_other_vm() -> Result {
    let lab = Lab::new("refuse-lost", 1)?.with_second_site()?;
    let disk = lab.new_vm(100)?;
    lab.new_vm(101)?;
    lab.ok("snapshot VOLUME/images/100/disk.raw --name good")?;
    lab.ok("protect VOLUME/images --snapshots daily=3 --backup SHARE --run")?;
    let mark = || rustix::fs::setxattr(&disk, LOST_WRITES, b"1", XattrFlags::empty());
    scribble(&disk, 0, 4096, 9)?;
    mark()?;
    lab.expect_states(&["100 unprotected", "101 protected"])?;
    for command in [
        "clone VOLUME/images/100/disk.raw VOLUME/copy.raw",
        "snapshot VOLUME/images/100/disk.raw",
        "import VOLUME/images/100/disk.raw VOLUME/copy.raw",
        "backup run VOLUME/images/100 --to SHARE",
        &format!("send VOLUME/images/100 {SEND}"),
    ] {
        lab.fails(command, "setfattr -x user.luna.lost_writes")?;
    }
    lab.day.set(1);
    lab.fails("protect VOLUME/images --run", "has lost writes")?;
    lab.expect_states(&["100 unprotected", "101 protected"])?;
    scribble(&lab.path("images/100/neighbor.raw"), 0, 4096, 1)?;
    lab.fails("snapshot VOLUME/images/100 --keep daily=1 --name own", "has lost writes")?;
    ensure!(named(lab.path("images/100"), "@own")?.len() == 1, "the image beside the damaged one has no snapshot");
    fs::remove_file(lab.path("images/100/neighbor.raw"))?;

    for remedy in [
        "rollback VOLUME/images/100/disk.raw good",
        "backup restore SHARE 100 --replace",
        "import VOLUME/images/100/disk.raw@good VOLUME/images/100/disk.raw --force",
    ] {
        mark()?;
        lab.ok(remedy)?;
        ensure!(!is_marked(&disk) && fs::read(&disk)? == fs::read(lab.path("images/100/disk.raw@good"))?, "{remedy}");
    }
    let kept = named(lab.path("images/100"), "@before")?;
    ensure!(kept.len() == 2 && kept.iter().all(|snapshot| is_marked(snapshot)), "the damaged content is not marked: {kept:?}");
    lab.fails(&format!("export {} SHARE/damaged.qcow2", text(&kept[0])), "has lost writes")?;
    lab.finish()
}

/// Runs a job on four days. One of its first snapshots gets an overlay in a directory that no job covers, and the next one a lock on
/// another host. `directory` holds the snapshots, whose names contain `part`.
fn expect_retention(lab: &Lab, job: &str, directory: impl Fn() -> Result<PathBuf>, part: &str) -> Result {
    let run_on = |day| -> Result<PathBuf> {
        lab.day.set(day);
        lab.ok(job)?;
        named(directory()?, part)?.pop().with_context(|| format!("'{job}' has left no snapshot"))
    };
    let base = run_on(0)?;
    fs::create_dir_all(lab.path(".trial"))?;
    let overlay = lab.path(".trial/overlay");
    lab.qemu_img(&format!("create -f qcow2 -F raw -b {} {}", text(&base), text(&overlay)))?;
    let locked = run_on(1)?;
    let lock = File::open(lab.cluster.path(1, locked.strip_prefix(lab.path(""))?))?;
    rustix::fs::flock(&lock, FlockOperation::LockShared)?;
    run_on(2)?;
    ensure!(locked.exists(), "'{job}' has deleted a locked snapshot");
    compare(&overlay, &base).with_context(|| format!("'{job}' has deleted a backing file"))?;
    rustix::fs::flock(&lock, FlockOperation::Unlock)?;
    run_on(3)?;
    ensure!(base.exists() && !locked.exists(), "after '{job}': {:?}", named(directory()?, part)?);
    Ok(fs::remove_file(overlay)?)
}

#[test]
fn no_job_deletes_a_snapshot_that_is_locked_or_has_an_overlay() -> Result {
    let lab = Lab::new("refuse-expiry", 2)?.with_second_site()?;
    lab.new_vm(100)?;
    lab.new_vm(101)?;
    expect_retention(&lab, "snapshot VOLUME/images/100 --keep daily=1", || Ok(lab.path("images/100")), "@")?;
    expect_retention(&lab, "protect VOLUME/images/101 --snapshots daily=1 --run", || Ok(lab.path("images/101")), "@")?;
    expect_retention(&lab, &format!("send VOLUME/images/100 {SEND}"), || Ok(lab.path("replica")), "@")?;
    let bases = || Ok(PathBuf::from(tool("find", &[&text(lab.path(".luna-protect")), "-name", "*Z.0", "-printf", "%h", "-quit"])?));
    expect_retention(&lab, "backup run VOLUME/images/100 --to SHARE", bases, "Z.0")?;
    lab.finish()
}

#[test]
fn a_repository_on_the_system_disk_needs_consent() -> Result {
    let lab = Lab::new("refuse-root", 1)?;
    lab.new_vm(100)?;
    let local = tempfile::tempdir_in("/var")?;
    let path = text(local.path());
    let commands = [format!("protect VOLUME/images --backup {path} --run"), format!("backup run VOLUME/images --to {path}")];
    commands.iter().try_for_each(|command| lab.fails(command, "is on the system disk"))?;
    ensure!(local.path().read_dir()?.count() == 0, "something was written to the system disk");
    // Earlier releases have accepted the place without being asked.
    fs::write(local.path().join("luna-backups.txt"), "")?;
    commands.iter().try_for_each(|command| lab.fails(command, "luna backup init"))?;
    lab.ok(&format!("backup init {path}"))?;
    commands.iter().try_for_each(|command| lab.ok(command).map(drop))?;
    lab.finish()
}

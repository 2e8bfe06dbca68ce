//! Accidents: other programs see that a LUN is in use, and `luna fsck` brings a volume back after they have overwritten it anyway.

use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_tests::{Cluster, Output, Result, Setup, io, luna_bin, run, tool, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const IMAGE_BYTES: usize = 1 << 20;

/// A cluster whose volume `luna` has created, with one unmounted host for each slot, up to three.
fn volume_by(luna: &Path, name: &str, bytes: u64, slots: u32) -> Result<Cluster> {
    let mut cluster = Cluster::without_volume(name, Setup { bytes, slots, ..Setup::default() })?;
    tool(&luna.display().to_string(), &["mkfs", &cluster.lun(), "--slots", &slots.to_string(), "--label", "test", "--yes"])?;
    for _ in 0..slots.min(3) {
        cluster.add_host()?;
    }
    Ok(cluster)
}

fn overwrite(file: &Path, offset: u64, bytes: u64) -> Result {
    let file = File::options().write(true).open(file)?;
    let garbage = io::Aligned::pattern(MIB as usize, 99);
    (offset..offset + bytes).step_by(MIB as usize).try_for_each(|at| file.write_all_at(garbage.bytes(), at))?;
    Ok(file.sync_all()?)
}

fn overwrite_both_ends(file: &Path, first_bytes: u64) -> Result {
    overwrite(file, 0, first_bytes)?;
    overwrite(file, file.metadata()?.len() - MIB, MIB)
}

fn modified(file: &Path) -> Result<SystemTime> {
    Ok(file.metadata()?.modified()?)
}

fn expect(out: Output, code: i32, text: &str) -> Result<Output> {
    let all = format!("{}{}", out.out, out.err);
    let tail: Vec<&str> = all.lines().rev().take(10).collect();
    ensure!(out.code == code && all.contains(text), "expected status {code} and '{text}', got {}: {tail:#?}", out.code);
    Ok(out)
}

fn has_mbr(file: &Path) -> Result<bool> {
    Ok(run("blkid", &["-p", &file.display().to_string()])?.out.contains("PTTYPE=\"PMBR\""))
}

/// Writes an image whose content depends on `seed`, and returns its inode number.
fn write_image(path: &Path, seed: u64) -> Result<u64> {
    fs::write(path, io::Aligned::pattern(IMAGE_BYTES, seed).bytes())?;
    File::open(path)?.sync_all()?;
    Ok(path.metadata()?.ino())
}

fn expect_image(path: &Path, seed: u64) -> Result {
    io::expect(&io::buffered(path)?, 0, IMAGE_BYTES, seed, &path.display().to_string())
}

/// Each host writes an image. Then the first 200 MiB and the last MiB are overwritten, and every image beyond them must come back.
fn drill(luna: &Path, bytes: u64, slots: u32, has_crashed: bool) -> Result {
    let mut cluster = volume_by(luna, "drill", bytes, slots)?;
    let hosts = 0..cluster.hosts.len();
    let mut inodes = Vec::new();
    hosts.clone().try_for_each(|host| cluster.mount_by(host, luna))?;
    for host in hosts.clone() {
        fs::create_dir(cluster.path(host, format!("vm{host}")))?;
        inodes.push(write_image(&cluster.path(host, format!("vm{host}/disk")), host as u64)?);
    }
    for host in hosts.clone() {
        // Reading it on another host writes the metadata back, so that it does not depend on a journal that is overwritten.
        expect_image(&cluster.path((host + 1) % hosts.len(), format!("vm{host}/disk")), host as u64)?;
    }
    for host in hosts.clone() {
        if has_crashed { cluster.kill(host)? } else { cluster.umount(host)? }
    }
    let lun = cluster.lun();
    overwrite_both_ends(&cluster.lun_file(), 200 * MIB)?;

    let before = modified(&cluster.lun_file())?;
    for out in [cluster.try_mount(0)?, cluster.luna(&["dump", &lun, "superblock"])?] {
        ensure!(out.code != 0 && out.err.contains("luna fsck -n") && !out.err.contains("mkfs"), "{}", out.err);
    }
    expect(cluster.luna(&["mkfs", "--yes", &lun])?, 1, "a damaged Luna volume")?;
    expect(cluster.luna(&["fsck", "-n", &lun])?, 4, "S03 would be repaired")?;
    expect(cluster.luna(&["fsck", "-p", &lun])?, 4, "nothing was changed")?;
    ensure!(modified(&cluster.lun_file())? == before, "a command other than fsck -y has written to the LUN");

    expect(cluster.luna(&["fsck", "-y", &lun])?, 1, "clean after")?;
    ensure!(has_mbr(&cluster.lun_file())?, "the repair has not written the protective MBR");
    hosts.clone().try_for_each(|host| cluster.mount(host))?;
    let untouched: Vec<usize> = hosts.filter(|host| inodes[*host] * 4096 >= 200 * MIB).collect();
    ensure!(!untouched.is_empty(), "the test has overwritten all images");
    for host in untouched {
        let mut places = vec![cluster.path(0, format!("vm{host}/disk")), cluster.path(0, format!("lost+found/#{}", inodes[host]))];
        places.extend(fs::read_dir(cluster.path(0, "lost+found")).into_iter().flatten().flatten().map(|entry| entry.path().join("disk")));
        ensure!(places.iter().any(|path| expect_image(path, host as u64).is_ok()), "the image of host {host} is lost");
    }
    cluster.finish()
}

/// The damage reaches into group 0 and takes the root directory.
#[test]
fn images_come_back_after_both_ends_are_overwritten() -> Result {
    drill(&luna_bin(), 2 * GIB, 2, false)
}

#[test]
#[ignore = "the long form of a test in CI: make test-release"]
fn the_drill_succeeds_for_all_releases_sizes_and_states() -> Result {
    for luna in previous_release().into_iter().chain([luna_bin()]) {
        for (bytes, slots) in [(2 * GIB, 2), (2 * GIB, 4), (1024 * GIB, 16)] {
            [false, true].into_iter().try_for_each(|has_crashed| drill(&luna, bytes, slots, has_crashed))?;
        }
    }
    Ok(())
}

/// The journals, the root directory and the inode of an image are overwritten, but not its data.
#[test]
fn fsck_says_what_an_overwrite_has_destroyed() -> Result {
    let cluster = volume_by(&luna_bin(), "destroyed", 128 * MIB, 2)?;
    let lun = cluster.lun();
    cluster.mount(0)?;
    let inode = write_image(&cluster.path(0, "gone"), 1)?;
    cluster.umount(0)?;
    let file = File::options().read(true).write(true).open(cluster.lun_file())?;
    let mut first = luna_format::Block::zeroed();
    file.read_exact_at(&mut first.0, 0)?;
    let (_, _, sb) = luna_format::superblock::read(&first, 0)?;
    let journals = (0..2).map(|slot| sb.journal_region(slot).0);
    journals.chain([sb.root_ino, inode]).try_for_each(|block| file.write_all_at(&[0; 4096], block * 4096))?;

    let before = modified(&cluster.lun_file())?;
    let checked = expect(cluster.luna(&["fsck", "-n", &lun])?, 4, "would be freed by -y")?;
    ensure!(modified(&cluster.lun_file())? == before, "fsck -n has written to the LUN");
    let repaired = expect(cluster.luna(&["fsck", "-y", &lun])?, 1, "1.0 MiB of data without an owner")?.out;
    let forecast = checked.out.rsplit_once("-y would leave ").map(|(_, size)| size);
    ensure!(forecast.is_some_and(|size| repaired.ends_with(size)), "{}\n{repaired}", checked.out);
    ensure!(repaired.contains("does not appear in lost+found") && !repaired.contains("are in lost+found"), "{repaired}");
    ensure!(repaired.lines().any(|line| line.starts_with("U03 repaired") && line.contains("lost:")), "{repaired}");
    ensure!(repaired.matches("written back").count() == 1 && repaired.contains("if a host was mounted there"), "{repaired}");
    cluster.finish()
}

/// No metadata in the groups is damaged, so only the partition table tells which images may be.
#[test]
fn images_in_a_foreign_partition_are_listed_by_path() -> Result {
    let cluster = volume_by(&luna_bin(), "partition", 128 * MIB, 1)?;
    let lun = cluster.dir.join("copy.img").display().to_string();
    cluster.mount(0)?;
    fs::create_dir(cluster.path(0, "vm"))?;
    write_image(&cluster.path(0, "vm/disk"), 1)?;
    cluster.umount(0)?;
    tool("cp", &["--sparse=always", &cluster.lun_file().display().to_string(), &lun])?;
    for (table, is_listed) in
        [("label: dos\n2048,8M", false), ("label: gpt\n2048,8M", false), ("label: gpt\n2048,+", true), ("label: dos\n2048,+", true)]
    {
        tool("sh", &["-c", "echo \"$1\" | sfdisk -q \"$0\"", &lun, table])?;
        let checked = expect(cluster.luna(&["fsck", "-n", &lun])?, 4, "File data has no checksums")?.out;
        ensure!(checked.contains("/vm/disk: the file is kept, but is possibly damaged") == is_listed, "{table}: {checked}");
    }
    let repaired = expect(cluster.luna(&["fsck", "-y", "--force", "--json", &lun])?, 1, "File data has no checksums")?.out;
    ensure!(repaired.matches(r#""path":"/vm/disk""#).count() == 1 && !repaired.contains("lost+found"), "{repaired}");
    cluster.finish()
}

/// `luna serve` still refuses the incarnations that the lost log had given out.
#[test]
fn every_slot_mounts_after_the_first_mib_is_zeroed() -> Result {
    let cluster = volume_by(&luna_bin(), "zeroed", GIB, 2)?;
    for _ in 0..3 {
        (0..2).try_for_each(|host| cluster.mount(host))?;
        cluster.umount_all()?;
    }
    File::options().write(true).open(cluster.lun_file())?.write_all_at(&vec![0; MIB as usize], 0)?;
    expect(cluster.try_mount(0)?, 1, "membership log was overwritten")?;
    expect(cluster.luna(&["fsck", "-y", &cluster.lun()])?, 1, "J06 repaired")?;
    (0..2).try_for_each(|host| cluster.mount(host))?;
    cluster.finish()
}

#[test]
fn a_mounted_volume_is_not_rebuilt() -> Result {
    let cluster = volume_by(&luna_bin(), "mounted", GIB, 2)?;
    cluster.mount(0)?;
    let file = File::options().read(true).write(true).open(cluster.lun_file())?;
    let mut first = luna_format::Block::zeroed();
    file.read_exact_at(&mut first.0, 0)?;
    let (_, _, sb) = luna_format::superblock::read(&first, 0)?;
    sb.copies().into_iter().try_for_each(|copy| file.write_all_at(&[0; 4096], copy * 4096))?;
    expect(cluster.luna(&["fsck", "-y", "--force", &cluster.lun()])?, 8, "mounted right now by host-a")?;
    file.read_exact_at(&mut first.0, 0)?;
    ensure!(first.is_zero(), "fsck has written a superblock");
    cluster.umount(0)?;
    expect(cluster.luna(&["fsck", "-y", &cluster.lun()])?, 1, "S03 repaired")?;
    cluster.finish()
}

#[test]
fn retained_images_outlast_the_loss_of_the_membership_log() -> Result {
    let cluster = volume_by(&luna_bin(), "retained", GIB, 1)?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let image = cluster.path(0, "disk");
    cluster.mount(0)?;
    cluster.luna(&["tune", &dir, "undelete=7d"])?.ok("luna tune")?;
    write_image(&image, 1)?;
    File::options().write(true).open(&image)?.set_len(16 * MIB)?;
    fs::remove_file(&image)?;
    // The copies in the group headers follow a setting in the background, and a new label at once.
    cluster.luna(&["tune", &dir, "label=other"])?.ok("luna tune")?;
    cluster.umount(0)?;
    overwrite_both_ends(&cluster.lun_file(), 20 * MIB)?;
    expect(cluster.luna(&["fsck", "-y", &cluster.lun()])?, 1, "clean after")?;
    cluster.mount(0)?;
    expect(cluster.luna(&["tune", &dir])?, 0, "undelete=7d")?;
    cluster.luna(&["undelete", &image.display().to_string()])?.ok("luna undelete")?;
    expect_image(&image, 1)?;
    cluster.finish()
}

#[test]
fn a_wiped_or_reused_lun_is_not_taken_back_unasked() -> Result {
    let cluster = volume_by(&luna_bin(), "wiped", GIB, 1)?;
    let lun = cluster.lun();
    let file = cluster.lun_file().display().to_string();
    cluster.mount(0)?;
    write_image(&cluster.path(0, "disk"), 1)?;
    cluster.umount(0)?;
    ensure!(has_mbr(&cluster.lun_file())?, "a new volume has no protective MBR");
    expect(cluster.luna(&["udev", &file])?, 0, "ID_FS_LABEL=test")?;

    // Without --force, wipefs keeps the partition table of anything but a whole disk.
    tool("wipefs", &["--all", "--force", &file])?;
    expect(cluster.luna(&["udev", &file])?, 1, "no Luna volume")?;
    expect(cluster.try_mount(0)?, 1, "erased with wipefs")?;
    expect(cluster.luna(&["resignature", &lun])?, 1, "erased with wipefs")?;
    expect(cluster.luna(&["fsck", "-p", &lun])?, 4, "nothing was changed")?;
    expect(cluster.luna(&["fsck", "-y", &lun])?, 1, "S04 repaired")?;
    ensure!(has_mbr(&cluster.lun_file())?, "the repair has not restored the protective MBR");

    tool("sh", &["-c", "echo 'label: gpt' | sfdisk -q \"$0\"", &file])?;
    expect(cluster.try_mount(0)?, 1, "overwritten with a GPT partition table")?;
    expect(cluster.luna(&["fsck", "-y", &lun])?, 1, "S04 repaired")?;

    tool("mkfs.ext4", &["-q", "-F", "-E", "nodiscard", &file, "32M"])?;
    let before = modified(&cluster.lun_file())?;
    expect(cluster.try_mount(0)?, 1, "overwritten with an ext2/3/4 file system")?;
    expect(cluster.luna(&["fsck", "-p", &lun])?, 4, "nothing was changed")?;
    expect(cluster.luna(&["fsck", "-y", &lun])?, 4, "--force")?;
    ensure!(modified(&cluster.lun_file())? == before, "the other file system was changed");
    expect(cluster.luna(&["fsck", "-y", "--force", &lun])?, 1, "clean after")?;
    cluster.mount(0)?;
    expect_image(&cluster.path(0, "disk"), 1)?;
    cluster.finish()
}

#[test]
fn each_lun_of_a_volume_is_protected_and_can_be_recovered() -> Result {
    let cluster = volume_by(&luna_bin(), "several", GIB, 2)?;
    let dir = cluster.hosts[0].dir.display().to_string();
    let files: [PathBuf; 2] = [cluster.lun_file(), cluster.dir.join("second.img")];
    let luns = [cluster.lun(), files[1].display().to_string()];
    File::create(&files[1])?.set_len(GIB)?;
    cluster.mount(0)?;
    write_image(&cluster.path(0, "disk"), 1)?;
    cluster.luna(&["volume", "add", &dir, &luns[1]])?.ok("luna volume add")?;
    cluster.umount(0)?;

    for (lost, intact) in [(1, 0), (0, 1)] {
        ensure!(has_mbr(&files[lost])?, "LUN {lost} has no protective MBR");
        overwrite_both_ends(&files[lost], 20 * MIB)?;
        expect(cluster.luna(&["fsck", "-y", &luns[lost]])?, 8, "-o lun=")?;
        expect(
            cluster.luna(&["fsck", "-y", &luns[intact], "-o", &format!("lun={}", luns[lost])])?,
            1,
            &format!("is LUN {lost} of the volume again"),
        )?;
        cluster.mount(0)?;
        expect_image(&cluster.path(0, "disk"), 1)?;
        cluster.umount(0)?;
    }

    cluster.mount(0)?;
    cluster.luna(&["volume", "remove", &dir, &luns[1]])?.ok("luna volume remove")?;
    wait_until("the end of the protective MBR", Duration::from_mins(1), || has_mbr(&files[1]).is_ok_and(|has_one| !has_one))?;

    // The volume is on one LUN again, but keeps its map, which lies beyond the first MiB.
    cluster.umount(0)?;
    overwrite(&files[0], 0, MIB)?;
    expect(cluster.luna(&["fsck", "-y", &luns[0]])?, 1, "is LUN 0 of the volume again")?;
    cluster.mount(0)?;
    expect_image(&cluster.path(0, "disk"), 1)?;
    cluster.finish()
}

//! Volumes that earlier releases wrote, with two LUNs, snapshots, clones, a quota and an I/O limit, open with all their content and remain
//! usable. `tests/golden/releases/make.sh` created them, and recorded a manifest of each with the binary that wrote it.

use crate::standalone::kit::MountPoint;
use anyhow::{Context, anyhow, ensure};
use luna_format::cluster::FEATURE_LEVEL;
use luna_tests::{Cluster, Result, Setup, copied_machine::tree, luna_bin, run, tool, wait_until};
use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// The snapshots in every golden volume.
const OLD_SNAPSHOTS: [&str; 2] = ["tenant/vm.raw@1", "tenant/vm.raw@3"];
/// The image that they were taken of. It is below the quota.
const IMAGE: &str = "tenant/vm.raw";
/// More than the quota has left, and less than the volume has.
const BEYOND_QUOTA_BYTES: u64 = 16 << 20;

fn releases_dir() -> PathBuf {
    tree().join("tests/golden/releases")
}

/// The names of the directories with golden volumes.
fn releases() -> Result<Vec<String>> {
    let directories = fs::read_dir(releases_dir())?.flatten().filter(|entry| entry.path().is_dir());
    let names: Vec<String> = directories.map(|entry| entry.file_name().display().to_string()).collect();
    ensure!(names.len() >= 2, "golden volumes are never removed, but only these releases have some: {names:?}");
    Ok(names)
}

fn read_manifest(release: &str, state: &str) -> Result<Value> {
    let path = releases_dir().join(release).join(format!("{state}.json"));
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(serde_json::from_str(&text)?)
}

fn decompress(archive: &Path, lun: &Path) -> Result {
    // A daemon that an interrupted run left behind may still have the old file open.
    let _ = fs::remove_file(lun);
    let status = Command::new("xz").arg("-dc").arg(archive).stdout(File::create_new(lun)?).status()?;
    ensure!(status.success(), "cannot decompress {}", archive.display());
    Ok(())
}

/// Private copies of the two LUNs of a golden volume.
///
/// A volume stores the paths of its LUNs, and `luna fsck` has no option to override them. So the copies must be where the originals were,
/// and a lock on that directory keeps out other tests, including those of other checkouts.
struct UnpackedLuns {
    paths: [String; 2],
    _lock: File,
}

impl UnpackedLuns {
    fn new(release: &str, state: &str) -> Result<Self> {
        let dir = format!("/tmp/luna-golden/{release}-{state}");
        fs::create_dir_all(&dir)?;
        let lock = File::open(&dir)?;
        rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
        let luns = Self { paths: [0, 1].map(|n| format!("{dir}/lun{n}")), _lock: lock };
        for (n, path) in luns.paths.iter().enumerate() {
            decompress(&releases_dir().join(release).join(format!("{state}.lun{n}.xz")), Path::new(path))?;
        }
        Ok(luns)
    }
}

impl Drop for UnpackedLuns {
    fn drop(&mut self) {
        for path in &self.paths {
            let _ = fs::remove_file(path);
        }
    }
}

/// Runs `luna` with `--json`. It must succeed.
fn luna_json(arguments: &[&str]) -> Result<Value> {
    let output = tool(&luna_bin().display().to_string(), &[arguments, &["--json"]].concat())?;
    serde_json::from_str(&output).with_context(|| format!("luna {} printed no JSON: {output}", arguments.join(" ")))
}

/// The compatible bits and the feature level of a volume, in the form that a manifest has.
fn read_features(lun: &str) -> Result<Value> {
    let superblock = luna_json(&["dump", lun, "superblock"])?;
    let bits = superblock["features"].as_str().and_then(|text| text.strip_prefix("compat 0x")?.split(',').next());
    let bits = u64::from_str_radix(bits.with_context(|| format!("no compatible bits in {superblock}"))?, 16)?;
    let slots = luna_json(&["dump", lun, "slots"])?;
    let level: u64 = slots["feature level"].as_str().with_context(|| format!("no feature level in {slots}"))?.parse()?;
    Ok(json!({ "compatible_bits": bits, "level": level }))
}

/// Fails unless `found` has everything that `expected` has. Objects may have additional keys; arrays must have the same length.
fn ensure_contains(expected: &Value, found: &Value, location: &str) -> Result {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => {
            for (key, value) in expected {
                let location = format!("{location}.{key}");
                ensure_contains(value, found.get(key).with_context(|| format!("{location} is missing"))?, &location)?;
            }
        }
        (Value::Array(expected), Value::Array(found)) => {
            for (n, (expected, found)) in expected.iter().zip(found).enumerate() {
                let name = expected["path"].as_str().map_or_else(|| n.to_string(), str::to_owned);
                ensure_contains(expected, found, &format!("{location}[{name}]"))?;
            }
            ensure!(expected.len() == found.len(), "{location} has {} entries instead of {}", found.len(), expected.len());
        }
        _ => ensure!(expected == found, "{location} is {found} instead of {expected}"),
    }
    Ok(())
}

/// The files of the mounted volume, in the form that a manifest has. With `luna`, also the results of its commands.
fn describe(cluster: &Cluster, luna: Option<PathBuf>) -> Result<Value> {
    let arguments: Vec<PathBuf> = [releases_dir().join("describe.py"), cluster.hosts[0].dir.clone()].into_iter().chain(luna).collect();
    let output = tool("python3", &arguments)?;
    Ok(serde_json::from_str(&output)?)
}

fn check_journals_need_replay(lun: &str) -> Result {
    // A host that has resumed may be in the third slot.
    let journals = ["0", "1", "2"].iter().map(|slot| luna_json(&["dump", lun, "journal", slot])).collect::<Result<Vec<_>>>()?;
    let dirty =
        journals.iter().filter(|journal| journal["state"] == "dirty" && journal["records"].as_str().is_some_and(|count| count != "0"));
    ensure!(dirty.count() == 2, "the journals of both hosts should have something to replay: {journals:?}");
    // `luna dump` ignores the journals. The manifest has these files, so only a replay can bring them back.
    for path in ["/late/journal-only", "/late/clone.raw@journal-only"] {
        let dump = run(&luna_bin().display().to_string(), &["dump", lun, "path", path])?;
        ensure!(dump.err.contains("not in the directory"), "{path} is not only in the journal: {}{}", dump.out, dump.err);
    }
    Ok(())
}

/// Checks the volume, which must be consistent. Returns the number of deleted files that still have their blocks.
fn count_orphans(lun: &str) -> Result<u64> {
    luna_json(&["fsck", "-n", lun])?["orphans"].as_u64().context("luna fsck does not count the orphans")
}

fn check_content(cluster: &Cluster, manifest: &Value) -> Result {
    let found = describe(cluster, Some(luna_bin()))?;
    ensure_contains(&manifest["files"], &found["files"], "files")?;
    let mut commands = manifest["commands"].clone();
    // The mount has raised the level.
    commands["tune"]["level"] = FEATURE_LEVEL.into();
    ensure_contains(&commands, &found["commands"], "commands")?;
    for number in manifest["synced_busy_files"].as_array().into_iter().flatten() {
        let content = fs::read_to_string(cluster.path(0, format!("busy/{number}"))).with_context(|| format!("busy/{number} was synced"))?;
        ensure!(content == format!("{number}\n"), "busy/{number} was synced, but contains {content:?}");
    }
    Ok(())
}

fn check_quota_is_enforced(cluster: &Cluster) -> Result {
    let allocate = |name: &str| -> Result<rustix::io::Result<()>> {
        let path = cluster.path(0, name);
        let outcome = rustix::fs::fallocate(File::create(&path)?, FallocateFlags::empty(), 0, BEYOND_QUOTA_BYTES);
        fs::remove_file(path)?;
        Ok(outcome)
    };
    allocate("large")?.context("allocating outside of the quota")?;
    let outcome = allocate("tenant/large")?;
    ensure!(outcome == Err(Errno::NOSPC), "allocating more than the quota allows returned {outcome:?}");
    Ok(())
}

/// Writes to an image that shares blocks, takes a new snapshot, and deletes the old ones. No other file may change.
fn check_volume_is_usable(cluster: &Cluster, manifest: &Value) -> Result {
    let image_path = cluster.path(0, IMAGE);
    let mut image = fs::read(&image_path)?;
    let overwrite = |image: &mut [u8], offset: usize| -> Result {
        let range = offset..offset + 20_000;
        image[range.clone()].fill(b'#');
        Ok(File::options().write(true).open(&image_path)?.write_all_at(&image[range], offset as u64)?)
    };
    overwrite(&mut image, 10_000)?;
    cluster.luna(&["snapshot", &image_path.display().to_string(), "--name", "new"])?.ok("luna snapshot")?;
    let snapshot = image.clone();
    overwrite(&mut image, 25_000)?;
    for name in OLD_SNAPSHOTS {
        fs::remove_file(cluster.path(0, name))?;
    }
    // Read from the LUNs again, not from a cache.
    cluster.umount(0)?;
    cluster.mount(0)?;
    ensure!(fs::read(&image_path)? == image, "{IMAGE} has the wrong content after it was overwritten");
    ensure!(fs::read(cluster.path(0, format!("{IMAGE}@new")))? == snapshot, "the new snapshot has the wrong content");
    let untouched_files = |description: &Value| -> Value {
        let is_untouched = |file: &&Value| !file["path"].as_str().is_some_and(|path| path.starts_with("tenant"));
        description["files"].as_array().into_iter().flatten().filter(is_untouched).cloned().collect()
    };
    let found = describe(cluster, None)?;
    ensure_contains(&untouched_files(manifest), &untouched_files(&found), "after deleting the old snapshots, files")
}

/// Restores the retained images, which volumes have from feature level 5 on.
fn check_retained_images(cluster: &Cluster, manifest: &Value) -> Result {
    let retained = &manifest["retained"];
    for path in retained["paths"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let path = cluster.path(0, path).display().to_string();
        let _ = fs::remove_file(&path);
        cluster.luna(&["undelete", &path])?.ok("luna undelete")?;
        let checksum = tool("sha256sum", &[&path])?;
        ensure!(checksum.split(' ').next() == retained["sha256"].as_str(), "{path} has the wrong content after it was restored");
    }
    Ok(())
}

/// The program that opens a volume first, and so replays its journals.
#[derive(Clone, Copy, PartialEq)]
enum FirstUse {
    Mount,
    Repair,
}

fn check_volume(release: &str, state: &str, first_use: FirstUse) -> Result {
    let manifest = read_manifest(release, state)?;
    let luns = UnpackedLuns::new(release, state)?;
    // Either LUN must lead to the whole volume.
    let lun = &luns.paths[usize::from(first_use == FirstUse::Repair)];
    let mut cluster = Cluster::without_volume("golden", Setup { devices: vec![lun.clone()], ..Setup::default() })?;
    ensure_contains(&manifest["features"], &read_features(lun)?, "features")?;
    let is_dirty = state == "dirty";
    if is_dirty {
        check_journals_need_replay(lun)?;
    }
    let orphans = count_orphans(lun)?;
    if first_use == FirstUse::Repair {
        let repair = cluster.luna(&["fsck", "-y", lun])?;
        ensure!(repair.code == i32::from(is_dirty), "luna fsck -y exited with {}: {}{}", repair.code, repair.out, repair.err);
        cluster.fsck()?;
    }
    cluster.add_host()?;
    cluster.mount(0)?;
    check_content(&cluster, &manifest)?;
    if is_dirty {
        let is_freed = || count_orphans(lun).is_ok_and(|count| count < orphans);
        wait_until("the deleted file that a killed host had open is freed", Duration::from_mins(1), is_freed)?;
    }
    check_quota_is_enforced(&cluster)?;
    check_volume_is_usable(&cluster, &manifest)?;
    check_retained_images(&cluster, &manifest)?;
    ensure!(read_features(lun)?["level"] == FEATURE_LEVEL, "the mount has not raised the feature level");
    cluster.finish()
}

/// The releases are checked concurrently, because opening a dirty volume mostly waits for the leases of its dead hosts.
fn check_all_releases(state: &str, first_use: FirstUse) -> Result {
    let releases = releases()?;
    std::thread::scope(|scope| {
        let check = |release: &String| check_volume(release, state, first_use).with_context(|| format!("the {state} volume of {release}"));
        let threads: Vec<_> = releases.iter().map(|release| scope.spawn(move || check(release))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a check has panicked"))?)
    })
}

#[test]
fn clean_volumes_mount_with_all_their_content() -> Result {
    check_all_releases("clean", FirstUse::Mount)
}

#[test]
fn clean_volumes_need_no_repair() -> Result {
    check_all_releases("clean", FirstUse::Repair)
}

#[test]
fn dirty_volumes_are_recovered_by_a_mount() -> Result {
    check_all_releases("dirty", FirstUse::Mount)
}

#[test]
fn dirty_volumes_are_recovered_by_fsck() -> Result {
    check_all_releases("dirty", FirstUse::Repair)
}

#[test]
fn volumes_mount_standalone_with_all_their_content() -> Result {
    for (release, state) in releases()?.iter().flat_map(|release| [(release, "clean"), (release, "dirty")]) {
        let manifest = read_manifest(release, state)?;
        let luns = UnpackedLuns::new(release, state)?;
        let before = tool("cksum", &luns.paths)?;
        let mount = MountPoint::new(Path::new(&luns.paths[0]).parent().context("no directory")?)?;
        mount.mount(&luns.paths[0], &format!("standalone,lun={}", luns.paths[1]))?;
        let found: Value = serde_json::from_str(&tool("python3", &[&releases_dir().join("describe.py"), &mount.dir])?)?;
        ensure_contains(&manifest["files"], &found["files"], &format!("the {state} volume of {release}: files"))?;
        let quota = luna_json(&["quota", &mount.dir.join("tenant").display().to_string()])?;
        let quota = serde_json::from_str(&quota.to_string().replace(&format!("{}/", mount.dir.display()), "/"))?;
        ensure_contains(&manifest["commands"]["quota"], &quota, &format!("the {state} volume of {release}: quota"))?;
        mount.umount()?;
        ensure!(tool("cksum", &luns.paths)? == before, "the {state} volume of {release} has changed");
    }
    Ok(())
}

/// All `COMPAT_*` constants of the superblock. They are read from the source, so that a new one cannot be overlooked.
fn defined_compatible_bits() -> Result<u64> {
    let source = fs::read_to_string(tree().join("format/src/superblock.rs"))?;
    let mut bits = 0;
    for line in source.lines().filter(|line| line.starts_with("pub const COMPAT_")) {
        let value =
            line.split_once(" = ").and_then(|(_, value)| value.strip_suffix(';')).with_context(|| format!("no value in: {line}"))?;
        bits |= match value.strip_prefix("1 << ") {
            Some(shift) => 1 << shift.parse::<u32>()?,
            None => value.parse::<u64>().with_context(|| format!("cannot evaluate: {line}"))?,
        };
    }
    ensure!(bits & luna_format::superblock::COMPAT_DISCARD != 0, "the search for the constants is broken");
    Ok(bits)
}

/// A new volume has the newest feature level, and those of the first release have level 1.
#[test]
fn every_feature_that_mkfs_can_write_has_a_golden_volume() -> Result {
    // The tests above verify the features that the manifests name. The volumes in `tests/golden/1` have no such manifest.
    let scratch = tempfile::tempdir()?;
    let level_1_lun = scratch.path().join("lun");
    decompress(&tree().join("tests/golden/1/clean.xz"), &level_1_lun)?;
    let level_1_features = read_features(&level_1_lun.display().to_string());
    let mut volumes = vec![level_1_features?];
    for release in releases()? {
        for state in ["clean", "dirty"] {
            volumes.push(read_manifest(&release, state)?["features"].take());
        }
    }
    let remedy = "use the feature in tests/golden/releases/make.sh, and run that script with a binary that has it";
    let levels: BTreeSet<u64> = volumes.iter().filter_map(|features| features["level"].as_u64()).collect();
    for level in [1, u64::from(FEATURE_LEVEL)] {
        ensure!(levels.contains(&level), "no golden volume has feature level {level}: {remedy}");
    }
    let covered_bits = volumes.iter().filter_map(|features| features["compatible_bits"].as_u64()).fold(0, |all, bits| all | bits);
    let missing_bits = defined_compatible_bits()? & !covered_bits;
    ensure!(missing_bits == 0, "no golden volume has the compatible bits {missing_bits:#x}: {remedy}");
    Ok(())
}

//! Volumes of earlier versions can be mounted, checked and repaired, and have their old content (`tests/golden/make.sh` created them). Those of
//! format 0 can be imported.

use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, run, tool, wait_until};
use rustix::{fs::SeekFrom, io::Errno};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// An unpacked volume, and the list of its content.
struct Golden {
    dir: PathBuf,
    list: String,
}

impl Golden {
    fn unpack(image: &Path, to: &str) -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix(format!("lg-{to}-"))?.keep();
        fs::create_dir_all(dir.join("mnt"))?;
        let unpacked = Command::new("xz").arg("-dc").arg(image).stdout(File::create(dir.join("lun"))?).status()?;
        ensure!(unpacked.success(), "unpacking {}", image.display());
        Ok(Self { dir, list: fs::read_to_string(image.with_extension("txt"))? })
    }

    fn luna(&self, command: &str, args: &[&str]) -> Result<luna_tests::Output> {
        let lun = self.dir.join("lun").display().to_string();
        let mut all = vec![command];
        all.extend(args.iter().map(|a| if *a == "LUN" { lun.as_str() } else { *a }));
        run(&luna_bin().display().to_string(), &all)
    }

    /// Mounts the volume and compares its content with the list.
    fn holds(&self, below: &str) -> Result {
        self.holds_with("rw", below)
    }

    fn holds_with(&self, options: &str, below: &str) -> Result {
        let mnt = self.dir.join("mnt").display().to_string();
        self.luna("mount", &["LUN", &mnt, "--name", "later", "-o", options])?.ok("luna mount")?;
        let look = "find . -printf '%y %m %p %l\\n' | sort && find . -type f -print0 | sort -z | xargs -0 -r cksum";
        let found = run("sh", &["-c", &format!("cd '{mnt}/{below}' && export LC_ALL=C.UTF-8 && {look}")]);
        let sorted = |text: &str| {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        let found = found.and_then(|f| f.ok("looking"));
        let written = fs::write(Path::new(&mnt).join("new"), "new");
        self.luna("umount", &[&mnt])?.ok("luna umount")?;
        ensure!(sorted(&found?.out) == sorted(&self.list), "the content of {} has changed", self.dir.display());
        if let Err(e) = written {
            let expected = if options == "standalone" { Errno::ROFS } else { Errno::NOSPC };
            ensure!(Errno::from_io_error(&e) == Some(expected), "writing to it: {e}");
        }
        Ok(())
    }

    fn has_level(&self, level: u32) -> Result {
        let slots: serde_json::Value = serde_json::from_str(&self.luna("dump", &["LUN", "slots", "--json"])?.ok("luna dump")?.out)?;
        ensure!(slots["feature level"].as_str() == Some(&level.to_string()), "expected feature level {level}: {slots}");
        Ok(())
    }

    fn is_clean(&self) -> Result {
        self.luna("fsck", &["-n", "LUN"])?.ok("luna fsck -n").map(drop)
    }
}

impl Drop for Golden {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

#[test]
fn volumes_of_every_released_format() -> Result {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let formats = (1..).map(|format: u32| golden.join(format.to_string())).take_while(|dir| dir.is_dir());
    let images: Vec<PathBuf> = formats.flat_map(|f| fs::read_dir(f).into_iter().flatten().flatten().map(|i| i.path())).collect();
    let images: Vec<&PathBuf> = images.iter().filter(|i| i.extension().is_some_and(|e| e == "xz")).collect();
    ensure!(images.len() >= 3, "only {} images in {}", images.len(), golden.display());
    for image in images {
        let what = || image.display().to_string();
        let is_dirty = image.ends_with("dirty.xz");
        let below = if is_dirty { "kept" } else { "" };
        let mounted = Golden::unpack(image, "mounted")?;
        if !is_dirty {
            mounted.is_clean().with_context(what)?;
        }
        mounted.holds_with("standalone", below).with_context(what)?;
        mounted.has_level(1).with_context(what)?;
        mounted.holds(below).with_context(what)?;
        mounted.has_level(luna_format::cluster::FEATURE_LEVEL).with_context(what)?;
        mounted.is_clean().with_context(what)?;
        let repaired = Golden::unpack(image, "repaired")?;
        let done = repaired.luna("fsck", &["-y", "LUN"])?;
        ensure!(matches!(done.code, 0 | 1), "{}: fsck -y: {}{}", what(), done.out, done.err);
        repaired.is_clean().with_context(what)?;
        repaired.has_level(1).with_context(what)?;
        repaired.holds(below).with_context(what)?;
    }
    Ok(())
}

/// Directory with the volumes of format 0.
fn format_0() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/0")
}

/// Imports the volume into `dir`, which is on a Luna mount. The first import is killed.
fn import_twice(old: &Golden, dir: &str) -> Result {
    let command = [luna_bin().display().to_string(), "import".into(), old.dir.join("lun").display().to_string(), dir.into()];
    let mut first = Command::new(&command[0]).args(&command[1..]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let has_begun = || fs::read_dir(dir).is_ok_and(|entries| entries.count() > 2);
    let begun = wait_until("the import has begun", Duration::from_secs(30), has_begun);
    first.kill()?;
    first.wait()?;
    begun?;
    old.luna("import", &["LUN", dir])?.ok("luna import").map(drop)
}

/// Fails unless the imported files in `dir` have the content, owners, permissions, times and attributes that they had.
fn is_complete(old: &Golden, name: &str, dir: &Path) -> Result {
    let compared = if name == "dirty" { dir.join("kept") } else { dir.into() };
    let found = tool("sh", &[format_0().join("list.sh"), compared])?;
    let wrong = found.lines().zip(old.list.lines()).find(|(found, expected)| found != expected);
    ensure!(found == old.list, "{name} differs, at first here: {wrong:?}");
    if name == "full" {
        let holes = File::open(dir.join("holes"))?;
        let next = |from| rustix::fs::seek(&holes, from);
        ensure!((next(SeekFrom::Hole(0))?, next(SeekFrom::Data(4096))?) == (4096, 3 * 4096), "the holes of a file were filled");
        // too large for a checksum
        let (sparse, mut data, at) = (File::open(dir.join("sparse"))?, [0; 5], 3 << 40);
        sparse.read_exact_at(&mut data, at)?;
        let is_same = data == *b"data\0" && rustix::fs::seek(&sparse, SeekFrom::Data(0))? == at;
        ensure!(is_same && rustix::fs::seek(&sparse, SeekFrom::Data(at + 4096)) == Err(Errno::NXIO), "the sparse file has other data");
        ensure!(dir.join("allocated").metadata()?.blocks() * 512 >= 2 << 20, "space that a program has reserved is free");
        ensure!(dir.join("null").metadata()?.rdev() == rustix::fs::makedev(1, 3), "another device");
    }
    if name == "dirty" {
        let synced = fs::read_to_string(format_0().join("synced.txt"))?;
        ensure!(synced.lines().count() > 20, "no work was going on");
        for made in synced.lines() {
            ensure!(fs::read_to_string(dir.join(made).join("f"))?.trim_end() == made, "{made} was synced, and has other content");
        }
        ensure!(!dir.join("open").exists(), "a deleted file is back");
    }
    Ok(())
}

fn crc32c(bytes: &[u8]) -> u32 {
    let bit = |crc: u32| (crc >> 1) ^ (0x82F6_3B78 * (crc & 1));
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), |crc, _| bit(crc)))
}

/// Writes a heartbeat with another counter to a volume of format 0.
fn write_beat(lun: &File, old: &[u8], counter: u64, at: u64) -> std::io::Result<()> {
    let mut beat = old.to_vec();
    beat[152..160].copy_from_slice(&counter.to_le_bytes());
    beat[..4].fill(0);
    let crc = crc32c(&beat).to_le_bytes();
    beat[..4].copy_from_slice(&crc);
    lun.write_all_at(&beat, at)
}

/// Runs `work` while host `a` writes the heartbeats of a volume of format 0.
fn while_mounted(lun: &Path, work: impl FnOnce() -> Result) -> Result {
    let file = File::options().read(true).write(true).open(lun)?;
    let mut old = vec![0; 4096];
    let at = (8..12).map(|block| block * 4096).find(|at| file.read_exact_at(&mut old, *at).is_ok() && old[80..82] == *b"a\0");
    let (at, is_over) = (at.context("no heartbeat of host a")?, AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for counter in 1_000_000u64.. {
                if is_over.load(Ordering::Relaxed) || write_beat(&file, &old, counter, at).is_err() {
                    return;
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        let done = work();
        is_over.store(true, Ordering::Relaxed);
        done
    })?;
    Ok(file.write_all_at(&old, at)?)
}

/// Hosts with an earlier version can still use a volume of format 0.
#[test]
fn a_volume_of_format_0_in_use_is_left_alone() -> Result {
    let old = Golden::unpack(&format_0().join("dirty.xz"), "used")?;
    let (lun, new, mnt) = (old.dir.join("lun"), old.dir.join("new").display().to_string(), old.dir.join("mnt").display().to_string());
    File::create(&new)?.set_len(512 << 20)?;
    old.luna("mkfs", &[&new, "--yes"])?.ok("luna mkfs")?;
    old.luna("mount", &[&new, &mnt, "--name", "later"])?.ok("luna mount")?;
    let refused = while_mounted(&lun, || {
        for words in [&["import", "LUN", &mnt][..], &["mkfs", "LUN", "--yes", "--force", "--force"]] {
            let out = old.luna(words[0], &words[1..])?;
            ensure!(out.code == 1 && out.err.contains("mounted right now by a"), "luna {}: {}{}", words.join(" "), out.out, out.err);
        }
        Ok(())
    });
    let out = old.luna("import", &["LUN", &format!("{mnt}/new")])?;
    old.luna("umount", &[&mnt])?.ok("luna umount")?;
    ensure!(out.code == 1 && out.err.contains("mkdir -p"), "a LUN became a disk file: {}{}", out.out, out.err);
    refused
}

#[test]
fn volumes_of_format_0_are_imported() -> Result {
    for name in ["full", "dirty"] {
        let old = Golden::unpack(&format_0().join(name).with_extension("xz"), "old")?;
        let [lun, new, mnt] = ["lun", "new", "mnt"].map(|name| old.dir.join(name).display().to_string());
        let before = tool("cksum", &[&lun])?;
        let refused: [&[&str]; 7] = [
            &["mount", "LUN", &mnt],
            &["fsck", "-n", "LUN"],
            &["fsck", "-y", "LUN"],
            &["dump", "LUN", "superblock"],
            &["status", "LUN"],
            &["doctor", "LUN"],
            &["mkfs", "LUN", "--yes", "--force"],
        ];
        for words in refused {
            let out = old.luna(words[0], &words[1..])?;
            ensure!(out.code != 0 && (out.err + &out.out).contains("luna import"), "luna {}: {}", words.join(" "), out.code);
        }
        File::create(&new)?.set_len(512 << 20)?;
        old.luna("mkfs", &[&new, "--yes"])?.ok("luna mkfs")?;
        old.luna("mount", &[&new, &mnt, "--name", "later"])?.ok("luna mount")?;
        let imported = import_twice(&old, &mnt).and_then(|()| is_complete(&old, name, Path::new(&mnt)));
        old.luna("umount", &[&mnt])?.ok("luna umount")?;
        imported.with_context(|| name.to_owned())?;
        old.luna("fsck", &["-n", &new])?.ok("luna fsck -n")?;
        ensure!(tool("cksum", &[&lun])? == before, "{name}: the old volume has changed");
        old.luna("mkfs", &["LUN", "--yes", "--force", "--force"])?.ok("luna mkfs")?;
        old.is_clean()?;
    }
    Ok(())
}

/// A host has mounted the volume and overwrites a block of a disk. It crashes before the file has its new time.
fn overwrite(lun: &Path, old: &[u8; 4096], new: &[u8; 4096], counter: u64) -> Result {
    let file = File::options().read(true).write(true).open(lun)?;
    let (mut block, mut beat) = ([0; 4096], [0; 4096]);
    let mut places = (0..file.metadata()?.len()).step_by(4096);
    let at = places.find(|at| file.read_exact_at(&mut block, *at).is_ok() && block == *old).context("no such block")?;
    file.write_all_at(new, at)?;
    file.read_exact_at(&mut beat, 8 * 4096)?;
    Ok(write_beat(&file, &beat, counter, 8 * 4096)?)
}

/// An import is interrupted, and a host uses the old volume again before the next import.
#[test]
fn an_import_has_what_was_written_since_it_was_interrupted() -> Result {
    let old = Golden::unpack(&format_0().join("full.xz"), "again")?;
    let [lun, new, mnt] = ["lun", "new", "mnt"].map(|name| old.dir.join(name).display().to_string());
    let block = |text: &str| -> [u8; 4096] { std::array::from_fn(|n| text.as_bytes().get(n).copied().unwrap_or(b' ')) };
    File::create(&new)?.set_len(512 << 20)?;
    old.luna("mkfs", &[&new, "--yes"])?.ok("luna mkfs")?;
    old.luna("mount", &[&new, &mnt, "--name", "later"])?.ok("luna mount")?;
    let work = || -> Result {
        // the last file cannot be copied, so all others are there
        let (disk, last) = (Path::new(&mnt).join("holes"), Path::new(&mnt).join("deep/er/extents"));
        fs::create_dir_all(last.parent().context("a directory")?)?;
        fs::write(&last, "of another user")?;
        let first = old.luna("import", &["LUN", &mnt])?;
        ensure!(first.code == 1 && first.err.contains("is a different file") && disk.exists(), "the first import: {}", first.err);
        fs::remove_file(&last)?;
        overwrite(Path::new(&lun), &block("123"), &block("new"), 1_000_000)?;
        let second = old.luna("import", &["LUN", &mnt])?;
        ensure!(second.code == 0, "the second import: {}", second.err);
        let mut found = [0; 4096];
        File::open(&disk)?.read_exact_at(&mut found, 123 * 3 * 4096)?;
        ensure!(found == block("new"), "the import has succeeded, and a disk has its old content");
        ensure!(second.err.matches("is copied again").count() == 1, "{}", second.err);
        // it is complete, so a machine may use the disks here
        let third = old.luna("import", &["LUN", &mnt])?;
        ensure!(third.code == 0 && !third.err.contains("copied again"), "the third import: {}", third.err);
        overwrite(Path::new(&lun), &block("new"), &block("newer"), 1_000_001)?;
        let late = old.luna("import", &["LUN", &mnt])?;
        ensure!(late.code == 1 && late.err.contains("has different content"), "a complete disk was replaced: {}", late.err);
        let old_names = tool("sh", &[&format_0().join("list.sh"), Path::new(&mnt)])?;
        let differing: Vec<&str> = old_names.lines().filter(|line| !old.list.contains(line)).collect();
        ensure!(matches!(differing[..], [sum] if sum.ends_with("./holes")), "{differing:?}");
        Ok(())
    };
    let done = work();
    old.luna("umount", &[&mnt])?.ok("luna umount")?;
    done
}

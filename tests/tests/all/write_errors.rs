//! Every kind of write against every kind of error with which a block device refuses it, and what becomes of a file that has lost writes.

use crate::restart::kit::restart;
use anyhow::{Context, ensure};
use luna_tests::failing_device::{FailingDevice, Victims, tag};
use luna_tests::io::{Aligned, buffered, direct};
use luna_tests::{Cluster, Result, Setup, luna_bin, tool, wait_until};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fsetxattr};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use vmap::{Flush, MapMut};

const TIMEOUT: Duration = Duration::from_mins(2);
/// For so long, the device refuses all writes.
const SPELL: Duration = Duration::from_secs(3);
const BLOCK: usize = 4096;
/// Each file has data up to here, and then as long a hole.
const DATA_END: u64 = 16 * BLOCK as u64;
const FILE_END: u64 = 2 * DATA_END;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writing {
    Overwrite,
    SynchronousOverwrite,
    /// A write of a guest that flushes after each one.
    Commit,
    AllocatingWrite,
    CopyOnWrite,
    /// Less than a sector, so that the block is read and rewritten.
    PartialBlock,
    /// A discard that ends inside a block.
    PartialDiscard,
    CopyFileRange,
    MappedPage,
    BufferedAppend,
    /// Ascending writes into holes, as `qemu-img convert` sends them.
    BufferedFill,
    JournalRecord,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The caller only waits, and the data is stored.
    Pause,
    /// The call fails, and nothing else is affected.
    Error,
    /// The write has returned already. The fsync and all later writes of the handle fail, and the status names the file.
    Loss,
    /// The call fails, and the host stops using the volume.
    Stop,
}

const ONCE: Victims = Victims::FirstTagged;
/// The columns of [`TABLE`]: a medium error, a full pool, write protection on SCSI, and write protection on NVMe. Each strikes once, and then
/// for a while.
const FAULTS: [(i32, Victims); 8] = [
    (libc::ENODATA, ONCE),
    (libc::ENODATA, Victims::Tagged),
    (libc::ENOSPC, ONCE),
    (libc::ENOSPC, Victims::All),
    (libc::EREMOTEIO, ONCE),
    (libc::EREMOTEIO, Victims::All),
    (libc::EIO, ONCE),
    (libc::EIO, Victims::All),
];

const TABLE: [(Writing, [Outcome; FAULTS.len()]); 12] = {
    use Outcome::{Error, Loss, Pause, Stop};
    [
        (Writing::Overwrite, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::SynchronousOverwrite, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::Commit, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::AllocatingWrite, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::CopyOnWrite, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::PartialBlock, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::PartialDiscard, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::CopyFileRange, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::MappedPage, [Pause, Error, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::BufferedAppend, [Pause, Loss, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::BufferedFill, [Pause, Loss, Pause, Pause, Pause, Pause, Pause, Pause]),
        (Writing::JournalRecord, [Pause, Stop, Pause, Pause, Pause, Pause, Pause, Pause]),
    ]
};

pub(crate) fn mounted(name: &str) -> Result<(FailingDevice, Cluster)> {
    let device = FailingDevice::new(1 << 30)?;
    tool(&luna_bin().to_string_lossy(), &["mkfs", &device.path, "--slots", "4", "--yes", "-f"])?;
    let setup = Setup { hosts: 1, devices: vec![device.path.clone()], options: "fence=lease,trust_lun", ..Setup::default() };
    let cluster = Cluster::with(name, setup)?;
    Ok((device, cluster))
}

/// One cell of the table.
struct Case {
    writing: Writing,
    expected: Outcome,
    path: PathBuf,
    file: File,
    /// A block full of the case's tag.
    data: Aligned,
}

impl Case {
    fn id(&self) -> u8 {
        b'a' + self.writing as u8
    }

    fn prepare(cluster: &Cluster, column: usize, writing: Writing, expected: Outcome) -> Result<Self> {
        let path = cluster.path(0, format!("{column}-{writing:?}.raw"));
        fs::write(&path, vec![1; DATA_END as usize])?;
        let file = match writing {
            Writing::Overwrite | Writing::Commit | Writing::AllocatingWrite | Writing::CopyOnWrite => direct(&path)?,
            Writing::SynchronousOverwrite => File::options().write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC).open(&path)?,
            _ => buffered(&path)?,
        };
        file.set_len(FILE_END)?;
        let mut case = Self { writing, expected, path, file, data: Aligned::new(BLOCK) };
        let text = tag(case.id());
        case.data.bytes_mut().copy_from_slice(&text.repeat(BLOCK / text.len()));
        match writing {
            Writing::Commit => {
                for _ in 0..8 {
                    case.file.write_all_at(Aligned::new(BLOCK).bytes(), 0)?;
                    case.file.sync_data()?;
                }
            }
            Writing::CopyOnWrite => {
                drop(cluster.luna(&["snapshot", &case.path.to_string_lossy(), "--name", "before"])?.ok("the snapshot")?)
            }
            Writing::PartialDiscard => case.file.write_all_at(case.data.bytes(), 0)?,
            Writing::CopyFileRange => case.file.write_all_at(case.data.bytes(), 2 * BLOCK as u64)?,
            _ => {}
        }
        // A handle that has flushed does not buffer its writes into holes.
        File::open(&case.path)?.sync_all()?;
        Ok(case)
    }

    fn write(&self) -> io::Result<()> {
        let data = self.data.bytes();
        match self.writing {
            Writing::Overwrite | Writing::SynchronousOverwrite | Writing::Commit | Writing::CopyOnWrite => self.file.write_all_at(data, 0),
            Writing::AllocatingWrite => self.file.write_all_at(data, DATA_END),
            Writing::PartialBlock => self.file.write_all_at(&data[..104], 0),
            Writing::PartialDiscard => Ok(fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 1000, 100)?),
            Writing::CopyFileRange => {
                Ok(rustix::fs::copy_file_range(&self.file, Some(&mut (2 * BLOCK as u64)), &self.file, Some(&mut 0), BLOCK).map(drop)?)
            }
            Writing::MappedPage => {
                let mut map = MapMut::with_options().len(BLOCK).map(&self.file)?;
                map.copy_from_slice(data);
                Ok(map.flush(&self.file, Flush::Sync)?)
            }
            Writing::BufferedAppend => self.file.write_all_at(data, FILE_END),
            Writing::BufferedFill => {
                for block in 0..6 {
                    self.file.write_all_at(Aligned::new(BLOCK).bytes(), DATA_END + block * BLOCK as u64)?;
                }
                self.file.write_all_at(data, DATA_END + 6 * BLOCK as u64)
            }
            Writing::JournalRecord => {
                fsetxattr(&self.file, "user.tag", &tag(self.id()), XattrFlags::empty())?;
                self.file.sync_all()
            }
        }
    }

    /// What the writer itself can see.
    fn run(&self) -> Outcome {
        if self.write().is_err() {
            return Outcome::Error;
        }
        if self.file.sync_all().is_ok() { Outcome::Pause } else { Outcome::Loss }
    }

    fn has_data(&self) -> Result<bool> {
        let offset = match self.writing {
            Writing::JournalRecord => return Ok(rustix::fs::fgetxattr(&self.file, "user.tag", &mut [0; 16][..]).is_ok()),
            Writing::AllocatingWrite => DATA_END,
            Writing::BufferedAppend => FILE_END,
            Writing::BufferedFill => DATA_END + 6 * BLOCK as u64,
            _ => 0,
        };
        let mut block = Aligned::new(BLOCK);
        direct(&self.path)?.read_exact_at(block.bytes_mut(), offset)?;
        let is_discarded = block.bytes()[1000..1100] == [0; 100];
        Ok(block.bytes()[..104] == self.data.bytes()[..104] && is_discarded == (self.writing == Writing::PartialDiscard))
    }

    fn check_aftermath(&self, cluster: &Cluster) -> Result {
        let is_loss = self.expected == Outcome::Loss;
        ensure!(self.expected != Outcome::Pause || self.has_data()?, "the data is missing");
        let next_write = self.file.write_all_at(Aligned::new(BLOCK).bytes(), BLOCK as u64);
        ensure!(next_write.is_err() == is_loss, "the next write of the handle: {next_write:?}");
        ensure!(is_named(cluster, 0, &self.path)? == is_loss, "the status is wrong");
        Ok(())
    }
}

/// What the status says about files that are marked as damaged.
pub(crate) fn lost_write_problems(cluster: &Cluster, host: usize) -> Result<Vec<String>> {
    let output = cluster.luna(&["status", &cluster.path(host, "").to_string_lossy(), "--json"])?;
    let status: serde_json::Value = serde_json::from_str(&output.out)?;
    let problems = status["problems"].as_array().context("no problems")?.iter().filter(|problem| problem["kind"] == "lost-writes");
    let reasons: Vec<String> = problems.filter_map(|problem| problem["why"].as_str()).map(str::to_owned).collect();
    ensure!(reasons.is_empty() || status["health"] == "DEGRADED", "{status}");
    Ok(reasons)
}

pub(crate) fn is_named(cluster: &Cluster, host: usize, path: &Path) -> Result<bool> {
    Ok(lost_write_problems(cluster, host)?.iter().any(|why| why.starts_with(&format!("{} ", path.display()))))
}

/// Runs the cases at the same time, and returns what their callers saw.
fn run_under_fault(device: &FailingDevice, (errno, victims): (i32, Victims), cases: &[Case]) -> Result<Vec<Outcome>> {
    device.fail(victims, errno);
    let outcomes = std::thread::scope(|scope| -> Result<Vec<Outcome>> {
        let writers: Vec<_> = cases.iter().map(|case| scope.spawn(|| case.run())).collect();
        if victims == Victims::All {
            let has_struck = wait_until("a write is refused", TIMEOUT, || cases.iter().any(|case| device.has_refused(case.id())));
            std::thread::sleep(SPELL);
            device.repair();
            has_struck?;
        }
        Ok(writers.into_iter().map(|writer| writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect())
    });
    device.repair();
    for case in cases {
        ensure!(victims == Victims::All || device.has_refused(case.id()), "{:?} never met the fault", case.writing);
    }
    outcomes
}

fn check_column(device: &FailingDevice, cluster: &Cluster, column: usize) -> Result {
    let cases = TABLE.iter().map(|(writing, outcomes)| Case::prepare(cluster, column, *writing, outcomes[column]));
    let (fatal, others): (Vec<Case>, Vec<Case>) =
        cases.collect::<Result<Vec<_>>>()?.into_iter().partition(|case| case.expected == Outcome::Stop);
    let outcomes = run_under_fault(device, FAULTS[column], &others)?;
    let wrong: Vec<_> =
        others.iter().zip(outcomes).filter(|(case, seen)| case.expected != *seen).map(|(case, seen)| (case.writing, seen)).collect();
    ensure!(wrong.is_empty(), "unexpected outcomes: {wrong:?}");
    wait_until("the host is a member", TIMEOUT, || cluster.is_in(0, "member"))?;
    for case in others {
        case.check_aftermath(cluster).with_context(|| format!("{:?}", case.writing))?;
        fs::remove_file(&case.path)?;
    }
    if !fatal.is_empty() {
        ensure!(run_under_fault(device, FAULTS[column], &fatal)?.iter().all(|seen| *seen == Outcome::Error), "a caller has no error");
        wait_until("the host has stopped", TIMEOUT, || cluster.is_in(0, "withdrawn"))?;
        drop(fatal);
        cluster.signal(0, rustix::process::Signal::KILL)?;
        cluster.remount(0)?;
    }
    Ok(())
}

#[test]
fn each_kind_of_write_gets_an_error_or_a_pause() -> Result {
    let (device, cluster) = mounted("write-errors")?;
    for (column, (errno, victims)) in FAULTS.iter().enumerate() {
        check_column(&device, &cluster, column).with_context(|| format!("{} for {victims:?}", io::Error::from_raw_os_error(*errno)))?;
    }
    cluster.finish()
}

fn undelete_keeps_the_problem(cluster: &Cluster, image: &Path) -> Result {
    let root = cluster.path(0, "").to_string_lossy().into_owned();
    let is_indexed = || rustix::fs::listxattr(&root, &mut [0; 1024][..]) != Ok(0);
    wait_until("the mark is stored", TIMEOUT, is_indexed)?;
    fs::remove_file(image)?;
    wait_until("the index is empty", TIMEOUT, || matches!(is_named(cluster, 0, image), Ok(false)) && !is_indexed())?;
    cluster.luna(&["undelete", &image.to_string_lossy()])?.ok("luna undelete")?;
    ensure!(is_named(cluster, 0, image)?, "the status does not name the undeleted image");

    // Nobody reads a frozen volume.
    let frozen = cluster.luna(&["freeze", &root, "--", &luna_bin().to_string_lossy(), "status", &root])?;
    ensure!(frozen.out.contains("a file is incomplete"), "{frozen:?}");
    Ok(())
}

#[test]
fn an_import_fails_if_the_lun_rejects_a_block() -> Result {
    let (device, cluster) = mounted("write-import")?;
    cluster.luna(&["tune", &cluster.path(0, "").to_string_lossy(), "undelete=24h"])?.ok("luna tune")?;
    let source = cluster.dir.join("source.raw");
    let mut content = vec![7; 64 << 20];
    content[4 << 20..][..8].copy_from_slice(&tag(b'a'));
    fs::write(&source, content)?;
    for format in ["raw", "qcow2"] {
        let image = cluster.path(0, format!("vm.{format}"));
        let convert = || Command::new("qemu-img").args(["convert", "-f", "raw", "-O", format]).arg(&source).arg(&image).status();
        device.fail(Victims::Tagged, libc::ENODATA);
        ensure!(!convert()?.success(), "qemu-img takes an incomplete {format} image for complete");
        device.repair();
        ensure!(is_named(&cluster, 0, &image)?, "the status does not name the {format} image");
        if format == "raw" {
            undelete_keeps_the_problem(&cluster, &image)?;
        }
        ensure!(convert()?.success() && !is_named(&cluster, 0, &image)?, "a second import does not end the problem");
        tool("qemu-img", &["compare", &source.to_string_lossy(), &image.to_string_lossy()])?;
    }
    cluster.finish()
}

/// Otherwise the first flush of a VM would fail on an image that is whole again.
#[test]
fn a_repaired_file_gives_no_error_any_more() -> Result {
    let (device, cluster) = mounted("write-repair")?;
    let [damaged, repaired] = ["damaged", "repaired"].map(|name| cluster.path(0, name));
    device.fail(Victims::Tagged, libc::ENODATA);
    for path in [&damaged, &repaired] {
        fs::write(path, tag(b'a').repeat(1024))?;
        wait_until("the file is marked", TIMEOUT, || rustix::fs::getxattr(path, "user.luna.lost_writes", &mut [0; 8][..]).is_ok())?;
    }
    device.repair();
    rustix::fs::removexattr(&repaired, "user.luna.lost_writes")?;
    ensure!(buffered(&damaged)?.sync_all().is_err(), "no fsync reports the loss");
    File::open(&repaired)?.sync_all().context("the repaired file")?;
    cluster.finish()
}

/// The writer has ignored the error of close(2), so only the status can tell.
#[test]
fn a_file_with_lost_writes_is_named_until_somebody_has_dealt_with_it() -> Result {
    let (device, cluster) = mounted("write-marks")?;
    let paths = ["deleted", "truncated", "unmarked", "open"].map(|name| cluster.path(0, name));
    device.fail(Victims::Tagged, libc::ENODATA);
    let mut files = Vec::new();
    for path in &paths {
        let mut file = File::create(path)?;
        file.write_all(&tag(b'a').repeat(1024))?;
        files.push(file);
    }
    let mut open = files.pop().context("no file")?;
    drop(files);
    let are_named = |paths: &[PathBuf]| paths.iter().all(|path| is_named(&cluster, 0, path).unwrap_or(false));
    wait_until("the status names all files", TIMEOUT, || are_named(&paths))?;
    device.repair();

    restart(&cluster, 0)?;
    ensure!(open.write_all(b"more").is_err(), "the handle writes again after a restart of the daemon");
    ensure!(fallocate(&open, FallocateFlags::empty(), 0, 4096).is_err(), "the handle can allocate");
    drop(open);
    cluster.umount(0)?;
    cluster.mount(0)?;
    let [deleted, truncated, unmarked, former_name] = &paths;
    let renamed = cluster.path(0, "renamed");
    fs::rename(former_name, &renamed)?;
    ensure!(are_named(&[deleted.clone(), truncated.clone(), unmarked.clone(), renamed.clone()]), "a new mount has forgotten a file");
    let metrics = cluster.luna(&["status", "--metrics", &cluster.path(0, "").to_string_lossy()])?.out;
    ensure!(metrics.lines().any(|line| line.starts_with("luna_files_with_lost_writes{") && line.contains("} 4")), "{metrics}");

    fs::remove_file(deleted)?;
    fs::write(truncated, "anew")?;
    rustix::fs::removexattr(unmarked, "user.luna.lost_writes")?;
    for path in [deleted, truncated, unmarked] {
        ensure!(!is_named(&cluster, 0, path)?, "{} is still named", path.display());
    }
    ensure!(is_named(&cluster, 0, &renamed)?, "the last file was forgotten with the others");
    fs::remove_file(&renamed)?;
    let has_empty_index = || rustix::fs::listxattr(cluster.path(0, ""), &mut [0; 1024][..]) == Ok(0);
    wait_until("the index is empty", TIMEOUT, || matches!(is_named(&cluster, 0, &renamed), Ok(false)) && has_empty_index())?;
    cluster.finish()
}

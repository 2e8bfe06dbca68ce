//! A busy host hangs and is evicted, and a rival takes some of its images before it returns.

use super::kit::{Application, UNLIMITED, hold_gap, mount_again, resuming, survive, wait_for_recovery};
use crate::restart::kit::{LIMIT, log_of, two_hosts};
use anyhow::ensure;
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const BLOCK: u64 = 4096;
const RIVAL_SEED: u64 = 1 << 40;
const LOCK_AS_WRITER: &str = "import fcntl, struct; fcntl.fcntl(0, fcntl.F_OFD_SETLK, struct.pack('hhqqq', fcntl.F_RDLCK, 0, 101, 1, 0))";

/// What the rival does with an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deed {
    Nothing,
    Reads,
    OpensAndWrites,
    /// The next two use a handle from before the eviction, as the target of a live migration does.
    Writes,
    Locks,
    Truncates,
    Deletes,
}

struct Image {
    name: String,
    ino: u64,
    file: File,
    rivals_handle: File,
    deed: Deed,
    acknowledged_blocks: AtomicU64,
    /// The block whose write was waiting when the rival acted.
    pending_block: AtomicU64,
}

impl Image {
    fn create(cluster: &Cluster, name: String, deed: Deed) -> Result<Self> {
        let file = direct(&cluster.path(0, &name))?;
        file.set_len(1 << 30)?;
        // The images that one process has locked would count as one VM, and fail together.
        ensure!(std::process::Command::new("python3").args(["-c", LOCK_AS_WRITER]).stdin(file.try_clone()?).status()?.success());
        Ok(Self {
            ino: file.metadata()?.ino(),
            rivals_handle: direct(&cluster.path(1, &name))?,
            name,
            file,
            deed,
            acknowledged_blocks: 0.into(),
            pending_block: 0.into(),
        })
    }

    fn write_next(&self) -> std::io::Result<()> {
        let block = self.acknowledged_blocks.load(SeqCst);
        self.file.write_all_at(Aligned::pattern(BLOCK as usize, block).bytes(), block * BLOCK)?;
        self.acknowledged_blocks.fetch_add(1, SeqCst);
        std::thread::sleep(Duration::from_millis(5));
        Ok(())
    }

    /// The blocks that a wrong redo or a wrongly repeated request would overwrite.
    fn contested(&self) -> std::ops::RangeInclusive<u64> {
        let pending = self.pending_block.load(SeqCst);
        pending.saturating_sub(20)..=pending + 1
    }

    fn act_as_rival(&self, cluster: &Cluster) -> Result {
        self.pending_block.store(self.acknowledged_blocks.load(SeqCst), SeqCst);
        let path = cluster.path(1, &self.name);
        let write = |file: &File| {
            self.contested()
                .try_for_each(|block| file.write_all_at(Aligned::pattern(BLOCK as usize, RIVAL_SEED + block).bytes(), block * BLOCK))
        };
        match self.deed {
            Deed::Nothing => {}
            Deed::Reads => File::open(path)?.read_exact_at(&mut [0; 512], 0)?,
            Deed::OpensAndWrites => write(&direct(&path)?)?,
            Deed::Writes => write(&self.rivals_handle)?,
            Deed::Locks => ensure!(file_lock(&self.rivals_handle, Mode::Shared, (101, 1))?),
            Deed::Truncates => self.rivals_handle.set_len(0)?,
            Deed::Deletes => fs::remove_file(path)?,
        }
        Ok(())
    }

    fn is_taken(&self) -> bool {
        !matches!(self.deed, Deed::Nothing | Deed::Reads)
    }

    fn check(&self, last_write: std::io::Result<()>) -> Result {
        let error = last_write.and_then(|()| self.write_next()).err().and_then(|error| error.raw_os_error());
        ensure!(error == self.is_taken().then_some(libc::EIO), "{:?}: errno {error:?}", self.deed);
        ensure!(!self.is_taken() || self.file.set_len(BLOCK).is_err() && self.file.sync_all().is_err(), "a failed handle works");
        // The pending write may have reached the LUN before the eviction, and the old daemon may still reply to it.
        let late_replies = self.acknowledged_blocks.load(SeqCst) - self.pending_block.load(SeqCst);
        ensure!(!self.is_taken() || late_replies <= 1, "{late_replies} writes were acknowledged after the eviction");
        let check = |block, seed| expect(&self.rivals_handle, block * BLOCK, BLOCK as usize, seed, &format!("{:?}", self.deed));
        match self.deed {
            Deed::Nothing | Deed::Reads => {
                ensure!(!file_lock(&self.rivals_handle, Mode::Exclusive, (101, 1))?, "the lock is lost");
                (0..self.acknowledged_blocks.load(SeqCst)).try_for_each(|block| check(block, block))?;
            }
            Deed::OpensAndWrites | Deed::Writes => self.contested().try_for_each(|block| check(block, RIVAL_SEED + block))?,
            Deed::Truncates => ensure!(self.rivals_handle.metadata()?.len() == 0),
            Deed::Locks | Deed::Deletes => {}
        }
        Ok(())
    }
}

/// Returns how many images were taken, and how many were not.
fn evict_once(cluster: &Cluster, round: usize) -> Result<(usize, usize)> {
    let taking = [Deed::OpensAndWrites, Deed::Writes, Deed::Locks, Deed::Truncates, Deed::Deletes];
    let deeds = taking
        .map(|deed| if round == 0 || fastrand::bool() { deed } else { Deed::Nothing })
        .into_iter()
        .chain([Deed::Nothing, Deed::Reads]);
    let images =
        deeds.enumerate().map(|(number, deed)| Image::create(cluster, format!("{round}-{number}"), deed)).collect::<Result<Vec<_>>>()?;
    let is_over = &AtomicBool::new(false);
    let (state, last_writes) = std::thread::scope(|scope| {
        let write = |image: &Image| (0..).take_while(|_| !is_over.load(SeqCst)).try_for_each(|_| image.write_next());
        let writers: Vec<_> = images.iter().map(|image| scope.spawn(move || write(image))).collect();
        std::thread::sleep(Duration::from_millis(fastrand::u64(100..400)));
        let state = survive(cluster, || {
            cluster.signal(0, Signal::STOP)?;
            let acted = wait_for_recovery(cluster).and_then(|()| images.iter().try_for_each(|image| image.act_as_rival(cluster)));
            cluster.signal(0, Signal::CONT).and(acted)
        });
        is_over.store(true, SeqCst);
        (state, writers.into_iter().map(|writer| writer.join().expect("no panic")).collect::<Vec<_>>())
    });
    let state = state?;
    let taken: BTreeSet<u64> = images.iter().filter(|image| image.is_taken()).map(|image| image.ino).collect();
    ensure!(taken == state.lost_files.iter().map(|lost| lost.ino).collect(), "taken {taken:?}, but {state:?}");
    ensure!(state.last.as_ref().is_some_and(|last| last.cause == "an eviction"), "{state:?}");
    images.iter().zip(last_writes).try_for_each(|(image, last_write)| image.check(last_write))?;
    images.iter().filter(|image| image.deed != Deed::Deletes).try_for_each(|image| fs::remove_file(cluster.path(1, &image.name)))?;
    Ok((taken.len(), images.len() - taken.len()))
}

fn evict_beside_a_rival(name: &str, evictions: usize) -> Result {
    let cluster = resuming(name, Setup { time_limit: Duration::from_secs(300 + 20 * evictions as u64), ..two_hosts() }, &[UNLIMITED])?;
    cluster.evict_after_lease()?;
    let counts = (0..evictions).map(|round| evict_once(&cluster, round)).collect::<Result<Vec<_>>>()?;
    let failed: usize = counts.iter().map(|(taken, _)| taken).sum();
    let continued: usize = counts.iter().map(|(_, others)| others).sum();
    println!("{evictions} evictions: exactly the {failed} images of the rival failed, and {continued} continued");
    cluster.finish()
}

#[test]
fn exactly_the_images_of_a_rival_fail() -> Result {
    evict_beside_a_rival("re-rival", 2)
}

#[test]
#[ignore = "takes half an hour: make test-release"]
fn a_hundred_evictions_cost_only_the_images_of_a_rival() -> Result {
    evict_beside_a_rival("re-100", 100)
}

#[test]
fn on_evict_stops_only_the_vm_whose_image_is_lost() -> Result {
    let cluster = Cluster::with("re-stop", two_hosts())?;
    let program = cluster.dir.join("stop-vms");
    std::os::unix::fs::symlink(luna_bin(), &program)?;
    mount_again(&cluster, &format!("resume,on_evict={}", program.display()), &[])?;
    let mut kept = Application::vm(&cluster, &["kept.raw"])?;
    let mut taken = Application::vm(&cluster, &["taken.raw"])?;
    let take = || wait_for_recovery(&cluster).and_then(|()| direct(&cluster.path(1, "taken.raw"))).map(drop);
    survive(&cluster, || hold_gap(&cluster, take))?;
    wait_until("the program has run", LIMIT, || log_of(&cluster, 0).contains("the on_evict program has finished"))?;
    ensure!(taken.has_exited() && !kept.has_exited(), "{}", log_of(&cluster, 0));

    cluster.signal(0, Signal::KILL)?;
    wait_until("a second crash stops the other VM", LIMIT, || kept.has_exited())?;
    ensure!(log_of(&cluster, 0).contains("2 times within ten minutes"));
    cluster.remount(0)?;
    cluster.finish()
}

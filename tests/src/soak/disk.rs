//! Job of the soak test: the disk of a virtual machine. Random 4 KiB writes with O_DIRECT, flushes, discards, snapshots by copying or by
//! `luna snapshot`, and moves to other hosts. The guest of an attached disk uses its block device instead of the file. When it moves, both
//! hosts have the disk attached for a while, as in a live migration.
//!
//! Each write has a unique stamp, and blocks are always verified completely. For each block, the job knows the current stamp and the
//! others that are possible after a crash: those written since the last completed flush.
//!
//! Invariant: only a completed flush clears `may`.

use super::worker::{Done, Job, Tally, violation};
use crate::attached::{self, Attached};
use crate::io::{Aligned, fill};
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const BLOCK: usize = 4096;
const BLOCKS: usize = 4096;
/// Blocks per read when the whole disk is verified.
const STRIDE: usize = 256;
/// Maximum number of snapshots.
const SNAPSHOTS: usize = 2;
/// Blocks that get most requests of an attached disk. The kernel serves only blocks that are used again.
const HOT: usize = 128;
/// Longest time between two changes of an attached disk through its file, in ms. It is a time, because the disk is slow for a time after each.
const CHANGE_WITHIN: u64 = 20_000;

/// The possible contents of a block, as stamps. Stamp 0 stands for zeroes.
#[derive(Clone, Debug, Default)]
struct Block {
    now: u64,
    flushed: u64,
    may: Vec<u64>,
}

/// The job and its model.
pub(super) struct Disk {
    id: u64,
    rng: fastrand::Rng,
    dir: PathBuf,
    file: Option<File>,
    attaches: bool,
    /// The open device, if the job attaches its disk.
    device: Option<(File, Attached)>,
    next_change: Instant,
    blocks: Vec<Block>,
    stamp: u64,
    snapshots: Vec<(String, Vec<u64>)>,
    tally: Tally,
}

/// File name of the image of job number `id`.
pub(super) fn image_name(id: u64) -> String {
    format!("disk-{id}.img")
}

fn direct(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(libc::O_DIRECT).open(path)
}

impl Disk {
    /// Creates job number `id`. `seed` determines its operations.
    pub(super) fn new(id: u64, seed: u64, attaches: bool) -> Self {
        Self {
            id,
            rng: fastrand::Rng::with_seed(seed),
            dir: PathBuf::new(),
            file: None,
            attaches,
            device: None,
            next_change: Instant::now(),
            blocks: vec![Block::default(); BLOCKS],
            stamp: 0,
            snapshots: Vec::new(),
            tally: Tally::default(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn name(&self) -> String {
        image_name(self.id)
    }

    fn open_file(&self) -> io::Result<&File> {
        self.file.as_ref().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// What the guest reads, writes and flushes.
    fn guest_file(&self) -> io::Result<&File> {
        self.device.as_ref().map_or_else(|| self.open_file(), |(device, _)| Ok(device))
    }

    fn draw_block(&mut self) -> usize {
        let is_hot = self.attaches && self.rng.u8(..16) > 0;
        self.rng.usize(..if is_hot { HOT } else { BLOCKS })
    }

    /// Makes a snapshot of an attached disk, or a hole in its file.
    fn change_file(&mut self) -> Done {
        let (first, count) = (self.draw_block(), self.rng.usize(1..64));
        let done = if self.rng.u8(..4) > 0 { self.snapshot() } else { self.discard(first, count, false) };
        self.next_change = Instant::now() + Duration::from_millis(self.rng.u64(..CHANGE_WITHIN));
        done
    }

    /// Attaches the disk on the new host and verifies it there. Then detaches it on the old one.
    fn move_device(&mut self, crashed: bool) -> Done {
        let mut attached = Attached::new(&self.path(&self.name()))?;
        let device = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(&attached.device)?;
        self.verify(&device, crashed)?;
        // only the requests of the guest count
        attached.new_traffic();
        let old = self.device.take().map(|(_, old)| old).filter(|old| old.file != attached.file);
        self.device = Some((device, attached));
        Ok(old.map_or(Ok(()), Attached::detach)?)
    }

    /// Content of block `n` after a write with `stamp`.
    fn content(&self, n: usize, stamp: u64, out: &mut [u8]) {
        if stamp == 0 {
            return out.fill(0);
        }
        fill(out, stamp ^ ((n as u64) << 32) ^ (self.id << 56));
        out[..8].copy_from_slice(&stamp.to_le_bytes());
        out[8..16].copy_from_slice(&(n as u64 | (self.id << 32)).to_le_bytes());
    }

    /// The stamp in `got`, the content of block `n`. `None`: the content is damaged.
    fn stamp_of(&self, n: usize, got: &[u8]) -> Option<u64> {
        let stamp = u64::from_le_bytes(got[..8].try_into().unwrap_or_default());
        let mut want = vec![0; BLOCK];
        self.content(n, stamp, &mut want);
        (want == got).then_some(stamp)
    }

    /// Reads the stamps of all blocks of `file`.
    fn read_all(&mut self, file: &File, what: &str) -> Done<Vec<u64>> {
        let mut stamps = Vec::with_capacity(BLOCKS);
        let mut room = Aligned::new(STRIDE * BLOCK);
        for first in (0..BLOCKS).step_by(STRIDE) {
            file.read_exact_at(room.bytes_mut(), (first * BLOCK) as u64)?;
            for (n, got) in room.bytes().chunks(BLOCK).enumerate() {
                match self.stamp_of(first + n, got) {
                    Some(stamp) => stamps.push(stamp),
                    None => {
                        let (number, word) = (first + n, u64::from_le_bytes(got[..8].try_into().unwrap_or_default()));
                        return violation(format!("{what}: block {number} is torn or foreign; it begins with {word:#x}"));
                    }
                }
            }
        }
        self.tally.verified += (BLOCKS * BLOCK) as u64;
        Ok(stamps)
    }

    /// Verifies all blocks. After a crash, every possible content is correct.
    fn verify(&mut self, file: &File, crashed: bool) -> Done {
        let what = self.name();
        let stamps = self.read_all(file, &what)?;
        for (n, (b, got)) in self.blocks.iter_mut().zip(stamps).enumerate() {
            if b.now == got {
                continue;
            }
            if !crashed || (b.flushed != got && !b.may.contains(&got)) {
                let after = if crashed { "after a crash" } else { "without a crash" };
                return violation(format!(
                    "{what}: block {n} has stamp {got} {after}; last {}, flushed {}, possible {:?}",
                    b.now, b.flushed, b.may
                ));
            }
            b.now = got;
        }
        Ok(())
    }

    fn write(&mut self, n: usize) -> Done {
        self.stamp += 1;
        let stamp = self.stamp;
        let mut room = Aligned::new(BLOCK);
        self.content(n, stamp, room.bytes_mut());
        // From now on, the block may contain this stamp, whatever the write returns.
        self.blocks[n].may.push(stamp);
        self.guest_file()?.write_all_at(room.bytes(), (n * BLOCK) as u64)?;
        self.blocks[n].now = stamp;
        self.tally.ops += 1;
        Ok(())
    }

    fn read(&mut self, n: usize) -> Done {
        let mut room = Aligned::new(BLOCK);
        self.guest_file()?.read_exact_at(room.bytes_mut(), (n * BLOCK) as u64)?;
        let (got, want) = (self.stamp_of(n, room.bytes()), self.blocks[n].now);
        if got != Some(want) {
            return violation(format!("{}: block {n} reads as {got:?}, written as {want}", self.name()));
        }
        self.tally.verified += BLOCK as u64;
        self.tally.ops += 1;
        Ok(())
    }

    fn discard(&mut self, first: usize, count: usize, by_guest: bool) -> Done {
        let range = first..(first + count).min(BLOCKS);
        self.blocks[range.clone()].iter_mut().for_each(|b| b.may.push(0));
        // What a device reads after a discard is not defined, so its guest writes zeroes.
        let (file, how) = match &self.device {
            Some((device, _)) if by_guest => (device, FallocateFlags::ZERO_RANGE),
            _ => (self.open_file()?, FallocateFlags::PUNCH_HOLE),
        };
        fallocate(file, how | FallocateFlags::KEEP_SIZE, (range.start * BLOCK) as u64, (range.len() * BLOCK) as u64)?;
        self.blocks[range].iter_mut().for_each(|b| b.now = 0);
        self.tally.ops += 1;
        Ok(())
    }

    /// Makes a snapshot or a copy of the disk, and verifies it.
    fn snapshot(&mut self) -> Done {
        if self.snapshots.len() >= SNAPSHOTS {
            fs::remove_file(self.path(&self.snapshots[0].0))?;
            self.snapshots.remove(0);
        }
        self.stamp += 1;
        let name = format!("{}@{}", self.name(), self.stamp);
        let copies_in_four = if self.attaches { 1 } else { 2 };
        let is_made = if self.rng.u8(..4) >= copies_in_four { self.freeze()? } else { self.copy(&name)? };
        if !is_made {
            return Ok(());
        }
        self.snapshots.push((name, self.blocks.iter().map(|b| b.now).collect()));
        self.tally.snapshots += 1;
        self.verify_snapshot(self.snapshots.len() - 1)
    }

    /// Runs `luna snapshot`, without a flush before it. `false`: there is no space.
    fn freeze(&mut self) -> Done<bool> {
        let made = match attached::snapshot(&self.path(&self.name()), &self.stamp.to_string()) {
            Err(e) if e.to_string().contains("No space left") => Err(io::ErrorKind::StorageFull.into()),
            made => Ok(made?),
        };
        Ok(self.tally.unless_full(made)?.is_some())
    }

    /// Copies the disk, with copy_file_range(2) or like `cp --sparse`, and makes the copy durable. `false`: there is no space.
    fn copy(&mut self, name: &str) -> Done<bool> {
        self.sync()?;
        let Some(to) = self.tally.unless_full(direct(&self.path(name)))? else { return Ok(false) };
        to.set_len((BLOCKS * BLOCK) as u64)?;
        if self.rng.bool() {
            copy_by_the_kernel(self.open_file()?, &to)?
        } else {
            copy_sparse(self.open_file()?, &to)?
        }
        to.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        Ok(true)
    }

    fn verify_snapshot(&mut self, n: usize) -> Done {
        let Some((name, want)) = self.snapshots.get(n).cloned() else { return Ok(()) };
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(self.path(&name))?;
        let got = self.read_all(&file, &name)?;
        match got.iter().zip(&want).position(|(g, w)| g != w) {
            Some(at) => violation(format!("{name}: block {at} has stamp {}, it was copied with {}", got[at], want[at])),
            None => Ok(()),
        }
    }

    /// Removes copies that were not finished, or whose removal was lost.
    fn remove_leftovers(&self) -> io::Result<()> {
        let prefix = format!("{}@", self.name());
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with(&prefix) && !self.snapshots.iter().any(|s| s.0 == name) {
                fs::remove_file(self.path(&name))?;
            }
        }
        Ok(())
    }
}

fn copy_by_the_kernel(from: &File, to: &File) -> io::Result<()> {
    let (mut here, mut there) = (0, 0);
    let len = (BLOCKS * BLOCK) as u64;
    while here < len {
        let left = (len - here) as usize;
        if copy_file_range(from, Some(&mut here), to, Some(&mut there), left)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn copy_sparse(from: &File, to: &File) -> io::Result<()> {
    let len = (BLOCKS * BLOCK) as u64;
    let mut at = 0;
    loop {
        let data = match seek(from, SeekFrom::Data(at)) {
            Ok(data) if data < len => data,
            Ok(_) | Err(rustix::io::Errno::NXIO) => return Ok(()),
            Err(e) => return Err(e.into()),
        };
        let hole = seek(from, SeekFrom::Hole(data))?.min(len);
        at = data;
        while at < hole {
            let mut room = Aligned::new(((hole - at) as usize).min(STRIDE * BLOCK));
            from.read_exact_at(room.bytes_mut(), at)?;
            to.write_all_at(room.bytes(), at)?;
            at += room.bytes().len() as u64;
        }
    }
}

impl Job for Disk {
    fn arrive(&mut self, dir: &Path, crashed: bool) -> Done {
        self.dir = dir.to_owned();
        let file = direct(&self.path(&self.name()))?;
        if self.stamp == 0 {
            file.set_len((BLOCKS * BLOCK) as u64)?;
            file.sync_all()?;
            File::open(dir)?.sync_all()?;
        }
        if self.attaches {
            self.move_device(crashed)?;
        }
        self.verify(&file, crashed && !self.attaches)?;
        for n in 0..self.snapshots.len() {
            self.verify_snapshot(n)?;
        }
        self.file = Some(file);
        if crashed {
            self.remove_leftovers()?;
            self.sync()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Done {
        if self.attaches && Instant::now() > self.next_change {
            return self.change_file();
        }
        match self.rng.u32(..2000) {
            0 if !self.attaches => return self.snapshot(),
            1..8 => {
                let n = self.rng.usize(..self.snapshots.len().max(1));
                return self.verify_snapshot(n);
            }
            8..40 => {
                let (first, count) = (self.draw_block(), self.rng.usize(1..64));
                return self.discard(first, count, true);
            }
            _ => {}
        }
        for _ in 0..self.rng.u32(1..8) {
            let n = self.draw_block();
            self.write(n)?;
        }
        for _ in 0..self.rng.u32(..8) {
            let n = self.draw_block();
            self.read(n)?;
        }
        if self.rng.u32(..3) == 0 { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> Done {
        self.guest_file()?.sync_data()?;
        if let Some((_, attached)) = &mut self.device {
            self.tally.traffic.add(attached.new_traffic());
        }
        for b in &mut self.blocks {
            b.flushed = b.now;
            b.may.clear();
        }
        self.tally.ops += 1;
        Ok(())
    }

    /// The disk stays attached: its host may have failed, and the unmount detaches it.
    fn close(&mut self) {
        (self.file, self.device) = (None, None);
    }

    fn tally(&self) -> Tally {
        self.tally
    }
}
